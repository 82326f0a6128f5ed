"""`Child`: a process that can be asked to stop, and that ends with its parent and with all that it has started.

On Linux and macOS these processes are a process group, and on Windows a job object.
"""

import contextlib
import ctypes
import errno
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import IO, Any

from .stopping import JOB, Request, Requests

TERMINATED, KILLED = 15, 9
"""The numbers of SIGTERM and SIGKILL. On Windows, they are the statuses of processes that were ended in these ways."""
PIECE = 1 << 16
"""The most bytes of output that are read at once."""
TICK = 0.02
"""Seconds between two looks at a process."""
QUIET = 0.25
"""The most seconds for which `await_output` waits."""


class Child:
    """Starts ``command``. ``streams`` are the arguments ``stdin``, ``stdout`` and ``stderr`` of ``subprocess.Popen``.

    Ctrl-C reaches only its parent, which decides what follows, unless it ``shares_terminal``. Then it is also no process
    group of its own.

    With the size of a ``terminal``, its standard output is a pseudo-terminal on Linux, and not a pipe. Many programs show
    their progress only there.

    When the parent ends, in whatever way, a child that follows it is asked to stop (see `stopping`). Any other one is
    terminated, except on macOS.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str] = os.environ,
        shares_terminal: bool = False,
        terminal: os.terminal_size | None = None,
        **streams: Any,
    ) -> None:
        ends = None if terminal is None else _pseudo_terminal(terminal)
        if ends is not None:
            streams["stdout"] = ends[1]
        self._requests = Requests()
        variables = {**environment, **self._requests.variables}
        try:
            if sys.platform == "win32":
                from .windows import JobObject

                self._group = JobObject()
                variables[JOB] = self._group.name
            else:
                self._group = _ProcessGroup()
            self._process = self._group.start(command, variables, shares_terminal, **streams)
        except BaseException:
            self._requests.close()
            if ends is not None:
                ends[0].close()
            raise
        finally:
            if ends is not None:
                ends[1].close()
        self._output = self._process.stdout if ends is None else ends[0]
        self.pid = self._process.pid
        self._endings = set[int]()  # `TERMINATED` and `KILLED`, if this process has caused them
        self._status: int | None = None

    @property
    def output(self) -> int:
        """The descriptor of the pipe or the terminal of its standard output."""
        assert self._output is not None
        return self._output.fileno()

    def read(self) -> bytes | None:
        """What has arrived there: None if that is nothing, and no bytes at its end."""
        if sys.platform == "win32":
            from .windows import read_pipe

            return read_pipe(self.output, PIECE)
        os.set_blocking(self.output, False)
        try:
            return os.read(self.output, PIECE)
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno != errno.EIO:  # the end of a terminal
                raise
            return b""

    def end_input(self, data: bytes) -> bool:
        """Write ``data`` to the pipe of its standard input, and close that. Returns False if it no longer reads."""
        assert self._process.stdin is not None
        try:
            with self._process.stdin as pipe:
                pipe.write(data)
        except OSError, ValueError:  # the latter if the pipe was closed before
            return False
        return True

    def poll(self) -> int | None:
        """Its exit status, or minus the number of the signal that has ended it. None while it runs.

        Once it has ended, all that it had started is killed.
        """
        if self._status is None:
            self._requests.accept()
            if (status := self._group.reap(self._process)) is not None:
                self._status = -status if sys.platform == "win32" and status in self._endings else status
                self._requests.close()
        return self._status

    def wait(self, seconds: float = float("inf")) -> int | None:
        """As `poll`, after waiting at most ``seconds`` for its end."""
        until = time.perf_counter() + seconds
        while self.poll() is None and time.perf_counter() < until:
            time.sleep(TICK)
        return self._status

    def ask(self, request: Request = Request.STOP) -> None:
        """Send it ``request``. A process that does not follow its parent yet has nothing to save, and is terminated."""
        if self._status is None and request is Request.PREPARE:
            self._requests.send(request)
        elif self._status is None:
            self._endings.add(TERMINATED)
            if not self._requests.send(request):
                with contextlib.suppress(OSError):  # it has just ended
                    os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill it and all that it has started."""
        if self._status is None:
            self._endings.add(KILLED)
            self._group.kill(KILLED)

    def close(self) -> None:
        """Stop reading its output."""
        if self._output is not None:
            self._output.close()


def _pseudo_terminal(size: os.terminal_size) -> tuple[IO[bytes], IO[bytes]] | None:
    """Its ends for reading and for writing. None if there is none, or if it may lose output at its end, as on macOS."""
    if sys.platform == "linux":
        import termios

        with contextlib.suppress(OSError):
            reader, writer = os.openpty()
            settings = termios.tcgetattr(writer)
            settings[1] &= ~termios.OPOST  # line feeds stay as they are, for the log
            termios.tcsetattr(writer, termios.TCSANOW, settings)
            termios.tcsetwinsize(writer, (size.lines, size.columns))
            return open(reader, "rb", buffering=0), open(writer, "wb", buffering=0)
    return None


def await_output(children: Sequence[Child]) -> None:
    """Wait for a `TICK`, and then until one of the ``children`` has printed something or closed its output, as it does
    when it ends. Windows cannot wait for pipes."""
    time.sleep(TICK)
    if children and sys.platform != "win32":
        waiting = select.poll()
        for child in children:
            waiting.register(child.output, select.POLLIN)
        waiting.poll(1000 * QUIET)


_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None
_PR_SET_PDEATHSIG = 1


class _ProcessGroup:
    """A process and its descendants on Linux and macOS. It has the methods of `windows.JobObject`."""

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        shares_terminal: bool,
        **streams: Any,
    ) -> subprocess.Popen[bytes]:
        """Start the first process. On Linux the kernel sends it SIGTERM when the calling thread ends."""
        parent = os.getpid()

        def bind() -> None:  # runs in the child after a fork: must not import anything or take a lock
            assert _LIBC is not None
            _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
            if os.getppid() != parent:  # the parent has ended before the call
                os.kill(os.getpid(), signal.SIGKILL)

        process: subprocess.Popen[bytes] = subprocess.Popen(
            command,
            env=environment,
            start_new_session=not shares_terminal,
            preexec_fn=bind if _LIBC else None,
            **streams,
        )
        self._leader, self._is_group = process.pid, not shares_terminal
        return process

    def reap(self, process: subprocess.Popen[bytes]) -> int | None:
        """The status of the first process if it has ended. The others are killed then."""
        if hasattr(os, "waitid"):  # peek first: until the process is reaped, no other group can get its number
            with contextlib.suppress(ChildProcessError):
                found = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if found is None or found.si_code == os.CLD_STOPPED:  # macOS also reports one that is suspended
                    return None
        elif process.poll() is None:
            return None
        self.kill(KILLED)
        return process.poll()

    def kill(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            (os.killpg if self._is_group else os.kill)(self._leader, number)
