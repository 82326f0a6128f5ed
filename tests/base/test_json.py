"""The JSON that the library writes has no ``NaN``, which other programs refuse."""

import ast
import json
import math
from pathlib import Path
from typing import Any

import pytest

import offbeat
from offbeat._base.json import dumps, numbers
from offbeat.cli.board import board, headline
from offbeat.cli.run import _print_status
from offbeat.launcher.local_run import LocalRun

pytestmark = [pytest.mark.quick, pytest.mark.portable]

STATUS = {
    "made": 1.0,
    "joins": {},
    "steps": {},
    "finished": [],
    "ending": "",
    "seconds": 1.5,
    "gradients": 3,
    "minibatches": 3,
    "total": None,
    "launched": 2,
    "refused": 0,
    "workers": [
        {
            "worker": 0,
            "gradients": 3,
            "rate": math.nan,
            "lag": 1,
            "gap": math.nan,
            "loss": math.inf,
            "seen": 0.1,
            "life": 1,
        }
    ],
}


def parse_strictly(text: str) -> Any:
    def refused(token: str) -> None:
        raise AssertionError(f"{token} is no JSON")

    return json.loads(text, parse_constant=refused)


@pytest.mark.parametrize("indent", [None, 1])
def test_numbers_that_are_not_finite_become_null(indent: int | None) -> None:
    value = {"a": [1.0, math.nan, (math.inf, {"b": -math.inf, "c": "nan", "d": None, "e": True})], "f": 2}
    assert parse_strictly(dumps(value, indent)) == {
        "a": [1.0, None, [None, {"b": None, "c": "nan", "d": None, "e": True}]],
        "f": 2,
    }
    assert dumps({"a": [0.1, 1e300]}, indent) == json.dumps({"a": [0.1, 1e300]}, indent=indent)
    assert str(numbers({"a": None, "b": 2.0})) == "{'a': nan, 'b': 2.0}"


def test_a_servers_status_is_json_that_the_launcher_reads(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The launcher also displays it, even if some figures are not known yet."""
    _print_status(STATUS)
    text = capsys.readouterr().out
    assert parse_strictly(text)["workers"][0]["gap"] is None
    seen: list[dict[str, Any]] = []
    run = LocalRun(tmp_path, ["server"], ["worker"], 1, on_status=seen.append)
    run._servers = ["server 0"]
    assert len(list(run._read("server 0", [text.encode(), b"no json\n", b"7\n"]))) == 1
    (status,) = seen
    assert [math.isnan(status["workers"][0][name]) for name in ("rate", "gap", "loss", "lag")] == [
        True,
        True,
        True,
        False,
    ]
    monkeypatch.setenv("CI", "1")
    with board() as show:
        show(status)
    assert "3 steps, 0/s, 1 of 2 workers" in capsys.readouterr().err


def test_the_headline_of_a_run_shows_its_progress() -> None:
    workers = [{"rate": 10.0}, {"rate": math.nan}]
    status = STATUS | {"minibatches": 200, "gradients": 200, "total": 1400, "workers": workers, "launched": 4}
    assert headline(status) == "200 of 1,400 steps, 10/s, 0:02:00 left, 2 of 4 workers"
    assert headline(status | {"minibatches": 400}) == "400 of 1,400 minibatches, 10/s, 0:00:50 left, 2 of 4 workers"
    assert headline(status | {"minibatches": 1400}) == "1,400 of 1,400 minibatches, 10/s, 2 of 4 workers"
    work = {"relative_work": 2.84, "mean_waiting": 0.12, "max_waiting": 0.2, "mean_gain": 1.0, "last_gain": 2.5}
    assert headline(status | {"work": work}).endswith("workers, throughput 2.8 (not the speed-up)")
    assert headline(status | {"total": None, "ending": "evaluating the model"}) == (
        "200 steps, 10/s, 2 of 4 workers, evaluating the model"
    )


@pytest.mark.further
def test_only_one_module_writes_json() -> None:
    root, writers = Path(offbeat.__file__).parent, set()
    for path in root.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Attribute) and ast.unparse(node) in ("json.dumps", "json.dump"):
                writers.add(path.relative_to(root).as_posix())
    assert writers == {"_base/json.py"}
