"""How commands write to the terminal.

- The consoles `out` and `err`, with tables, progress bars and the output of scripts. `page` writes a run's report.
- Command lines for the user to paste, quoted for sh and PowerShell, since the other machine's system is unknown.
- `unblocked_output`, which keeps a server running while its terminal is paused or the disk of its log hangs.
"""

import io
import math
import os
import re
import shlex
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, TextIO

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn, TransferSpeedColumn
from rich.table import Table
from rich.text import Text

from .._base.log import printable, without_secrets, without_values
from .._base.throughput import Names, Throughput, optimizer_text, percent, times
from ..launcher.terminal import COLOUR
from .command import lack_behind

PLAIN = re.compile(r"(--|(?=\w|[./]))[\w=:,./+-]*|-[\w-]+|-[0-9]+\.[0-9]+", re.ASCII)
"""Words that no shell changes. PowerShell splits a word with one dash at a dot or a colon, and ``@`` is an operator."""


def for_all_shells(words: Sequence[str]) -> str | None:
    """The ``words`` as sh and all versions of PowerShell read them; None if no spelling suits both."""
    quoted = [_for_all_shells(word) for word in words]
    return None if None in quoted else " ".join(filter(None, quoted))


def for_sh(words: Sequence[str]) -> str:
    return for_all_shells(words) or shlex.join(words)


def for_powershell(command: str, words: Sequence[str]) -> str:
    """A line on which all versions of PowerShell pass ``words`` on to ``command`` without reading them."""
    return " ".join(["$PSNativeCommandArgumentPassing = 'Legacy';", command, "--%", *map(_unread, words)])


def _for_all_shells(word: str) -> str | None:
    if PLAIN.fullmatch(word):
        return word
    # PowerShell 5.1 drops empty words and inner double quotes, and a last backslash would escape the quote that it adds
    if not word or word.endswith("\\") or re.search('["\u2018-\u201e]', word):
        return None
    if "'" not in word:
        return f"'{word}'"
    return None if re.search(r"[$`\\!]", word) else f'"{word}"'


def _unread(word: str) -> str:
    """A word as the programs of Windows read their command lines. Outside of quotes, PowerShell would end it at a pipe."""
    text = subprocess.list2cmdline([word + " "])  # with the space it is always quoted
    body = text[:-2]
    return body + "\\" * (len(body) - len(body.rstrip("\\"))) + '"'


WAITING = 10_000
"""The most writes that `Unblocked` queues. Beyond that, it drops the oldest."""
PATIENCE = 5.0
"""Seconds for which a process that ends waits for each of its streams."""


class Unblocked(io.RawIOBase):
    """A binary stream whose `write` never blocks, because a thread passes the data on to the file ``descriptor``.

    If the thread finds that the reader has gone, the next `write` raises ``BrokenPipeError``.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._waiting: deque[bytes] = deque()
        self._dropped = 0
        self._busy = False
        self._broken: BrokenPipeError | None = None
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="offbeat's output", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: bytes) -> int:  # type: ignore[override]
        with self._changed:
            if (broken := self._broken) is not None:
                self._broken = None
                raise broken
            if len(self._waiting) >= WAITING:
                self._dropped += self._waiting.popleft().count(b"\n")
            self._waiting.append(bytes(data))
            self._changed.notify_all()
        return len(data)

    def drain(self, seconds: float) -> None:
        """Wait at most ``seconds`` until all is written."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._waiting or self._busy), seconds)

    def close(self) -> None:
        with self._changed:
            super().close()
            self._changed.notify_all()

    def _run(self) -> None:
        while data := self._take():
            try:
                # unlike `os.write`, this passes UTF-8 to a console of Windows as characters
                with open(self._descriptor, "wb", buffering=0, closefd=False) as file:
                    while data:
                        data = data[file.write(data) or len(data) :]
            except BrokenPipeError as error:
                self._broken = error
            except OSError:
                pass  # a full disk, or a closed terminal

    def _take(self) -> bytes:
        """Wait for data, and return all of them; none once this is closed."""
        with self._changed:
            self._busy = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: any(self._waiting) or self.closed)
            note = f"offbeat: {self._dropped:,} lines were dropped, because the output was blocked\n"
            data = b"".join([note.encode() if self._dropped else b"", *self._waiting])
            self._waiting.clear()
            self._dropped, self._busy = 0, bool(data)
            return data


@contextmanager
def unblocked_output() -> Iterator[None]:
    """A context in which no write to ``sys.stdout`` or ``sys.stderr`` blocks."""
    before = sys.stdout, sys.stderr
    errors = _unblocked(sys.stderr)
    sys.stdout, sys.stderr = streams = errors if share_a_terminal(*before) else _unblocked(sys.stdout), errors
    try:
        yield
    finally:
        drain()
        sys.stdout, sys.stderr = before
        for stream in set(streams).difference(before):
            with suppress(OSError):
                stream.close()


def drain() -> None:
    """Before the process ends, give its output `PATIENCE` seconds to be written."""
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError, ValueError):
            stream.flush()
        if isinstance(raw := getattr(stream, "buffer", None), Unblocked):
            raw.drain(PATIENCE)


def share_a_terminal(first: IO[str], second: IO[str]) -> bool:
    """Whether both write to one terminal. Two writers would then mix up lines, and the codes that move the cursor."""
    with suppress(OSError, ValueError):
        return first.isatty() and second.isatty() and os.path.sameopenfile(first.fileno(), second.fileno())
    return False


def _unblocked(stream: TextIO) -> TextIO:
    """A stream that passes whole lines on to the file of ``stream``; ``stream`` itself if it is no file."""
    try:
        stream.flush()
        raw = Unblocked(stream.fileno())
    except OSError, ValueError:
        return stream
    return io.TextIOWrapper(raw, stream.encoding, "backslashreplace", line_buffering=True)  # type: ignore[type-var]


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


out = Output(width=None if sys.stdout.isatty() else 200, highlight=False, emoji=False)
err = Output(stderr=True, highlight=False, emoji=False, soft_wrap=True)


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
        table.add_column(shown(title), justify="right" if aligned else "left")
    for line in lines:
        table.add_row(*map(shown, line))
    return table


@contextmanager
def dispensable(what: str, again: str) -> Iterator[None]:
    """Inside of ``with``, a command writes a file that it can do without. If that fails, it says ``what`` is missing and
    how to make it ``again``, and goes on."""
    try:
        yield
    except (OSError, ModuleNotFoundError) as error:
        err.print(f"no {what}: {shown(lack_behind(error) or error)}, then run {shown(again)}")


def page(result: Any, folder: Path) -> None:
    """Write the page of ``result`` into ``folder`` and print its path, or why there is none."""
    with dispensable("page", f"offbeat report {shlex.quote(str(folder))}"):
        from .. import report

        out.print(f"page: {shown(report.page(result, folder))}", soft_wrap=True)


def show_table(comparison: Any) -> None:
    """Print the table of a ``comparison``, and below it what a reader must know."""
    titles, *lines = comparison.table()
    drawn = table(titles, lines, right=[k for k, title in enumerate(titles) if k and title])
    columns = list(zip(titles, *lines, strict=True))
    if sum(2 + max(map(len, column)) for column in columns) > out.width:  # rich would cut names and numbers
        for column, (title, *texts) in zip(drawn.columns, columns, strict=True):
            column.width = max(map(len, [*title.split(), *texts] if title else " ".join(texts).split()))
        spare = out.width - sum(2 + (column.width or 0) for column in drawn.columns)
        drawn.width = out.width - min(0, spare)
        drawn.columns[-1].width = (drawn.columns[-1].width or 0) + max(0, spare)
    out.print(drawn, crop=False)
    for text in *comparison.notes(), *comparison.explanations():
        out.print(shown(text), soft_wrap=True)


def read_for_page(path: Path) -> Trace:
    """The trace in the file ``path``, or an excerpt of a long one. Shows its progress, and what is damaged."""
    from ..experiment.summaries import read_bounded  # imports torch

    due = time.perf_counter() + 5

    def show_progress(share: float) -> None:
        nonlocal due
        if time.perf_counter() >= due:
            due = time.perf_counter() + 10
            err.print(f"offbeat: reading the trace, which is needed only once: {percent(share)}")

    if (trace := read_bounded(path, show_progress)).cut:
        err.print(f"offbeat: {shown(trace.cut)}")
    return trace


def show_throughput(
    throughput: Throughput, header: Mapping[str, Any], console: Console = out, names: Names | None = None
) -> None:
    """Print the optimizer of a run, and what the run gains from its workers."""
    lines = [f"optimizer: {optimizer_text(header)}"] if header.get("optimizer") else []
    lines += [
        f"{name}: {value} {meaning}" for name, (value, meaning) in throughput.sentences(names, last_round=False).items()
    ]
    for line in filter(None, (*lines, throughput.caveat())):
        console.print(shown(line), soft_wrap=True)


def throughput_remarks(figures: Mapping[str, float]) -> list[str]:
    """The `Throughput.figures` of a run in progress, in a few words each."""
    words: dict[str, Callable[[float], str]] = {
        "relative_work": lambda value: f"throughput {times(value)} (not the speed-up)",
        "mean_waiting": lambda value: f"{percent(value)} waiting",
        "last_gain": lambda value: f"gain {times(value)}",
    }
    return [say(figures[name]) for name, say in words.items() if figures.get(name) is not None]


def stored_command(argv: Sequence[str], script: Sequence[str] = ()) -> str:
    """The command ``offbeat ARGV``, which ends with the ``script``, for a file: it has no value of the script's arguments."""
    own = map(without_secrets, argv[: len(argv) - len(script)])
    return printable(for_sh(["offbeat", *own, *without_values(script)]))


def command_line(argv: Sequence[str], script: Sequence[str] = (), console: Console = err) -> str:
    """The same command for the user to repeat. It is complete only at a terminal, since other output may be a log."""
    return printable(for_sh(["offbeat", *argv])) if console.file.isatty() else stored_command(argv, script)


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
                per_second = done / max(1e-9, time.perf_counter() - start)
                err.print(f"{done:,} of {total:,} gradients, {per_second:,.0f}/s{escape(remark)}")

        due = total / 10
        yield line
        return

    columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    with Progress(*columns, console=err, auto_refresh=False, transient=True) as bar:
        task = bar.add_task("", total=total)

        def update_bar(done: int, remark: str) -> None:
            nonlocal due
            now = time.perf_counter()
            if now >= due or done >= total:
                due = now + 0.25
                per_second = done / max(1e-9, now - start)
                bar.update(
                    task, completed=done, description=f"{done:,} of {total:,}, {per_second:,.0f}/s{escape(remark)}"
                )
                bar.refresh()

        yield update_bar


@contextmanager
def transfer_progress() -> Iterator[Callable[[int, int | None], None]]:
    """Yields a function that shows the bytes of a download, and their total: as a bar, or without a terminal as lines."""
    if not err.is_terminal or os.environ.get("CI"):
        due = time.perf_counter() + 10

        def line(done: int, total: int | None) -> None:
            nonlocal due
            if time.perf_counter() >= due or done == total:
                due = time.perf_counter() + 10
                of_total = f" of {total / 1e6:,.1f} MB, {done / total:.0%}" if total else " MB"
                err.print(f"{done / 1e6:,.1f}{of_total}")

        yield line
        return

    with Progress(BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn(), console=err) as bar:

        def update_bar(done: int, total: int | None) -> None:
            if not bar.task_ids:  # what an earlier command has fetched must not count for the speed
                bar.add_task("", completed=done, total=total)
            bar.update(bar.task_ids[0], completed=done, total=total)

        yield update_bar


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
        throughput.add(event.seconds, event.worker, event.compute, event.waited, event.extra)
        throughput.add_round(event.extra)
        if done >= due:  # the figures take as long as a simulated gradient of each worker
            due = done + max(done / 100, len(throughput.workers))
            remarks = "".join(f", {remark}" for remark in throughput_remarks(throughput.figures()))
        if math.isfinite(event.loss):
            loss += (event.loss - loss) * max(1 / done, 0.02)
        show_progress(done, (f", loss {loss:.3g}" if loss else "") + remarks)

    return watch


def is_shown(worker: int, show: str, first: int) -> bool:
    """Whether ``show`` selects the output of a worker: "all", or its number counted from ``first``."""
    return show in ("all", str(worker - first))


def script_text(worker: int, text: str, show: str) -> Text:
    """A line of a worker's script, in its own colours."""
    prefix = f"worker {worker}: " if show == "all" else ""
    if not COLOUR.search(text):
        return Text(prefix + printable(text))
    parts = re.split(f"({COLOUR.pattern})", text)
    parts[::2] = map(printable, parts[::2])
    return Text.from_ansi(prefix + "".join(parts))


def line_printer(show: str, first: int = 0) -> Callable[[int, str], bool]:
    """A function that prints a line of a worker that `is_shown`, and returns whether it has."""
    # only the console that draws the live table can print above it
    console = err if share_a_terminal(out.file, err.file) else out

    def print_line(worker: int, text: str) -> bool:
        if not is_shown(worker, show, first):
            return False
        if text.startswith("offbeat: "):  # the script's own lines stay as they are
            text = f"{time.strftime('%H:%M:%S')} {text}"
        console.print(script_text(worker, text, show), soft_wrap=True)
        return True

    return print_line
