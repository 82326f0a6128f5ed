"""`Relay`: bytes pass unchanged, a receiver that does not read stops its sender, and all sockets get closed."""

import contextlib
import random
import socket
import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from offbeat.runtime.net import network
from offbeat.runtime.net.stream import HEADER
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Event, Received
from offbeat.runtime.protocol.wire.framing import encode
from tests.support.endpoints import Endpoint, connected_pair, serve_until

Ends = tuple[socket.socket, socket.socket]


@pytest.fixture
def host(make_endpoint: Callable[..., Endpoint]) -> Endpoint:
    return make_endpoint()


@pytest.fixture
def splice(host: Endpoint) -> Iterator[Callable[..., Ends]]:
    """Makes the sockets of two peers whose connections the host has spliced."""
    with contextlib.ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:

        def make(workers: tuple[int, int] = (0, 1)) -> Ends:
            a, b = (stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(2))
            accepted = listener.accept()[0], listener.accept()[0]
            for sock in a, b, *accepted:
                sock.setblocking(False)
            host.network.relay.splice(*accepted, workers)
            return a, b

        yield make


def read_to_the_end(host: Endpoint, sock: socket.socket) -> bytes:
    received = bytearray()

    def has_ended() -> bool:
        with contextlib.suppress(BlockingIOError):
            while data := sock.recv(1 << 20):
                received.extend(data)
            return True
        return False

    serve_until(host, condition=has_ended)
    return bytes(received)


def test_a_receiver_that_does_not_read_stops_its_sender_and_no_other(
    host: Endpoint, splice: Callable[..., Ends]
) -> None:
    (a, b), (c, d) = splice(), splice((2, 3))
    data, sent, end = memoryview(random.Random(0).randbytes(1 << 20) * 128), 0, host.network.relay.splices[0, 1]
    tracemalloc.start()
    try:
        while True:
            try:
                sent += a.send(data[sent:])
            except BlockingIOError:
                if end.other.is_full:
                    break
            assert sent < len(data)
            host.network.poll(0.0)
        assert tracemalloc.get_traced_memory()[1] < 2 * network.BUFFER
    finally:
        tracemalloc.stop()
    for sender, receiver in (b, a), (c, d), (d, c):
        sender.send(b"meanwhile")
        sender.shutdown(socket.SHUT_WR)
        assert read_to_the_end(host, receiver) == b"meanwhile"
    a.shutdown(socket.SHUT_WR)
    assert read_to_the_end(host, b) == data[:sent]
    assert not host.network.relay.splices


def test_a_connection_that_is_reset_ends_the_other_one(host: Endpoint, splice: Callable[..., Ends]) -> None:
    a, b = splice()
    b.send(b"never read")
    host.network.poll(60.0)
    a.close()
    assert read_to_the_end(host, b) == b""
    assert not host.network.relay.splices


def test_a_splice_ends_when_it_is_replaced_or_a_worker_has_left(
    host: Endpoint, splice: Callable[..., Ends], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "CLOSE_TIMEOUT", 0.0)
    replaced, left, _ = splice(), splice(), splice((0, 2))
    host.network.unsplice(1)
    assert [read_to_the_end(host, sock) for sock in (*replaced, *left)] == [b""] * 4
    assert list(host.network.relay.splices) == [(0, 2)]


@pytest.mark.parametrize("encrypted", [False, True])
@pytest.mark.parametrize("has_token", [True, False])
def test_peers_prove_the_token_to_each_other(
    make_endpoint: Callable[..., Endpoint], encrypted: bool, has_token: bool
) -> None:
    """The caller's first bytes are in the callee's socket before that has read `Relayed`."""
    host, caller = connected_pair(make_endpoint, False)
    listener, callee = host.network.listen("127.0.0.1", 0, host), make_endpoint()
    callee.network.dial(f"127.0.0.1:{listener.port}", "the host", callee)
    serve_until(host, callee, condition=lambda: callee.links and len(host.links) == 2)
    caller.network.token += "" if has_token else ", and another one"
    for link in host.links:
        link.send(f.Relayed())
    host.network.splice((host.links[0], host.links[1]), (0, 1))

    def begin(peer: Endpoint, key: str | None, event: Event) -> None:
        if isinstance(event, Received):
            peer.network.encrypted = encrypted
            peer.network.begin_anew(event.link, "the other", peer, key)

    for peer, key in (caller, "a key"), (callee, None):
        peer.on_event = partial(begin, peer, key)
    waiting = partial(callee.links[0].stream.lanes[0].recv, 1000, socket.MSG_PEEK)
    serve_until(host, caller, condition=lambda: len(waiting()) > HEADER.size + len(encode(f.Relayed())))
    serve_until(host, caller, callee, condition=lambda: caller.closed or len(caller.links) == 2)
    assert len(callee.links) == 1 + has_token
    assert has_token or "refuses the token" in caller.closed[0].reason
