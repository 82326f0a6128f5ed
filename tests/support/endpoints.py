"""The two ends of a connection in one thread, for tests of `offbeat.runtime.net`."""

import gc
import math
import socket
import ssl
import sys
from collections.abc import Callable
from typing import Any

import psutil
import pytest
from torch import Tensor

from offbeat._base.formats import Corrupt
from offbeat.runtime.net.network import LOCAL, ProcessNetwork
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Event, Opened, Received
from tests.support.runs import wait_until

TOKEN, PAYLOAD_BYTES = "only these know it", 4096
linux_only = pytest.mark.skipif(not LOCAL, reason="only Linux has memory without a name")
each_transport = pytest.mark.parametrize("local", [pytest.param(True, marks=linux_only), False], ids=["local", "tcp"])


class Endpoint:
    """A `ProcessNetwork` and the owner of its connections, which records all events.

    ``max_payload`` is the largest payload in bytes that it accepts.
    """

    def __init__(self, local: bool = False, token: str = TOKEN, max_payload: int = 1 << 24) -> None:
        self.network, self.max_payload = ProcessNetwork(token, 20.0, local=local), max_payload
        self.events: list[Event] = []
        self.deadline = math.inf
        self.on_event: Callable[[Event], None] = lambda event: None

    def handle(self, event: Event) -> None:
        self.events.append(event)
        self.on_event(event)

    def admit(self, link: Any, frame: f.Frame, length: int) -> None:
        if length > self.max_payload:
            raise Corrupt("too much")

    @property
    def frames(self) -> list[tuple[f.Frame, Tensor]]:
        """The received frames with their payloads."""
        return [(event.frame, event.payload) for event in self.events if isinstance(event, Received)]

    @property
    def closed(self) -> list[Closed]:
        return [event for event in self.events if isinstance(event, Closed)]

    @property
    def links(self) -> list[Any]:
        return [event.link for event in self.events if isinstance(event, Opened)]


def open_files() -> int:
    """The number of open file descriptors of this process. On Windows, where each lock has a handle, that of sockets."""
    gc.collect()
    if sys.platform == "win32":
        return sum(type(each) in (socket.socket, ssl.SSLSocket) and each.fileno() >= 0 for each in gc.get_objects())
    return psutil.Process().num_fds()


def serve_until(*endpoints: Endpoint, condition: Callable[[], object]) -> None:
    """Send and receive at all endpoints until the condition holds."""

    def serve_once() -> object:
        for endpoint in endpoints:
            endpoint.network.wait(lambda: True)  # sends queued frames
            endpoint.network.poll(0.0)
        return condition()

    wait_until(serve_once, "the condition of serve_until")


def connected_pair(make_endpoint: Callable[..., Endpoint], local: bool) -> tuple[Endpoint, Endpoint]:
    """Two endpoints with a connection between them, which the second one has dialled."""
    a, b = make_endpoint(local), make_endpoint(local)
    listener = a.network.listen("127.0.0.1", 0, a)
    b.network.dial(f"127.0.0.1:{listener.port}", "the other", b)
    serve_until(a, b, condition=lambda: a.links and b.links)
    listener.close()
    assert (a.links[0].is_local, b.links[0].is_local) == (local, local)
    return a, b
