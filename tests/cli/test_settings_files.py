"""Which settings in a program's files count as different."""

import pytest

from offbeat.cli.settings_files import LARGEST, settings_of
from offbeat.runtime.protocol.accounts.seats import MAX_SETTINGS, other_settings

pytest.importorskip("yaml")
HOST = "lora:\n  alpha: 16\n  r: 8\ntoken: secret\n"


@pytest.fixture
def read(tmp_path):
    def read(text, name="a.yaml"):
        (tmp_path / name).write_bytes(text.encode())
        return settings_of(["train", f"--config={tmp_path / name}", str(tmp_path / "absent.json")])

    return read


@pytest.mark.parametrize(
    ("guest", "names"),
    [
        ("\ufeff# mine\r\ntoken: 'secret'\r\nlora: {r: 8, alpha: 16}", []),
        (HOST.replace("16", "32"), ["lora.alpha"]),
        (HOST.replace("token", "seed"), ["seed", "token"]),
        (HOST + "output_dir: here", []),
    ],
)
def test_values_count_and_their_spelling_does_not(read, guest, names):
    assert other_settings(read(guest), read(HOST), ["output_dir"]) == names


def test_the_order_of_a_list_counts_and_that_of_the_keys_inside_of_it_does_not(read):
    host = read("datasets: [{path: a, type: {x: 1, y: 2}}, {path: b}]")
    assert read("datasets: [{type: {y: 2, x: 1}, path: a}, {path: b}]") == host
    assert read("datasets: [{path: b}, {path: a, type: {x: 1, y: 2}}]") != host


def test_no_value_leaves_the_machine(read):
    assert "secret" not in str(read(HOST))


def test_a_file_that_cannot_be_parsed_is_compared_whole(read):
    assert other_settings(read("a: !own 1"), read("a: !own 2"), []) == ["a.yaml"]


def test_data_and_endless_files_stay_small(read):
    assert read(f'{{"a": "{"x" * LARGEST}"}}', "data.json") == {}
    assert len(read("".join(f"k{k}: 1\n" for k in range(999)))) == MAX_SETTINGS
    assert list(read("a: &loop {a: *loop}")) == ["a.a.a.a"]
