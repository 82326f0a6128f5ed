"""The weights of peers are neither lost nor doubled, whatever breaks. This is checked after each single event."""

from collections import Counter, deque
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

import offbeat as ob
from offbeat.peers.protocol.mailbox import Mailbox
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Received
from tests.support.cases import matrix_except
from tests.support.peer_world import Peer, World

pytestmark = [pytest.mark.quick, pytest.mark.sweep]


class Ledger:
    """The weight of each peer: of its state, and of messages that it has received, or sent without success so far."""

    def __init__(self, world: World) -> None:
        # ``wasted`` is the weight of states for newcomers that have crashed or ended, which their donors do not know yet
        self.world, self.wasted = world, 0.0
        self.total = sum(map(self.weight_of, world.peers.values()))

    def weight_of(self, peer: Peer) -> float:
        machine = peer.protocol
        if machine is None:
            return 0.0
        own = (
            0.0
            if machine.mailbox.first_state is None
            else float((machine.node.state if machine.mailbox.has_begun else machine.mailbox.first_state[0]).weight)
        )
        for parcel, to, taken in self.sent(peer):
            match parcel.frame:
                case f.Inherit():
                    own = 0.0 if taken else own
                case f.PeerMessage():
                    own += 0.0 if taken else float(parcel.message[1])
                case f.FirstState() if not taken:
                    weight = float(machine.forms.state.unpack(parcel.payload).weight)
                    lost = (to is None or to in self.world.ended) and parcel.message is None
                    own, self.wasted = own + weight * (not lost), self.wasted + weight * lost
        own = 0.0 if machine.mailbox._inherited else own
        return own + sum(float(entry.message[1]) for entry in machine.mailbox.inbox)

    def sent(self, peer: Peer) -> Iterator[tuple[Any, Any, bool]]:
        """The frames of a peer that are not acknowledged, each with its receiver and whether that has accepted it. The
        receiver is None if that incarnation has crashed."""
        machine, world = peer.protocol, self.world
        peers = {
            (p.protocol.worker, p.protocol.incarnation): p for p in (*world.ended, *world.peers.values()) if p.protocol
        }
        for remote in machine.delivery.alive.values():
            to = peers.get(remote.identity)
            known = to.protocol.delivery.alive.get(machine.worker) if to else None
            connected = known is not None and known.identity == (machine.worker, machine.incarnation)
            for number, parcel in remote.pending.items():
                taken = connected and number <= known.last_received and number not in known.declined
                if taken and to in world.ended:  # if its answer is lost, the frame's weight returns to the sender
                    taken = f.Accepted(number) in [
                        e.frame
                        for end in world.connection_ends
                        if end.owner is peer
                        for e in end.incoming
                        if isinstance(e, Received)
                    ]
                yield parcel, to, taken


def drop_frames_of(world: World, peer: Peer) -> None:
    """Drop what a crashed incarnation has sent. Otherwise living peers would get some of its weight."""
    for end in world.connection_ends:
        if end.other.owner is peer and end.other.closed and not end.closed:
            end.incoming = deque([Closed(end, "it is dead", end.key)])


def cause_trouble(world: World, rng: Random) -> None:
    """Break a connection, or make a peer crash, rejoin, leave or join. Worker 0 stays, as a donor for newcomers."""
    links = [end for end in world.connection_ends if isinstance(end.owner, Peer) and isinstance(end.other.owner, Peer)]
    others = [peer for peer in world.peers.values() if peer.worker]
    match rng.choices(["cut", "crash", "rejoin", "leave", "join"], [20, 1, 1, 2, 3])[0]:
        case "cut" if links:
            rng.choice(links).cut()
        case "crash" if others:
            peer = rng.choice(others)
            world.kill(peer.worker)
            drop_frames_of(world, peer)
        case "rejoin" if others and (peer := rng.choice(others)).protocol is not None:
            peer.host.cut()
            peer.host.arrive()
            drop_frames_of(world, peer)
        case "leave" if free := [peer for peer in others if peer.may_leave]:
            rng.choice(free).leave(False)
        case "join" if absent := set(range(1, 6)) - set(world.peers):
            world.start(min(absent))


@pytest.mark.parametrize(
    "cls", matrix_except([ob.methods.SGP, ob.methods.OSGP, ob.methods.GoSGD], ob.methods.SGP, ob.methods.GoSGD)
)
@pytest.mark.further
def test_no_weight_of_a_living_peer_is_lost_or_doubled(cls: type[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Peers join, leave and crash. Connections break at any moment, and acknowledgements are lost with them."""
    welcome, created, sent = cls.welcome, list[float](), Counter[type[f.Frame]]()

    def count_created(method: Any, w: Any) -> Any:
        kept, new = welcome(method, w)
        created.append(float(kept.weight + new.weight - w.weight))
        return kept, new

    def send_and_count(*args: Any) -> None:
        """Only a donor creates weight. `common_part` also calls ``welcome``, but gives its result to nobody."""
        with monkeypatch.context() as patch:
            patch.setattr(cls, "welcome", count_created)
            send_first_state(*args)

    send_first_state = Mailbox.send_first_state
    monkeypatch.setattr(Mailbox, "send_first_state", send_and_count)
    for seed in range(12):
        world, rng = World(cls(), 3), Random(seed)
        for worker in range(3):
            world.start(worker)
        world.run_until(lambda world=world: all(peer.computes for peer in world.peers.values()))  # type: ignore[misc]
        after = Ledger(world)
        assert after.total == 3
        for _ in range(1000):
            before = after
            if rng.random() < 0.1:
                cause_trouble(world, rng)
                before = Ledger(world)
            incarnations = [(peer, peer.incarnations) for peer in world.peers.values()]
            created.clear()
            world.step(rng)
            after = Ledger(world)
            # a peer that has ended or joined again has taken its weight with it
            if incarnations == [(peer, peer.incarnations) for peer in world.peers.values()]:
                wasted = max(0.0, after.wasted - before.wasted)
                assert after.total == pytest.approx(before.total + sum(created) - wasted, abs=1e-9)
        sent += world.sent
    assert min(sent[kind] for kind in (f.PeerMessage, f.FirstState, f.Inherit)) > 5
