"""The host of a `ClockedMethod` whose workers may share their steps.

A helper stays in the run, but leaves the method's server. That therefore sees one worker, whose model it follows
exactly. A helper's `AskJob` is answered when there is something to do, together with the updates that it lacks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ...auto.sharing.plan import MAIN
from ...core.method import Message
from .accounts.jobs import Role
from .accounts.requests import AddPart, AskJob, Assignment, ShareSteps
from .clocked_server import OLD_COPY, ClockedServerMachine
from .config import RunConfig
from .hosting.admission import Parse
from .hosting.sessions import State
from .hosting.sharing import HostedHelper, Sharing
from .server import WorkerSession
from .tensors.parcel import Payload
from .wire import frames as f
from .wire.gradients import gradient_form

HOLD = 0.5
"""The most seconds for which an `AskJob` waits. Its helper can then see whether it was asked to stop."""


class Asking(NamedTuple):
    """An `AskJob` that waits for its answer."""

    request: AskJob
    answer: Assignment
    until: float


class SharingServerMachine(ClockedServerMachine):
    """The host of a `ClockedMethod`, with shared steps."""

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        super().__init__(config, parse, now, epoch, resumed)
        self.sharing = Sharing(self.records, self.sessions, self._emit)
        self.dispatcher.role_of = self.sharing.role
        self.leases.helpers = self.sharing.helpers.keys()
        self._asking: dict[WorkerSession, Asking] = {}

    # roles

    def _first_reply(self, session: WorkerSession, version: int | None) -> Message:
        if self.sharing.role(session.worker) is not Role.CALLED:
            return super()._first_reply(session, version)
        self.sharing.helpers[session.worker] = HostedHelper()
        return self.started.model_since(version)

    def _on_leave(self, session: WorkerSession, orderly: bool) -> None:
        self._asking.pop(session, None)
        self.sharing.remove(session.worker)
        if session.worker in self.started.own:
            super()._on_leave(session, orderly)

    def _make_helper(self, session: WorkerSession) -> None:
        self._on_leave(session, orderly=True)
        self.sharing.helpers[session.worker] = HostedHelper()

    def _lead(self, request: ShareSteps) -> None:
        self.sharing.lead(request, self.admission.automatic is not None)
        for worker, session in self.sessions.items():
            has_begun = session.visits or self.leases.roster.stay(worker).current is not None
            if self.sharing.role(worker) is Role.CALLED and not has_begun:
                self._make_helper(session)

    # frames

    def _payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        if isinstance(frame, f.JobDone):
            return gradient_form(self.admission.parameters, self.admission.dtype, frame.is_dense).bytes
        session.require(not isinstance(frame, f.Push) or session.worker in self.started.own, "sends Push as a helper")
        return super()._payload_size(session, frame)

    def _on_worker_frame(self, session: WorkerSession, frame: f.Frame, payload: Payload) -> None:
        is_main = session.worker == MAIN
        match frame:
            case f.AskHost(ShareSteps() as request):
                session.require(is_main, "sends ShareSteps")
                self._lead(request)
                super()._on_worker_frame(session, frame, payload)
            case f.AskHost(AskJob() as request):
                session.require(not is_main, "sends AskJob")
                self._on_ask_job(session, request)
            case f.AskHost(AddPart(part)) if is_main:
                self.sharing.note_sum(part.key)
                super()._on_worker_frame(session, frame, payload)
            case f.Jobs():
                session.require(is_main, "sends Jobs")
                self.sharing.offer(frame)
            case f.JobDone():
                self.sharing.pass_on(session, frame, payload)
            case _:
                super()._on_worker_frame(session, frame, payload)

    def _send_reply(self, session: WorkerSession, reply: Message, known: Sequence[int] = ()) -> None:
        if session.worker == MAIN:
            self.sharing.note_move()
        super()._send_reply(session, reply, known)

    def _on_ask_job(self, session: WorkerSession, request: AskJob) -> None:
        self.records.add_leases(session, session.take_report())
        answer = self.records.answer(session, request)
        if answer.bulletin.waits or answer.bulletin.refused:
            self._send(session, f.HostAnswer(answer))
            return
        if self.sharing.role(session.worker) is Role.CALLED:
            self._make_helper(session)
        session.state = State.WAITING
        self._asking[session] = Asking(request, answer, self.now + HOLD)

    # answers

    @property
    def deadline(self) -> float:
        return min([super().deadline, *(asking.until for asking in self._asking.values())])

    def _after_event(self) -> None:
        if self.server is not None:
            self.sharing.watch_main(self.now)
            self.leases.shares_steps = self.sharing.is_on and MAIN not in self.finished
            self.server.state = self.method.relaying(self.server.state, bool(self.sharing.helpers))
            for session, asking in list(self._asking.items()):
                self._answer_if_due(session, asking)
        super()._after_event()

    def _answer_if_due(self, session: WorkerSession, asking: Asking) -> None:
        sharing, worker = self.sharing, session.worker
        request, answer, until = asking
        try:
            sharing.require_fit(worker, request)
        except ValueError as error:
            answer.bulletin.refused = str(error)
            self.records.tell(session, f"it is refused: {error}")
            self._answer(session, answer, None)
            return
        if not sharing.is_on or worker not in sharing.helpers:  # it joins the method's server anew
            self._on_leave(session, orderly=True)
            self._answer(session, answer, self._first_reply(session, request.version))
            return
        sharing.introduce(worker, self._is_near(session))
        answer.job = sharing.take_job(worker, request)
        answer.is_over = answer.job is None and sharing.is_over(request.opening.key)
        answer.is_led = not answer.is_over and sharing.is_led_in(request.opening.key)
        if answer.job is not None:
            self.dispatcher.sums.note_taker(request.opening.key, worker)
        if answer.job is not None or answer.is_over or self.now >= until:
            has_old_copy = session.keeps_copy and self.now > session.outlined_at + OLD_COPY
            needs_model = answer.job is not None or answer.is_over or has_old_copy
            self._answer(session, answer, self.started.model_since(request.version) if needs_model else None)

    def _answer(self, session: WorkerSession, answer: Assignment, reply: Message) -> None:
        """Answer an `AskJob`. The ``reply`` brings the worker's model up to date, unless it is None."""
        self._asking.pop(session, None)
        session.state = State.COMPUTING
        session.last_active = self.seconds
        answer.has_model = reply is not None
        self.dispatcher.complete(answer.bulletin, session.worker)
        self._send(session, f.HostAnswer(answer))
        if reply is not None:
            self._send_reply(session, reply)
