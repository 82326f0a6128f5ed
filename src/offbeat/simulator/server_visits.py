"""Simulates the exchanges between workers and a parameter server. A *visit* is one message with its reply.

`ServerVisits` serves any `ServerMethod`. `ClockedVisits` adds what a `ClockedMethod` needs, such as that of whole
steps.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, cast

from ..auto.outlook import why_standing_by
from ..core.clocked import ClockedMethod, Costs, Standby
from ..core.loops import SERVER, Collect, Gradient, hurried_loop, last_messages, returning_loop
from ..core.method import Message
from ..core.server import ParameterServer
from ..core.units import Steps
from ..trace import Decision, Notice, Trace
from .network import span
from .population import Computed, ServerPopulation, SimulatedWorker, Transfer
from .transport import Transport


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


class Surroundings(NamedTuple):
    """The trace and the callbacks that `ClockedVisits` needs from its simulation."""

    trace: Trace  # whose header has the run's gradients, if they are known
    is_over: Callable[[], bool]  # whether all of them have been begun
    remove: Callable[[SimulatedWorker], None]  # lets a worker leave
    step_time: Callable[[int], float]  # draws the seconds of a worker's next gradient


class ClockedVisits(ServerVisits):
    """The visits of a `ClockedMethod`, whose workers end their rounds by the clock.

    It tells the method what each exchange has cost, and writes the method's plans into the trace. It also lets workers
    stand by and return, and delivers their unsent steps when they leave or the run ends.
    """

    def __init__(self, run: Surroundings, *args: Any) -> None:
        """``args`` are those of `ServerVisits`."""
        super().__init__(*args)
        self.run = run
        self._round = self.method.round(self.server.state)  # the last one that is recorded
        self._standing_by: dict[int, SimulatedWorker] = {}  # those that have sent their last messages
        self._is_explained = False  # whether the trace says why workers stand by

    @property
    def method(self) -> ClockedMethod:
        return cast(ClockedMethod, self.server.method)

    def send(self, worker: SimulatedWorker, msg: Message, computed: Computed | None) -> None:
        if computed:
            self.transport.send_measured(worker.node.id, SERVER, msg, self._arrive_measured, worker, msg, computed)
        else:
            super().send(worker, msg, computed)

    def release(self, replies: Mapping[int, Message]) -> None:
        super().release(replies)
        if (round := self.method.round(self.server.state)) != self._round:
            self._round = round
            self.run.trace.note(Decision(self.clock.now, round, self.method.plan(self.server.state)))
            self._explain()
            self.review()

    def catch_up(self) -> None:
        self.release(self.server.elapse(self.clock.now))

    def try_divert(self, worker: SimulatedWorker, request: Gradient, is_over: bool) -> bool:
        if worker.leaving and request.free:
            if not worker.owed:  # else it leaves when the reply has arrived
                self._hand_in(worker, lambda: self.run.remove(worker))
        elif is_over and (worker.owed or (not request.free and self._has_steps(worker))):  # it sends those
            self.hurry(worker)
        elif is_over:
            self._hand_in(worker, lambda: None)
        elif not worker.owed and self.method.may_stand_by(worker.node.state) and self._standby(worker):
            self._hand_in(worker, lambda: self._stand_by(worker))
        else:
            return False
        return True

    def review(self) -> None:
        for worker in list(self._standing_by.values()):
            self._review(worker)

    def _review(self, worker: SimulatedWorker) -> None:
        """Let a worker that stands by return, if there is no reason for that any more."""
        own = None if worker.gone or worker.leaving else self.server.own[worker.node.id]
        if own is None or not (self.run.is_over() or self.method.stands_by(self.server.state, own)):
            del self._standing_by[worker.node.id]
            self.clock.at(self.clock.now, 1, self._return, worker)

    def end(self) -> float:
        self.server.state = self.server.state_without_workers()
        return self.last

    def _has_steps(self, worker: SimulatedWorker) -> bool:
        """Whether a worker would send a message if it were hurried. A script's edit alone waits for a step."""
        return self.method.action(self.method.hurried(worker.node.state)) != "step"

    def hurry(self, worker: SimulatedWorker) -> None:
        """Let a worker that waits for a gradient end its round first, as the next event."""
        worker.loop, worker.waits = hurried_loop(cast(ClockedMethod, worker.node.method), worker.node), None
        self.clock.at(self.clock.now, 1, self.advance, worker, None)

    # standing by

    def _standby(self, worker: SimulatedWorker) -> Standby | None:
        return self.method.standby(self.server.state, self.server.own[worker.node.id])

    def _stand_by(self, worker: SimulatedWorker) -> None:
        """Make a worker an idle spare, and report its step time if the server does not know that yet.

        A real worker measures it with the one minibatch that each loop gets. A simulated one only needs to draw a time.
        """
        self._standing_by[worker.node.id] = worker
        if not worker.node.step:
            step = self.run.step_time(worker.node.id)
            self.clock.at(self.clock.now + step, 1, self._report_step_time, worker, step)
        self._review(worker)

    def _report_step_time(self, worker: SimulatedWorker, step: float) -> None:
        if not worker.gone:
            self.server.state = self.method.probed(self.server.state, self.server.own[worker.node.id], step)

    def _return(self, worker: SimulatedWorker) -> None:
        if worker.leaving and not worker.gone:
            self.run.remove(worker)
        elif not worker.gone:
            worker.loop = returning_loop(cast(ClockedMethod, worker.node.method), worker.node)
            self.advance(worker, None)

    def _explain(self) -> None:
        """Say once why workers stand by, when a plan that knows their steps and the link has decided so."""
        if self._is_explained or self._round < 3 or self.run.is_over():
            return
        reasons = {number: reason for number, worker in self.workers.items() if (reason := self._standby(worker))}
        if reasons:
            self._is_explained, trace = True, self.run.trace
            who = f"workers {span(reasons)} stand" if len(reasons) > 1 else f"worker {next(iter(reasons))} stands"
            text = (
                f"{who} by: {why_standing_by(reasons[max(reasons)])}. To use all anyway, take AddedMoves(use_all=True)"
            )
            trace.note(Notice(self.clock.now, len(trace), "choice", text))

    # messages

    def _hand_in(self, worker: SimulatedWorker, then: Callable[[], None]) -> None:
        """Send the last messages of a worker that has its last reply, and ``then`` call this."""
        node, method = worker.node, cast(ClockedMethod, worker.node.method)
        if worker.reply is not None:
            node.state, worker.reply = method.arrived(node.state, worker.reply), None
        messages, worker.waits = last_messages(method, node, True), None

        def send() -> None:
            if (msg := next(messages, None)) is None:
                then()
            else:
                self.transport.send(node.id, SERVER, msg, arrive, msg)

        def arrive(msg: Message) -> None:
            if not worker.gone:
                self.catch_up()
                worker.undelivered, self.last = 0, self.clock.now
                self.release(self.server.hand_in(node.id, msg))
                self._update_gap()
                send()

        send()

    def _arrive_measured(self, upload: Transfer, worker: SimulatedWorker, msg: Message, computed: Computed) -> None:
        """Like `_arrive`, with the `Costs` of the message and of the reply before it."""
        download, processors = worker.download, self.transport.processors
        host = processors.machines.service * (len(self.server.own) - len(self._standing_by)) if processors else 0.0
        size, wire = download.bytes + upload.bytes, download.wire + upload.wire
        costs = Costs(size, wire, upload.handling, host, Steps(self.run.trace.header["gradients"] or 0))
        self._arrive(worker, msg, computed._replace(costs=costs))

    def _send_reply(self, worker: SimulatedWorker, reply: Message) -> None:
        self.transport.send_measured(
            SERVER, worker.node.id, reply, self._deliver_measured, worker, reply, self.clock.now
        )

    def _deliver_measured(self, download: Transfer, worker: SimulatedWorker, reply: Message, sent: float) -> None:
        worker.download = download
        self._deliver(worker, reply, sent)
