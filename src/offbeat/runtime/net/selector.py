"""How the reactor's threads wait for sockets.

Any thread may change what is watched while another one waits. ``epoll`` and ``kqueue`` allow that, and can watch each
other. Windows has only ``select``, for which `SocketSelector` makes up for both.
"""

import contextlib
import select
import selectors
import socket
import threading
import weakref
from selectors import EVENT_READ, EVENT_WRITE, SelectorKey
from typing import Any, Protocol

Ready = list[tuple[SelectorKey, int]]
"""Sockets with their events."""


class Bell:
    """A socket that becomes readable when any thread, or a handler of a signal, rings it."""

    def __init__(self) -> None:
        self.sock, self._other = socket.socketpair()
        self._lock = threading.RLock()  # the socket must not be closed during a write
        self.closed = False
        for sock in self.sock, self._other:
            sock.setblocking(False)
            weakref.finalize(self, sock.close).atexit = False  # as a selector, it may be dropped without `close`
        if self._other.family != getattr(socket, "AF_UNIX", None):
            self._other.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def ring(self) -> None:
        with self._lock, contextlib.suppress(BlockingIOError):  # full: it is readable already
            if not self.closed:
                self._other.send(b"!")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.sock.recv(4096)

    def close(self) -> None:
        with self._lock:
            self.closed = True
            self.sock.close()
            self._other.close()


class Idle(Protocol):
    """Lets the reactor's background thread sleep. Events of sockets wake that thread only while this object is armed."""

    def arm(self, on: bool) -> None:
        """A thread that takes over the loop disarms this, which does not wake the background thread."""

    def wait(self, seconds: float) -> None:
        """Wait at most ``seconds``. It may return early without a reason."""

    def close(self) -> None: ...


def make_selector() -> tuple[selectors.BaseSelector, Idle]:
    """The best selector of this system, and its `Idle`."""
    if hasattr(selectors.DefaultSelector, "fileno"):
        return (selector := selectors.DefaultSelector()), NestedIdle(selector.fileno())
    return (sockets := SocketSelector()), SocketIdle(sockets)


class NestedIdle:
    """The `Idle` of Linux and macOS: a second selector, which watches the file ``descriptor`` of the reactor's."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._selector = descriptor, selectors.DefaultSelector()
        self._armed = self._closed = False

    def arm(self, on: bool) -> None:
        if on == self._armed or self._closed:
            return
        self._armed = on
        if on:
            self._selector.register(self._descriptor, EVENT_READ)
        else:
            self._selector.unregister(self._descriptor)

    def wait(self, seconds: float) -> None:
        self._selector.select(seconds)

    def close(self) -> None:
        self._closed = True
        self._selector.close()


class SocketSelector(selectors.SelectSelector):
    """The selector of Windows. ``select`` ignores changes during a wait, so each change ends all waits, which begin anew."""

    def __init__(self) -> None:
        super().__init__()
        self._lock, self._bell = threading.RLock(), Bell()
        self._bells: list[Bell] = []  # of the threads that wait
        self._changes = 0

    def register(self, fileobj: Any, events: int, data: Any = None) -> SelectorKey:
        with self._lock:
            self._on_change()
            return super().register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> SelectorKey:
        with self._lock:
            self._on_change()
            return super().unregister(fileobj)

    def _on_change(self) -> None:
        self._changes += 1
        while self._bells:
            self._bells.pop().ring()

    def select(self, timeout: float | None = None) -> Ready:
        return self.wait(timeout, None if timeout == 0 else self._bell)

    def wait(self, seconds: float | None, bell: Bell | None) -> Ready:
        """As `select`. It also returns when ``bell`` rings, which no other thread may be waiting for."""
        with self._lock:
            keys, changes = list(self.get_map().values()), self._changes
            self._bells += [bell] if bell else []
        readers, writers = ([key.fd for key in keys if key.events & event] for event in (EVENT_READ, EVENT_WRITE))
        readers += [bell.sock.fileno()] if bell else []
        try:
            readable, writable, failed = select.select(readers, writers, writers, seconds)  # failed: to connect
        except OSError:
            if changes == self._changes:
                raise
            return []  # another thread has closed a socket
        finally:
            with self._lock:
                self._bells = [other for other in self._bells if other is not bell]
        if bell and bell.sock.fileno() in readable:
            bell.clear()
        reads, writes = set(readable), {*writable, *failed}
        with self._lock:  # a socket that is no longer watched may be closed, and its number be that of another one
            keys = [key for key in keys if self.get_map().get(key.fd) is key]
        events = ((key, EVENT_READ * (key.fd in reads) | EVENT_WRITE * (key.fd in writes)) for key in keys)
        return [(key, ready) for key, ready in events if ready]

    def close(self) -> None:
        super().close()
        self._bell.close()


class SocketIdle:
    """The `Idle` of Windows, where no selector can watch another one: it waits for the sockets of ``selector`` itself."""

    def __init__(self, selector: SocketSelector) -> None:
        self._selector, self._bell, self._armed = selector, Bell(), False

    def arm(self, on: bool) -> None:
        was_armed, self._armed = self._armed, on
        if on and not was_armed:
            self._bell.ring()

    def wait(self, seconds: float) -> None:
        if self._armed:
            self._selector.wait(seconds, self._bell)
        elif select.select([self._bell.sock], [], [], seconds)[0]:
            self._bell.clear()

    def close(self) -> None:
        self._bell.close()
