"""How a process is asked to stop: by a message from the process that has started it.

A signal cannot do that everywhere, because on Windows it ends its receiver at once. The parent listens on a port of this
machine (`Requests`). The child connects as soon as it can stop cleanly (`follow_parent`), and takes the end of the
connection as a request too, so it does not outlive its parent. Handlers of signals call the same functions as a message.
A child first sends a random word from its environment, so that no other program on the machine passes for it.
"""

import contextlib
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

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
