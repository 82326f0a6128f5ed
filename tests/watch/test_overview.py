"""A long trace is summed up in bounded memory, and no part of it is read twice."""

import json
import os
import pickle
from pathlib import Path

import pytest
import torch

import offbeat as ob
from offbeat import cli
from offbeat._base import formats
from offbeat.experiment.summaries import Excerpt, read_bounded
from offbeat.run_folder import archive
from offbeat.simulator.run import Run
from offbeat.trace import Incident, Notice, line
from offbeat.watch import follow
from offbeat.watch.follow import FOLDER, FORMAT, INTERVAL, KEPT, OverviewReader, stored
from offbeat.watch.view import View
from offbeat.watch.watcher import Watcher
from tests.support.runs import wait_until

STEPS = 6000


def lines(first: int, last: int, loss: float = 1.0) -> str:
    """Two workers take turns, one gradient a second. Worker 1 crashes now and then."""
    entries = [{"engine": "runtime", "method": "AddedMoves()"}] * (not first)
    for k in range(first, last):
        extra = {"gain": 1.5, "size": 2.0} if k % 8 == 7 else {}
        entries.append(
            ob.Event(k + 1.0, k % 2, k // 2, k % 3, 0.1, 0.1, loss + 1 / (k + 1), 1.5, 0.5, 10.0, extra=extra)
        )
        if k % 1000 == 500:
            entries += [Incident(k + 1.0, 1, "crashed", 2), Incident(k + 1.0, 1, "joined")]
    return "".join(line(entry) + "\n" for entry in entries)


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(follow, "LONG", 1000)
    monkeypatch.setattr("offbeat.watch.view.SAMPLE", 200)
    (path := tmp_path / "trace.jsonl").write_text(lines(0, STEPS))
    return path


def test_an_excerpt_is_short_and_has_the_figures_and_the_verdict_of_the_whole(path: Path) -> None:
    with open(path, "a") as file:
        notices = Notice(9.0, 5000, "incomplete", "long ago"), Notice(STEPS, STEPS, "failed", "it is over")
        file.writelines(line(notice) + "\n" for notice in notices)
    whole, excerpt = ob.Trace.read(path), read_bounded(path)
    assert isinstance(excerpt, Excerpt)
    assert 90 < len(excerpt) <= 201
    assert 0.4 < float(excerpt.column("worker").double().mean()) < 0.6
    assert (excerpt.gradients, excerpt.verdict, excerpt.shortfalls) == (STEPS, "it is over", [])
    expected, found = (Run(torch.empty(0), trace, trace[-1].seconds, {}).summary() for trace in (whole, excerpt))
    assert found | excerpt.figures() == pytest.approx(expected, rel=1e-5)


def test_the_report_and_the_live_page_do_not_read_again_what_was_read(path: Path) -> None:
    read_bounded(path)
    with open(path, "r+b") as file:  # a reader would lose these gradients
        file.write(bytes(path.stat().st_size // 2))
        file.seek(0, os.SEEK_END)
        file.write(lines(STEPS, STEPS + 10).encode())
    assert cli.main(["report", str(path.parent)]) == 0
    page = (path.parent / "index.html").read_text("utf-8")
    assert all(text in page for text in (f"{STEPS + 10:,} by all", "a random sample", "6 crashes"))
    watcher = Watcher(path.parent)
    watcher.read_new()
    assert watcher.view.gradients == STEPS + 10


def test_a_stored_overview_keeps_the_kinds_of_notices_and_the_format_of_its_trace(path: Path) -> None:
    notice = {"seconds": 1.0, "gradients": 9, "what": "choice", "text": "the run goes back"}
    path.write_text(path.read_text().replace(formats.TRACE, "offbeat trace 3"))
    for count in 1, 2:
        with open(path, "a") as file:
            print(json.dumps({"notice": notice}), file=file)
        assert len(read_bounded(path).rollbacks) == count
        assert len(stored(path.parent)[0].notices) == count


def test_a_resumed_run_falls_back_on_an_overview_from_before_its_snapshot(path: Path) -> None:
    reader, sizes = OverviewReader(path.parent), []
    for first in range(STEPS, STEPS + 6 * int(INTERVAL), int(INTERVAL)):
        with open(path, "a") as file:
            file.write(lines(first, first + int(INTERVAL)))
        reader.read()
        reader.store()
        sizes.append((path.stat().st_size, reader.view.gradients))
    assert len(list((path.parent / FOLDER).iterdir())) == KEPT
    size, gradients = sizes[-2]
    os.truncate(path, size)
    with open(path, "a") as file:
        file.write(lines(gradients, gradients + 1000, loss=7.0))
    assert stored(path.parent)[0].gradients == gradients
    reader.read()
    assert (reader.view.gradients, reader.view.loss) == (gradients + 1000, pytest.approx(7, abs=0.01))


def test_a_stored_overview_runs_no_code_and_a_damaged_one_is_ignored(path: Path) -> None:
    class Code:
        def __reduce__(self) -> tuple:
            return os.mkdir, (str(path.parent / "made"),)

    (folder := path.parent / FOLDER).mkdir()
    (folder / "1.pickle").write_bytes(pickle.dumps((FORMAT, (0, b""), Code())))
    (folder / "2.pickle").write_bytes(pickle.dumps((FORMAT, (0, b""), View()))[:-9])
    assert read_bounded(path).gradients == STEPS
    assert not (path.parent / "made").exists()


def test_an_overview_has_the_attributes_of_its_format(path: Path) -> None:
    """A stored one with others would be read wrongly, so a change of these classes needs a new `FORMAT`."""
    view = read_bounded(path).view
    pace = view.throughput.workers[0]
    worker, sums = view.workers[0], view.curve.at(1.0)
    objects = (
        view,
        view.curve,
        view.timeline,
        view.throughput,
        worker,
        worker.incarnations[0],
        sums,
        pace,
        pace.timed,
    )
    counts = [len(getattr(each, "__dict__", None) or each.__slots__) for each in objects]
    assert (FORMAT, counts) == ("offbeat overview 7", [15, 2, 4, 15, 10, 3, 8, 9, 3])


def test_a_launcher_keeps_up_with_a_long_trace(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, "PAUSE", 0.01)
    with follow.kept_up(lambda: path.parent):
        wait_until(lambda: stored(path.parent)[0].gradients == STEPS, "a stored overview")


@pytest.mark.parametrize("damaged", [0, 5, 450])
def test_a_resume_reads_only_the_end_of_the_trace(path: Path, damaged: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "RECENT", 400)
    data = b"\0" + path.read_bytes()  # which would end the trace if it were read
    intact = data[: len(data) - damaged]
    path.write_bytes(intact + bytes(damaged))
    length = archive.intact_length(path, len(data))
    assert length == intact.rfind(b"\n") + 1
    assert json.loads(data[:length].splitlines()[-1])
