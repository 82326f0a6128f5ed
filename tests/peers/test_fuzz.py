"""Invalid data sent to coordinators and peers: the connection is refused with the reason, and other peers continue."""

import math
from random import Random
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.core.topology import Ring
from offbeat.peers.protocol.mailbox import MAX_EARLY
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Event, Received
from offbeat.runtime.protocol.wire.form import Form
from offbeat.runtime.protocol.wire.framing import Decoder
from tests.support.cases import matrix_pairs
from tests.support.host_harness import HostHarness, constant_payload, decode_frames
from tests.support.hostile import corrupted_bytes
from tests.support.peer_world import X0, End, Peer, World

pytestmark = pytest.mark.quick

KINDS: dict[str, ob.Method] = {
    "rounds": ob.methods.DPSGD(topology=Ring()),
    "pushes": ob.methods.GoSGD(),
    "pairs": ob.methods.ADPSGD(),
    "averages": ob.methods.LocalSGD(period=2),
}
each_kind = pytest.mark.parametrize("kind", KINDS)
DAMAGED_FRAMES, PARTS = 400, 5


class FaultyPeer(Peer):
    """A worker that sends damaged frames. If it fails itself, it dies, and the test goes on."""

    def handle(self, event: Event) -> None:
        try:
            super().handle(event)
        except Exception:
            if self.world.peers.get(self.worker) is self:
                self.world.kill(self.worker)


class Corruptor:
    """Replaces `End.arrive`, and damages some of the frames of faulty peers."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.rng, self.rate, self.count, real = Random(0), 0.0, 0, End.arrive

        def arrive(end: End) -> None:
            event = end.incoming[0]
            faulty = isinstance(end.other.owner, FaultyPeer) and isinstance(event, Received)
            self.damage(end) if faulty and self.rng.random() < self.rate else real(end)

        monkeypatch.setattr(End, "arrive", arrive)

    def damage(self, end: End) -> None:
        event: Any = end.incoming.popleft()
        self.count += 1
        try:
            data = corrupted_bytes(self.rng, event.frame, event.payload)
            received = list(decode_frames(Decoder(self.admit), data))
        except Corrupt as error:
            end.send(f.Refused(str(error), "lost"))
            end.close()
            end.owner.handle(Closed(end, str(error), end.key, error))
        else:
            end.incoming.extendleft(Received(end, arrived.frame, arrived.payload) for arrived in reversed(received))

    def admit(self, frame: f.Frame, length: int) -> None:
        if length > 1 << 10:
            raise Corrupt("the payload is longer than any machine accepts")


@pytest.mark.parametrize(("kind", "part"), matrix_pairs(KINDS, range(PARTS)))
@pytest.mark.further
def test_damaged_frames_of_one_peer_do_not_disturb_the_others(
    kind: str, part: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two other peers and the coordinator receive them. Both peers keep their connections and end their loops."""
    corruptor, seed = Corruptor(monkeypatch), 0
    while corruptor.count < DAMAGED_FRAMES / PARTS:
        seed += 1
        rng = corruptor.rng = Random(f"{kind} {part} {seed}")
        world = World(KINDS[kind], 2)
        healthy = [world.start(worker) for worker in range(2)]
        world.run_until(lambda healthy=healthy: all(peer.incarnation_steps for peer in healthy), seed=seed)  # type: ignore[misc]
        faulty = world.peers[7] = FaultyPeer(world, 7)
        faulty.join()
        corruptor.rate = rng.choice([0.05, 0.3])
        for _ in range(300):
            world.step(rng, take_step)
        if 7 in world.peers:
            world.kill(7)
        last = [peer.steps + 2 for peer in healthy]
        world.run_until(
            lambda world=world: not world.peers,  # type: ignore[misc]
            lambda peer, last=last: (
                peer.leave(True) if peer.steps >= last[peer.worker] and peer.may_leave else peer.step()
            ),  # type: ignore[misc]
            seed,
        )
        assert [peer.incarnations for peer in healthy] == [1, 1], (seed, world.log[-9:])


def take_step(peer: Peer) -> None:
    """Take a step. A faulty peer that fails meanwhile dies."""
    try:
        peer.step()
    except Exception:
        if not isinstance(peer, FaultyPeer):
            raise
        if peer.world.peers.get(peer.worker) is peer:
            peer.world.kill(peer.worker)


# ---------------------------------------------------------------- the coordinator


@pytest.mark.parametrize(
    ("hello", "why"),
    [
        *(
            ({"address": address}, "it must be a numeric address and a port, as in 10.0.0.1:29500")
            for address in ("127.0.0.1", ":5", "127.0.0.1:0", "127.0.0.1:65536", "host:80", "1.2.3.4:8_0", "1.2.3.4:")
        ),
        ({"parameters": 3}, "the worker's model has 3 parameters of torch.float64, the run's has 2"),
        ({"method": "DPSGD()"}, "name it in one place only"),
        ({"worker": 0, "named": True}, "worker 0 is another process, which is alive"),
    ],
)
def test_a_worker_that_cannot_be_a_peer_is_refused_with_the_reason(hello: dict[str, Any], why: str) -> None:
    harness = with_one_peer("pairs", 0)
    harness.connect("it")
    harness.send("it", f.Hello(**{"process": "it", "parameters": len(X0), "dtype": 1, "address": "10.0.0.1:1"} | hello))
    assert why in harness.refusal("it").reason
    assert list(harness.state.sessions) == [0]


def with_one_peer(kind: str, worker: int = 7) -> HostHarness:
    """A coordinator whose only peer has begun its first round."""
    harness = HostHarness(KINDS[kind])
    harness.state.lifecycle.begin()
    harness.join("peer", X0, worker=worker, named=True, address="10.0.0.1:1")
    harness.send("peer", f.Enter(0))
    harness.send("peer", f.BeginRound(0))
    assert [type(frame) for frame, _ in harness.sent["peer"]][-2:] == [f.Model, f.Proceed]
    return harness


@pytest.mark.parametrize(
    ("kind", "frame", "why"),
    [
        ("rounds", f.BeginRound(10**9), "begins round 1000000000 (state: step 0 of a span until "),
        ("pairs", f.Progress([0.0] * 200), "reports 200 steps (state: step 0"),
        ("averages", f.AskAverage(10**9, 0, [7]), "requests an average of round 1000000000"),
        ("averages", f.AskAverage(0, 0, [0, 1]), "requests an average of workers (0, 1)"),
        ("averages", f.AskAverage(0, 0, [7, 99]), "requests an average of workers (7, 99)"),
        ("averages", f.AskAverage(0, 0, [7] * 9), "requests an average of workers (7, 7, "),
        ("averages", f.Enter(0), "sends Enter (state: step 0"),
        ("pushes", f.DonorLost(0, 1), "sends DonorLost (state: step 0"),
        ("pushes", f.Progress(operations=[["step", 1], [7]]), "reports an invalid operation"),
        ("pairs", f.PeerMessage(1), "sends PeerMessage (state: step 0"),
        ("rounds", f.Leaving(False, "its gradient is not finite", 3), "worker 7, step 3: its gradient is not finite"),
    ],
)
def test_an_invalid_frame_is_refused_with_the_reason(kind: str, frame: f.Frame, why: str) -> None:
    """The worker may join again."""
    harness = with_one_peer(kind)
    harness.send("peer", frame)
    assert "peer" not in harness.open_links
    assert any(why in line for line in harness.log)
    assert not harness.state.sessions
    if not isinstance(frame, f.Leaving):
        assert why in harness.refusal("peer").reason
    assert harness.join("again", X0, worker=7, address="10.0.0.1:2").worker == 7


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_first_model_that_is_not_finite_is_refused(value: float) -> None:
    """The next peer then provides the initial model."""
    harness = HostHarness(KINDS["rounds"])
    harness.join("it", torch.full((2,), value, dtype=torch.float64), address="10.0.0.1:1")
    assert "the worker's model is not finite" in harness.refusal("it").reason
    assert harness.join("next", X0, address="10.0.0.1:1").first


# ---------------------------------------------------------------- peers


class Impostor:
    """A process that knows the token and identifies itself with a false `PeerHello`."""

    protocol = None

    def __init__(self, world: World, to: Peer, hello: f.PeerHello) -> None:
        self.world, self.received = world, list[Event]()
        self.end = world.connect(self, to)  # type: ignore[arg-type]
        self.end.send(hello)

    def handle(self, event: Event) -> None:
        self.received.append(event)

    def admit(self, *about: Any) -> None:
        pass


def start_two(kind: str) -> World:
    """A run whose two peers have each taken a step."""
    world = World(KINDS[kind], 2)
    for worker in range(2):
        world.start(worker)
    world.run_until(lambda: all(peer.incarnation_steps for peer in world.peers.values()))
    return world


def finish(world: World) -> None:
    """Let all peers take some more steps and end their loops."""
    peers, last = list(world.peers.values()), {peer: peer.steps + 3 for peer in world.peers.values()}
    world.run_until(
        lambda: not world.peers,
        lambda peer: peer.leave(True) if peer.steps >= last[peer] and peer.may_leave else peer.step(),
    )
    assert [peer.incarnations for peer in peers] == [1] * len(peers)


@each_kind
@pytest.mark.parametrize("identity", [(7, 10**6), (1, 0), (1, 10**6)], ids=["unknown", "gone", "to come"])
def test_valid_messages_of_unknown_incarnations_are_not_accepted(kind: str, identity: tuple[int, int]) -> None:
    """The sender is no peer of the run, or an incarnation that has ended, or one that has not joined."""
    world = start_two(kind)
    peer = world.peers[0]
    forms = peer.protocol.forms
    for frame, form in (
        (f.PeerMessage(9, 1), forms.message),
        (f.PeerVisit(9), forms.message),
        (f.FirstState(9, 1), forms.state),
        (f.Inherit(9), forms.state),
    ):
        impostor = Impostor(world, peer, f.PeerHello(*identity))
        impostor.end.send(frame, constant_payload(form, 1e6))
        world.run_until(lambda impostor=impostor: not impostor.end.other.incoming)  # type: ignore[misc]
    assert all(entry.key[0] == 1 for entry in peer.protocol.mailbox.inbox)
    assert float(peer.protocol.method.params(peer.protocol.node.state).abs().max()) < 1e3
    finish(world)


@each_kind
def test_invalid_frames_of_a_peer_are_refused(kind: str) -> None:
    """Their kind or their length is wrong, or they contain numbers that are not finite."""
    world = start_two(kind)
    peer, other = world.peers[0], world.peers[1]
    forms = peer.protocol.forms
    message = forms.message if forms.message.bytes else forms.state
    nan = (
        f.PeerVisit(9)
        if kind == "pairs"
        else f.PeerMessage(10**6, 1)
        if forms.message.bytes
        else f.FirstState(10**6, 1)
    )
    for frame, payload, why in (
        (f.Proceed(1, [0]), None, "sends Proceed with 0 bytes"),
        (f.Model(), constant_payload(Form.of(X0), 1.0), "sends Model with 16 bytes"),
        (f.FirstState(9, 1), None, "sends FirstState with 0 bytes"),
        (f.PeerVisit(9) if kind != "pairs" else f.PeerMessage(9), constant_payload(forms.message, 1.0), "sends "),
        (nan, constant_payload(message, math.nan), "sent numbers that are not finite"),
    ):
        impostor = Impostor(world, peer, f.PeerHello(1, other.protocol.incarnation))
        impostor.end.send(frame, payload)
        world.run_until(lambda impostor=impostor: impostor.end.closed)  # type: ignore[misc]
        refusal: Any = next(
            event for event in impostor.received if isinstance(event, Received) and isinstance(event.frame, f.Refused)
        )
        assert why in refusal.frame.reason, frame
        assert any(why in line for line in world.log)
    finish(world)


def test_few_frames_wait_until_their_sender_is_listed() -> None:
    world = start_two("pushes")
    peer = world.peers[0]
    impostor = Impostor(world, peer, f.PeerHello(7, 10**6))
    for number in range(MAX_EARLY + 1):
        impostor.end.send(f.PeerMessage(number, 1), constant_payload(peer.protocol.forms.message, 1.0))
    world.run_until(lambda: impostor.end.closed, lambda peer: None)
    assert not peer.protocol.mailbox.early
    assert any("worker 7 sends too much before" in line for line in world.log)
    finish(world)
