"""Simulates the exchanges between workers and a parameter server. A *visit* is one message with its reply.

`ServerVisits` serves any `ServerMethod`. `ClockedVisits` adds what a `ClockedMethod` needs, such as that of whole
steps.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

from ..core.loops import SERVER, Collect, Gradient
from ..core.method import Message
from ..core.server import ParameterServer
from .population import ServerPopulation
from .transport import Transport
from .workers import Computed, SimulatedWorker


class ServerVisits:
    """Carries workers' messages to the server, and its replies back. It serves one at a time, in order of arrival."""

    def __init__(
        self,
        transport: Transport,
        workers: Mapping[int, SimulatedWorker],
        population: ServerPopulation,
        record: Callable[[SimulatedWorker, Computed, Message], None],
        advance: Callable[..., None],
        resume: Callable[[SimulatedWorker, Any, float], None],
        grant: Callable[[SimulatedWorker, Any], None],
    ) -> None:
        """Args:
        record: Writes a gradient into the trace, before the server applies it.
        advance: Continues a worker's loop with an answer, at once.
        resume: Does the same as the next event at the present time.
        grant: Starts a worker's next gradient.
        """
        self.transport, self.clock, self.workers = transport, transport.clock, workers
        self.population = population
        self.record, self.advance, self.resume, self.grant = record, advance, resume, grant
        self.alarm = math.inf  # when `ParameterServer.elapse` is called next
        self.last = 0.0  # when the last message was served

    @property
    def server(self) -> ParameterServer:
        return self.population.server

    def send(self, worker: SimulatedWorker, msg: Message, computed: Computed | None) -> None:
        """Send a worker's message to the server. ``computed`` is its gradient, unless that is recorded already."""
        self.transport.send(worker.node.id, SERVER, msg, self._arrive, worker, msg, computed)

    def post(self, worker: SimulatedWorker, msg: Message, computed: Computed | None) -> None:
        """Send a message of a worker that does not wait for the reply."""
        worker.pending, worker.unserved, worker.owed = False, int(computed is not None), True
        self.send(worker, msg, computed)

    def release(self, replies: Mapping[int, Message]) -> None:
        """Send the server's ``replies``, which are keyed by worker, and schedule its next timeout."""
        for node, reply in replies.items():
            self._send_reply(self.workers[node], reply)
        self._set_alarm()

    def catch_up(self) -> None:
        """Bring the server's state up to date, if necessary. Called before a worker joins, visits or leaves."""

    def try_divert(self, worker: SimulatedWorker, request: Gradient, is_over: bool) -> bool:
        """Give a worker that asks for a gradient something else to do first, and return whether that has happened.

        ``is_over`` says that the run needs no more gradients.
        """
        return False

    def review(self) -> None:
        """Call back workers that stand by, if needed. Called after a worker was told to leave, or lost gradients."""

    def end(self) -> float:
        """Let the server complete its final model. Returns when that was ready, or 0 if with the last gradient."""
        return 0.0

    def _send_reply(self, worker: SimulatedWorker, reply: Message) -> None:
        act = self._deliver if self.server.method.late else self.resume
        self.transport.send(SERVER, worker.node.id, reply, act, worker, reply, self.clock.now)

    def _arrive(self, worker: SimulatedWorker, msg: Message, computed: Computed | None) -> None:
        """Handle the arrival of a worker's message at the server."""
        if self.transport.processors:
            self.transport.processors.serve(self._visit, worker, msg, computed)
        else:
            self._visit(worker, msg, computed)

    def _visit(self, worker: SimulatedWorker, msg: Message, computed: Computed | None) -> None:
        """Let the server serve a worker's message."""
        if worker.gone:
            return  # it has crashed meanwhile
        self.catch_up()
        if computed:
            if costs := computed.costs:  # the server may have a short vector in place of the model
                self.server.inform(worker.node.id, costs._replace(bytes=costs.bytes / self.transport.scale))
            self.record(worker, computed, msg)
        worker.undelivered, self.last = 0, self.clock.now
        node = worker.node.id
        replies = self.server.elapse(self.clock.now) | self.server.visit(node, msg)
        self._update_gap()
        at_once = self.transport.instant and len(replies) == 1 and node in replies and not self.clock.busy(1)
        if at_once and not self.server.method.late:
            self.transport.replies[node] += self.transport.size(replies[node])
            self.advance(worker, replies[node])
        else:
            self.release(replies)

    def _deliver(self, worker: SimulatedWorker, reply: Message, sent: float) -> None:
        """Handle the arrival of a reply at a worker that has not waited for it."""
        if self.clock.now > sent:
            worker.transits.append(self.clock.now - sent)
        worker.owed, request = False, worker.waits
        if isinstance(request, Collect):
            worker.waits = None
            self.clock.at(self.clock.now, 1, self.advance, worker, reply)
            return
        worker.reply = reply
        if worker.leaving and isinstance(request, Gradient) and not worker.pending:
            self.grant(worker, request)  # it has waited for this reply, to leave

    def _update_gap(self) -> None:
        """Update the gap after a possible change of the model."""
        if not self.transport.constant:  # otherwise the model never changes
            self.population.gap.record_update(self.population.mean())

    def _set_alarm(self) -> None:
        if self.server.due < self.alarm:
            self.alarm = max(self.server.due, self.clock.now)
            self.clock.at(self.alarm, 1, self._elapse, self.alarm)

    def _elapse(self, alarm: float) -> None:
        """Update the parts of the server's state that depend on time."""
        if alarm == self.alarm:  # otherwise an earlier alarm has replaced this one
            self.alarm = math.inf
            replies = self.server.elapse(self.clock.now)
            self._update_gap()
            self.release(replies)
