"""The runs of a comparison are reused only if they would read the same again."""

import os
import shutil
import time
from pathlib import Path

import pytest

from offbeat.experiment.script_files import INPUTS, Inputs
from offbeat.overlay.simulated.view import MANY
from tests.overlay.test_runs import begin, inside

__all__ = ["begin"]
pytestmark = [pytest.mark.quick, pytest.mark.portable]


@pytest.fixture
def facts(begin):
    """Those of a run that reads a file and a large folder, lists another, and looks for a checkpoint."""
    os.mkdir("images")
    names = [Path("images", str(number)) for number in range(3 * MANY)]
    for name in names:
        name.touch()
    with inside(run := begin("first")):
        for name in Path("old"), *names:
            name.read_text()
        assert os.listdir("data/inner")
        assert not os.path.exists("last.pt")
        Path("log").write_text("own")
        Path("log").read_text()
    run.close()
    assert sum(map(len, run.facts.values())) < 2 * MANY
    return run.facts


@pytest.mark.parametrize(
    ("edited", "changed"),
    [("old", "old"), ("last.pt", "last.pt"), ("data/inner/new", "data/inner"), (f"images/{2 * MANY}", "images")]
    + [(name, "") for name in ("data/a", "notes.txt", "log")],
)
def test_a_change_counts_if_a_run_would_notice_it(facts, tmp_path, edited, changed):
    assert not Inputs.read(tmp_path / "out").add(facts, time.time())
    Path(edited).write_text("edited")
    inputs = Inputs.read(tmp_path / "out")
    assert inputs.changed() == inputs.add(facts, time.time()) == changed.replace("/", os.sep)


@pytest.mark.parametrize("is_large", [False, True])
def test_only_a_large_file_is_judged_by_its_times(facts, tmp_path, monkeypatch, is_large):
    monkeypatch.setattr("offbeat.experiment.script_files.SMALL", 2 if is_large else 3)
    Inputs.read(tmp_path / "out").add(facts, time.time())
    shutil.copyfile("old", "copy")
    os.utime("copy", (0, 0))
    os.replace("copy", "old")
    assert Inputs.read(tmp_path / "out").changed() == ("old" if is_large else "")


def test_a_file_that_was_edited_while_the_first_run_went_on_has_no_known_version(facts, tmp_path):
    assert Inputs.read(tmp_path / "out").add(facts, os.stat("images/0").st_mtime - 1)
    assert not (tmp_path / "out" / INPUTS).exists()
