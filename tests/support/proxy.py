"""`Proxy`: a faulty network between two processes of a test, which counts the bytes that it passes."""

import contextlib
import socket
import sys
import threading
from collections.abc import Callable, Iterator

import pytest


class Proxy:
    """Passes the connections to its `address` on to ``port`` of this machine.

    When it has passed as many bytes as the first of `faults` says, it ends all connections. If it `is_silent`, it
    only stops passing their bytes.
    """

    def __init__(self, port: int) -> None:
        self.port, self.is_silent = port, False
        self.faults: list[int] = []
        self.carried: list[int] = []  # bytes of each connection, in both directions
        self._broken = 0  # the number of connections at the last fault
        self._sockets: list[socket.socket] = []
        self._lock, self._listener = threading.RLock(), socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def cut(self) -> None:
        """Break the present connections."""
        with self._lock:
            self._broken = len(self.carried)
            for sock in [] if self.is_silent else self._sockets:
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def stop_listening(self) -> None:
        if self.port:
            self.port = 0
            with contextlib.suppress(OSError):  # another connection may have ended the listener by now
                socket.create_connection(self._listener.getsockname()).close()
            self._threads[0].join()

    def close(self) -> None:
        self.stop_listening()
        self.is_silent = False
        self.cut()
        for sock in self._sockets if sys.platform == "win32" else ():  # there only this ends a `recv` that waits
            sock.close()
        for thread in self._threads:
            thread.join()
        for sock in self._sockets:
            sock.close()

    def _accept(self) -> None:
        with self._listener:
            while (near := self._listener.accept()[0]) and self.port:
                far = socket.create_connection(("127.0.0.1", self.port))
                with self._lock:
                    for source, sink in (near, far), (far, near):
                        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        self._threads.append(
                            threading.Thread(target=self._pump, args=(source, sink, len(self.carried)))
                        )
                    self._sockets += near, far
                    self.carried.append(0)
                for thread in self._threads[-2:]:
                    thread.start()
            near.close()

    def _pump(self, source: socket.socket, sink: socket.socket, number: int) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                with self._lock:
                    if self.faults and sum(self.carried) + len(data) > self.faults[0]:
                        self.faults.pop(0)
                        self.cut()
                    if number < self._broken:
                        return
                    self.carried[number] += len(data)
                sink.sendall(data)
        if number >= self._broken:
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_WR)


@pytest.fixture
def make_proxy() -> Iterator[Callable[[int], Proxy]]:
    """Starts proxies. Name it after `make_endpoint`, which counts open files."""
    with contextlib.ExitStack() as stack:
        yield lambda port: stack.enter_context(contextlib.closing(Proxy(port)))
