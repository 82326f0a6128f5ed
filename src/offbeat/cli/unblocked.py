"""Output that never blocks. A server must keep running if its terminal is paused, or its log's disk hangs."""

import io
import os
import sys
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, TextIO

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
