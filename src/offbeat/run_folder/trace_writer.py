"""Writes the trace of a real run. Entries wait in memory, so that recording does not delay the training."""

import contextlib
import json
import logging
from collections import deque
from pathlib import Path
from typing import Any, BinaryIO

from .._base.files import flush_to_disk
from ..trace import Event, Note, line

MAX_PENDING = 1_000_000
"""Unwritten entries that are kept in memory. Later ones are dropped."""
RECENT = 16 << 20
"""Bytes at the end of a trace that may not have reached the disk: more than a run writes between two snapshots."""


class WriteReporter:
    """Logs once that something cannot be written, and once that it can be written again."""

    def __init__(self, name: str, folder: Path, log: logging.Logger, consequence: str = "") -> None:
        self.name, self.folder, self.log, self.consequence = name, folder, log, consequence
        self.error: str | None = None  # of the last attempt; None if it succeeded

    def failed(self, error: OSError) -> None:
        text = error.strerror or str(error)
        if text != self.error:
            self.log.warning(
                f"{self.name} cannot be written to {self.folder} ({text}): writing is retried, and training continues"
                + self.consequence
            )
        self.error = text

    def succeeded(self) -> None:
        if self.error is not None:
            self.log.info(f"{self.name} is written to {self.folder} again")
        self.error = None


class TraceWriter:
    """Appends to a trace file, after its first ``size`` bytes. These must be whole lines: see `intact_length`.

    New entries wait in memory until `flush`. The host flushes five times a second and before each snapshot, so a host
    that is killed loses only the lines of its last moment. While the disk is full or does not respond, up to
    `MAX_PENDING` entries wait. `add` may be called during another method; no other calls may overlap.
    """

    def __init__(self, path: Path, size: int, log: logging.Logger) -> None:
        self.path, self.size, self.log = path, size, log
        self.reporter = WriteReporter("the trace", path.parent, log, ". Until then the host saves no snapshot")
        self.closed = False
        self.pending: deque[Event | Note | dict[str, Any]] = deque()
        self._dropped = self._reported = 0  # entries for which there was no room, and how many of them the log has
        self._file: BinaryIO | None = None
        self._lines = bytearray()  # of earlier entries, as far as they are not in the file

    def add(self, entry: Event | Note | dict[str, Any]) -> None:
        """Record a gradient, a note or the header. Entries after `close` are ignored: they are not part of the run."""
        if len(self.pending) < MAX_PENDING:
            self.pending.append(entry)
            return
        if self._dropped == self._reported:
            self.log.warning(
                f"the part of the trace that is kept in memory has reached its limit of {MAX_PENDING:,} entries: new "
                "ones are dropped until it can be written"
            )
        self._dropped += 1

    def flush(self, count: int | None = None) -> bool:
        """Write the first ``count`` `pending` entries (None: all) to the file, where they survive the end of this
        process. Returns whether that succeeded."""
        if self.closed:
            return True
        try:
            self._write_lines()  # first, so that entries stay within their limit while writing fails
            for _ in range(len(self.pending) if count is None else count):
                self._lines += line(self.pending.popleft()).encode("utf-8", "surrogateescape") + b"\n"
            self._write_lines()
        except OSError as error:
            self.reporter.failed(error)
            return False
        self.reporter.succeeded()
        if missing := self._dropped - self._reported:
            self.log.warning(
                f"{missing:,} entries are missing in the trace at this point: there was no memory left for them"
            )
            self._reported += missing
        return True

    def cut(self, size: int) -> None:
        """Drop what was flushed after the first ``size`` bytes, which must be whole lines."""
        if self._file is not None:
            self._file.close()
        self._file, self.size = None, min(size, self.size)
        if self.size:  # else they have the header
            self._lines.clear()

    def sync(self) -> None:
        """Make flushed lines survive a power cut. Raises ``OSError``."""
        if self._file is not None and not self.closed:
            flush_to_disk(self._file.fileno())

    def close(self) -> bool:
        """Flush for the last time and close the file. Returns whether it has all lines."""
        flushed = self.flush()
        self.closed = True
        if self._file is not None:
            self._file.close()
        return flushed

    def _write_lines(self) -> None:
        file = self._file = self._file or self._open()
        while self._lines:
            written = file.write(self._lines)
            del self._lines[:written]
            self.size += written

    def _open(self) -> BinaryIO:
        file = open(self.path, "r+b" if self.path.exists() else "wb", buffering=0)  # noqa: SIM115
        file.seek(self.size)
        file.truncate()
        return file


def intact_length(path: Path, size: int) -> int:
    """How many of the first ``size`` bytes of a trace are whole lines.

    These are all, unless a power cut has removed the end of the file or replaced it by NUL bytes. Only the last
    `RECENT` ones are read, or as many more as are damaged.
    """
    if not path.exists():
        return 0
    with open(path, "rb") as file:
        size = min(size, path.stat().st_size)
        while size:
            file.seek(start := max(0, size - RECENT))
            if whole := file.read(size - start).partition(b"\0")[0].rfind(b"\n") + 1:
                return start + whole
            size = start
    return 0


def length_before(path: Path, worker: int, step: int) -> int:
    """The bytes of a trace before the gradients of a ``worker`` from its ``step`` on. It is read from its end."""
    length = end = intact_length(path, path.stat().st_size) if path.exists() else 0
    while end:
        start = intact_length(path, end - RECENT) if end > RECENT else 0
        with open(path, "rb") as file:
            file.seek(start)
            lines = file.read(end - start).splitlines(keepends=True)
        for text in reversed(lines):
            end -= len(text)
            with contextlib.suppress(ValueError, TypeError, KeyError):  # a line that is damaged, or is not a gradient
                if (entry := json.loads(text))["worker"] == worker:
                    if entry["step"] < step:
                        return length
                    length = end
    return length


def gradients_after(path: Path, size: int) -> tuple[int, float]:
    """The number of gradients after the first ``size`` bytes of a trace, and the run's seconds at the last of them."""
    count, seconds = 0, 0.0
    if path.exists():
        with open(path, "rb") as file:
            file.seek(size)
            for text in file:
                with contextlib.suppress(ValueError, TypeError, KeyError):  # a line that is cut, or is not a gradient
                    entry = json.loads(text)
                    seconds, count = float(entry["seconds"]), count + ("step" in entry)
    return count, seconds
