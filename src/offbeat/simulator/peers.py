"""Simulates the communication in runs without a server, with one class for each kind of request of a peer.

`OneWayMessages` carries gossip, `PeerVisits` exchanges between pairs, and `Reductions` all-reduces. `TimedRounds` ends
rounds by the clock. None of them waits for a peer that has left or crashed.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..core.gossip import PairGossipMethod
from ..core.loops import Ask, Recv, Reduce, Send, take_back
from ..core.method import Message, Method
from ..core.periodic import RoundClock
from ..core.topology import Members
from ..trace import Incident, Trace
from .clock import Clock
from .population import Letter, PeerPopulation, Population, SimulatedWorker, may_send
from .transport import Transport


class OneWayMessages:
    """Simulates gossip, which gets no reply: it sends, loses and delivers messages, and returns undeliverable ones."""

    def __init__(
        self,
        transport: Transport,
        workers: Mapping[int, SimulatedWorker],
        population: Population,
        trace: Trace,
        loses: Callable[[int, int, int], bool],
        resume: Callable[[SimulatedWorker, dict[int, Message]], None],
    ) -> None:
        """``loses(source, to, step)``: see `Fault.loses`. ``resume(worker, messages)`` answers a `Recv`."""
        self.transport, self.clock, self.workers = transport, transport.clock, workers
        self.population, self.trace, self.loses, self.resume = population, trace, loses, resume

    def send(self, worker: SimulatedWorker, request: Send) -> bool:
        """Send a message. Returns False if the receiver is dead, or has joined again in a later round."""
        to = self.workers.get(request.to)
        if to is None or (request.round is not None and request.round < to.node.first_round):
            return False
        lost = self.loses(worker.node.id, request.to, worker.steps - 1)
        letter = Letter(worker, to, request.round, request.msg, lost, self.clock.now)
        to.incoming.append(letter)
        self.transport.send(worker.node.id, request.to, request.msg, self._deliver, letter)
        return True

    def receive(self, worker: SimulatedWorker) -> None:
        """Answer the worker's `Recv` if none of the messages that it waits for can still arrive."""
        assert isinstance(worker.waits, Recv)
        sources, round = worker.waits
        got: dict[int, Message] = {}
        rest: deque[tuple[int, int | None, Message]] = deque()
        for item in worker.inbox:
            source, of, message = item
            if of == round and source in sources and source not in got:
                got[source] = message
            else:
                rest.append(item)
        incoming = {(letter.source.node.id, letter.round) for letter in worker.incoming}
        for s in sources:
            if s in got:
                continue
            if (s, round) in incoming or ((s, round) not in worker.missed and may_send(self.workers, s, round)):
                return
        worker.inbox = rest
        worker.missed -= {(s, round) for s in sources}
        self.resume(worker, {s: got[s] for s in sources if s in got})

    def return_all(self, worker: SimulatedWorker, orderly: bool) -> None:
        """Give the messages on their way to a worker that is gone back to their senders, before any average without it.

        If the worker has left in an ``orderly`` way and not crashed, it takes in its inbox and the messages of dead
        senders, so that it can hand them on with its state.
        """
        for letter in worker.incoming:
            source = letter.source.node
            if letter.lost:
                continue
            if not letter.source.gone:
                take_back(source, letter.message)
                self.population.note_change(source)
            elif orderly:
                take_back(worker.node, letter.message)
            else:
                self.trace.note(Incident(self.clock.now, source.id, "lost message"))  # sender and receiver are dead
        if orderly:
            for _, _, message in worker.inbox:
                take_back(worker.node, message)

    def _deliver(self, letter: Letter) -> None:
        """A message arrives, or would arrive now if it had not been lost."""
        source, to = letter.source.node.id, letter.to
        to.incoming.remove(letter)
        if letter.lost:
            to.missed.add((source, letter.round))
            self.trace.note(Incident(self.clock.now, source, "lost message"))
        elif not to.gone:
            to.inbox.append((source, letter.round, letter.message))
            to.transits.append(self.clock.now - letter.sent)
        if isinstance(to.waits, Recv) and source in to.waits.sources:
            self.receive(to)


class PeerVisits:
    """Simulates the visits of a `PairGossipMethod`, such as AD-PSGD: a peer sends a message to another, which replies.

    ``resume(worker, reply, sent=None)`` continues the visitor's loop. The reply is None if the other peer is gone.
    """

    def __init__(
        self,
        method: Method,
        transport: Transport,
        workers: Mapping[int, SimulatedWorker],
        population: Population,
        resume: Callable[..., None],
    ) -> None:
        self.method, self.transport, self.clock = method, transport, transport.clock
        self.workers, self.population, self.resume = workers, population, resume

    def send(self, worker: SimulatedWorker, request: Ask) -> None:
        """Begin a worker's visit. Raises ``TypeError`` if the peers of the run's method do not answer visits."""
        if not isinstance(self.method, PairGossipMethod):
            raise TypeError(
                f"{self.method!r} sends a request to node {request.to}, but only peers of a PairGossipMethod answer"
            )
        if request.to in self.workers:
            self.transport.send(worker.node.id, request.to, request.msg, self._arrive, worker, request)
        else:
            self.resume(worker, None)

    def _arrive(self, worker: SimulatedWorker, request: Ask) -> None:
        """Handle the arrival of a worker's message at the peer that it visits."""
        assert isinstance(self.method, PairGossipMethod)
        if worker.gone:
            return  # the visitor crashed meanwhile
        peer = self.workers.get(request.to)
        if peer is None:
            self.resume(worker, None)
            return
        peer.node.state, reply = self.method.meet(peer.node.state, request.msg)
        peer.visits += 1
        worker.undelivered = peer.undelivered = 0  # each has received the other's work
        self.population.note_change(peer.node)
        self.transport.send(request.to, worker.node.id, reply, self.resume, worker, reply, self.clock.now)


@dataclass
class _Reduction:
    """An all-reduce that waits for some of its members."""

    messages: dict[int, Message]
    missing: set[int]


class Reductions:
    """Simulates all-reduces: it collects a message from each living member, and answers all with the mean."""

    def __init__(
        self,
        transport: Transport,
        workers: Mapping[int, SimulatedWorker],
        mean: Callable[[list[Message]], Message],
        advance: Callable[[SimulatedWorker, Message], None],
    ) -> None:
        """``mean(messages)`` is the result of an all-reduce; ``advance(worker, mean)`` answers a member's request."""
        self.transport, self.clock, self.workers = transport, transport.clock, workers
        self.mean, self.advance = mean, advance
        self.open: dict[tuple[Members, int | None], _Reduction] = {}

    def contribute(self, worker: SimulatedWorker, request: Reduce) -> None:
        """Add a worker's message to an all-reduce, which may complete it."""
        members, round = request.members, request.round
        if worker.gone:
            return  # it crashed meanwhile
        if (members, round) not in self.open:
            self.open[members, round] = _Reduction({}, {m for m in members if may_send(self.workers, m, round)})
        reduction = self.open[members, round]
        reduction.messages[worker.node.id] = request.msg
        reduction.missing.discard(worker.node.id)
        self._complete(members, round)

    def leave(self, worker: int) -> None:
        """Complete the all-reduces that waited only for ``worker``, which has left or crashed."""
        for (members, round), reduction in list(self.open.items()):
            reduction.missing.discard(worker)
            self._complete(members, round)

    def missing(self, request: Reduce) -> list[int]:
        """The members that an all-reduce waits for, in rising order."""
        return sorted(self.open[request.members, request.round].missing)

    def _complete(self, members: Members, round: int | None) -> None:
        """Answer the members, once every one that can contribute has done so."""
        reduction = self.open[members, round]
        if reduction.missing:
            return
        del self.open[members, round]
        here = [m for m in members if may_send(self.workers, m, round)]
        if not here:
            return
        messages = [reduction.messages[m] for m in here]
        mean = self.mean(messages)
        done = self.transport.reduce(here, messages[0])
        for m in here:
            self.workers[m].waits = None
            self.clock.at(done, 1, self.advance, self.workers[m], mean)


class TimedRounds:
    """Plays the coordinator for peers with timed rounds: it ends each round, and leaves late workers out."""

    def __init__(
        self,
        rounds: RoundClock,
        clock: Clock,
        workers: Mapping[int, SimulatedWorker],
        peers: PeerPopulation,
        trace: Trace,
        latency: float,
        advance: Callable[[SimulatedWorker, Members], None],
        is_ending: Callable[[], bool],
    ) -> None:
        """``advance(worker, members)`` answers an `EndRound`. ``is_ending()``: whether no more gradients begin."""
        self.rounds, self.clock, self.workers, self.peers, self.trace = rounds, clock, workers, peers, trace
        self.latency, self.advance, self.is_ending = latency, advance, is_ending
        self._alarm = math.inf  # when `_leave_out` is called next

    def begin(self, worker: SimulatedWorker) -> None:
        """Handle a worker that is about to take its first step of a round."""
        worker.round_end = self.rounds.begin(worker.node.id, self.peers.nodes, self.clock.now)
        self._end_if_due()

    def step_fits(self, worker: SimulatedWorker) -> bool:
        """Answer a `StepFits`, which follows each step."""
        worker.step_times.add(worker.compute)
        self.rounds.measure(worker.node.id, worker.step_times.usual)
        return worker.step_times.fits(worker.round_end - self.clock.now)

    def arrive(self, worker: SimulatedWorker) -> None:
        """Handle the `EndRound` of a member."""
        self.rounds.arrive(worker.node.id, self.clock.now)
        self._end_if_due()

    def leave(self, worker: int) -> None:
        """Handle a worker that has left or crashed."""
        self.rounds.remove(worker)
        self._end_if_due()

    def _end_if_due(self) -> None:
        """End the round if no member is missing, or else set the alarm for the next one that will be late."""
        now, members = self.clock.now, self.rounds.close(self.peers.nodes)
        for number in members:
            self.clock.at(now + 2 * self.latency, 1, self.advance, self.workers[number], members)
        if (deadline := max(now, self.rounds.deadline)) < self._alarm:
            self._alarm = deadline
            self.clock.at(deadline, 3, self._leave_out)  # after the gradients that end at this time

    def _leave_out(self) -> None:
        """Leave out the workers that are late by now."""
        now, self._alarm = self.clock.now, math.inf
        if self.is_ending():  # those that are missing may only lack a gradient
            return
        for number in self.rounds.late(now):
            worker = self.workers[number]
            self.trace.note(Incident(now, number, "left out", 0, worker.undelivered + worker.pending))
            worker.round_end, worker.undelivered = -math.inf, 0
            self.rounds.remove(number)
            self.peers.leave(worker.node, orderly=False)
        self._end_if_due()
