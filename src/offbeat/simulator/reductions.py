"""All-reduces among simulated peers."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..core.loops import Reduce
from ..core.method import Message
from ..core.topology import Members
from .transport import Transport
from .workers import SimulatedWorker, may_send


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
