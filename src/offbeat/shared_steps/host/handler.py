"""`StepFrameHandler`: handles the frames of shared steps at the host.

A helper's `AskJob` is answered when there is something to do. The main worker *leads* once the host has granted its
`Lead` request. It then owns the model, and the `DeltaRelay` passes its weight deltas on to the helpers.

The host keeps its own copy of the model in the parameter server of whole steps, even if the run takes none. That copy
takes each complete weight delta. The main worker and the helpers have left that server, and send it no `Push`.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from ...core.clocked import ClockedMethod
from ...core.method import Message
from ...core.server import ParameterServer
from ...runtime.protocol.accounts.jobs import Role
from ...runtime.protocol.accounts.requests import (
    AddPart,
    Announce,
    AskJob,
    AskWeightDelta,
    Assignment,
    DeclareSharing,
    Lead,
)
from ...runtime.protocol.hosting.mode import HostedRun
from ...runtime.protocol.hosting.sessions import Session, State, is_near
from ...runtime.protocol.wire import frames as f
from ...storage.snapshot import OLD_COPY
from ...tensors.description import STATE_DTYPES
from ...tensors.parcel import Payload
from ..buckets import BucketLayout
from ..pieces import PackerPair
from ..plan import MAIN
from ..times import TransitMeter
from .roles import FollowingHelper, HostedHelper, JobBroker, RelayedDelta

HOLD = 0.5
"""The most seconds for which an `AskJob` waits. Its helper can then see whether it was asked to stop."""


class CompleteDelta(NamedTuple):
    """A weight delta whose last piece has reached the host, and which the host's own model is to take."""

    publish: f.Publish
    report: f.Progress
    x: Tensor | None  # the model [d] after it, which is computed only when it is needed; None: it is not finite
    bytes: int


class MethodServer(NamedTuple):
    """What shared steps need of the server of whole steps, which has the host's model. The first arguments are
    sessions."""

    server: Callable[[], ParameterServer]
    leave: Callable[[Any, bool], None]  # with whether it keeps what compression has held back
    send_reply: Callable[[Any, Message], None]
    apply_delta: Callable[[Any, CompleteDelta], None]
    send_outline: Callable[[Any], None]  # if one is due


class HeldJobRequest(NamedTuple):
    """An `AskJob` that the host has not answered yet. It gets its ``answer`` at the time ``until`` at the latest."""

    request: AskJob
    answer: Assignment
    until: float


@dataclass
class PartialDelta:
    """The weight delta that a `Publish` has announced, until its last piece has arrived."""

    publish: f.Publish
    report: f.Progress
    delta: RelayedDelta
    meter: TransitMeter = field(default_factory=TransitMeter)


def packers_for(layout: Any, dtypes: Any, dtype: torch.dtype) -> PackerPair:
    """The packers for the weight deltas and the gradients of a model with this ``layout``.

    Its tensors have the ``dtypes`` of its description, or ``dtype`` if that names none.
    """
    return PackerPair.of(
        BucketLayout([shape for _, shape in layout], [STATE_DTYPES[name] for name in dtypes] or [dtype] * len(layout))
    )


class StepFrameHandler:
    """Handles the frames of shared steps for a ``run``, whose model is in the ``method``'s server.

    The run's mode offers it each frame by `handle`, and calls `after_event` after every event and at the `deadline`.
    Each `AskJob` is then answered within `HOLD` seconds. The host's model takes a weight delta only once that is
    complete.
    """

    def __init__(self, run: HostedRun[Any], method: MethodServer) -> None:
        self.broker = JobBroker(run.records, run.sessions, run.emit, lambda: run.now)
        self._deltas = self.broker.deltas
        self._run, self._records, self._sessions, self._method = run, run.records, run.sessions, method
        self._asking: dict[Session, HeldJobRequest] = {}
        self._arriving: PartialDelta | None = None
        run.leases.helpers = self.broker.helpers.keys()

    @cached_property
    def packers(self) -> PackerPair:
        """The packers of the run's model. They can be made only once a worker has described it."""
        admission = self._run.admission
        return packers_for(admission.layout, admission.description.dtypes, admission.dtype)

    @property
    def _version(self) -> int:
        server = self._method.server()
        return cast(ClockedMethod, server.method).round(server.state)

    @property
    def is_leading(self) -> bool:
        """Whether the main worker owns the model."""
        return MAIN in self._sessions and MAIN not in self._method.server().own

    # roles

    def try_add_helper(self, session: Session) -> bool:
        """Make a worker that joins a helper, if the run shares its steps already. Returns whether it is one."""
        if self.broker.role(session.worker) is not Role.CALLED:
            return False
        self.broker.helpers[session.worker] = HostedHelper()
        self._deltas.followers[session.worker] = FollowingHelper(self._version)
        return True

    def remove(self, session: Session) -> None:
        """Forget a worker that leaves."""
        self._asking.pop(session, None)
        self.broker.remove(session.worker)
        if session.worker == MAIN:
            self._arriving = None

    def _make_helper(self, session: Session) -> None:
        self._method.leave(session, False)
        self.broker.helpers[session.worker] = HostedHelper()

    def _on_declare_sharing(self, request: DeclareSharing) -> None:
        self.broker.choose_way(request, self._run.admission.automatic is not None)
        for worker, session in self._sessions.items():
            has_begun = session.moments or self._records.leases.roster.stay(worker).current is not None
            if self.broker.role(worker) is Role.CALLED and not has_begun:
                self._make_helper(session)

    def _on_lead(self, session: Session, request: Lead) -> None:
        answer, reply = self._records.answer(session, request), None
        if self.broker.is_ready and not self.is_leading:
            self._method.leave(session, True)
            reply = self._method.server().model_since(request.version)
            for other, asking in list(self._asking.items()):  # while the method still has the updates that they lack
                is_helper = other.worker in self.broker.helpers
                if is_helper and self._deltas.followers[other.worker].version != self._version:
                    self._answer(other, asking.answer, needs_model=True)
        self._send(session, answer, reply)

    # frames

    def payload_size(self, session: Session, frame: f.Frame) -> int:
        """The bytes that must follow a frame of shared steps; 0 for any other."""
        if not isinstance(frame, f.WeightDeltaPiece | f.GradientPiece):
            return 0
        session.require(frame.bucket < len(self.packers.buckets), f"sends bucket {frame.bucket}")
        packer = self.packers.weight_deltas if isinstance(frame, f.WeightDeltaPiece) else self.packers.gradients
        return packer.bytes(frame.bits, frame.bucket)

    def handle(self, session: Session, frame: f.Frame, payload: Payload) -> bool:
        """Handle a frame, as far as it concerns shared steps. Returns whether that is all of it."""
        is_main = session.worker == MAIN
        match frame:
            case f.AskHost(DeclareSharing() as request):
                session.require(is_main, "sends DeclareSharing")
                self._on_declare_sharing(request)
                return False
            case f.AskHost(Announce(text)):
                session.require(is_main, "sends Announce")
                self._records.announce_choice(text)
                return False
            case f.AskHost(AddPart(part)) if is_main:
                self.broker.note_sum(part.key)
                return False
            case f.AskHost(Lead() as request):
                session.require(is_main, "sends Lead")
                self._on_lead(session, request)
            case f.AskHost(AskJob() as request):
                session.require(not is_main, "sends AskJob")
                self._on_ask_job(session, request)
            case f.AskHost(AskWeightDelta() as request):
                self._on_ask_delta(session, request)
            case f.Publish():
                self._on_publish(session, frame)
            case f.WeightDeltaPiece():
                self._on_delta_piece(session, frame, cast(Tensor, payload))
            case f.PieceTaken():
                self._deltas.confirm(session.worker)
            case f.Jobs():
                session.require(is_main and self.is_leading, "sends Jobs")
                self.broker.offer(frame)
            case f.ExtendJob():
                session.require(is_main, "sends ExtendJob")
                self.broker.extend(frame)
            case f.GradientPiece() | f.JobDone() | f.JobClaim():
                self.broker.pass_on(session, frame, cast(Tensor, payload))
            case _:
                return False
        return True

    # weight deltas

    def _on_publish(self, session: Session, publish: f.Publish) -> None:
        is_due = session.worker == MAIN and self.is_leading
        session.require(is_due and publish.step == self._records.steps.get(MAIN, 0), "sends Publish")
        self._arriving = PartialDelta(publish, session.take_report(), RelayedDelta(self._version + 1, publish.bits))
        self._deltas.begin(self._arriving.delta, len(self.packers.buckets), publish.audience)
        self.broker.drop_offers(self._arriving.delta.version)
        session.state = State.PUBLISHING

    def _on_delta_piece(self, session: Session, frame: f.WeightDeltaPiece, piece: Tensor) -> None:
        arriving, packer = self._arriving, self.packers.weight_deltas
        assert arriving is not None
        delta = arriving.delta
        due = delta.version, len(delta.pieces), delta.bits
        session.require((frame.version, frame.bucket, frame.bits) == due, "sends a WeightDeltaPiece out of turn")
        if not frame.is_finite:
            self._method.apply_delta(session, CompleteDelta(arriving.publish, arriving.report, None, 0))
        arriving.meter.add(frame.sent, self._run.now, session.wire, len(piece))
        self._deltas.add(piece)
        if len(delta.pieces) < len(packer.buckets):
            return
        self._arriving = None
        session.state = State.COMPUTING
        self.broker.main_out = arriving.meter.take()
        x = packer.moved(self._method.server().x(), delta.bits, delta.pieces)
        self._method.apply_delta(session, CompleteDelta(arriving.publish, arriving.report, x, packer.bytes(delta.bits)))
        self._deltas.trim(x.nbytes)
        self._records.dispatcher.statistics = arriving.publish.statistics
        self._run.send(session, f.HostAnswer(self._records.answer(session, arriving.publish.leases)))

    def _on_ask_delta(self, session: Session, request: AskWeightDelta) -> None:
        answer = self._records.answer(session, request)
        is_follower = session.worker in self.broker.helpers and session.worker in self._deltas.followers
        if is_follower:
            self._deltas.flush(session.worker)
        answer.is_over = not (is_follower and self.is_leading and self._deltas.will_update(session.worker))
        self._run.send(session, f.HostAnswer(answer))

    # jobs

    def _on_ask_job(self, session: Session, request: AskJob) -> None:
        self._records.add_leases(session, session.take_report())
        answer = self._records.answer(session, request)
        if self.broker.takes_whole_steps:  # it has helped in an earlier run at this address
            answer.bulletin.refused = "the run takes whole steps, and this worker has shared them so far: join again"
        answer.bulletin.waits |= not (self.broker.is_on or answer.bulletin.refused)
        if answer.bulletin.waits or answer.bulletin.refused:
            self._send(session, answer, None)
            return
        if self.broker.role(session.worker) is Role.CALLED:
            self._make_helper(session)
        self._deltas.followers.setdefault(session.worker, FollowingHelper(request.version))
        session.state = State.WAITING
        self._asking[session] = HeldJobRequest(request, answer, self._run.now + HOLD)

    @property
    def deadline(self) -> float:
        """When the next waiting `AskJob` must be answered."""
        return min((asking.until for asking in self._asking.values()), default=math.inf)

    def after_event(self) -> None:
        """Answer the helpers for which there is something to do now, or which have waited long enough."""
        self.broker.watch_main(self._run.now)
        self._records.leases.shares_steps = self.broker.is_on and MAIN not in self._records.lifecycle.finished
        for session, asking in list(self._asking.items()):
            self._answer_if_due(session, asking)
        self.broker.push_early()

    def _answer_if_due(self, session: Session, asking: HeldJobRequest) -> None:
        broker, worker = self.broker, session.worker
        request, answer, until = asking
        try:
            if parts := broker.parts_of(worker, request):
                main = self._sessions.get(MAIN, session)
                are_near = all(is_near(each, self._records.config) for each in (session, main))
                broker.introduce(worker, are_near, parts, request.has_other_data)
        except ValueError as error:
            answer.bulletin.refused = str(error)
            self._records.tell(session, f"it is refused: {error}")
            self._answer(session, answer, needs_model=False)
            return
        key = request.opening.key
        answer.job = broker.take_job(worker, request)
        answer.is_over = answer.job is None and (
            broker.has_gone_on(worker, key) if request.is_lingering else broker.is_over(key)
        )
        answer.is_led = not answer.is_over and broker.is_led_in(key)
        if answer.job is not None and not answer.job.is_evaluation:
            self._records.dispatcher.sums.note_taker(key, worker)
        if answer.job is not None or answer.is_over or self._run.now >= until:
            has_old_copy = session.keeps_copy and self._run.now > session.outlined_at + OLD_COPY
            self._answer(session, answer, answer.job is not None or answer.is_over or has_old_copy)

    def _answer(self, session: Session, answer: Assignment, needs_model: bool) -> None:
        """Answer an `AskJob`. If the helper ``needs_model``, the deltas that it lacks follow, or else the model
        does."""
        worker, reply = session.worker, None
        follower = self._deltas.followers[worker]
        if needs_model:
            if answer.job is None:  # it takes what has arrived before the answer
                self._deltas.flush(worker)
            will_catch_up = answer.job is not None and self._deltas.can_update(worker)
            if follower.version != self._version and not will_catch_up:
                reply = self._method.server().model_since(follower.version)
                follower.version, follower.delta = self._version, None
            self._method.send_outline(session)
        self._send(session, answer, reply)
        if answer.job is not None:
            self._deltas.flush(worker)

    def _send(self, session: Session, answer: Assignment, reply: Message) -> None:
        """Send an ``answer``, and the ``reply`` with a model unless that is None."""
        self._asking.pop(session, None)
        session.state = State.COMPUTING
        session.last_active = self._records.seconds
        answer.has_model = reply is not None
        self._records.dispatcher.complete(answer.bulletin, session.worker)
        self._run.send(session, f.HostAnswer(answer))
        if reply is not None:
            self._method.send_reply(session, reply)
