"""One-way messages between simulated peers: sending, losing, receiving and returning them."""

from collections import deque
from collections.abc import Callable, Mapping

from ..core.loops import Recv, Send, take_back
from ..core.method import Message
from ..trace import Incident, Trace
from .population import Population
from .transport import Transport
from .workers import Letter, SimulatedWorker, may_send


class OneWayMessages:
    """The one-way messages of a run, which no receiver answers."""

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
        """Return the undelivered messages to and from a worker that has left or crashed, before any average without it.

        ``orderly``: it has left, so that it hands on the messages that it has received.
        """
        for letter in worker.incoming:
            source = letter.source.node
            if letter.lost:
                continue
            if not letter.source.gone:
                take_back(source, letter.message)
                self.population.changed(source)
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
