"""Runs one process of a launch. It ends together with the launcher, and is killed with all that it has started."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO

_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None
_PR_SET_PDEATHSIG = 1

MAX_PENDING = 1 << 20
"""Bytes that are kept in memory while a log cannot be written."""
TAIL = 1 << 14
"""Bytes at the end of a log that `LogFile.tail` reads."""


class LogFile:
    """A file to append to. If it cannot be written, for example on a full disk, output waits in memory. At most
    `MAX_PENDING` bytes are kept, the newest."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._pending = bytearray()

    def add(self, data: bytes) -> None:
        self._pending += data
        with contextlib.suppress(OSError), open(self.path, "ab", buffering=0) as file:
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
    """A process that can be restarted. All output is appended to ``log``."""

    def __init__(self, log: Path) -> None:
        self.log = LogFile(log)
        self.starts = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0  # the size of the log when the process was started
        self._stream: IO[bytes] | None = None
        self._structured = False
        self._line = b""  # an incomplete line

    def start(self, command: Sequence[str], environment: dict[str, str], structured: bool = False) -> None:
        """Start the process.

        `lines` returns its standard output. If that is ``structured``, only its errors are logged, which it writes to
        the log itself. Otherwise `lines` logs all of its output, so that a script continues when the disk is full.

        On Linux the kernel sends SIGTERM to the process when the calling thread ends, in whatever way. On other systems
        a server notices that its output is closed, and workers that their server is gone.
        """
        self.starts += 1
        parent = os.getpid()

        def bind() -> None:  # runs in the child after a fork: must not import anything or take a lock
            assert _LIBC is not None
            _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
            if os.getppid() != parent:  # the launcher has ended before the call
                os.kill(os.getpid(), signal.SIGKILL)

        self.close()
        self.log.add(b"")  # creates the file
        self._log_start, self._structured = self.log.size(), structured
        with open(self.log.path, "ab") if structured else contextlib.nullcontext(subprocess.STDOUT) as errors:
            self._process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,  # Ctrl-C then reaches the launcher only, which decides what follows
                preexec_fn=bind if _LIBC else None,
            )
        assert self._process.stdout is not None
        self._stream = self._process.stdout
        os.set_blocking(self._stream.fileno(), False)

    @property
    def running(self) -> bool:
        """Whether `poll` has not returned its exit status yet."""
        return self._process is not None

    def lines(self) -> list[bytes]:
        """The complete lines of its output since the last call."""
        complete: list[bytes] = []
        while self._stream is not None:
            try:
                part = os.read(self._stream.fileno(), 1 << 16)
            except BlockingIOError:
                break
            if not part:
                complete.extend([self._line] if self._line else [])
                self.close()
                break
            if not self._structured:
                self.log.add(part)
            *parts, rest = (self._line + part).split(b"\n")
            complete.extend(parts)
            self._line = rest[-MAX_PENDING:]
        return complete

    def poll(self) -> int | None:
        """The exit status, once, when the process has ended; what it had started is killed then. Otherwise None."""
        process = self._process
        if process is None:
            return None
        if hasattr(os, "waitid"):  # peek first: until the process is reaped, no other group can get its number
            with contextlib.suppress(ChildProcessError):
                if os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                    return None
            self._kill(process.pid)
        code = process.poll()
        if code is not None:
            self._process = None
        return code

    def terminate(self, number: int = signal.SIGTERM) -> None:
        """Send it SIGTERM, or the signal with this ``number``."""
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    def kill(self) -> None:
        """Kill it and all processes that it has started."""
        if self._process is not None:
            self._kill(self._process.pid)

    def tail(self) -> tuple[str, ...]:
        """The last lines that were logged since it was started, at most 100."""
        lines = self.log.tail(self._log_start).splitlines()
        return tuple(line.rstrip() for line in lines if line.strip())[-100:]

    def close(self) -> None:
        """Stop reading its output."""
        if self._stream is not None:
            self._stream.close()
        self._stream, self._line = None, b""

    @staticmethod
    def _kill(group: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(group, signal.SIGKILL)
