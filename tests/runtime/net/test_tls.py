"""Encrypted connections transfer frames unchanged, and the token excludes a man in the middle."""

import contextlib
import itertools
import os
import random
import socket
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest
import torch

import offbeat as ob
from offbeat._base import security
from offbeat.cli.run import train
from offbeat.runtime.net import tls
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.net.stream import Stream
from offbeat.runtime.net.tls import TlsSocket
from offbeat.runtime.protocol.wire.events import Closed, Event, Opened, PartReceived, Received
from offbeat.runtime.protocol.wire.frames import Model
from offbeat.runtime.protocol.wire.framing import NONCE, Handshake
from offbeat.tensors.parcel import Parcel
from tests.support.endpoints import Endpoint, serve_until
from tests.support.peer_runs import PROBLEM, Run, start_run
from tests.support.runs import wait_until

__all__ = ["start_run"]
TOKEN = "only these two know it"


class Owner:
    """Records the events of its connections."""

    deadline = float("inf")

    def __init__(self) -> None:
        self.events: list[Event] = []

    def handle(self, event: Event) -> None:
        if not isinstance(event, PartReceived):
            self.events.append(event)

    def admit(self, *args: Any) -> None:
        pass


@contextmanager
def connected(scheme: str, token: str = TOKEN, off: str = "") -> Iterator[tuple[Owner, ProcessNetwork, Owner]]:
    """Connect a worker to a host: the host's owner, the worker's network and owner. ``off`` names the ends without TLS."""
    networks = []
    for end, secret in ("host", TOKEN), ("worker", token):
        with mock.patch.dict(os.environ, OFFBEAT_NO_TLS=str(int(end in off))):
            networks.append(ProcessNetwork(secret, 20.0, local=False))
    host, worker = networks
    host_owner, worker_owner = Owner(), Owner()
    listener = host.listen("127.0.0.1", 0, host_owner)
    host.urgent = True
    host.background()
    host.wait(lambda: True)  # from now on, arriving data wakes it
    worker.dial(f"{scheme}127.0.0.1:{listener.port}", "the host", worker_owner)
    worker.wait(lambda: bool(worker_owner.events), worker.now() + 60.0)
    yield host_owner, worker, worker_owner
    for network, owner in ((host, host_owner), (worker, worker_owner)):
        for event in owner.events:
            if isinstance(event, Opened):
                event.link.abort()
        with network.lock:
            listener.close()
        network.close()


@pytest.mark.parametrize("length", [8, 5_000_000])
def test_encrypted_frames_arrive_unchanged(length: int) -> None:
    data = torch.arange(length, dtype=torch.int64).to(torch.uint8)
    with connected("tls://") as (host_owner, worker, worker_owner):
        opened = worker_owner.events[0]
        assert isinstance(opened, Opened)
        worker.background()
        with worker.locked():
            opened.link.send(Model(7), data)
        wait_until(lambda: len(host_owner.events) > 1, "the frame")
        received = host_owner.events[1]
        assert isinstance(received, Received)
        assert received.frame == Model(7)
        assert torch.equal(received.payload, data)


def test_a_large_payload_is_encrypted_chunk_by_chunk(make_endpoint: Callable[..., Endpoint]) -> None:
    """The sender takes a chunk only when the socket has room, and neither end copies one into bytes of Python."""
    size, count, taken, arrived = 1 << 20, 96, list[int](), list[int]()
    chunk = torch.randint(256, (size,), dtype=torch.uint8)

    parcel = Parcel([chunk] * count, size * count)
    parcel.on_taken = lambda chunk: taken.append(len(taken) - len(arrived))
    a, b = make_endpoint(max_payload=size * count), make_endpoint()
    b.network.dial(f"tls://127.0.0.1:{a.network.listen('127.0.0.1', 0, a).port}", "the other", b)
    serve_until(a, b, condition=lambda: a.links and b.links)
    a.links[0].sinks[Model] = lambda index, data: arrived.append(torch.equal(data, chunk)) or True
    tracemalloc.start()
    try:
        b.links[0].send(Model(), parcel)
        serve_until(a, b, condition=lambda: a.frames)
        assert tracemalloc.get_traced_memory()[1] < size
    finally:
        tracemalloc.stop()
    assert arrived == [True] * count
    assert len(taken) == count
    assert max(taken) < count / 2, "chunks under way, which the kernel's buffers hold"


@pytest.fixture
def far_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loopback interface stands for a network."""
    monkeypatch.setattr("offbeat.runtime.net.network.is_loopback", lambda host: False)


@pytest.mark.parametrize(("off", "is_encrypted"), [("", True), ("host", True), ("host and worker", False)])
def test_other_machines_get_tls_unless_it_is_turned_off(off: str, is_encrypted: bool, far_apart: None) -> None:
    with connected("", off=off) as (_, _, worker_owner):
        assert isinstance(worker_owner.events[0].link.stream.lanes[0], TlsSocket) == is_encrypted


@pytest.mark.parametrize(
    ("off", "token", "reason"),
    [("worker", TOKEN, "unset OFFBEAT_NO_TLS here"), ("", "another token, as long", "token")],
    ids=["not encrypted", "another token"],
)
def test_a_refused_connection_has_the_reason(off: str, token: str, reason: str, far_apart: None) -> None:
    with connected("", token, off) as (host_owner, _, worker_owner):
        closed = worker_owner.events[0]
        assert isinstance(closed, Closed)
        assert reason in closed.reason
        assert not any(isinstance(event, Opened) for event in host_owner.events)


def test_a_man_in_the_middle_cannot_forward_the_proofs() -> None:
    """It shares a different key with each end, so the two channel bindings differ."""
    worker = Handshake(TOKEN, b"a" * NONCE, True, "the host", b"key with the worker")
    host = Handshake(TOKEN, b"b" * NONCE, False, "the worker", b"key with the host")
    proof = worker.receive(host.receive(worker.first))
    with pytest.raises(PermissionError):
        host.receive(proof)


@pytest.mark.parametrize("relay", [False, True])
def test_all_connections_of_peers_are_encrypted(
    relay: bool, start_run: Callable[..., Run], far_apart: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    kinds, begin = list[type](), Stream.__init__
    monkeypatch.setattr(
        Stream, "__init__", lambda self, sock, *rest: kinds.append(type(sock)) or begin(self, sock, *rest)
    )
    run = start_run(ob.methods.DPSGD(), 2, 12, transport="tcp", relay=relay)
    for worker in range(2):
        run.start_worker(worker, lambda driver: train(driver, PROBLEM))
    assert len(run.wait()[1]) == 12
    assert len(kinds) >= 6
    assert set(kinds) == {TlsSocket}


def agreed_sockets() -> list[TlsSocket]:
    sockets = [TlsSocket(sock, dials) for sock, dials in zip(socket.socketpair(), (True, False), strict=True)]
    for tls_socket in sockets:
        tls_socket.setblocking(False)
    keys: list[bytes] = []
    while len(keys) < 2:
        for tls_socket in sockets[len(keys) :]:
            with suppress(BlockingIOError):
                keys.append(tls_socket.agree())
    return sockets


def test_one_call_moves_many_records_of_the_fast_suite() -> None:
    """The way through the layers above takes as long as the encryption of a record."""
    sender, receiver = agreed_sockets()
    pieces, space = [b"head", b"er", bytes(range(256)) * 200, b"tail"], memoryview(bytearray(60_000))
    with closing(sender), closing(receiver):
        assert sender.cipher()[0] == "ECDHE-ECDSA-AES128-GCM-SHA256"
        assert sender.sendmsg([*pieces]) == sum(map(len, pieces)) > 3 * tls.RECORD
        assert space[: receiver.recv_into(space)] == b"".join(pieces)


def test_no_byte_arrives_that_its_sender_has_not_counted() -> None:
    """A stream would take its acknowledgement for a forged one. The socket takes only a part of a record at a time."""
    sender, receiver = agreed_sockets()
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2048)
    data = random.Random(0).randbytes(100_000)
    ends, sent, received, space = [16, 40_000, 46_000, 52_000, len(data)], 0, b"", memoryview(bytearray(len(data)))
    with closing(sender), closing(receiver):
        while received != data:
            with suppress(BlockingIOError):
                sent += sender.sendmsg([data[max(a, sent) : b] for a, b in pairwise([0, *ends]) if b > sent])
            with suppress(BlockingIOError):
                received += space[: receiver.recv_into(space)]
            assert data[:sent].startswith(received)


def test_sending_to_a_closed_connection_is_an_error() -> None:
    """As with a plain socket. If it returned 0 bytes, the caller would try again forever."""
    sockets = agreed_sockets()
    sockets[1].close()
    with closing(sockets[0]), suppress(ConnectionError):
        for _ in range(1000):
            assert sockets[0].send(b"anything")
        pytest.fail("all data was sent")


def test_a_system_without_any_of_the_suites_is_refused_at_the_start(
    far_apart: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(security, "CIPHERS", "UNKNOWN")
    security.tls_context.cache_clear()
    refusal = pytest.raises(ValueError, match=r"one of the suites UNKNOWN, and .* allows none: encrypt the network")
    with closing(ProcessNetwork(TOKEN, 1.0)) as network, refusal:
        network.listen("127.0.0.1", 0, Owner())


def test_the_error_of_one_connection_does_not_end_another() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as stack:
        pairs = []
        for _ in range(2):
            ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
            pairs.append([TlsSocket(end, dials=not k) for k, end in enumerate(ends)])
            for end in pairs[-1]:
                stack.callback(end.close)
                end.setblocking(False)
            agreed = set()
            while len(agreed) < 2:
                for end in pairs[-1]:
                    with contextlib.suppress(BlockingIOError):
                        agreed.add((end.agree(), id(end)))
        (stranger, broken), (_, sound) = pairs
        stranger.close()
        with pytest.raises(ConnectionError):
            all(broken.send(b"x") for _ in itertools.count())
        with pytest.raises(BlockingIOError):
            sound.recv(1)
