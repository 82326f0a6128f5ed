"""How the notices of a host reach the terminals of its run."""

import re
from pathlib import Path

import pytest

from offbeat.host.recording import KEPT, NoticeBoard
from offbeat.launcher.local_run import LATE, LocalRun
from offbeat.launcher.processes import LogFile
from offbeat.run_folder.archive import Archive
from tests.support.runs import make_logger

MACHINES = [{"name": "desktop", "first": 0, "workers": 1}, {"name": "laptop", "first": 1, "workers": 2}]


def status(board: NoticeBoard) -> dict:
    return {"notices": board.notices(), "machines": MACHINES}


@pytest.mark.parametrize("is_guest", [False, True])
def test_each_notice_is_shown_once_as_it_is_and_a_guest_skips_earlier_ones(is_guest: bool, tmp_path: Path) -> None:
    board, run = NoticeBoard(make_logger()), LocalRun(tmp_path, (), (), 1, guest=object() if is_guest else None)
    board.post("it begins")
    assert run._take_new_notices(status(board)) == ["it begins"] * (not is_guest)
    for _ in range(2 * KEPT):
        board.post("laptop/1 (worker 2): DataLoader worker 0 is slow")
        assert run._take_new_notices(status(board)) == ["laptop/1 (worker 2): DataLoader worker 0 is slow"]
    assert not run._take_new_notices(status(board))
    (late,) = run._take_new_notices({"notices": [("another", 2 * LATE, "it rains")]})
    assert re.fullmatch(r"at \d\d:\d\d:\d\d: it rains", late)


def test_a_trace_that_cannot_be_written_is_a_notice_at_once(tmp_path: Path) -> None:
    board = NoticeBoard(make_logger(lines := []))
    archive = Archive(tmp_path, board.log)
    archive.open(0, {})
    (tmp_path / "trace.jsonl").mkdir()
    assert not archive.trace.flush()
    (tmp_path / "trace.jsonl").rmdir()
    assert archive.trace.close()
    failed, cured = lines
    assert [text for _, _, text in board.notices()] == lines
    assert ("cannot be written" in failed, "again" in cured) == (True, True)


@pytest.mark.parametrize("order", [1, -1], ids=["the worker first", "the host first"])
@pytest.mark.parametrize("shown", [0, 1])
def test_a_workers_warning_is_on_its_terminal_once(order: int, shown: int, tmp_path: Path) -> None:
    def show(worker: int, line: str) -> bool:
        lines.extend([line] * (worker == shown))
        return worker == shown

    run = LocalRun(tmp_path, (), (), 2, log=make_logger(lines := []), on_line=show)
    run._log_file = LogFile(tmp_path / "log")
    sources = [
        lambda: run._show_line(1, "offbeat: worker 1: it rains"),
        lambda: run._show_notice("pc (worker 1): it rains"),
    ]
    for source in sources[::order]:
        source()
    assert len(lines) == 1
    assert "it rains" in (tmp_path / "log").read_text()
