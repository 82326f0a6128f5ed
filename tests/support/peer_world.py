"""A coordinator and its peers as state machines in one thread, with a virtual clock and network.

`World.next_events` lists all that can happen next: a frame arrives, a connection opens, a peer completes its gradient.
Tests choose the order.
"""

import math
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import torch
from torch import Tensor

import offbeat as ob
from offbeat._base.formats import Corrupt
from offbeat.peers.protocol.peer import PeerProtocol, PeerState
from offbeat.runtime.protocol.accounts.requests import LeaseRequest
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import HostState
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import (
    Close,
    Closed,
    Connect,
    DeadlinePassed,
    Effect,
    Event,
    Log,
    Opened,
    Received,
    Record,
    Save,
    Transmit,
)
from offbeat.runtime.protocol.wire.form import Form
from offbeat.trace import Event as Gradient
from tests.support.host_harness import new_state

TIMEOUT, BEAT = 12.0, 4.0
GRADIENT_SECONDS = 0.01
"""Seconds that each gradient takes. Everything else takes no time."""
NOTHING = torch.empty(0, dtype=torch.uint8)
PROBLEM = ob.tasks.Quadratic(d=2)
X0 = PROBLEM.x0()


@dataclass(eq=False)
class End:
    """One end of a connection. It is the *link* in the events and effects of the protocol at this end."""

    owner: Any  # `Host` or `Peer`
    key: Any = None  # of the `Connect` that has opened it
    other: Any = None  # the other end
    incoming: deque[Event] = field(default_factory=deque)  # events that have not arrived at this end yet
    closed: bool = False
    delayed: bool = False  # whether incoming events do not arrive for now

    def arrive(self) -> None:
        """Pass the next incoming event to the owner."""
        event = self.incoming.popleft()
        if isinstance(event, Received):
            try:
                self.owner.admit(self, event.frame, len(event.payload))
            except Corrupt as error:
                self.send(f.Refused(str(error), "lost"))
                self.close()
                event = Closed(self, str(error), self.key, error)
        elif isinstance(event, Closed):
            self.closed = True
            self.incoming.clear()
        self.owner.handle(event)

    def send(self, frame: f.Frame, payload: Tensor | None = None) -> None:
        if not self.closed and not self.other.closed:
            self.owner.world.sent[type(frame)] += 1
            data = NOTHING if payload is None else payload.clone()
            self.other.incoming.append(Received(self.other, f.decode(f.encode(frame)), data))

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self.incoming.clear()
            if not self.other.closed:
                self.other.incoming.append(Closed(self.other, "the other end has hung up", self.other.key))

    def cut(self) -> None:
        """Break the connection. Frames that have not arrived are lost."""
        for end in (self, self.other):
            if not end.closed:
                end.incoming = deque([Closed(end, "the connection broke", end.key)])


@dataclass(eq=False)
class Host:
    """The coordinator's process."""

    world: World
    protocol: HostState

    def handle(self, event: Event) -> None:
        self.world.perform(self, self.protocol.handle(event, self.world.now))

    def admit(self, link: End, frame: f.Frame, length: int) -> None:
        self.protocol.admit(link, frame, length)


@dataclass(eq=False)
class Peer:
    """A worker's process: its protocol and its training loop. If its connection is lost, it joins again."""

    world: World
    worker: int
    protocol: Any = None  # a `PeerProtocol`; None while the peer joins
    host: Any = None  # the peer's end of its connection to the coordinator
    incarnations: int = 0
    steps: int = 0  # gradients of all incarnations
    incarnation_steps: int = 0  # gradients of the current incarnation
    stuck: bool = False  # whether the current gradient is never completed

    @property
    def address(self) -> str:
        """The address at which this incarnation accepts connections."""
        return f"10.0.0.{self.worker}:{self.incarnations}"

    def join(self) -> None:
        """Connect to the coordinator, as a new incarnation."""
        self.protocol, self.incarnation_steps = None, 0
        self.incarnations += 1
        self.host = self.world.connect(self, self.world.host)

    def handle(self, event: Event) -> None:
        if self.protocol is not None:
            self.apply(lambda now: self.protocol.handle(event, now))
            return
        if event.link is not self.host:
            if isinstance(event, Opened | Received):
                event.link.close()
            return
        match event:
            case Opened():
                hello = f.Hello(f"process {self.worker}", len(X0), 1, self.worker, True, address=self.address)
                self.host.send(hello)
            case Received(_, f.Welcome() as welcome):
                if welcome.first:
                    self.host.send(f.Model(), Form.of(X0).pack(X0))
                self.protocol = PeerProtocol(self.host, welcome, self.world.method, X0, self.world.now)
                self.apply(lambda now: self.protocol.enter(welcome.round, now))
            case Received(_, f.Refused(why, "refused")):
                raise AssertionError(why)
            case Closed():
                self.join()

    def admit(self, link: End, frame: f.Frame, length: int) -> None:
        if self.protocol is not None:
            self.protocol.admit(link, frame, length)

    def apply(self, action: Callable[[float], list[Effect]]) -> None:
        """Carry out the effects of ``action(now)``, which calls the protocol.

        Afterwards, a peer that has lost its connection joins again, and one that has left or failed is removed. Raises
        the exception with which its protocol has failed.
        """
        protocol = self.protocol
        self.world.perform(self, action(self.world.now))
        if protocol.state == PeerState.GONE:
            if protocol.end_reason and protocol.failure is None and not protocol.diverged:
                self.join()
            else:
                self.world.ended.append(self)
                self.world.kill(self.worker)
                if protocol.failure is not None:
                    raise protocol.failure

    @property
    def computes(self) -> bool:
        """Whether the peer computes a gradient, which `step` can complete."""
        return self.protocol is not None and self.protocol.state == PeerState.COMPUTING and not self.stuck

    @property
    def may_leave(self) -> bool:
        """Whether the method's loop allows the peer to leave now."""
        return self.computes and self.protocol.request.free

    @property
    def completed_rounds(self) -> float:
        """The number of complete rounds; infinite for a method without rounds, and 0 unless the peer computes."""
        return 0 if not self.computes else self.protocol.node.step if self.protocol.has_rounds else math.inf

    def step(self, g: Tensor | None = None) -> None:
        """Complete the current gradient: ``g``, or that of the problem."""
        self.steps, self.incarnation_steps, self.world.now = (
            self.steps + 1,
            self.incarnation_steps + 1,
            self.world.now + GRADIENT_SECONDS,
        )
        computed, loss = PROBLEM.grad(self.protocol.request.x, self.worker, self.protocol.node.step)
        self.protocol.uplink.set_report(f.Progress(losses=[float(loss)], compute=[1.0], waited=[0.0]), LeaseRequest())
        self.apply(lambda now: self.protocol.step(computed if g is None else g, now))

    def leave(self, done: bool) -> None:
        """Leave the run, at the end of the training loop (``done``) or earlier."""
        self.apply(lambda now: self.protocol.leave(done, now))


Action = Callable[[], object]


class World:
    """A coordinator, its peers and the network between them. ``config`` are fields of `RunConfig`."""

    def __init__(self, method: ob.Method, workers: int, **config: Any) -> None:
        self.method, self.now = method, 0.0
        settings = {"seed": 1, "timeout": TIMEOUT, "beat": BEAT, "transport": "tcp"} | config
        self.host = Host(self, new_state(RunConfig(method, None, workers, **settings)))
        self.peers: dict[int, Peer] = {}
        self.ended: list[Peer] = []  # peers that have left or failed
        self.connection_ends: list[End] = []
        self.pending_dials: list[tuple[Peer, Connect]] = []
        self.log: list[str] = []
        header = {"engine": "runtime", "method": repr(method), "problem": repr(PROBLEM), "seed": 1}
        self.trace = ob.Trace(header)
        self.sent: Counter[type[f.Frame]] = Counter()  # the number of frames of each kind
        self.saves = 0  # snapshots that the coordinator has requested

    @property
    def coordinator(self) -> HostState:
        """The coordinator's state."""
        return self.host.protocol

    # the network

    def connect(self, peer: Peer, to: Host | Peer, key: Any = None) -> End:
        """Open a connection, and return the end of ``peer``."""
        dialling, accepting = End(peer, key), End(to)
        dialling.other, accepting.other = accepting, dialling
        for end in (accepting, dialling):
            end.incoming.append(Opened(end, end.key))
        self.connection_ends = [end for end in (*self.connection_ends, accepting, dialling) if not end.closed]
        return dialling

    def dial(self, entry: tuple[Peer, Connect]) -> None:
        """Open a connection that a peer has requested, or report that it is impossible."""
        self.pending_dials.remove(entry)
        peer, request = entry
        to = next((other for other in self.peers.values() if other.address == request.address), None)
        if to is None:
            peer.handle(Closed(None, "no process listens there", request.key))
        else:
            self.connect(peer, to, request.key)

    def perform(self, owner: Host | Peer, effects: list[Effect]) -> None:
        """Carry out the effects that a protocol has returned."""
        for effect in effects:
            match effect:
                case Transmit(link, frame, payload):
                    link.send(frame, payload)
                case Close(link):
                    link.close()
                case Connect() if isinstance(owner, Peer):
                    self.pending_dials.append((owner, effect))
                case Log(text):
                    self.log.append(text)
                case Record(entry):
                    self.trace.add(entry) if isinstance(entry, Gradient) else self.trace.note(entry)
                case Save():
                    self.saves += 1
                case _:
                    raise AssertionError(f"{effect} of {owner}")

    # events

    def start(self, worker: int) -> Peer:
        """Start a worker's process."""
        peer = self.peers[worker] = Peer(self, worker)
        peer.join()
        return peer

    def kill(self, worker: int) -> None:
        """Kill a worker's process. Its connections close."""
        peer = self.peers.pop(worker)
        self.pending_dials = [entry for entry in self.pending_dials if entry[0] is not peer]
        for end in self.connection_ends:
            if end.owner is peer:
                end.close()

    def next_events(self, act: Callable[[Peer], object] = Peer.step) -> list[Action]:
        """All events that are possible now, except deadlines. Call one to let it happen.

        Each peer that computes adds the event ``act(peer)``.
        """
        return self.network_events() + [partial(act, peer) for peer in self.peers.values() if peer.computes]

    def network_events(self) -> list[Action]:
        """The frames that can arrive now, and the connections that can open."""
        events: list[Action] = [end.arrive for end in self.connection_ends if end.incoming and not end.delayed]
        return events + [partial(self.dial, entry) for entry in self.pending_dials]

    def step(self, rng: Random, act: Callable[[Peer], object] = Peer.step) -> None:
        """Let a random event happen. If there is none, or a deadline is due, move the clock to the deadline."""
        events = self.next_events(act)
        if events and self.now < self.next_deadline:
            rng.choice(events)()
        else:
            self.pass_time()

    def run_until(
        self, condition: Callable[[], object], act: Callable[[Peer], object] = Peer.step, seed: object = 0
    ) -> None:
        """Let events happen in random order until the condition holds."""
        rng = Random(f"{seed}")
        for _ in range(20_000):
            if condition():
                return
            self.step(rng, act)
        raise AssertionError(f"the condition does not hold after 20,000 events: {self.log[-5:]}")

    @property
    def owners(self) -> list[Any]:
        """The processes that have a protocol."""
        return [self.host, *(peer for peer in self.peers.values() if peer.protocol is not None)]

    @property
    def next_deadline(self) -> float:
        """The earliest deadline of all machines."""
        return min(owner.protocol.deadline for owner in self.owners)

    def pass_time(self) -> None:
        """Move the clock to the next deadline, and report it to the machines whose deadline has passed."""
        self.now = max(self.now, self.next_deadline)
        for owner in self.owners:
            if owner.protocol is not None and owner.protocol.deadline <= self.now:
                owner.handle(DeadlinePassed())
