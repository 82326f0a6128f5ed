"""The host of an automatic run, whose steps are whole or shared.

With shared steps, the method's server has no workers. The main worker owns the model, and the server's is a copy that
takes each complete move. `StepFrameHandler` handles the frames of such a run.
"""

import math
from typing import Any

from ..core.method import Message
from ..core.server import NotFinite
from ..core.tiles import Bits
from ..kernels.vector import is_large
from ..parameter_server.server import Visit, WorkerSession
from ..runtime.protocol.accounts.jobs import Role
from ..runtime.protocol.accounts.requests import AskCheckpoint, CheckpointTerms
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.host import OUTLINE_INTERVAL
from ..runtime.protocol.hosting.admission import Parse
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import Save
from ..shared_steps.host.handler import CompleteMove, MethodServer, StepFrameHandler
from ..storage.lineage import name_of
from ..storage.outlines import encode_changes, entries_of
from ..tensors.parcel import Payload
from ..whole_steps.host import SHORT_ROUND, ClockedServerMachine


class AutomaticServerMachine(ClockedServerMachine):
    """The host of whole steps, joined to that of shared ones."""

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        super().__init__(config, parse, now, epoch, resumed)
        self.checkpoints = 0  # that the main worker has begun
        server = MethodServer(
            lambda: self.started,
            self._leave_server,
            self._send_reply,
            self._adopt,
            self._outline_now,
        )
        self.shared = StepFrameHandler(
            self.records, self.sessions, self.admission, server, self._emit, lambda: self.now
        )

    def _first_reply(self, session: WorkerSession, version: int | None) -> Message:
        if self.shared.admits_as_helper(session):
            return self.started.model_since(version)
        return super()._first_reply(session, version)

    def _on_leave(self, session: WorkerSession, orderly: bool) -> None:
        self.shared.remove(session)
        super()._on_leave(session, orderly)

    @property
    def deadline(self) -> float:
        return min(super().deadline, self.shared.deadline)

    def _after_event(self) -> None:
        if self.server is not None:
            self.shared.after_event()
        super()._after_event()

    def _continue_from(self, content: dict[str, Any]) -> None:
        super()._continue_from(content)
        self.shared.broker.keep_way()

    # shared steps

    def _payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        is_member = session.worker in self.started.own
        session.require(is_member or not isinstance(frame, f.Push), "sends Push in a run with shared steps")
        return self.shared.payload_size(session, frame) or super()._payload_size(session, frame)

    def _on_worker_frame(self, session: WorkerSession, frame: f.Frame, payload: Payload) -> None:
        if not self.shared.handles(session, frame, payload):
            super()._on_worker_frame(session, frame, payload)

    @property
    def _collects(self) -> bool:
        return self.shared.is_leading or super()._collects

    def _adopt(self, session: WorkerSession, move: CompleteMove) -> None:
        """Let the server's model follow the main worker's ``move``, and record its steps. Raises `Refusal`."""
        server, publish, report = self.started, move.publish, move.report
        if move.x is None:
            visit = Visit(f.Push(publish.step, publish.gradients), None, report, move.bytes)
            raise self._not_finite(session, visit, NotFinite("the model would no longer be finite"))
        server.state = self.method.adopted(server.state, move.x, publish.gradients)
        server.version += 1
        self._kept = 0.0 if publish.bits is Bits.DENSE else self._kept + move.bytes  # a dense one replaces all before
        self._recorded = self.method.round(server.state)
        self._round_outline, self._round_version = None, server.version
        session.visits, session.last_length, session.lag = session.visits + 1, publish.gradients, 0
        if publish.gradients:
            self.records.add_gradients(session, publish.step, publish.gradients, report, {})
        else:
            self.records.add_leases(session, report)

    def _outline_now(self, session: WorkerSession) -> None:
        """Send a helper the outline for the present model, if it keeps a copy of the run and one is due. It has to copy
        its model for each."""
        interval = OUTLINE_INTERVAL if is_large(self.admission.parameters) else SHORT_ROUND
        if session.keeps_copy and self.now >= session.outlined_at + interval and self.started.due == math.inf:
            self._send_outline(session, entries_of(self.outline()), self.method.round(self.started.state))

    # checkpoints

    def _respond(self, session: WorkerSession, frame: f.AskHost) -> f.HostAnswer:
        reply = super()._respond(session, frame)
        if isinstance(frame.request, AskCheckpoint) and self.dispatcher.role_of(session.worker) is Role.LEADS:
            return f.HostAnswer(self._checkpoint_terms(session, frame.request))
        return reply

    def _checkpoint_terms(self, session: WorkerSession, request: AskCheckpoint) -> CheckpointTerms:
        """Begin a checkpoint of the run as it is now, and with it a line if there is none."""
        line, records = self.dispatcher.line, self.records
        records.add_leases(session, f.Progress(used=list(request.spent)))
        if not line.number:
            line.number = self.incarnation = self.incarnation + 1
            self._emit(Save())  # a host that resumes looks only for the checkpoints of its snapshot's line
        name = name_of(line.number, records.steps.get(session.worker, 0))
        own = {"inherited": dict(records.inherited), "helped": dict(records.helped)}
        outline = encode_changes({}, entries_of(self.outline() | own | {"changed": list(self.model_state.changed)}))
        line.stands_at = name if request.is_last else ""
        self.checkpoints += 1
        terms = CheckpointTerms(name, outline, records.interval, self.config.every is not None)
        self.dispatcher.complete(terms.bulletin, session.worker)
        return terms
