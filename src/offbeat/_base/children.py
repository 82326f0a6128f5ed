"""Child processes that can be asked to stop cleanly, and that never outlive their parent.

`Child` starts a process, and can kill it together with everything that it has started. On Linux and macOS these
processes form a process group, and on Windows a job object.

A child is asked to stop by a message, because on Windows a signal ends its receiver at once. The parent listens on a
loopback port (`Requests`). The child connects as soon as it is able to stop cleanly (`follow_parent`). It takes the end
of the connection as a request to stop too, so it notices when its parent dies. Signal handlers call the same functions
as a message does. A child first sends a random word from its environment, so that no other program on the machine can
pass for it.
"""

import contextlib
import ctypes
import errno
import os
import secrets
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import IO, Any

VARIABLE = "OFFBEAT_PARENT_PORT"
"""The environment variable that tells a child the port on which its parent listens."""
WORD = "OFFBEAT_PARENT_WORD"
"""The environment variable with the random word by which the parent recognises its child."""
CONNECT_TIMEOUT = 10.0
"""Seconds within which the parent's port must accept a connection, and within which the word must follow."""
MAX_UNKNOWN = 64
"""How many connections may wait for their word. The oldest one makes room for another."""
JOB = "OFFBEAT_PARENT_JOB"
"""On Windows, the environment variable with the name of the child's job object."""


class Request(Enum):
    """What a parent asks a child to do. The value is the byte that is sent."""

    STOP = b"s"
    FINISH = b"f"
    """Like `STOP`, but tells a host that its run will not be resumed."""
    PREPARE = b"p"
    """Tells a host that its workers are being stopped, and that it will be next."""


@dataclass(eq=False)
class _Unknown:
    """A connection to the parent's port that has not yet sent the whole word. It is closed at the time ``until``."""

    sock: socket.socket
    until: float
    heard: bytes = b""


class Requests:
    """The port through which a parent sends each `Request` to one child.

    Several processes may connect, such as the ranks that the child starts. A connection that has sent the right word is
    called a *follower*.
    """

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
        self._listener.setblocking(False)
        self._followers: list[socket.socket] = []
        self._unknown: list[_Unknown] = []
        self._request: Request | None = None
        self._word = secrets.token_hex(16).encode()
        self.variables = {VARIABLE: str(self._listener.getsockname()[1]), WORD: self._word.decode()}
        """What the child needs in its environment."""

    def send(self, request: Request) -> bool:
        """Send ``request`` to all followers, also to those that connect later. Returns whether there is one now."""
        self._request = request
        for follower in self._followers:
            self._tell(follower)
        self.accept()
        return bool(self._followers)

    def accept(self) -> None:
        """Accept new connections, and forget those that have ended. The owner must call this regularly."""
        unknown, self._unknown = self._unknown, []
        for connection in unknown:
            self._examine(connection)
        with contextlib.suppress(OSError):  # there is no further one
            for _ in range(socket.SOMAXCONN):
                sock, _ = self._listener.accept()
                sock.setblocking(False)
                self._examine(_Unknown(sock, time.perf_counter() + CONNECT_TIMEOUT))
        for follower in [follower for follower in self._followers if not _is_open(follower)]:
            self._followers.remove(follower)
            follower.close()

    def _examine(self, connection: _Unknown) -> None:
        """Make a follower of a connection that has sent the word, keep one that may still send it, and close others."""
        try:
            connection.heard += (part := connection.sock.recv(len(self._word) - len(connection.heard)))
            is_open = bool(part)
        except OSError as error:
            is_open = isinstance(error, BlockingIOError)
        if secrets.compare_digest(connection.heard, self._word):
            self._followers.append(connection.sock)
            self._tell(connection.sock)
        elif is_open and len(connection.heard) < len(self._word) and time.perf_counter() < connection.until:
            self._unknown.append(connection)
            if len(self._unknown) > MAX_UNKNOWN:
                self._unknown.pop(0).sock.close()
        else:
            connection.sock.close()

    def _tell(self, follower: socket.socket) -> None:
        """Send the last request, if there is one, to a follower."""
        if self._request is not None:
            with contextlib.suppress(OSError):  # it has ended
                follower.send(self._request.value)

    def close(self) -> None:
        """Close the port and all connections. Followers take that as `Request.STOP`."""
        for sock in self._listener, *self._followers, *(connection.sock for connection in self._unknown):
            sock.close()
        self._followers, self._unknown = [], []


def _is_open(follower: socket.socket) -> bool:
    """Return whether a follower is still connected."""
    try:
        return bool(follower.recv(1))
    except OSError as error:
        return isinstance(error, BlockingIOError)


def follow_parent(on_request: Callable[[Request], None]) -> None:
    """In a child process, start a thread that calls ``on_request`` for each request of the parent.

    The thread ends after the first request to stop. The death of the parent counts as such a request. This function
    does nothing in a process that was not started as a `Child`.
    """
    if not (port := os.environ.get(VARIABLE, "")).isdecimal():
        return
    try:
        parent = socket.create_connection(("127.0.0.1", int(port)), CONNECT_TIMEOUT)
    except OSError:  # the variable was passed on to another machine or network namespace
        return
    with contextlib.suppress(OSError):  # the parent has ended, which the thread will see
        parent.sendall(os.environ.get(WORD, "").encode())
    parent.settimeout(None)
    if sys.platform == "win32":
        from .windows import keep_job_open

        keep_job_open(os.environ.get(JOB, ""))

    def wait() -> None:
        message = b""
        with contextlib.suppress(OSError):
            while (message := parent.recv(1)) == Request.PREPARE.value:
                on_request(Request.PREPARE)
        parent.detach()  # it stays open until this process ends, which shows the parent that the request is heard
        on_request(Request.FINISH if message == Request.FINISH.value else Request.STOP)

    threading.Thread(target=wait, name="offbeat's parent", daemon=True).start()


def stop_signals() -> list[signal.Signals]:
    """The signals by which a user, a terminal or a batch system ends a command."""
    if sys.platform == "win32":
        return [signal.SIGINT, signal.SIGTERM, signal.SIGBREAK]
    hangup = [] if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else [signal.SIGHUP]  # nohup ignores it
    return [signal.SIGINT, signal.SIGTERM, *hangup]


def terminate_self() -> None:
    """Do what SIGTERM does: call its handler in the main thread, or end this process if it has none."""
    if sys.platform == "win32" and signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        signal.raise_signal(signal.SIGTERM)  # there `os.kill` calls no handler
    else:
        os.kill(os.getpid(), signal.SIGTERM)


TERMINATED, KILLED = 15, 9
"""The numbers of SIGTERM and SIGKILL. On Windows, they are the statuses of processes that were ended in these ways."""
PIECE = 1 << 16
"""The most bytes of output that are read at once."""
TICK = 0.02
"""Seconds between two checks of whether a process has ended."""
QUIET = 0.25
"""The longest time in seconds for which `await_output` waits for output."""


class Child:
    """A child process, which the constructor starts.

    When the parent ends, in whatever way, a child that has called `follow_parent` is asked to stop. Any other child is
    terminated, except on macOS.

    Args:
        command: The program and its arguments.
        environment: The child's environment variables.
        shares_terminal: If true, Ctrl-C reaches the child directly, and the child gets no process group of its own.
            Otherwise Ctrl-C reaches only the parent, which decides what follows.
        terminal: If given, the child's standard output on Linux is a pseudo-terminal of this size, and not a pipe. Many
            programs show their progress only on a terminal.
        **streams: The arguments ``stdin``, ``stdout`` and ``stderr`` of ``subprocess.Popen``.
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
        """The file descriptor from which the parent reads the child's standard output."""
        assert self._output is not None
        return self._output.fileno()

    def read(self) -> bytes | None:
        """Read the child's output without waiting. Returns None if nothing has arrived, and empty bytes at its end."""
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
        """Write ``data`` to the child's standard input, and close that. Returns False if the child no longer reads."""
        assert self._process.stdin is not None
        try:
            with self._process.stdin as pipe:
                pipe.write(data)
        except OSError, ValueError:  # the latter if the pipe was closed before
            return False
        return True

    def poll(self) -> int | None:
        """Return the exit status, or minus the number of the signal that has ended the child, or None while it runs.

        Once the child has ended, all processes that it had started are killed. On Linux and macOS, those of a child
        that shares the terminal are killed only if it has failed.
        """
        if self._status is None:
            self._requests.accept()
            if (status := self._group.reap(self._process)) is not None:
                self._status = -status if sys.platform == "win32" and status in self._endings else status
                self._requests.close()
        return self._status

    def wait(self, seconds: float = float("inf")) -> int | None:
        """Wait at most ``seconds`` for the child to end, and return the result of `poll`."""
        until = time.perf_counter() + seconds
        while self.poll() is None and time.perf_counter() < until:
            time.sleep(TICK)
        return self._status

    def ask(self, request: Request = Request.STOP) -> None:
        """Send ``request`` to the child.

        A child that has not called `follow_parent` yet has nothing to save, so a request to stop terminates it.
        """
        if self._status is None and request is Request.PREPARE:
            self._requests.send(request)
        elif self._status is None:
            self._endings.add(TERMINATED)
            if not self._requests.send(request):
                with contextlib.suppress(OSError):  # it has just ended
                    os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill the child and all processes that it has started."""
        if self._status is None:
            self._endings.add(KILLED)
            self._group.kill(KILLED)

    def close(self) -> None:
        """Stop reading the child's output."""
        if self._output is not None:
            self._output.close()


def _pseudo_terminal(size: os.terminal_size) -> tuple[IO[bytes], IO[bytes]] | None:
    """Open a pseudo-terminal, and return its ends for reading and for writing.

    Returns None if none is available, and on systems other than Linux: that of macOS may lose the last output.
    """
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
    """Sleep for a `TICK`, and then until one of the ``children`` prints or closes its output, for `QUIET` at most.

    A child closes its output when it ends. Windows cannot wait for pipes, so there this only sleeps for the `TICK`.
    """
    time.sleep(TICK)
    if children and sys.platform != "win32":
        waiting = select.poll()
        for child in children:
            waiting.register(child.output, select.POLLIN)
        waiting.poll(1000 * QUIET)


_LIBC = ctypes.CDLL(None) if sys.platform == "linux" else None
_PR_SET_PDEATHSIG = 1


class _ProcessGroup:
    """A child and its descendants on Linux and macOS. `windows.JobObject` has the same methods for Windows."""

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
        self._leader, self._is_group, self._word = process.pid, not shares_terminal, environment[WORD]
        return process

    def reap(self, process: subprocess.Popen[bytes]) -> int | None:
        """Return the exit status of the first process, or None while it runs. Once it has ended, kill the others."""
        if hasattr(os, "waitid"):  # peek first: until the process is reaped, no other group can get its number
            with contextlib.suppress(ChildProcessError):
                found = os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if found is None or found.si_code == os.CLD_STOPPED:  # macOS also reports one that is suspended
                    return None
        elif process.poll() is None:
            return None
        self.kill(KILLED)
        if (status := process.poll()) and not self._is_group:
            self._kill_orphans()
        return status

    def _kill_orphans(self) -> None:
        """Kill what a failed child has left in our own process group. Its environment has the child's word.

        The processes of a `DataLoader` would wait for ever: they watch their parent, which is Python's fork server.
        """
        import psutil

        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):  # it has just ended, or is another user's
                if os.getpgid(process.pid) == os.getpgrp() and process.environ().get(WORD) == self._word:
                    process.kill()

    def kill(self, number: int) -> None:
        """Send the signal ``number`` to the group, or only to the first process if that shares the terminal."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            (os.killpg if self._is_group else os.kill)(self._leader, number)
