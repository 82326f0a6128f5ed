"""The status of a real run in the terminal: a headline, and one table with a line for each worker."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

from rich.cells import cell_len
from rich.console import Group
from rich.live import Live
from rich.text import Text

from .._base.log import printable
from .._base.throughput import percent, times
from ..watch.status import RunStatus, unit_of_progress
from .display import err, shown, tell, throughput_remarks

SILENT = 10.0
"""Seconds without a sign of life after which the table says that a worker is silent."""
PAUSE = 5.0
"""Seconds between two statuses in a log."""
ShowStatus = Callable[[dict[str, Any]], None]


class WorkerLine(NamedTuple):
    """A line of the table. Its fields are the titles, and a column that is empty in all lines is left out."""

    worker: str
    speed: str  # or why it has none
    share: str
    loss: str
    waiting: str
    link: str
    device: str  # last, because a narrow terminal cuts it


def worker_lines(status: RunStatus) -> list[WorkerLine]:
    """A line for each worker that is in the run, or for which a machine has a place in it."""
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
                speed=_speed(figures) if figures else "away" if is_away else "idle",
                share=percent(shares.get(number, 0.0)),
                loss="-" if math.isnan(loss) else f"{loss:.3g}",
                waiting=percent(figures.get("waiting", math.nan)),
                link="" if machine is None else "-" if is_away else _link(machine),
                device=devices.get(number, ""),
            )
        )
    return lines


def _speed(worker: Mapping[str, Any]) -> str:
    if worker["seen"] > SILENT:
        return f"silent for {worker['seen']:.0f} s"
    if worker.get("helps"):
        return "helps"
    return f"{rate:,.{1 if rate >= 1 else 3}f}/s" if (rate := worker["rate"]) > 0 else "-"


def _link(machine: Mapping[str, Any]) -> str:
    if (trip := machine["round_trip"]) is None:
        return "the host"
    return f"{1000 * trip:.{1 if trip < 0.01 else 0}f} ms, {machine['bytes'] / 1e6:,.1f} MB"


def worker_table(status: RunStatus) -> Text:
    """The `worker_lines` under their titles. It is drawn every second, for which a table of rich takes ten times as long."""
    if not (lines := worker_lines(status)):
        return Text()
    columns = []
    for title, *cells in zip(WorkerLine._fields, *lines, strict=True):
        if any(cells):
            columns.append(_aligned([title, *map(printable, cells)], is_left=title in ("worker", "device")))
    head, *rest = ("  ".join(row).rstrip() for row in zip(*columns, strict=True))
    return Text.assemble((head, "dim"), *(f"\n{row}" for row in rest), no_wrap=True, overflow="ellipsis")


def _aligned(cells: list[str], is_left: bool) -> list[str]:
    width = max(map(cell_len, cells))
    gaps = (" " * (width - cell_len(cell)) for cell in cells)
    return [cell + gap if is_left else gap + cell for cell, gap in zip(cells, gaps, strict=True)]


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
    rate = sum(w["rate"] for w in status["workers"] if w["rate"] == w["rate"])
    parts = [work_done(status), f"{rate:,.3g}/s"]
    if total and rate and done < total:
        ahead = (total - done) / (rate * max(1.0, done / max(1, status["gradients"])))
        parts.append(f"{timedelta(seconds=round(ahead))} left")
    expected = sum(machine["workers"] for machine in status.get("machines", ()) if machine["present"])
    parts.append(f"{alive} of {max(alive, expected, status['launched'])} workers")
    if (speedup := RunStatus(status).speedup) is not None:
        parts.append(f"{times(speedup)} times as fast as the fastest")
    else:
        parts += throughput_remarks({"relative_work": status.get("work", {}).get("relative_work")})
    return ", ".join([*parts, status["ending"]] if status["ending"] else parts)


@contextmanager
def board() -> Iterator[ShowStatus]:
    """Yields a function that shows the status of a run: as a live table, or without a terminal as lines.

    It names each device when a worker first uses it. For a run with an invitation, it also reports machines that join
    or leave.
    """
    is_present: dict[str, bool] = {}
    said: set[str] = set()
    with _live_table() if err.is_terminal and not os.environ.get("CI") else _log_lines() as draw:

        def show_status(status: dict[str, Any]) -> None:
            is_first = not is_present
            for machine in status.get("machines", ()):
                if machine["present"] != is_present.get(machine["name"], False) and not (is_first or status["ending"]):
                    tell(f"{machine['name']} has {'joined' if machine['present'] else 'left'}")
                is_present[machine["name"]] = machine["present"]
            for line in device_lines(RunStatus(status)):
                if line not in said:
                    said.add(line)
                    tell(line)
            draw(status)

        yield show_status


@contextmanager
def _log_lines() -> Iterator[ShowStatus]:
    due = 0.0

    def write(status: dict[str, Any]) -> None:
        nonlocal due
        if time.perf_counter() >= due:
            due = time.perf_counter() + PAUSE
            err.print(shown(headline(status)))
            if status.get("machines") and status["workers"]:
                for line in worker_lines(RunStatus(status)):
                    err.print(shown(f"  {line.worker}: speed {line.speed}, share {line.share}, link {line.link}"))

    yield write


@contextmanager
def _live_table() -> Iterator[ShowStatus]:
    with Live(console=err, auto_refresh=False, transient=True) as live:

        def draw(status: dict[str, Any]) -> None:
            refused = f", {status['refused']} refused" if status["refused"] else ""
            head = printable(f"{headline(status)}, {timedelta(seconds=round(status['seconds']))} so far{refused}")
            live.update(
                Group(Text(head, no_wrap=False, overflow="fold"), worker_table(RunStatus(status))), refresh=True
            )

        yield draw
