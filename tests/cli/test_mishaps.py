"""A damaged trace, a full disk, a missing package and odd names: each command works, or says what is wrong."""

import csv
import errno
import json
import os
import random
import shutil
import sys
from pathlib import Path

import pytest

import offbeat as ob
from offbeat.cli import display, main
from offbeat.cli.ending import read_trace, write_results
from offbeat.cli.program import import_variables
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.tracking import builtin
from tests import ROOT

QUICK = ["--task", "quadratic", "--gradients", "40", "--workers", "2", "--out", "run"]
COMPARE = ["compare", *QUICK, "--methods", "asgd", "--seeds", "0", "1", "--jobs", "1"]
FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(autouse=True)
def _in_a_folder_without_pictures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("offbeat.report.pages.write_pictures", lambda *arguments: [])
    monkeypatch.setattr("offbeat.predict.picture.draw", lambda *arguments: "picture")


def fail(*arguments):
    raise FULL


@pytest.fixture
def real_run():
    """The trace of a real run, which has notes of several kinds."""
    shutil.copytree(ROOT / "tests/releases/83f92e9c/stored/all-reduce", "run")
    return Path("run/trace.jsonl")


@pytest.mark.parametrize("line", [0, 5])
def test_a_launch_has_its_summary_and_its_page_despite_a_damaged_line(real_run, capsys, line):
    whole, lines = ob.Trace.read(real_run), real_run.read_bytes().splitlines(keepends=True)
    lines[line] = lines[line].replace(b",", b"-", 1)
    real_run.write_bytes(b"".join(lines))
    write_results(read_trace(real_run.parent), real_run.parent, "offbeat launch", model=True)
    said = f"is damaged or cut in line {line + 1}; the other lines are read"
    assert said in capsys.readouterr().err
    assert said in Path("run/index.html").read_text("utf-8")
    assert json.loads(Path("run/summary.json").read_text("utf-8"))["figures"]["gradients"] >= len(whole) - 1


@pytest.mark.filterwarnings("ignore:.*(NUL bytes|is cut)")
@pytest.mark.parametrize("command", ["report", "attach", "replay", "predict", "advise"])
def test_no_flipped_bit_of_a_trace_gives_a_traceback(real_run, command):
    Path("run/status.json").write_text('{"over": true, "workers": []}', "utf-8")
    data, draws = real_run.read_bytes(), random.Random(0)
    for _ in range(int(os.environ.get("FLIPS", "20"))):
        damaged = bytearray(data)
        damaged[draws.randrange(draws.choice([data.index(b"\n"), len(data)]))] ^= 1 << draws.randrange(8)
        real_run.write_bytes(damaged)
        assert main([command, "run"]) in (0, 2)


@pytest.mark.parametrize("argv", [["simulate", *QUICK], COMPARE], ids=["simulate", "compare"])
def test_a_disk_without_room_for_the_page_keeps_the_results(argv, monkeypatch, capsys):
    monkeypatch.setattr("offbeat.report.markup.replace_text", fail)
    assert main(argv) == 0
    assert "no page: the disk is full ([Errno 28] No space left on device)" in capsys.readouterr().err
    assert main(["report", "run"]) == 3
    assert "offbeat: the disk is full" in capsys.readouterr().err
    monkeypatch.setattr("offbeat.report.markup.replace_text", Path.write_text)
    assert main(["report", "run"]) == 0


def test_a_simulation_shows_its_results_even_if_it_cannot_store_them(monkeypatch, capsys):
    monkeypatch.setattr(ob.Trace, "write", fail)
    assert main(["simulate", *QUICK]) == 3
    shown, errors = capsys.readouterr()
    assert "mean lag" in shown
    assert errors.splitlines()[-1].startswith("offbeat: the disk is full")


def test_a_comparison_that_fills_the_disk_keeps_its_finished_runs(monkeypatch, capsys):
    write = ob.Trace.write
    with monkeypatch.context() as patched:
        patched.setattr(ob.Trace, "write", lambda self, path: (fail if self.header["seed"] else write)(self, path))
        assert main(COMPARE) == 3
    kept, full = capsys.readouterr().err.splitlines()[-2:]
    assert kept.startswith("1 of 2 runs are kept")
    assert full.startswith("offbeat: the disk is full")
    assert main([*COMPARE, "--resume"]) == 0


def test_a_script_that_fails_on_a_full_disk_is_told_so(monkeypatch, capsys):
    Path("train.py").write_text("raise SystemExit(1)", "utf-8")
    usage = shutil.disk_usage(".")._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: usage)
    assert main(["compare", "--out", "run", "train.py"]) == 3
    assert "is full: free some space" in capsys.readouterr().err


def test_a_missing_optional_package_is_named_with_its_cure(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "ray", None)
    assert main([*COMPARE, "--on", "ray"]) == 2
    assert capsys.readouterr().err == "offbeat: ray is not installed: pip install 'ray[default]' fsspec\n"


@pytest.mark.portable
def test_the_paths_of_modules_reach_a_worker_unchanged():
    imports = ("my methods/mine.py", "C:\\it's #1\\a.py", 'say "b".py', os.fsdecode(b"plain"))
    assert Rendezvous.read(import_variables(imports, ()) | {"OFFBEAT_SERVER": "h:1"}).imports == imports
    assert Rendezvous.read({"OFFBEAT_SERVER": "h:1", "OFFBEAT_IMPORT": "a  b\\c.py"}).imports == ("a", "b\\c.py")


def test_an_argument_that_is_no_utf8_is_shown_on_the_page(tmp_path):
    from offbeat.report import Single, page

    trace = ob.Trace({"script": "B\udcfccher.py"})
    trace.write(tmp_path / "trace.jsonl")
    summary = {"figures": {}, "message": "", "command": ""}
    text = page(Single(ob.Trace.read(tmp_path / "trace.jsonl"), summary), tmp_path).read_text("utf-8")
    assert "B\\xfccher.py" in text


@pytest.mark.parametrize("name", ["=1+1", "@sum", "+x"])
def test_a_name_is_no_formula_in_a_csv_file(name):
    assert main(["simulate", *QUICK, "--track", "csv", "--out", name]) == 0
    rows = dict(csv.reader(Path(name, "parameters.csv").read_text("utf-8").splitlines()))
    assert (rows["name"], rows["seed"]) == (f"'{name}", "0")


def test_a_name_is_no_markup_in_a_table(capsys):
    display.out.print(display.table([":smile: [b]"], [["[red]a\x1b[2J:zap:\udcfc"]]))
    assert capsys.readouterr().out.split() == [":smile:", "[b]", "[red]a\\x1b[2J:zap:\\xfc"]
    assert builtin._cell("a|`b`\n<i>") == "a&#124;&#96;b&#96;&#10;&#60;i&#62;"


def test_flags_are_read_in_a_program_that_has_imported_pydantic(capsys):
    """cyclopts then lets pydantic check each default against its annotation."""
    pytest.importorskip("pydantic")
    assert main(["simulate", "--task", "quadratic", "--workers", "2", "--gradients", "4"]) == 0, capsys.readouterr().err
