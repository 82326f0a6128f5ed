"""The host passes bytes between two peers that cannot dial each other. It neither decodes nor stores them."""

import contextlib
import socket
from functools import cached_property
from selectors import EVENT_READ, EVENT_WRITE

from .connection import CLOSE_TIMEOUT
from .reactor import Reactor
from .sockets import limit_silence

BUFFER = 1 << 18
"""Bytes of the one buffer through which all relayed connections pass."""


class Relay:
    """The relayed connections of a host, at most one from each worker to each other one.

    Bytes leave a socket only when the other one has taken them. So a slow receiver slows its sender, and nothing is
    queued in this process.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.reactor = reactor
        self.splices: dict[tuple[int, int], _End] = {}  # an end of each, by caller and callee

    @cached_property
    def buffer(self) -> memoryview:
        return memoryview(bytearray(BUFFER))

    def splice(self, first: socket.socket, second: socket.socket, workers: tuple[int, int]) -> None:
        """Join two sockets, which belong to the relay from now on. They replace earlier ones of these ``workers``."""
        if workers in self.splices:
            self.splices[workers].release()
        a, b = _End(self, first, workers), _End(self, second, workers)
        a.other, b.other, self.splices[workers] = b, a, a
        a.watch()
        b.watch()

    def unsplice(self, worker: int) -> None:
        """End the connections of a worker that has left, after a while in which its last frames can pass."""
        for workers, end in self.splices.items():
            if worker in workers:
                self.reactor.call_later(CLOSE_TIMEOUT, end.release)


class _End:
    """One of two spliced sockets."""

    other: _End

    def __init__(self, relay: Relay, sock: socket.socket, workers: tuple[int, int]) -> None:
        self.relay, self.sock, self.workers = relay, sock, workers
        self.closed = False
        self.is_full = False  # whether it has not taken all bytes of the other end
        self.has_ended = False  # whether its peer has sent all
        self._events = 0
        if sock.family in (socket.AF_INET, socket.AF_INET6):
            limit_silence(sock, 0.0)  # no limit: a peer may not read for long, and only the other one learns why

    def ready(self, events: int) -> None:
        try:
            if events & self._events & EVENT_WRITE:
                self.other.pass_on()
            if events & self._events & EVENT_READ:
                self.pass_on()
        except OSError:  # both peers notice it
            self.release()
            return
        if self.has_ended and self.other.has_ended:
            self.release()
        else:
            self.watch()
            self.other.watch()

    def pass_on(self) -> None:
        """Move as many bytes to the other end as that takes. Raises ``OSError``."""
        buffer, sink, sent = self.relay.buffer, self.other, 0
        sink.is_full = False
        try:
            count = self.sock.recv_into(buffer, 0, socket.MSG_PEEK)
        except BlockingIOError:
            return
        if not count:
            self.has_ended = True
            sink.sock.shutdown(socket.SHUT_WR)
            return
        with contextlib.suppress(BlockingIOError):
            sent = sink.sock.send(buffer[:count])
        sink.is_full = sent < count
        if sent and self.sock.recv_into(buffer, sent) != sent:
            raise ConnectionError("bytes that had arrived are gone")

    def watch(self) -> None:
        """Have the reactor report what this end waits for."""
        events = (0 if self.has_ended or self.other.is_full else EVENT_READ) | (EVENT_WRITE if self.is_full else 0)
        self.relay.reactor.watch(self.sock, self, self._events, events)
        self._events = events

    def release(self) -> None:
        """Close both sockets."""
        if not self.closed:
            del self.relay.splices[self.workers]
            for end in self, self.other:
                end.closed = True
                self.relay.reactor.watch(end.sock, end, end._events, 0)
                end.sock.close()
