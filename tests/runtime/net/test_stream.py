"""Streams: a transfer outlives its TCP connections and uses several, but a dead process is noticed as before."""

import errno
import random
import socket
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import offbeat as ob
from offbeat.runtime.net import connection, lanes, network, outbox, stream
from offbeat.runtime.net.stream import END, HEADER, LANES, MAX_SEGMENT
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import PartReceived
from offbeat.runtime.protocol.wire.framing import NONCE, Handshake, Lane, PayloadPlace, checksum, encode
from offbeat.tensors.parcel import Parcel
from tests.support.cases import matrix_except
from tests.support.endpoints import TOKEN, Endpoint, connected_pair, linux_only, serve_until
from tests.support.proxy import Proxy, make_proxy

pytestmark = pytest.mark.portable

__all__ = ["make_proxy"]
MIB = 1 << 20
DATA = torch.randint(256, (12 * MIB,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


class Ends(NamedTuple):
    host: Endpoint
    worker: Endpoint  # it has dialled
    proxy: Proxy

    def until(self, condition: Callable[[], object]) -> None:
        serve_until(self.host, self.worker, condition=condition)

    def roles(self, way: str) -> tuple[Endpoint, Endpoint]:
        """The sender and the receiver."""
        return (self.worker, self.host) if way == "up" else (self.host, self.worker)


Connect = Callable[..., Ends]


@pytest.fixture(autouse=True)
def _no_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """An end that waits for a lane in vain fails the test."""
    monkeypatch.setattr(lanes, "RESUME_TIMEOUT", 1e4)


@pytest.fixture
def connect(make_endpoint: Callable[..., Endpoint], make_proxy: Callable[[int], Proxy]) -> Connect:
    def connect(scheme: str = "") -> Ends:
        host, worker = make_endpoint(), make_endpoint()
        host.network.encrypted, host.network.timeout, worker.network.timeout = bool(scheme), 1e4, 1e4
        ends = Ends(host, worker, make_proxy(host.network.listen("127.0.0.1", 0, host).port))
        worker.network.dial(scheme + ends.proxy.address, "the host", worker)
        ends.until(lambda: host.links and worker.links)
        if sys.platform != "linux":  # there it is the time that connecting took, which is long on a busy machine
            worker.links[0]._keeper.dialler.round_trip = 1e-5
        return ends

    return connect


def send_model(sender: Endpoint) -> None:
    sender.links[0].send(f.Model(), Parcel(DATA.split(MIB), len(DATA)))


def has_model(receiver: Endpoint, index: int = 0) -> bool:
    return torch.equal(torch.cat([*receiver.frames[index][1].take()]), DATA)  # type: ignore[attr-defined]


def widen(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfer from far away, until both ends know of all lanes."""
    host, worker, _ = ends
    worker.links[0]._keeper.dialler.round_trip = 1e-3
    monkeypatch.setattr(lanes, "SAMPLE", 0.0)
    monkeypatch.setattr(lanes, "WIDE", 1)
    send_model(host)
    ends.until(lambda: worker.frames and all(len(end.links[0].stream.lanes) == LANES for end in (host, worker)))
    for end in host, worker:
        end.links[0].send(f.Heartbeat())
    ends.until(lambda: host.frames and len(worker.frames) == 2)
    for end in host, worker:
        del end.events[1:]


# ---------------------------------------------------------------- breaks


@pytest.mark.parametrize(("way", "scheme"), [("up", "tls://"), ("down", "")])
def test_a_transfer_goes_on_where_it_broke(way: str, scheme: str, connect: Connect) -> None:
    """Small frames before it, after it and against it arrive once, and the owners notice nothing."""
    ends = connect(scheme)
    (sender, receiver), lines = ends.roles(way), list[str]()
    ends.proxy.faults, receiver.network.show_progress = [7 * MIB, 10 * MIB], lines.append
    sender.links[0].send(f.Enter(0))
    send_model(sender)
    sender.links[0].send(f.Enter(1))
    answers: list[f.Frame] = []

    def has_arrived() -> bool:
        answers.append(f.Entered(len(answers)))
        receiver.links[0].send(answers[-1])
        return len(receiver.frames) == 3 or bool(sender.closed + receiver.closed)

    ends.until(has_arrived)
    assert [frame for frame, _ in receiver.frames] == [f.Enter(0), f.Model(), f.Enter(1)]
    assert has_model(receiver, 1)
    ends.until(lambda: len(sender.frames) >= len(answers))
    assert [frame for frame, _ in sender.frames] == answers
    assert [len(end.links) + len(end.closed) for end in (sender, receiver)] == [1, 1]
    assert len(ends.proxy.carried) == 3
    assert sum(ends.proxy.carried) < len(DATA) + 7 * MIB, "less than if it had begun again only once"
    assert sum(line.endswith("the transfer goes on where it broke") for line in lines) == 2


@pytest.mark.parametrize("way", matrix_except(["up", "down"], "up"))
def test_the_last_payload_of_a_closed_connection_goes_on_too(way: str, connect: Connect) -> None:
    """It is sent as a whole."""
    ends = connect()
    sender, receiver = ends.roles(way)
    ends.proxy.faults = [MIB]
    sender.links[0].send(f.Model(), DATA[: 2 * MIB])
    sender.links[0].close()
    ends.until(lambda: receiver.closed and sender.links[0].closed)
    assert torch.equal(receiver.frames[0][1], DATA[: 2 * MIB])
    assert (len(ends.proxy.carried), sender.closed) == (2, [])


def test_a_payload_that_waits_for_memory_survives_a_break(connect: Connect) -> None:
    host, worker, proxy = ends = connect()
    host.network.staging.entrance.close(1e4)
    send_model(worker)
    ends.until(lambda: host.network.staging.waiting)
    proxy.cut()
    ends.until(lambda: worker.links[0].stream.generation and worker.links[0].stream.flows)
    host.network.staging.entrance.open()
    ends.until(lambda: host.frames)
    assert has_model(host)


def test_lanes_that_fall_silent_are_replaced(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when a router forgets them. The new lane is dialled again while this machine has no network."""
    monkeypatch.setattr(lanes, "SILENCE", 1e-5)
    host, worker, proxy = ends = connect()
    connect_socket, failures = network.connect, [errno.ENETUNREACH] * 2

    def connect_later(*target: Any) -> Any:
        if failures:
            raise OSError(failures.pop(), "no network")
        return connect_socket(*target)

    monkeypatch.setattr(network, "connect", connect_later)
    proxy.is_silent, proxy.faults = True, [6 * MIB]
    send_model(host)
    ends.until(lambda: worker.frames or worker.closed)
    assert has_model(worker)
    assert not failures


def test_a_broken_transfer_waits_for_the_network(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes, "REDIAL_PAUSE", 0.0)
    host, worker, proxy = ends = connect()
    attempts = []

    def fail(*target: Any) -> Any:
        attempts.append(target)
        raise OSError(errno.EHOSTUNREACH, "no route")

    with monkeypatch.context() as outage:
        outage.setattr(network, "connect", fail)
        proxy.faults = [6 * MIB]
        send_model(worker)
        ends.until(lambda: len(attempts) > 2 or worker.closed)
    ends.until(lambda: host.frames or worker.closed)
    assert has_model(host)


# ---------------------------------------------------------------- ends


def test_a_break_without_a_transfer_ends_the_connection_at_once(connect: Connect) -> None:
    host, worker, proxy = ends = connect()
    worker.links[0].send(f.Model(), DATA[:MIB])
    ends.until(lambda: host.frames and not worker.links[0].is_transferring)
    proxy.cut()
    ends.until(lambda: host.closed and worker.closed)
    assert len(proxy.carried) == 1


@pytest.mark.parametrize("fate", ["its port refuses", "another process has its port"])
def test_a_host_that_dies_in_a_transfer_is_noticed_at_once(
    fate: str, connect: Connect, make_endpoint: Callable[..., Endpoint]
) -> None:
    (host, worker, proxy), successor = connect(), make_endpoint()
    worker.links[0].send(f.Model(), DATA[:MIB])
    worker.network.wait(lambda: True)
    if fate == "its port refuses":
        proxy.stop_listening()
    else:
        proxy.port = successor.network.listen("127.0.0.1", 0, successor).port
    proxy.cut()
    serve_until(worker, successor, condition=lambda: worker.closed)
    assert worker.closed[0].reason.startswith(f"the host at {proxy.address} ")
    assert not successor.events + host.frames


def test_a_worker_that_dies_in_a_transfer_is_awaited_for_a_limited_time(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lanes, "RESUME_TIMEOUT", 0.01)
    host, _, proxy = connect()
    proxy.faults = [MIB]
    send_model(host)
    serve_until(host, condition=lambda: host.closed)
    assert not host.network.staging.active
    assert not host.links[0].stream._kept


def test_an_end_that_is_closed_in_a_transfer_is_not_awaited(connect: Connect) -> None:
    host, worker, proxy = ends = connect()
    worker.links[0].close()
    send_model(host)
    ends.until(lambda: host.closed and worker.links[0].closed)
    assert len(proxy.carried) == 1


# ---------------------------------------------------------------- memory


def test_a_sender_keeps_a_chunk_only_until_it_has_arrived(connect: Connect) -> None:
    host, worker, _ = ends = connect()
    made, alive = list[weakref.ref[Tensor]](), list[int]()

    def taken(chunk: Tensor) -> None:
        alive.append(sum(earlier() is not None for earlier in made))
        made.append(weakref.ref(chunk))

    parcel = Parcel((DATA[:MIB] for _ in range(96)), 96 * MIB)
    parcel.on_taken = taken
    worker.max_payload, worker.links[0].sinks[f.Model] = 96 * MIB, lambda index, chunk: True
    host.links[0].send(f.Model(), parcel)
    ends.until(lambda: worker.frames and not host.links[0].is_transferring)
    assert max(alive) < 48, "those in the buffers of the kernel"
    assert sum(chunk() is not None for chunk in made) == 0


def test_a_break_that_loses_more_than_is_kept_ends_the_connection(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "MAX_KEPT", 100)
    host, worker, proxy = ends = connect()
    proxy.faults = [MIB]
    send_model(host)
    ends.until(lambda: host.closed and worker.closed)
    assert not worker.frames


# ---------------------------------------------------------------- several lanes


@linux_only
def drip(sender: Endpoint, payload: Tensor) -> Callable[[int], None]:
    """Queue a ``payload`` that is one segment. Returns a function that sends a number of its bytes, and holds the others back."""
    own = sender.links[0].stream
    rest = encode(f.Model(), PayloadPlace.INLINE, len(payload), checksum(payload)) + payload.numpy().tobytes()
    rest = memoryview(HEADER.pack(len(rest), 0, 1, own.received) + rest)
    own.sent += len(rest) - HEADER.size
    own._kept.append(rest[HEADER.size :])

    def send(count: int) -> None:
        nonlocal rest
        while count and rest:
            sent = own.lanes[0].send(rest[:count])
            rest, count = rest[sent:], count - sent

    return send


@linux_only
@pytest.mark.parametrize("scheme", ["", "tls://"])
def test_a_payload_that_comes_in_bursts_wakes_its_receiver_only_near_its_end(
    scheme: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lanes, "SIGN_INTERVAL", 1e4)
    monkeypatch.setattr(connection, "SIGN_INTERVAL", 1e4)
    ends, reads = connect(scheme), []
    link, send = ends.host.links[0], drip(ends.worker, DATA[: MIB // 2])
    monkeypatch.setattr(link, "_read", lambda read=link._read: reads.append(read()))
    for _ in range(33):
        send(1 << 14)
        ends.host.network.poll(0.01)
    ends.until(lambda: ends.host.frames)
    assert len(reads) <= 8


@linux_only
def test_a_payload_that_stalls_is_still_read(connect: Connect) -> None:
    ends = connect()
    own, send = ends.host.links[0].stream, drip(ends.worker, DATA[: MIB // 2])
    for _ in range(3):
        before = own.received
        send(1000)
        ends.until(lambda before=before: own.received > before)
    assert not ends.host.frames


def test_a_near_process_gets_one_lane(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lanes, "SAMPLE", 0.0)
    host, worker, proxy = ends = connect()
    send_model(host)
    ends.until(lambda: worker.frames)
    assert len(proxy.carried) == 1


@pytest.mark.parametrize("scheme", matrix_except(["", "tls://"], "tls://"))
def test_a_fast_transfer_from_far_away_takes_all_lanes_in_both_directions(
    scheme: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, worker, proxy = ends = connect(scheme)
    widen(ends, monkeypatch)
    for sender, receiver in (host, worker), (worker, host):
        before = list(proxy.carried)
        send_model(sender)
        ends.until(lambda receiver=receiver: receiver.frames)
        assert has_model(receiver)
        assert all(now - then > len(DATA) / LANES / 2 for now, then in zip(proxy.carried, before, strict=True))
    assert [len(end.links) for end in (host, worker)] == [1, 1]


@linux_only
def test_lanes_receive_ahead_of_their_turn(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the usual first buffers, eight lanes take ten seconds to fill a distant link."""
    host, _, _ = ends = connect()
    widen(ends, monkeypatch)
    buffers = [sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) for sock in host.links[0].stream.lanes.values()]
    assert min(buffers) > MIB


@pytest.mark.parametrize("seed", matrix_except(list(range(12)), 0))
def test_transfers_in_both_directions_survive_a_break_of_one_lane_or_all(
    seed: int, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    host, worker, proxy = ends = connect("tls://" * (seed % 2))
    widen(ends, monkeypatch)
    for end in host, worker:
        send_model(end)
    if seed % 4 < 2:
        proxy.faults = [sum(proxy.carried) + rng.randrange(4 * MIB, 11 * MIB)]
    else:
        rng.choice([host, worker]).links[0].stream.lanes[rng.randrange(2, LANES)].shutdown(socket.SHUT_RDWR)
    ends.until(lambda: (host.frames and worker.frames) or host.closed or worker.closed)
    assert host.closed + worker.closed == []
    assert has_model(host)
    assert has_model(worker)
    assert worker.links[0].stream.generation == 1


@pytest.mark.parametrize("seed", matrix_except(list(range(12)), 5))
def test_transfers_in_both_directions_survive_one_break_after_another(
    seed: int, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A break may hit further lanes in their key exchange. The host then gets a `Closed` for each of these."""
    rng = random.Random(seed)
    host, worker, proxy = ends = connect("tls://" * (seed % 2))
    widen(ends, monkeypatch)
    proxy.faults = [sum(proxy.carried) + rng.randrange(k * MIB, (k + 2) * MIB) for k in (4, 10)]
    for end in host, worker:
        send_model(end)
    rng.choice([host, worker]).links[0].stream.lanes[rng.randrange(2, LANES)].shutdown(socket.SHUT_RDWR)
    ends.until(lambda: (host.frames and worker.frames) or host.links[0].closed or worker.links[0].closed)
    assert has_model(host)
    assert has_model(worker)


# ---------------------------------------------------------------- guards


@pytest.mark.parametrize(
    ("token", "generation", "number"),
    [("another token", 1, 0), ("another token", 0, 1), (TOKEN, 1, 1), (TOKEN, 0, LANES)],
    ids=["a stranger's first", "a stranger's further one", "of another generation", "one too many"],
)
def test_a_lane_that_is_not_due_leaves_the_stream_alone(
    token: str, generation: int, number: int, connect: Connect, make_endpoint: Callable[..., Endpoint]
) -> None:
    (host, worker, proxy), other = connect(), make_endpoint(token=token)
    ours, sock = host.links[0].stream, network.connect(socket.AF_INET, ("127.0.0.1", proxy.port))
    lane = Lane(ours.name, generation, number)
    link = connection.Connection(other.network, sock, "the host", other, token, 20.0, True, lane=lane)
    serve_until(host, other, condition=lambda: link.closed)
    assert (ours.generation, list(ours.lanes)) == (0, [0])
    worker.links[0].send(f.Heartbeat())
    serve_until(host, worker, condition=lambda: host.frames)
    assert len(host.links) == 1


def test_the_proof_covers_the_lane() -> None:
    worker = Handshake(TOKEN, b"a" * NONCE, True, "the host", lane=Lane(b"s" * 16, 1, 2))
    host = Handshake(TOKEN, b"b" * NONCE, False, "the worker")
    proof = worker.receive(host.receive(worker.first))
    with pytest.raises(PermissionError):
        host.receive(proof[:-1] + b"\0")


@pytest.mark.parametrize(
    "fields",
    [(MAX_SEGMENT + 1, 0, 1, 0), (8, 1, 1, 0), (8, END, 1, 0), (0, 0, 0, 0), (0, 0, 1, 1)],
    ids=["too long", "an unknown lane", "an end with bytes", "no first lane", "more than was sent"],
)
def test_an_invalid_segment_ends_the_connection(
    fields: tuple[int, ...], make_endpoint: Callable[..., Endpoint]
) -> None:
    a, b = connected_pair(make_endpoint, False)
    b.links[0].stream.lanes[0].send(HEADER.pack(*fields))
    serve_until(a, condition=lambda: a.closed)
    assert a.closed[0].reason == "bytes that are no header of a segment"


# ---------------------------------------------------------------- owners


def test_a_sender_learns_of_its_transfer_with_the_frames_of_the_other_end(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "SIGN_INTERVAL", 0.0)
    monkeypatch.setattr(outbox, "SIGN_INTERVAL", 0.0)
    host, worker, _ = connect()
    host.links[0].send(f.Model(), DATA[:MIB])
    with worker.network.locked():
        worker.links[0].send(f.Heartbeat())
    serve_until(host, condition=lambda: host.frames)
    assert host.events[-1] == PartReceived(host.links[0], True)


def test_a_first_worker_joins_once_although_its_upload_breaks(
    serve: Callable[..., Any], make_proxy: Callable[[int], Proxy]
) -> None:
    """The model that it asks for later breaks too."""
    run, model = serve(RunConfig(ob.DanaZero(0.05))), nn.ParameterList([torch.randn(2 * MIB)])
    proxy, size = make_proxy(run.server.port), model[0].nbytes
    proxy.faults = [size * 3 // 4, size * 7 // 4]
    with ob.Replica(model, rendezvous=run.rendezvous(0, servers=(proxy.address,))) as replica:
        assert torch.equal(run.server.x(), parameters_to_vector(model.parameters()))
        assert torch.equal(replica.model_state()["0"], model[0])
        assert (proxy.faults, replica.worker.joins) == ([], 1)
        assert sum(proxy.carried) < 2.75 * size
    assert not [line for line in run.log_lines if "lost" in line]
