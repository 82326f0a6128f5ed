"""Runs processes that can be restarted.

`Process` is one server or worker of a `LocalRun`, with its output in a `LogFile`. `keep` restarts a single worker
without a `Supervisor`, for launchers that restart nothing, such as srun and mpirun.
"""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from .._base.children import TICK, Child, Request
from .._base.files import append_privately
from .._base.last_words import VARIABLE, LastWords, Status
from .._base.log import LAUNCH
from ..runtime.shutdown import SAME_SIGNAL
from . import head_start
from .records import ProcessRecord
from .terminal import VirtualTerminal, plain

MAX_PENDING = 1 << 20
"""Bytes that are kept in memory while a log cannot be written."""
TAIL = 1 << 14
"""Bytes at the end of a log that `LogFile.tail` reads."""


class LogFile:
    """A file to append to. Only its owner can read it, since scripts print their arguments.

    If it cannot be written, for example on a full disk, output waits in memory. At most `MAX_PENDING` bytes are kept, the
    newest.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._pending = bytearray()

    def add(self, data: bytes) -> None:
        self._pending += data
        with contextlib.suppress(OSError), append_privately(self.path, buffering=0) as file:
            del self._pending[: file.write(self._pending)]
        del self._pending[:-MAX_PENDING]

    def size(self) -> int:
        """Bytes in the file and in memory."""
        with contextlib.suppress(OSError):
            return self.path.stat().st_size + len(self._pending)
        return len(self._pending)

    def tail(self, start: int) -> str:
        """What was added since the size was ``start``, and of that at most the last `TAIL` bytes."""
        data = b""
        with contextlib.suppress(OSError), open(self.path, "rb") as file:
            file.seek(max(start, os.fstat(file.fileno()).st_size - TAIL))
            data = file.read()
        return (data + self._pending)[-TAIL:].decode(errors="replace")


class Process:
    """One server or worker, which can be started again after it has ended.

    Args:
        log: The file to which its output is appended.
        terminal: The size of its pseudo-terminal: see `Child`.
    """

    def __init__(self, log: Path, terminal: os.terminal_size | None = None) -> None:
        self.log = LogFile(log)
        self._terminal = terminal
        self._child: Child | None = None  # until its end is reported
        self._writer: Child | None = None  # until its output has ended
        self._log_start = 0  # the size of the log when the process was started
        self._structured = False
        self._line = b""  # an incomplete line

    def start(self, command: Sequence[str], environment: dict[str, str], structured: bool = False) -> None:
        """Start the process. `read_output` then yields its standard output.

        If that output is ``structured``, as a server's JSON is, only the errors are logged, and the process writes them
        to the log itself. Otherwise `read_output` logs all output, so that a script continues when the disk is full.
        """
        self.close()
        self.log.add(b"")  # creates the file
        self._log_start, self._structured = self.log.size(), structured
        child = head_start.take(command, environment, self.log.path) if structured else None
        if child is None:
            with open(self.log.path, "ab") if structured else contextlib.nullcontext(subprocess.STDOUT) as errors:
                streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
                child = Child(command, environment, False, self._terminal, **streams)
        self._child = self._writer = child

    @property
    def running(self) -> bool:
        """Whether `poll` has not returned its exit status yet."""
        return self._child is not None

    @property
    def writer(self) -> Child | None:
        """The child, as long as its output has not ended."""
        return self._writer

    @property
    def is_ending(self) -> bool:
        """Whether its output has ended, and `poll` has yet to report the end of the process."""
        return self._child is not None and self._writer is None

    def read_output(self) -> Iterator[bytes]:
        """What it has written since the last call. If its output has ended, the last part is empty."""
        while self._writer is not None and (part := self._writer.read()) is not None:
            if part and not self._structured:
                self.log.add(part)
            yield part
            if not part:
                self.close()

    def read_lines(self) -> list[bytes]:
        """Return the lines of standard output that the process has completed since the last call."""
        complete: list[bytes] = []
        for part in self.read_output():
            if not part and self._line:
                complete.append(self._line)
            *parts, rest = (self._line + part).split(b"\n")
            complete.extend(parts)
            self._line = rest[-MAX_PENDING:]
        return complete

    def poll(self) -> int | None:
        """The exit status, once, when the process has ended; what it had started is killed then. Otherwise None."""
        code = None if self._child is None else self._child.poll()
        if code is not None:
            self._child = None
        return code

    def ask(self, request: Request) -> None:
        """Ask it to stop."""
        if self._child is not None:
            self._child.ask(request)

    def kill(self) -> None:
        """Kill it and all processes that it has started."""
        if self._child is not None:
            self._child.kill()

    def tail(self) -> tuple[str, ...]:
        """The last lines that were logged since it was started, at most 100."""
        screen = VirtualTerminal()
        screen.add(self.log.tail(self._log_start).encode(), 0.0)
        lines = map(plain, screen.take_lines(0.0, has_ended=True))
        return tuple(line.rstrip() for line in lines if line.strip())[-100:]

    def close(self) -> None:
        """Stop reading its output."""
        if self._writer is not None:
            self._writer.close()
        self._writer, self._line = None, b""


def keep(command: Sequence[str], restarts: int) -> int:
    """Run a worker until it ends with status 0, and restart it if it dies, at most ``restarts`` times an hour.

    Returns the last exit status. After SIGTERM the worker is asked to stop, and Ctrl-C reaches it directly. It is then
    not restarted, and neither if its run is refused. Only the main thread can call this, because it handles signals.
    """
    record, signals = ProcessRecord("the worker", 0, False, ""), list[int]()
    with contextlib.ExitStack() as handlers:
        for number in signal.SIGINT, signal.SIGTERM:
            handlers.callback(signal.signal, number, signal.signal(number, lambda number, _: signals.append(number)))
        words = Path(handlers.enter_context(tempfile.TemporaryDirectory(prefix="offbeat-")), "worker.exit")
        while True:
            record.started = time.perf_counter()
            record.code, record.ended = _run(command, words, signals), time.perf_counter()
            record.words = LastWords.take(words)
            if not (record.code and restarts) or signals or record.status == Status.RUN_REFUSED:
                return record.code
            if not record.count_restart(restarts):
                LAUNCH.warning(
                    f"{record.name} {record.outcome}, more than {restarts} times in an hour: it is not restarted again"
                )
                return record.code
            pause = record.back_off()
            LAUNCH.warning(f"{record.name} {record.outcome}: it is started again in {pause:g} s")
            while not signals and time.perf_counter() < record.ended + pause:
                time.sleep(TICK)
            if signals:
                return record.code


def _run(command: Sequence[str], words: Path, signals: Sequence[int]) -> int:
    """Run the worker once, and return its exit status. The first SIGTERM asks it to stop, and a later one kills it."""
    child, asked, seen = Child(command, {**os.environ, VARIABLE: str(words)}, shares_terminal=True), 0.0, 0
    while (code := child.wait(TICK)) is None:
        if (count := signals.count(signal.SIGTERM)) > seen:
            if not seen:
                child.ask()
                asked = time.perf_counter()
            elif time.perf_counter() - asked >= SAME_SIGNAL:
                child.kill()
            seen = count
    return code
