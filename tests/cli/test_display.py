"""What the commands print."""

import contextlib
import io
import logging
import re
import sys
from types import SimpleNamespace

import pytest
from rich.console import Group
from tqdm import tqdm

from offbeat._base.last_words import LastWords
from offbeat._base.log import WORKER, lines_to
from offbeat._base.throughput import Throughput
from offbeat.cli import board, display, ending
from offbeat.launcher.records import ProcessRecord
from offbeat.watch.status import RunStatus
from tests.support.terminals import Terminal


def test_a_console_prints_no_control_characters_of_its_text() -> None:
    console = display.Output(file=(text := io.StringIO()))
    console.print("\x1b[2J", display.table(["name"], [["\x1b]0;title"]]))
    assert "\x1b" not in text.getvalue()
    assert text.getvalue().count("\\x1b") == 2


def status(*devices: str, **more: object) -> dict[str, object]:
    figures = {"life": 1, "gradients": 5, "rate": 2.0, "lag": 0, "gap": 0.0, "loss": 1.0, "seen": 0.1}
    counts = {"minibatches": 10, "gradients": 10, "total": None, "launched": 2, "ending": ""}
    workers = [{"worker": k, **figures} for k in range(len(devices))]
    return {**counts, "workers": workers, "devices": {str(k): text for k, text in enumerate(devices)}, **more}


def at_home(**more: object) -> RunStatus:
    """The status of a run with a machine that trains, one of whose two workers has not joined, and one that is away."""
    machines = [
        {"name": "desktop", "first": 0, "workers": 1, "present": True, "round_trip": None, "share": 0.6},
        {"name": "rack", "first": 1, "workers": 2, "present": True, "round_trip": 0.0021, "bytes": 864e5, "share": 0.3},
        {"name": "attic", "first": 3, "workers": 1, "present": False, "share": 0.1},
    ]
    run = {"machines": machines, "steps": {"0": 6, "1": 3, "3": 1}, "seconds": 75.2}
    return RunStatus(status("cuda:0, NVIDIA GeForce RTX 4070 Ti", "cpu", **run, **more))


def table_of(status: RunStatus) -> list[str]:
    display.Output(file=(text := io.StringIO()), width=80).print(Group(board.worker_table(status)))
    return text.getvalue().splitlines()


def test_one_table_has_all_workers_and_their_machines_in_80_columns() -> None:
    assert table_of(at_home()) == [
        "worker   speed  share  loss  waiting             link  device",
        "desktop  2.0/s   60 %     1        -         the host  cuda:0, NVIDIA GeForce R…",
        "rack/0   2.0/s   30 %     1        -  2.1 ms, 86.4 MB  cpu",
        "rack/1    idle    0 %     -        -  2.1 ms, 86.4 MB",
        "attic     away   10 %     -        -                -",
    ]


def test_the_table_of_one_machine_has_no_links_and_names_a_silent_worker() -> None:
    content = status("cpu", "cpu")
    content["workers"][1]["seen"] = 21.0
    titles, first, second = table_of(RunStatus(content))
    assert ("link" in titles, "2.0/s" in first, "silent for 21 s" in second) == (False, True, True)
    assert table_of(RunStatus(status())) == [""]


def test_a_run_that_ends_does_not_count_its_workers() -> None:
    assert board.headline(status(ending="writing the model")) == "10 steps, writing the model"
    assert board.headline(status(is_done=True)) == "10 steps, ending"
    assert board.headline(status()) == "10 steps, 0/s, 0 of 2 workers"


def test_a_new_host_gets_no_share_for_the_steps_of_the_old_one(capsys) -> None:
    ending.show_outcome(RunStatus(status(steps={"0": 7, "1": 3}, inherited={"0": 3, "1": 1}, seconds=3.0)))
    assert "worker 0 (40 %), worker 1 (20 %), before the takeover (40 %)" in capsys.readouterr().out


@pytest.mark.parametrize(("steps", "is_told"), [({"0": 10}, True), ({"0": 8, "1": 2}, False)])
def test_only_a_run_with_shared_steps_alone_has_a_speed_up(capsys, steps, is_told) -> None:
    content = status(steps=steps, helped={"0": -4.0, "1": 4.0}, work={"relative_work": 1.72}, seconds=3.0)
    ending.show_outcome(RunStatus(content))
    assert ("1.7 times as fast as the fastest worker alone" in capsys.readouterr().out) == is_told
    assert ("as fast as" in board.headline(content)) == is_told


def test_the_last_lines_have_the_outcome_the_time_and_the_shares(capsys) -> None:
    ending.show_outcome(at_home(total=10, has_passed=True))
    ending.show_outcome(RunStatus(status(steps={"1": 2, "0": 8}, seconds=3.0, has_passed=False)))
    assert capsys.readouterr().out.splitlines() == [
        "the run is complete: 10 of 10 steps in 0:01:15",
        "shares of the work: desktop (60 %), rack (30 %), attic (10 %)",
        "the run has ended: 10 steps in 0:00:03",
        "shares of the work: worker 0 (80 %), worker 1 (20 %)",
    ]


@pytest.mark.parametrize(
    ("noted", "flags", "has_main_worker", "place"),
    [
        ("out/v1", "--output_dir out", True, "out/v1"),
        ("", "--output_dir=out", True, "out"),
        ("", "--output-dir missing", True, None),
        ("", "", False, None),
        ("missing", "", False, "missing, only on desktop"),
    ],
)
def test_the_last_line_names_the_programs_own_folder(noted, flags, has_main_worker, place, tmp_path, capsys) -> None:
    (tmp_path / "out/v1").mkdir(parents=True)
    with contextlib.chdir(tmp_path):
        ending.show_own_files(at_home(output=noted), ["train.py", *flags.split()], has_main_worker)
    assert capsys.readouterr().out == (f"the program's own files: {place}\n" if place else "")


def test_a_line_of_a_worker_does_not_begin_in_the_middle_of_a_progress_bar() -> None:
    with lines_to(logging.StreamHandler(text := io.StringIO())), tqdm(total=10, file=text):
        WORKER.warning("the host is back")
    bar, _, line = text.getvalue().partition("\n")[0].rpartition("\r")
    assert ("0/10" in bar, line) == (True, "the host is back")


def test_the_device_of_each_machine_is_named_once_also_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    machine = {"present": True, "joined": 1, "rate": 2.0, "share": 0.0, "round_trip": None}
    machines = [
        {"name": "pc", "first": 0, "workers": 2, **machine},
        {"name": "mac", "first": 2, "workers": 1, **machine},
    ]
    with board.board() as show_status:
        for each in status("cpu", "cpu"), *[status("cpu", "cpu", "mps", machines=machines)] * 2:
            show_status(each)
    said = [line for line in capsys.readouterr().err.splitlines() if " on " in line]
    assert [line[len("12:00:00 ") :] for line in said] == [
        "offbeat: training on cpu",
        "offbeat: pc trains on cpu",
        "offbeat: mac trains on mps",
    ]


def test_the_closing_lines_leave_the_last_round_to_the_page() -> None:
    console, throughput = display.Output(file=(text := io.StringIO())), Throughput()
    throughput.add_round({"gain": 1.9, "size": 2.0, "round": 0.9, "bits": 4.0})
    display.show_throughput(throughput, {}, console)
    assert text.getvalue().startswith("gain: 1.9 on average")
    assert "last round" not in text.getvalue()
    assert "4 bits per parameter" in throughput.sentences()["gain"][1]


@pytest.fixture
def screen(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    """A terminal of 60 columns to which both consoles write."""
    text = io.StringIO()
    for name in "out", "err":
        console = display.Output(file=text, force_terminal=True, width=60, highlight=False, soft_wrap=True, _environ={})
        monkeypatch.setattr(display, name, console)
    monkeypatch.setattr(board, "err", display.err)
    monkeypatch.setattr(display, "share_a_terminal", lambda first, second: first is second)
    monkeypatch.delenv("CI", raising=False)
    return text


def test_a_line_of_a_script_appears_above_the_live_table(screen: io.StringIO) -> None:
    with board.board() as show_status:
        show_status(status("cpu", refused=0, seconds=1.0))
        drawn = screen.tell()
        display.line_printer("0")(0, "epoch 3 is done")
        before, _, after = screen.getvalue()[drawn:].partition("epoch 3 is done\n")
    assert before.count("\x1b[2K") >= 3  # the status, the titles and the worker's line are erased
    assert "10 steps" in after


def test_a_line_of_a_script_goes_to_a_redirected_standard_output(screen: io.StringIO) -> None:
    display.out.file = file = io.StringIO()
    display.line_printer("0")(0, "epoch 3 is done")
    assert (file.getvalue(), screen.getvalue()) == ("epoch 3 is done\n", "")


def test_the_bars_of_the_shown_script_are_redrawn_above_the_status_in_their_colours(screen: io.StringIO) -> None:
    with board.board("1", first=2) as show:
        assert show.terminal is not None
        assert show.terminal.columns == 60
        show(status("cpu", refused=0, seconds=1.0))
        drawn = screen.tell()
        show.show_bars(2, ["of another worker"])
        show.show_bars(3, ["\x1b[31mred\x1b[0m \x07", "#" * 70])
        text = screen.getvalue()[drawn:]
    assert "another" not in text
    assert f"\x1b[31mred\x1b[0m \\x07\n{'#' * 60}\n10 steps" in text


def test_without_a_terminal_only_a_long_bar_is_printed_now_and_then(capsys, monkeypatch) -> None:
    with board.board("0") as show:
        assert show.terminal is None
        for second, rows in enumerate([["short"], [], *([f"long {k}"] for k in range(12))]):
            monkeypatch.setattr(board, "time", SimpleNamespace(perf_counter=lambda second=second: second))
            show.show_bars(0, rows)
    assert capsys.readouterr().err == "long 5\nlong 10\n"


def test_a_helper_that_has_computed_nothing_of_late_is_not_said_to_help(screen: io.StringIO) -> None:
    said = []
    with board.board() as show:
        for step, work in (1, 0), (2, 0.5), (11, 0.5), (12, 0.5), (60, 0.5), (61, 1.0):
            now = status("cpu", "cpu", refused=0, seconds=1.0, gradients=step, helped={"1": work})
            now["workers"][1]["helps"] = True
            drawn = screen.tell()
            show(now)
            said.append(re.findall("helps|no jobs", screen.getvalue()[drawn:])[-1])
    assert said == ["no jobs", "helps", "helps", "no jobs", "no jobs", "helps"]


def test_the_last_lines_blame_the_code_after_a_loop_only_if_that_has_ended(capsys: pytest.CaptureFixture[str]) -> None:
    failed = [ProcessRecord(f"worker {k}", k, False, f"{k}.log", code=1) for k in range(3)]
    failed[2].words = LastWords(refusal="set a seed")
    ending.show_failures(at_home(finished=[0]), failed)
    late, early, refused = capsys.readouterr().err.splitlines()
    assert late.startswith("offbeat: worker 0 failed: the model is complete, but the code after")
    assert early.startswith("offbeat: worker 1 failed before the end of its training")
    assert refused.startswith("offbeat: worker 2 was refused before the end of its training")
    assert refused.endswith("2.log")


def test_a_long_status_is_wrapped_and_not_cut(screen: io.StringIO) -> None:
    with board.board() as show_status:
        show_status(status("cpu", refused=7, seconds=1.0, work={"relative_work": 1.5}))
    assert "refused" in screen.getvalue()


@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
def test_a_server_does_not_draw_its_table_over_its_outcome(tmp_path) -> None:
    with Terminal([sys.executable, "-m", "offbeat", "server"], tmp_path, TERM="xterm", CI="") as terminal:
        terminal.wait_for("so far")
        terminal.press_ctrl_c()
        terminal.wait_for("the run has ended")
        terminal.process.wait(120)
    assert "so far" not in terminal.output.partition("the run has ended")[2]
