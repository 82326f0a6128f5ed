"""The stored runs of studies: none is repeated, and each is a cell of a comparison."""

import json
import math
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import offbeat as ob
from offbeat._base.formats import OtherVersion
from offbeat._base.json import dumps
from offbeat.cli import main
from offbeat.experiment import Grid, Key, run_grids
from offbeat.reproduce import STUDIES, Results
from offbeat.reproduce.study import means
from tests.reproduce.runs import reproduce

GRID = Grid(("asgd", "asgd(lr=1e40)"), ob.tasks.Digits(hidden=4), (2,), (0,), 24, evaluations=3)
ONE_ROW = replace(GRID, methods=("asgd",), seeds=(0, 1))
OLD = Path(__file__).parent / "files_of_0_12"
"""What that release has stored of `GRID`."""
EVIDENCE = Path(__file__).parents[2] / "docs" / "evidence"


def traces(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in folder.glob("*/traces/*")}


@pytest.mark.portable
def test_an_interrupted_study_repeats_no_finished_run(tmp_path):
    grids = [replace(GRID, workers=(n,), seeds=(0, 1)) for n in (1, 2)]

    def interrupt(grid, cell):
        Results(tmp_path).keep(grid, cell)
        if cell.key == Key("asgd", 2, 0):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_grids(grids, interrupt, jobs=1)
    before = traces(tmp_path)
    assert len(before) == 5  # the four with one worker, and the one after which it was interrupted
    results = reproduce(grids, tmp_path)
    assert len(results) == len(traces(tmp_path)) == 8
    assert before.items() <= traces(tmp_path).items()
    run = grids[1].simulation(Key("asgd", 2, 0)).run()
    assert results[Key("asgd", 2, 0)].figures["accuracy"] == run.figures["accuracy"]


def test_another_study_uses_a_run_under_its_own_label_and_adds_seeds(tmp_path):
    first, before = reproduce([GRID], tmp_path), traces(tmp_path)
    other = replace(GRID, methods=(("plain", GRID.lineup["asgd"]),), seeds=(1, 0))
    found = reproduce([other], tmp_path)
    assert list(found) == other.keys
    assert found[Key("plain", 2, 0)].trace == first[Key("asgd", 2, 0)].trace
    assert len(traces(tmp_path).items() - before.items()) == 1
    assert list(Results(tmp_path).of(ONE_ROW)) == ONE_ROW.keys


def test_a_result_is_not_reused_for_another_setting(tmp_path):
    assert len(reproduce([ONE_ROW], tmp_path)) == 2
    for change in (
        {"gradients": 25},
        {"task": ob.tasks.Digits(hidden=5)},
        {"lr": 0.01},
        {"speed": ob.Fixed(1.0)},
        {"warmup": 0.1},
        {"evaluations": 2},
    ):
        assert not Results(tmp_path).of(replace(ONE_ROW, **change)), change


@pytest.mark.parametrize(("file", "kept"), [("*/traces/*seed1.jsonl", 1), ("*/comparison.json", 0)])
def test_a_run_with_a_damaged_file_is_done_again(tmp_path, file, kept):
    first = reproduce([ONE_ROW], tmp_path)
    (path,) = tmp_path.glob(file)
    path.write_bytes(path.read_bytes()[:-20])
    assert len(Results(tmp_path).of(ONE_ROW)) == kept
    assert reproduce([ONE_ROW], tmp_path) == first


def test_the_results_of_a_later_release_are_not_overwritten(tmp_path):
    reproduce([ONE_ROW], tmp_path)
    (path,) = tmp_path.glob("*/comparison.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": "offbeat comparison 99"}))
    with pytest.raises(OtherVersion):
        reproduce([ONE_ROW], tmp_path)


def test_the_files_of_release_0_12_have_the_same_cells_as_new_runs(tmp_path):
    folder = shutil.copytree(OLD, tmp_path / "old")
    old, new = Results(folder).of(GRID), reproduce([GRID], tmp_path / "new")
    assert [cell.failure for cell in old.values()] == [cell.failure for cell in new.values()] == ["", "Diverged"]
    theirs, ours = old[GRID.keys[0]], new[GRID.keys[0]]
    assert theirs.figures == pytest.approx(ours.figures, rel=1e-4)
    assert [means(theirs, name) for name in ("seconds", "loss")] == [
        pytest.approx(means(ours, name), rel=1e-4) for name in ("seconds", "loss")
    ]
    assert theirs.trace.evaluations == [
        (pytest.approx(seconds), count, pytest.approx(figures, rel=1e-4))
        for seconds, count, figures in ours.trace.evaluations
    ]
    assert theirs.trace.header["versions"] == {"offbeat": "0.12.0", "commit": "83f92e9c"}
    assert math.isnan(means(old[GRID.keys[1]], "gap")[-1])
    for path in OLD.iterdir():
        assert (folder / path.name).read_bytes() == path.read_bytes()
        (folder / path.name).unlink()
    assert Results(folder).of(GRID) == old


def test_an_old_file_need_not_name_its_machine_or_commit(tmp_path):
    for path in OLD.iterdir():
        content = json.loads(path.read_text())
        (tmp_path / path.name).write_text(json.dumps({k: content[k] for k in content.keys() - {"machine", "commit"}}))
    header = Results(tmp_path).of(GRID)[GRID.keys[0]].trace.header
    assert (header["machine"], header["versions"]) == ({"processor": "an unrecorded processor"}, {"offbeat": "0.12.0"})


def test_old_and_new_runs_have_the_page_of_a_comparison(tmp_path):
    shutil.copytree(OLD, tmp_path, dirs_exist_ok=True)
    reproduce([GRID, replace(ONE_ROW, seeds=(1,))], tmp_path)
    pages = []
    for folder in filter(Path.is_dir, list(tmp_path.iterdir())):
        assert main(["report", str(folder)]) == 0
        pages.append((folder / "index.html").read_text("utf-8"))
    failed, finished = sorted(pages, key=lambda page: "Diverged 1 of 1" not in page)
    assert "Diverged 1 of 1" in failed
    assert "Accuracy of the model" in finished
    assert "<dd>0, 1</dd>" in finished


def test_the_published_runs_on_cifar_give_the_published_tables(tmp_path):
    study, results = STUDIES["cifar"], Results(shutil.copytree(EVIDENCE / "cifar" / "results", tmp_path / "results"))

    def stored(grids):
        cells = results.of(*grids)
        assert list(cells) == [key for grid in grids for key in grid.keys]
        return cells

    cells = study.complete("laptop", [study.first_seed], stored)
    record = json.loads((EVIDENCE / "cifar-laptop.json").read_text("utf-8"))
    for part in "table", "remarks", "curves", "trials":
        assert json.loads(dumps(getattr(study, part)(cells))) == record[part], part
