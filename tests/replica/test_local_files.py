"""Which of a script's modules and settings count as different."""

import importlib
import sys
from pathlib import Path

import pytest

from offbeat.replica.local_files import LARGEST, local_files
from offbeat.runtime.protocol.accounts.seats import MAX_SETTINGS, other_files

pytest.importorskip("yaml")
HOST = "lora:\n  alpha: 16\n  r: 8\ntoken: secret\n"


def other(ours, theirs, own=()):
    """The names that the refusals give for --may-differ."""
    return [each.cure.split("--may-differ ")[1].split()[0] for each in other_files(ours, theirs, "pc", own)]


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Writes a file, and returns the digests of a script that has it as an argument, or else has opened it."""
    monkeypatch.chdir(tmp_path)

    def read(text, name="a.yaml", is_argument=True, is_opened=False):
        (file := tmp_path / name).parent.mkdir(exist_ok=True)
        file.write_bytes(text.encode())
        found = local_files([str(file)] * is_opened, ["train.py", *[f"--config={file}"] * is_argument, "absent.yaml"])
        return {key: digests for key, digests in found.items() if key == name}

    return read


@pytest.mark.parametrize(
    ("guest", "names"),
    [
        ("\ufeff# mine\r\ntoken: 'secret'\r\nlora: {r: 8, alpha: 16}", []),
        (HOST.replace("16", "32"), ["lora.alpha"]),
        (HOST.replace("token", "seed"), ["seed,token"]),
        (HOST + "output_dir: here", []),
    ],
)
def test_values_count_and_their_spelling_does_not(read, guest, names):
    assert other(read(guest), read(HOST), ["output_dir"]) == names


def test_devices_absolute_paths_and_loaders_belong_to_their_machine(read):
    host = read("{device: 'cuda:1', data: /data/a, dataloader_num_workers: 8, text: in/a.txt}")
    assert read(r"{device: mps, data: 'D:\a', dataloader_num_workers: 0, text: '.\in\a.txt'}") == host
    assert other(read("{device: cpu, data: /a, text: in/b.txt}"), host) == ["text"]


def test_the_order_of_a_list_counts_and_that_of_the_keys_inside_of_it_does_not(read):
    host = read("datasets: [{path: a, type: {x: 1, y: 2}}, {path: b}]")
    assert read("datasets: [{type: {y: 2, x: 1}, path: a}, {path: b}]") == host
    assert read("datasets: [{path: b}, {path: a, type: {x: 1, y: 2}}]") != host


def test_no_value_leaves_the_machine(read):
    assert "secret" not in str(read(HOST))


@pytest.mark.parametrize(
    ("name", "text", "cure"),
    [("a.yaml", "a: !own {}", "a.yaml"), ("a.toml", "[b]\nc = {}", "b.c"), ("a.py", "lr = {}", "a.py")],
)
def test_the_name_in_a_refusal_allows_the_difference(read, name, text, cure):
    files = read(text.format(1), name), read(text.format(2), name)
    assert (other(*files), other(*files, [cure]), other(*files, [name])) == ([cure], [], [])


def test_files_count_that_the_script_has_read_and_that_are_no_data(read):
    assert read("{}", "old-result.json") == {}
    assert read('{"a": 1}', "conf/b.json", is_argument=False, is_opened=True).keys() == {"conf/b.json"}
    Path("conf/weights").write_bytes(bytes(LARGEST + 1))
    assert read('{"a": 1}', "conf/b.json", is_argument=False, is_opened=True) == {}
    assert read(f'{{"a": "{"x" * LARGEST}"}}', "data.json", is_opened=True) == {}


def test_long_and_endless_files_stay_small(read):
    long = "".join(f"k{k}: 1\n" for k in range(999))
    assert len(read(long)["a.yaml"]) == MAX_SETTINGS
    assert other(read(long), read(long.replace("k998: 1", "k998: 2"))) == ["a.yaml"]
    assert list(read("a: &loop {a: *loop}")["a.yaml"]) == ["a.a.a.a"]


def test_modules_count_unless_they_are_installed_and_also_before_they_are_imported(tmp_path, monkeypatch):
    sources = {
        "train.py": "def loss():\n    import own_late.losses as losses, json\n",
        "own_early.py": "WEIGHT = 1\n",
        "own_late/__init__.py": "",
        "own_late/losses.py": "from . import weights\n",
        "own_late/weights.py": "raise SystemExit\n",
        "own_unused.py": "",
        "target/own_installed.py": "",
        "target/own_installed-1.dist-info/RECORD": "",
    }
    for name, text in sources.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    for folder, name in (tmp_path, "own_early"), (tmp_path / "target", "own_installed"):
        monkeypatch.syspath_prepend(folder)
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
        importlib.import_module(name)

    def digests():
        return local_files([], [str(tmp_path / "train.py")])

    host = digests()
    assert {name for name in host if name.startswith(("own_", "target"))} == set(list(sources)[1:5])
    (tmp_path / "own_early.py").write_bytes(b"WEIGHT = 1\r\n")
    assert digests() == host
    (tmp_path / "own_late/weights.py").write_text("# older")
    assert other(digests(), host) == ["own_late/weights.py"]
