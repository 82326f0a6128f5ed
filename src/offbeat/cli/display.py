"""Output in the terminal: tables, progress, and the status of a real run. Also writes the page of a run."""

from __future__ import annotations

import math
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.cells import cell_len
from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from rich.text import Text

from .._base.log import printable
from .._base.throughput import Names, Throughput, percent, times
from ..watch.status import RunStatus
from .quoting import for_sh
from .unblocked import share_a_terminal

if TYPE_CHECKING:
    from ..trace import Event, Trace


class Output(Console):
    """A console that drops its output once the reader has ended, as in ``offbeat launch ... | head``.

    Rich would end the process, and so kill a run.
    """

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(printable(text), **options)  # it may come from another machine

    def on_broken_pipe(self) -> None:
        self.quiet = True
        with open(os.devnull, "w") as nowhere:  # for the rest of the buffer, which Python writes at its exit
            os.dup2(nowhere.fileno(), self.file.fileno())


out = Output(width=None if sys.stdout.isatty() else 200, highlight=False)
err = Output(stderr=True, highlight=False, soft_wrap=True)


def shown(value: object) -> str:
    """``value``, such as a path, as text for the terminal. Markup is escaped, and see `printable`."""
    return escape(printable(str(value)))


def tell(text: str) -> None:
    """Print what has just happened in a run, with the time of day."""
    err.print(f"{time.strftime('%H:%M:%S')} offbeat: {shown(text)}")


def table(titles: Sequence[str], lines: Sequence[Sequence[str]], right: Sequence[int] | None = None) -> Table:
    """A table whose columns ``right`` are aligned to the right (None: all except the first)."""
    table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
    for i, title in enumerate(titles):
        aligned = i > 0 if right is None else i in right
        table.add_column(escape(title), justify="right" if aligned else "left")
    for line in lines:
        table.add_row(*map(escape, line))
    return table


def plain_table(titles: Sequence[str], lines: Sequence[Sequence[str]], left: int = 1) -> Text:
    """A table that is drawn every second, for which `table` takes ten times as long. Its first ``left`` columns are
    aligned to the left. What does not fit into the terminal is cut."""
    rows = [[printable(cell) for cell in row] for row in (titles, *lines)]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]

    def aligned(k: int, cell: str) -> str:
        gap = " " * (widths[k] - cell_len(cell))
        return cell + gap if k < left else gap + cell

    head, *rest = ("  ".join(aligned(k, cell) for k, cell in enumerate(row)) for row in rows)
    return Text.assemble((head, "dim"), *(f"\n{row}" for row in rest), no_wrap=True, overflow="ellipsis")


def page(result: Any, folder: Path) -> None:
    """Write the page of ``result`` into ``folder`` and print its path. If a package is missing, print how to get it."""
    try:
        from .. import report
    except ImportError as error:
        err.print(f"no page: {shown(error)}, then run offbeat report {shown(shlex.quote(str(folder)))}")
        return
    out.print(f"page: {shown(report.page(result, folder))}", soft_wrap=True)


def read_for_page(path: Path) -> Trace:
    """The trace in the file ``path``, or an excerpt of a long one. Shows its progress if that takes long."""
    from ..experiment.excerpt import read_bounded  # imports torch

    due = time.perf_counter() + 5

    def show_progress(share: float) -> None:
        nonlocal due
        if time.perf_counter() >= due:
            due = time.perf_counter() + 10
            err.print(f"offbeat: reading the trace, which is needed only once: {percent(share)}")

    return read_bounded(path, show_progress)


def show_throughput(
    throughput: Throughput, header: Mapping[str, Any], console: Console = out, names: Names | None = None
) -> None:
    """Print the closing lines of a run: its optimizer, and what it gains from its workers."""
    lines = [f"optimizer: {header['optimizer']}"] if header.get("optimizer") else []
    lines += [
        f"{name}: {value} {meaning}" for name, (value, meaning) in throughput.sentences(names, last_round=False).items()
    ]
    for line in filter(None, (*lines, throughput.caveat())):
        console.print(shown(line), soft_wrap=True)


def throughput_remarks(figures: Mapping[str, float]) -> list[str]:
    """The `Throughput.figures` of a run in progress, in a few words each."""
    words: dict[str, Callable[[float], str]] = {
        "relative_work": lambda value: f"{times(value)} times the throughput of the fastest",
        "mean_waiting": lambda value: f"{percent(value)} waiting",
        "last_gain": lambda value: f"gain {times(value)}",
    }
    return [say(figures[name]) for name, say in words.items() if figures.get(name) is not None]


def command_line(argv: Sequence[str]) -> str:
    return printable(for_sh(["offbeat", *argv]))


ShowProgress = Callable[[int, str], None]
"""Shows the number of finished gradients, followed by a remark."""


@contextmanager
def progress(total: int) -> Iterator[ShowProgress]:
    """Yields a function that shows the progress of ``total`` gradients: as a bar, or without a terminal as lines."""
    start = time.perf_counter()
    due = 0.0
    if not err.is_terminal or os.environ.get("CI"):

        def line(done: int, remark: str) -> None:
            nonlocal due
            if done >= due:
                due = total * (10 * done // total + 1) / 10
                rate = done / max(1e-9, time.perf_counter() - start)
                err.print(f"{done:,} of {total:,} gradients, {rate:,.0f}/s{escape(remark)}")

        due = total / 10
        yield line
        return

    columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    with Progress(*columns, console=err, auto_refresh=False, transient=True) as bar:
        task = bar.add_task("", total=total)

        def move(done: int, remark: str) -> None:
            nonlocal due
            now = time.perf_counter()
            if now >= due or done >= total:
                due = now + 0.25
                rate = done / max(1e-9, now - start)
                bar.update(task, completed=done, description=f"{done:,} of {total:,}, {rate:,.0f}/s{escape(remark)}")
                bar.refresh()

        yield move


def counting(show_progress: ShowProgress) -> Callable[[Event], None]:
    """A function that shows the number of events of several runs together."""
    done = count(1)
    return lambda event: show_progress(next(done), "")


def watching(show_progress: ShowProgress) -> Callable[[Event], None]:
    """A function that counts events, and shows their number, their throughput, and the running mean of their losses."""
    done, loss, throughput, remarks, due = 0, 0.0, Throughput(), "", 0.0

    def watch(event: Event) -> None:
        nonlocal done, loss, remarks, due
        done += 1
        throughput.add(event.seconds, event.worker, event.compute, event.waited, event.extra.get("overdue"))
        throughput.add_round(event.extra)
        if done >= due:  # the figures take as long as a simulated gradient of each worker
            due = done + max(done / 100, len(throughput.workers))
            remarks = "".join(f", {remark}" for remark in throughput_remarks(throughput.figures()))
        if math.isfinite(event.loss):
            loss += (event.loss - loss) * max(1 / done, 0.02)
        show_progress(done, (f", loss {loss:.3g}" if loss else "") + remarks)

    return watch


def line_printer(show: str, first: int = 0) -> Callable[[int, str], None]:
    """A function that prints a line of a worker if ``show`` selects it: "all", or its number counted from ``first``."""
    # only the console that draws the live table can print above it
    is_shared = share_a_terminal(out.file, err.file)

    def print_line(worker: int, text: str) -> None:
        if text.startswith("offbeat: "):  # the script's own lines stay as they are
            text = f"{time.strftime('%H:%M:%S')} {text}"
        console = err if is_shared else out
        if show == "all":
            console.print(f"worker {worker}: {text}", markup=False, soft_wrap=True)
        elif show == str(worker - first):
            console.print(text, markup=False, soft_wrap=True)

    return print_line


def machine_lines(machines: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    """The name, the workers, the speed, the share of the work and the link of each machine, as lines of a table."""
    lines = []
    for m in machines:
        trip = m["round_trip"]
        link = "the host" if trip is None else f"{1000 * trip:.{int(trip < 0.01)}f} ms, {m['bytes'] / 1e6:,.1f} MB"
        workers, rate = f"{m['joined']} of {m['workers']}", f"{m['rate']:,.{1 if m['rate'] >= 1 else 3}f}/s"
        cells = (workers, rate if m["rate"] else "-", percent(m["share"]), link)
        lines.append([m["name"], *cells] if m["present"] else [m["name"], "-", "-", cells[2], "away"])
    return lines


def device_lines(status: RunStatus) -> Iterator[str]:
    """A sentence for each worker that names its device, and its machine if that has a name."""
    names = status.names
    for worker in sorted(status.devices.keys() & {each["worker"] for each in status.content["workers"]}):
        device = status.devices[worker]
        yield f"{names[worker].partition('/')[0]} trains on {device}" if worker in names else f"training on {device}"


def worker_table(status: dict[str, Any], width: int) -> Text | Group:
    """The device and the figures of each worker that is in a run. If the table is wider than ``width`` characters, the
    devices follow in lines of their own, so that no figure is cut."""
    from ..experiment.summaries import show  # imports torch

    names, devices = RunStatus(status).names, RunStatus(status).devices
    titles = ["worker", "device", "starts", "gradients", "per second", "lag", "gap", "loss", "last seen, s", "waiting"]
    lines = [
        [
            names.short(w["worker"]),
            devices.get(w["worker"], "-"),
            *(show(key, float(w[key])) for key in ("life", "gradients", "rate", "lag", "gap", "loss", "seen")),
            percent(w.get("waiting", math.nan)),
        ]
        for w in status["workers"]
    ]
    if sum(2 + max(map(len, column)) for column in zip(titles, *lines, strict=True)) - 2 <= width:
        return plain_table(titles, lines, left=2)
    users: dict[str, list[str]] = {}
    for worker, device, *_ in lines:
        users.setdefault(device, []).append(worker)
    below = (shown(f"device of {', '.join(workers)}: {device}") for device, workers in users.items())
    return Group(plain_table([titles[0], *titles[2:]], [[line[0], *line[2:]] for line in lines]), *below)


def headline(status: dict[str, Any]) -> str:
    """The status of a run in one line: progress, speed, remaining time, number of workers, and their throughput."""
    done, total, alive = status["minibatches"], status["total"], len(status["workers"])
    rate = sum(w["rate"] for w in status["workers"] if w["rate"] == w["rate"])
    parts = [f"{done:,} of {total:,} minibatches" if total else f"{status['gradients']:,} gradients", f"{rate:,.3g}/s"]
    if total and rate and done < total:
        ahead = (total - done) / (rate * max(1.0, done / max(1, status["gradients"])))
        parts.append(f"{timedelta(seconds=round(ahead))} left")
    expected = sum(machine["workers"] for machine in status.get("machines", ()) if machine["present"])
    parts.append(f"{alive} of {max(alive, expected, status['launched'])} workers")
    parts += throughput_remarks(status.get("work", {}))
    return ", ".join(parts + ([status["ending"]] if status["ending"] else []))


@contextmanager
def board() -> Iterator[Callable[[dict[str, Any]], None]]:
    """Yields a function that shows the status of a run: as a live table, or without a terminal as lines.

    It names each device when a worker first uses it. For a run with an invitation, it also reports machines that join
    or leave, and finally their shares of the work.
    """
    machines: dict[str, dict[str, Any]] = {}
    said: set[str] = set()
    with _board() as draw:

        def show_status(status: dict[str, Any]) -> None:
            is_first = not machines
            for machine in status.get("machines", ()):
                was_present = machines.get(machine["name"], {}).get("present", False)
                if machine["present"] != was_present and not (is_first or status["ending"]):
                    tell(f"{machine['name']} has {'left' if was_present else 'joined'}")
                machines[machine["name"]] = machine
            for line in device_lines(RunStatus(status)):
                if line not in said:
                    said.add(line)
                    tell(line)
            draw(status)

        yield show_status
    if any(machine["share"] for machine in machines.values()):
        shares = ", ".join(f"{name} {percent(machine['share'])}" for name, machine in machines.items())
        err.print(f"shares of the work: {shown(shares)}")


@contextmanager
def _board() -> Iterator[Callable[[dict[str, Any]], None]]:
    if not err.is_terminal or os.environ.get("CI"):
        due = 0.0

        def line(status: dict[str, Any]) -> None:
            nonlocal due
            if time.perf_counter() >= due:
                due = time.perf_counter() + 5
                err.print(headline(status))
                for name, workers, rate, share, link in machine_lines(status.get("machines", ())):
                    err.print(shown(f"  {name}: workers {workers}, speed {rate}, share {share}, link {link}"))

        yield line
        return
    with Live(console=err, auto_refresh=False, transient=True) as live:

        def draw(status: dict[str, Any]) -> None:
            refused = f", {status['refused']} refused" if status["refused"] else ""
            head = f"{headline(status)}, {timedelta(seconds=round(status['seconds']))} so far{refused}"
            tables = [worker_table(status, err.width)]
            if machines := machine_lines(status.get("machines", ())):
                tables.insert(0, plain_table(["machine", "workers", "speed", "share", "link"], machines))
            live.update(Group(Text(printable(head), no_wrap=False, overflow="fold"), *tables), refresh=True)

        yield draw
