"""Shows the live status of a real run in the terminal: a headline, and a table with a line for each worker."""

import math
import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any, NamedTuple

from rich.cells import cell_len
from rich.console import Group
from rich.live import Live
from rich.text import Text

from .._base.log import printable
from .._base.throughput import percent, times
from ..watch.status import RunStatus, unit_of_progress
from .display import err, is_shown, script_text, shown, tell, throughput_remarks

SILENT = 10.0
"""Seconds without a sign of life after which the table says that a worker is silent."""
UNUSED = 10
"""Steps without a helper's part after which the table says that it has no jobs."""
PAUSE = 5.0
"""Seconds between two statuses in a log, and between two states of a progress bar."""


class WorkerLine(NamedTuple):
    """One worker's line in the table. The field names are the column titles. A column without any text is left out."""

    worker: str
    speed: str  # or why it has none
    share: str
    loss: str
    waiting: str
    link: str
    device: str  # last, because a narrow terminal cuts it


def worker_lines(status: RunStatus, unused: Collection[int] = ()) -> list[WorkerLine]:
    """A line for each worker that is in the run, or for which a machine has a place in it. The helpers that are
    ``unused`` have computed nothing of late."""
    joined = {each["worker"]: each for each in status.content["workers"]}
    seated = (machine for machine in status.content.get("machines", ()) if "first" in machine)
    machines = {machine["first"] + k: machine for machine in seated for k in range(machine["workers"])}
    names, shares, devices, lines = status.names, status.shares, status.devices, []
    for number in sorted(joined.keys() | machines.keys()):
        figures, machine = joined.get(number, {}), machines.get(number)
        is_away, loss = machine is not None and not machine["present"], figures.get("loss", math.nan)
        lines.append(
            WorkerLine(
                worker=names.short(number),
                speed=_speed(figures, number in unused) if figures else "away" if is_away else "idle",
                share=percent(shares.get(number, 0.0)),
                loss="-" if math.isnan(loss) else f"{loss:.3g}",
                waiting=percent(figures.get("waiting", math.nan)),
                link="" if machine is None else "-" if is_away else _link(machine),
                device=devices.get(number, ""),
            )
        )
    return lines


def _speed(worker: Mapping[str, Any], is_unused: bool) -> str:
    if worker["seen"] > SILENT:
        return f"silent for {worker['seen']:.0f} s"
    if worker.get("helps"):
        return "no jobs" if is_unused else "helps"
    return f"{speed:,.{1 if speed >= 1 else 3}f}/s" if (speed := worker["rate"]) > 0 else "-"


def _link(machine: Mapping[str, Any]) -> str:
    if (trip := machine["round_trip"]) is None:
        return "the host"
    return f"{1000 * trip:.{1 if trip < 0.01 else 0}f} ms, {machine['bytes'] / 1e6:,.1f} MB"


def worker_table(status: RunStatus, unused: Collection[int] = ()) -> Text:
    """The `worker_lines` under their titles. It is drawn every second, for which a table of rich takes ten times as long."""
    if not (lines := worker_lines(status, unused)):
        return Text()
    columns = []
    for title, *cells in zip(WorkerLine._fields, *lines, strict=True):
        if any(cells):
            columns.append(_aligned([title, *map(printable, cells)], is_left=title in ("worker", "device")))
    head, *rest = ("  ".join(row).rstrip() for row in zip(*columns, strict=True))
    return Text.assemble((head, "dim"), *(f"\n{row}" for row in rest), no_wrap=True, overflow="ellipsis")


def _aligned(cells: list[str], is_left: bool) -> list[str]:
    width = max(map(cell_len, cells))
    paddings = (" " * (width - cell_len(cell)) for cell in cells)
    return [cell + padding if is_left else padding + cell for cell, padding in zip(cells, paddings, strict=True)]


def device_lines(status: RunStatus) -> Iterator[str]:
    """A sentence for each worker that names its device, and its machine if that has a name."""
    names = status.names
    for worker in sorted(status.devices.keys() & {each["worker"] for each in status.content["workers"]}):
        device = status.devices[worker]
        yield f"{names[worker].partition('/')[0]} trains on {device}" if worker in names else f"training on {device}"


def work_done(status: Mapping[str, Any]) -> str:
    """How far a run has come, in a few words."""
    done, total, steps = status["minibatches"], status["total"], status["gradients"]
    if total:
        return f"{done:,} of {total:,} {unit_of_progress(done, steps)}"
    return f"{steps:,} steps"


def headline(status: dict[str, Any]) -> str:
    """The status of a run in one line: progress, speed, remaining time, number of workers, and their throughput."""
    done, total, alive = status["minibatches"], status["total"], len(status["workers"])
    if not alive and (status["ending"] or status.get("is_done") or status.get("over")):
        return f"{work_done(status)}, {status['ending'] or 'ending'}"
    steps_per_second = sum(w["rate"] for w in status["workers"] if w["rate"] == w["rate"])
    parts = [work_done(status), f"{steps_per_second:,.3g}/s"]
    if total and steps_per_second and done < total:
        ahead = (total - done) / (steps_per_second * max(1.0, done / max(1, status["gradients"])))
        parts.append(f"{timedelta(seconds=round(ahead))} left")
    expected = sum(machine["workers"] for machine in status.get("machines", ()) if machine["present"])
    parts.append(f"{alive} of {max(alive, expected, status['launched'])} workers")
    if (age := status.get("checkpoint_age") or 0.0) >= 60:
        parts.append(f"saved {age // 60:,.0f} min ago")
    if (speedup := RunStatus(status).speedup) is not None:
        parts.append(f"{times(speedup)} times as fast as the fastest")
    else:
        parts += throughput_remarks({"relative_work": status.get("work", {}).get("relative_work")})
    return ", ".join([*parts, status["ending"]] if status["ending"] else parts)


class Board:
    """Shows the status of a run, and the progress bars of its scripts. Call it with each new status.

    It also names each device when a worker first uses it. For a run with an invitation, it reports machines that join
    or leave.

    Args:
        live: The display on which the status and the bars are redrawn, below all other output. If None, they are
            printed as lines every few seconds.
        show: Whose bars to show: see `is_shown`.
        first: The number of this machine's first worker.
    """

    def __init__(self, live: Live | None, show: str, first: int) -> None:
        self._live = live
        self._show = show
        self._first = first
        self._is_present: dict[str, bool] = {}
        self._said: set[str] = set()
        self._helped: dict[int, tuple[float, int]] = {}  # by helper: its work, and the step since which it has that
        self._status: list[Text] = []
        self._status_due = 0.0
        self._bars: dict[int, list[Text]] = {}
        self._bars_due: dict[int, float] = {}

    @property
    def terminal(self) -> os.terminal_size | None:
        """The room that a script has for its bars; None if they cannot be redrawn."""
        if self._live is None or err.is_dumb_terminal:
            return None
        columns, lines = err.size
        return os.terminal_size((max(1, columns - len(script_text(self._first, "", self._show))), lines))

    def __call__(self, status: dict[str, Any]) -> None:
        is_first = not self._is_present
        for machine in status.get("machines", ()):
            has_changed = machine["present"] != self._is_present.get(machine["name"], False)
            if has_changed and not (is_first or status["ending"]):
                tell(f"{machine['name']} has {'joined' if machine['present'] else 'left'}")
            self._is_present[machine["name"]] = machine["present"]
        for line in device_lines(RunStatus(status)):
            if line not in self._said:
                self._said.add(line)
                tell(line)
        unused = self._update_unused(status)
        if self._live is None:
            self._print_status(status, unused)
            return
        refused = f", {status['refused']} refused" if status["refused"] else ""
        head = printable(f"{headline(status)}, {timedelta(seconds=round(status['seconds']))} so far{refused}")
        self._status = [Text(head, no_wrap=False, overflow="fold"), worker_table(RunStatus(status), unused)]
        self._draw(self._live)

    def _update_unused(self, status: dict[str, Any]) -> set[int]:
        """The helpers that have added nothing to the last `UNUSED` steps, or to any step."""
        helped = {int(worker): work for worker, work in status.get("helped", {}).items()}
        step, unused = status["gradients"], set()
        for worker in (each["worker"] for each in status["workers"] if each.get("helps")):
            work = helped.get(worker, 0.0)
            if worker not in self._helped or self._helped[worker][0] != work:
                self._helped[worker] = work, step
            if not work or step >= self._helped[worker][1] + UNUSED:
                unused.add(worker)
        return unused

    def show_bars(self, worker: int, rows: list[str]) -> None:
        """Replace the bars of a worker's script."""
        if not is_shown(worker, self._show, self._first):
            return
        bars = [script_text(worker, row, self._show) for row in rows]
        if self._live is None or err.is_dumb_terminal:
            self._print_bars(worker, bars)
            return
        for bar in bars:
            bar.no_wrap = True
            bar.overflow = "crop"
        self._bars[worker] = bars
        self._draw(self._live)

    def _draw(self, live: Live) -> None:
        bars = (bar for _, bars in sorted(self._bars.items()) for bar in bars)
        live.update(Group(*bars, *self._status), refresh=True)

    def _print_status(self, status: dict[str, Any], unused: Collection[int]) -> None:
        if time.perf_counter() >= self._status_due:
            self._status_due = time.perf_counter() + PAUSE
            err.print(shown(headline(status)))
            if status.get("machines") and status["workers"]:
                for line in worker_lines(RunStatus(status), unused):
                    err.print(shown(f"  {line.worker}: speed {line.speed}, share {line.share}, link {line.link}"))

    def _print_bars(self, worker: int, bars: list[Text]) -> None:
        """A bar that is soon done is printed only once, as the line that it leaves."""
        now = time.perf_counter()
        if not bars:
            self._bars_due.pop(worker, None)
        elif now >= self._bars_due.setdefault(worker, now + PAUSE):
            self._bars_due[worker] = now + PAUSE
            for bar in bars:
                err.print(bar)


@contextmanager
def board(show: str = "none", first: int = 0) -> Iterator[Board]:
    """A `Board`, with a live display at a terminal."""
    is_live = err.is_terminal and not os.environ.get("CI")
    with Live(console=err, auto_refresh=False, transient=True) if is_live else nullcontext() as live:
        yield Board(live, show, first)
