"""The modes of a host: which one a method gets, and the automatic one, whose steps are whole or shared.

Whole and shared steps each have their own package, and neither imports the other. `AutomaticMode` is where they meet.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod
from ..core.gossip import GossipMethod
from ..core.method import Message, Method
from ..core.periodic import PeriodicMethod
from ..core.server import NotFinite
from ..core.tiles import Bits
from ..kernels.vector import is_large
from ..parameter_server.hosted_model import Visit, WorkerSession
from ..parameter_server.server import ServerMode
from ..peers.coordinator import CoordinatorMode
from ..runtime.protocol.accounts.jobs import Role
from ..runtime.protocol.accounts.requests import AskCheckpoint, CheckpointTerms
from ..runtime.protocol.hosting.mode import OUTLINE_INTERVAL, HostedRun, HostMode
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Link, Save
from ..runtime.protocol.wire.form import Form
from ..shared_steps.host.handler import CompleteDelta, MethodServer, StepFrameHandler
from ..storage.lineage import name_of
from ..storage.snapshot import encode_changes, entries_of
from ..tensors.parcel import Payload
from ..whole_steps.host import SHORT_ROUND, RoundModel, WholeSteps


def mode_for(method: Method | None) -> type[HostMode[Any]]:
    """The class of the mode that hosts ``method``. For None, it is that of a run whose first worker is to name one."""
    if method is None:
        return HostMode
    if isinstance(method, ClockedMethod | Automatic):
        return AutomaticMode
    return CoordinatorMode if isinstance(method, GossipMethod | PeriodicMethod) else ServerMode


class AutomaticMode(HostMode[WorkerSession]):
    """The mode of a run that names no method, or a `ClockedMethod`. Its steps are `whole` or `shared`.

    Every run begins with the parameter server of whole steps. If the main worker then shares its steps, all workers
    leave that server. The main worker owns the model from then on, and the server's is a copy that takes each complete
    weight delta. So snapshots, newcomers and the result get the model in the same way with either kind of step.
    """

    session_class = WorkerSession
    model: RoundModel

    def __init__(self, run: HostedRun[WorkerSession]) -> None:
        super().__init__(run)
        self.whole = whole = WholeSteps(run)
        self.model, self.server = whole.model, whole.server
        server = MethodServer(
            lambda: self.model.started, whole.leave, whole.replies.send, self._apply_delta, self._send_outline
        )
        self.shared = StepFrameHandler(run, server)

    def on_start(self) -> None:
        self.shared.broker.keep_way()

    @property
    def may_pause(self) -> bool:
        return self.server.may_pause

    def role_of(self, worker: int) -> Role:
        return self.shared.broker.role(worker)

    def is_suspect(self, worker: int) -> bool:
        return self.server.is_suspect(worker)

    @property
    def expects_messages(self) -> bool:
        return self.whole.replies.expects_messages

    # joining and leaving

    def prepare_welcome(self, session: WorkerSession, hello: f.Hello) -> dict[str, Any]:
        return self.server.prepare_welcome(session, hello)

    def on_join(self, session: WorkerSession) -> None:
        self.whole.replies.prepare_outline(session)
        self.server.send_first_reply(session, partial(self._add_worker, session))

    def _add_worker(self, session: WorkerSession, version: int | None) -> Message:
        """Let a worker that has this ``version`` of the model help or take whole steps. Returns its first reply."""
        if self.shared.try_add_helper(session):
            return self.model.started.model_since(version)
        return self.whole.join(session, version)

    def on_leave(self, session: WorkerSession, orderly: bool) -> None:
        self.shared.remove(session)
        self.whole.leave(session, keeps_residual=False)

    # events

    def payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        takes_whole_steps = session.worker in self.model.started.own
        session.require(takes_whole_steps or not isinstance(frame, f.Push), "sends Push in a run with shared steps")
        return self.shared.payload_size(session, frame) or self.server.payload_size(session, frame)

    def unpacking(self, link: Link, push: f.Push) -> tuple[Form, Callable[[Message], Message]] | None:
        return self.server.unpacking(link, push)

    def on_frame(self, session: WorkerSession, frame: f.Frame, payload: Payload) -> None:
        if self.shared.handle(session, frame, payload):
            return
        match frame:
            case f.AskHost(request):
                answer = self.whole.respond(session, frame)
                if isinstance(request, AskCheckpoint) and self.role_of(session.worker) is Role.LEADS:
                    answer = f.HostAnswer(self._begin_checkpoint(session, request))
                self.run.send(session, answer)
            case f.Model():
                if not self.server.try_restart(session, payload):
                    self.on_leave(session, True)
                self.on_join(session)
            case _:
                self.server.on_frame(session, frame, payload)

    @property
    def deadline(self) -> float:
        return min(self.server.deadline, self.whole.replies.next_turn, self.shared.deadline)

    def after_event(self) -> None:
        self.shared.after_event()
        self.whole.replies.send_queued()
        self.server.release_waiting()
        self.model.store(is_led=self.shared.is_leading)

    # shared steps

    def load_kernels(self) -> None:
        if self.shared.broker.is_on:
            self.shared.packers.weight_deltas.kernels()

    def _apply_delta(self, session: WorkerSession, delta: CompleteDelta) -> None:
        """Let the server's model follow the main worker's weight ``delta``, and record its steps. Raises `Refusal`."""
        model, server, publish, report = self.model, self.model.started, delta.publish, delta.report
        if delta.x is None:
            visit = Visit(f.Push(publish.step, publish.gradients), None, report, delta.bytes)
            error = NotFinite("the model would no longer be finite")
            raise self.server.inspector.record_not_finite(session, visit, error)
        server.state = model.method.adopted(server.state, delta.x, publish.gradients)
        server.version += 1
        # a dense delta replaces all before it
        model.unmerged_bytes = 0.0 if publish.bits is Bits.DENSE else model.unmerged_bytes + delta.bytes
        model.recorded_round = model.round
        self.whole.replies.skip_outline()
        session.visits, session.last_gradients, session.lag = session.visits + 1, publish.gradients, 0
        if publish.gradients:
            self.run.records.add_gradients(session, publish.step, publish.gradients, report, {})
        else:
            self.run.records.add_leases(session, report)

    def _send_outline(self, session: WorkerSession) -> None:
        """Send a helper the outline for the present model, if it keeps a copy of the run and one is due. It has to copy
        its model for each."""
        run = self.run
        interval = OUTLINE_INTERVAL if is_large(run.admission.parameters) else SHORT_ROUND
        if session.keeps_copy and run.now >= session.outlined_at + interval and self.model.started.due == math.inf:
            run.send_outline(session, entries_of(run.outline()), self.model.round)

    def _begin_checkpoint(self, session: WorkerSession, request: AskCheckpoint) -> CheckpointTerms:
        """Give the main worker the name and the accounts for a checkpoint of the run as it is now.

        The first checkpoint also begins a lineage: see `storage.lineage`.
        """
        run, lineage, records = self.run, self.run.dispatcher.lineage, self.run.records
        records.add_leases(session, f.Progress(used=list(request.spent)))
        if not lineage.number:
            lineage.number = run.incarnation = run.incarnation + 1
            run.emit(Save())  # a host that resumes looks only for the checkpoints of its snapshot's lineage
        name = name_of(lineage.number, records.steps.get(session.worker, 0))
        own = {"inherited": dict(records.inherited), "helped": dict(records.helped)}
        outline = encode_changes({}, entries_of(run.outline() | own | {"changed": list(run.model_state.changed)}))
        lineage.stands_at = name if request.is_last else ""
        run.checkpoints += 1
        terms = CheckpointTerms(name, outline, records.interval, run.config.every is not None)
        run.dispatcher.complete(terms.bulletin, session.worker)
        return terms
