"""The state machine of one incarnation of a peer: it runs the method's loop, and talks to coordinator and peers.

Events go in, and effects come out. The generator `PeerProtocol._run` does the peer's own work, in order: each ``yield``
waits for an event. `PeerProtocol._on_event` handles frames of other processes at once, whatever `_run` waits for. A
`RequestHandler` answers the loop's requests, and the `Uplink` sends frames to the coordinator.

States:

    ENTERING    waits for the coordinator's answer to `Enter`: the first round in which it takes part
    STARTING    waits for its first state
    COMPUTING   waits for the gradient at `request.x`; after a `Begin` it visits another peer meanwhile
    EXCHANGING  waits for the coordinator or other peers
    LEAVING     waits for answers to its frames; then hands over its state, or waits until all loops have ended
    GONE        has left cleanly, or has ended for the reason in `end_reason`
"""

import math
import weakref
from collections.abc import Callable
from enum import Enum
from typing import Any, cast

import msgspec
from torch import Tensor

from ..._base.formats import Corrupt
from ...core.loops import Ask, Begin, EndRound, Gradient, Inbox, Loop, Node, Recv, Reduce, Request, Send, StepFits, loop
from ...core.membership import Named, common_part, founded, named
from ...core.method import Message, Method
from ...core.periodic import PeriodicMethod, StepTimes, is_timed
from ...core.tree import finite, leaves
from ...kernels.vector import Vector
from ...runtime.protocol.accounts.minibatches import Lease
from ...runtime.protocol.accounts.requests import Handback, HostRequest, LeaseRequest, Response, SharedLRs
from ...runtime.protocol.lockstep import Lockstep
from ...runtime.protocol.wire import frames as f
from ...runtime.protocol.wire.events import (
    Close,
    Closed,
    DeadlinePassed,
    Effect,
    Event,
    GroupSummed,
    Link,
    Log,
    Opened,
    PartReceived,
    Received,
    Steps,
    Store,
    Transmit,
)
from ...runtime.protocol.wire.form import OPTIMIZER, Common, Form, payload_size
from ...tensors.parcel import Payload
from .delivery import Delivery, Identity
from .mailbox import Forms, Mailbox
from .reduce import IncarnationLost, Reducer

MAX_OPERATIONS = 10_000
"""The most operations in one `Progress` frame. A peer that is visited while it computes may have more to report."""


class PeerDiverged(Exception):
    """This peer has values that are not finite. It leaves without sending them."""


class LeftOut(Exception):
    """This peer was late for a round by the clock, and the others have continued without it."""


class Exit(Enum):
    """Why a peer leaves."""

    DONE = "its loop has ended"
    HANDS_OVER = "another peer takes its state"


class PeerState(Enum):
    """What a peer is doing. The module's docstring describes each state."""

    ENTERING = "asks to take part"
    STARTING = "waits for a state to begin with"
    COMPUTING = "computes"
    EXCHANGING = "exchanges"
    LEAVING = "leaves"
    GONE = "is gone"


class Uplink:
    """Sends a peer's frames to the coordinator, over ``link``, and keeps the peer's report until it goes with one.

    The report has the figures of the peer's gradients, and the *operations* from which a run can be replayed.
    ``delivery`` has the time, and counts the bytes that were sent to other peers. ``emit`` takes effects.
    """

    def __init__(self, link: Link, delivery: Delivery, emit: Callable[[Effect], None], now: float) -> None:
        self._link, self._delivery, self._emit = link, delivery, emit
        self.report = f.Progress()
        self.operations: list[list[Any]] = []  # for the next report
        self.lease_request = LeaseRequest()  # for the next `BeginRound`
        self._last_report = now  # when the coordinator was last sent a report
        self._next_report: tuple[f.Progress, LeaseRequest] | None = None  # see `set_report`

    @property
    def is_overdue(self) -> bool:
        """Whether the report is too old or too long to wait for the next frame, as in a long span of rounds."""
        is_old = bool(self.report.losses) and self._delivery.now - self._last_report > 1.0
        return is_old or len(self.operations) > MAX_OPERATIONS

    def set_report(self, report: f.Progress, request: LeaseRequest) -> None:
        """Set what to report of the next gradient, and which minibatches to request after it."""
        self._next_report = report, request

    def add_report(self) -> None:
        """Add what `set_report` has set to the next report.

        The peer does this only when the gradient's round has begun, because the coordinator refuses gradients of
        later rounds. A round begins when other peers have taken the messages of the previous one. The gradient may be
        ready before that.
        """
        if self._next_report is None:
            return
        (report, request), self._next_report = self._next_report, None
        report.sent, self._delivery.sent = [self._delivery.sent], 0
        self.report.extend(report)
        returned = [*self.lease_request.handback.returned, *request.handback.returned]
        self.lease_request = request.carrying(Handback(returned))

    def send_report(self, frame: f.Frame | None = None) -> None:
        """Send the coordinator what was done since the last report, and then ``frame``."""
        self._last_report = self._delivery.now
        while len(self.operations) > MAX_OPERATIONS:
            self.transmit(f.Progress(operations=self.operations[:MAX_OPERATIONS]))
            self.operations = self.operations[MAX_OPERATIONS:]
        report, self.report = self.report, f.Progress()
        report.operations, self.operations = self.operations, []
        if isinstance(frame, f.Leaving) and self._delivery.sent:  # no gradient follows with which to report these bytes
            report.sent, self._delivery.sent = [*report.sent, self._delivery.sent], 0
        if report != f.Progress():
            self.transmit(report)
        if frame is not None:
            self.transmit(frame)

    def log_operation(self, *operation: object) -> None:
        """Record an operation for a replay: see `simulator.replay`."""
        self.operations.append(list(operation))

    def transmit(self, frame: f.Frame, payload: Payload | None = None) -> None:
        self._emit(Transmit(self._link, frame, payload))


class RequestHandler:
    """Answers the requests of the method's loop in a peer, apart from those for a gradient.

    Gossip goes through the ``mailbox``, and averages through the ``reducer``. A method that returns `Steps` is a
    generator, which yields whenever it has to wait for an event.

    If the worker has several ranks, ``cut`` returns this rank's part of a message that all ranks have. This rank's part
    of an average then waits in `average_part` until `joined_average` is set. Likewise, an answer that depends on a
    clock waits in `proposal` until `decision` is set.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        reducer: Reducer,
        uplink: Uplink,
        lockstep: Lockstep | None,
        cut: Callable[[Message], Message] | None,
        now: float,
    ) -> None:
        self._mailbox, self._reducer, self._uplink, self._lockstep, self._cut = mailbox, reducer, uplink, lockstep, cut
        self.known_finite: Callable[[], Tensor | None] = lambda: None  # the last gradient, as long as it exists
        # for a worker of several ranks
        self.average_part: Message | None = None  # this rank's part of an average, until the whole is known
        self.joined_average: Message | None = None  # the whole average, once the driver has joined the parts
        self.proposal: tuple[Any] | None = None  # this rank's answer to a request, until the first rank's is known
        self.decision: tuple[Any] | None = None  # the first rank's answer
        # for timed rounds
        self._step_times = StepTimes()
        self.step_began = self.round_began = now  # when the current gradient was requested, and `BeginRound` sent
        self.round_seconds: float | None = None  # `Proceed.seconds`
        self.round_over: f.RoundOver | None = None

    @property
    def is_left_out(self) -> bool:
        """Whether the peer has missed its round. The others then do not list it, and answer none of its frames."""
        return self.round_over is not None and not self.round_over.members

    def run_to_gradient(self, request: Request, loop: Loop) -> Steps[Gradient | Begin]:
        """Answer ``request`` and the following ones. Returns the first that is a `Gradient` or a `Begin`."""
        while not isinstance(request, Gradient | Begin):
            request = loop.send((yield from self._answer_request(request)))
        return request

    def _answer_request(self, request: Request) -> Steps[Any]:
        """Carry out a request of the method's loop. Returns the answer."""
        match request:
            case Send(to, msg, round):
                self._check_finite(msg, f"its message to worker {to}")
                return self._mailbox.send(to, msg, round)
            case Ask(to, msg):
                self._check_finite(msg, f"its message to worker {to}")
                return (yield from self._mailbox.visit(to, msg))
            case Recv(sources, round):
                return (yield from self._mailbox.receive(sources, round))
            case Inbox():
                return self._mailbox.take_all()
            case Reduce(msg, members, round):
                if self._lockstep is None:
                    return (yield from self._average(msg, members, round))
                mean, settings = yield from self._average(
                    (msg, self._lockstep.settings(leaves(msg)[0])), members, round
                )
                self._lockstep.agree(settings)
                return mean
            case StepFits():
                self._step_times.add(self._mailbox.delivery.now - self.step_began)
                rest = self.round_began + (self.round_seconds or 0.0) - self._mailbox.delivery.now
                return (yield from self._agreed(self.round_over is None and self._step_times.fits(rest)))
            case EndRound():
                return (yield from self._end_round())
        raise TypeError(f"{request!r} cannot be answered")

    def _average(self, msg: Message, members: tuple[int, ...], round: int | None) -> Steps[Message]:
        """Returns the mean of ``msg`` over the ``members``."""
        part = msg if self._cut is None else self._cut(msg)
        self._check_finite(part, "its contribution to an average")
        mean = yield from self._reducer.mean(part, members, round or 0)
        self._uplink.log_operation("averaged", mean.group, mean.workers)
        if self._cut is None:
            return mean.message
        self.average_part = mean.message
        while self.joined_average is None:
            yield
        whole, self.joined_average, self.average_part = self.joined_average, None, None
        return whole

    def _agreed[T](self, answer: T) -> Steps[T]:
        """Returns the ``answer`` of the worker's first rank."""
        if self._cut is None:
            return answer
        self.proposal = (answer,)
        while self.decision is None:
            yield
        (answer,), self.decision, self.proposal = self.decision, None, None
        return answer

    def _end_round(self) -> Steps[tuple[int, ...]]:
        """Wait for the end of a round by the clock, and return the members that were in time. Raises `LeftOut`."""
        round, usual = self._mailbox.node.step, self._step_times.usual
        if has_clock := self.round_seconds is not None:  # else the coordinator of the first rank has it
            self._uplink.send_report(f.StepsEnded(round, usual))
            while self.round_over is None:
                yield
        over, self.round_over = self.round_over, None
        members = yield from self._agreed(() if over is None else tuple(over.members))
        if not has_clock:
            self._uplink.send_report(f.StepsEnded(round, usual, missed=not members))
        if not members:
            raise LeftOut
        self._uplink.log_operation("ended", list(members))
        return members

    def _check_finite(self, msg: Message, name: str) -> None:
        if not finite([t for t in leaves(msg) if t is not self.known_finite()]):
            raise PeerDiverged(f"{name} is not finite")


class PeerProtocol:
    """Decides what one incarnation of a peer does, from entering the run until it is gone.

    The driver calls `enter`, then `step` for each gradient, and at last `leave`. The network calls `handle` for each
    event. All of these take the time, and return effects for the caller to carry out in order.

    Args:
        link: The connection to the coordinator.
        welcome: The coordinator's answer to this worker's `Hello`.
        method: The run's method, with this worker's own optimizer.
        x0: The parameters [d] with which the worker has joined.
        now: The time.
        cut: If the worker has several ranks, each has a protocol, and this returns its part of a message. The driver
            must then also call `continue_with_average` and `decide`: see `RequestHandler`.
        lockstep: The script's optimizer, for all-reduce.
    """

    def __init__(
        self,
        link: Link,
        welcome: f.Welcome,
        method: Method,
        x0: Tensor,
        now: float,
        cut: Callable[[Message], Message] | None = None,
        lockstep: Lockstep | None = None,
    ) -> None:
        self.worker, self.incarnation, self.method = welcome.worker, welcome.incarnation, method
        self.device = None if isinstance(x0, Vector) else x0.device  # of the state; None: it is in blocks
        self.lockstep = lockstep if method.has_one_model else None
        self.forms = Forms.of(method, x0, self.lockstep)
        self._effects: list[Effect] = []
        emit = self._effects.append
        self.delivery = Delivery(self.worker, self.incarnation, emit, welcome.timeout)
        self.uplink = Uplink(link, self.delivery, emit, now)
        self.reducer = Reducer(self.delivery, self.device, self.uplink.send_report)
        self.mailbox = Mailbox(
            welcome, method, self.forms, self.device, self.delivery, self.reducer, emit, self.uplink.log_operation
        )
        self.requests = RequestHandler(self.mailbox, self.reducer, self.uplink, self.lockstep, cut, now)
        self.has_rounds = self.mailbox.has_rounds
        self.link, self.welcome, self.now = link, welcome, now
        self.model_form = Form.of(x0)
        self._own_model: Tensor | None = x0  # has the blocks that the coordinator leaves out of the first model
        self._common: tuple[Named, int] = {}, 0  # of a `CommonState`, until the coordinator's model follows
        self.own_incarnation = 0  # `CommonState.own`
        self.keeps_state = False  # `Leaving.keeps_state`
        self.state = PeerState.ENTERING
        self.end_reason, self.diverged = "", ""  # why it has ended early; which of its values are not finite
        self.failure: BaseException | None = None  # raised by the method
        self.node: Node  # these three exist once it has its first state
        self.loop: Loop
        self.request: Gradient | Begin
        self.members: tuple[int, ...] = ()  # the workers that take part in the current span
        self.new_leases: list[Lease] = []  # minibatches that have arrived and that the driver has not taken yet
        self.shared_lrs: SharedLRs | None = None  # those of the last `Proceed`
        self.answer: Response | None = None  # to the last `ask`
        self.next_begin = 0  # the first round that needs another `BeginRound`
        self.newcomers: list[tuple[int, int]] = []  # peers that wait for a first state: worker and incarnation
        self.first_round: int | None = None  # the first round in which it takes part
        self.begin_round_count = 0  # `BeginRound` frames so far, including one that is due
        self.nonfinite_leases: list[Lease] = []  # the minibatches behind values that are not finite
        self._begin_due = self._proceed_awaited = False  # whether a `BeginRound` is to be sent, or is not answered yet
        self._proceed: f.Proceed | None = None  # that answer, until the span begins
        self._gradient: Tensor | None = None
        self._exit: Exit | None = None  # None: it stays
        self.may_leave = False  # whether the coordinator knows that its loop has ended, and all others have, too
        self._last_received, self._next_heartbeat = now, now + welcome.beat
        self._steps = self._run()

    # what the driver calls; each returns effects

    def enter(self, round: int, now: float) -> list[Effect]:
        """Ask the coordinator to take part from ``round`` on. `first_round` is the answer."""
        return self._perform(now, lambda: self.uplink.send_report(f.Enter(round)))

    def step(self, g: Tensor, now: float) -> list[Effect]:
        """Continue with the finite gradient ``g`` [d] at `request.x`. The next is due when `state` is COMPUTING."""

        def act() -> None:
            self._gradient, self.state = g, PeerState.EXCHANGING
            self.request = spent(self.request)

        return self._perform(now, act)

    def send_requested_model(self, now: float) -> list[Effect]:
        """Send the model now if the last `Proceed` has requested it. Otherwise that is done in the next `step`."""
        return self._perform(now, self._send_requested_model)

    def ask(self, request: HostRequest[Any], now: float) -> list[Effect]:
        """Send the coordinator a request, whose `answer` follows."""
        self.answer = None
        return self._perform(now, lambda: self.uplink.send_report(f.AskHost.of(request)))

    def continue_with_average(self, message: Message, now: float) -> list[Effect]:
        """Continue with the average ``message``, which is joined from the ranks' `RequestHandler.average_part`."""
        self.requests.joined_average = message
        return self._perform(now)

    def decide(self, proposal: tuple[Any], now: float) -> list[Effect]:
        """Continue with the `RequestHandler.proposal` of the worker's first rank."""
        self.requests.decision = proposal
        return self._perform(now)

    def leave(self, done: bool, now: float) -> list[Effect]:
        """Begin to leave cleanly. `state` is GONE when that is complete.

        ``done``: its loop has ended. It then answers other peers until all loops have ended.
        """

        def act() -> None:
            self._exit = Exit.DONE if done else Exit.HANDS_OVER
            self.state, self.mailbox.closing = PeerState.LEAVING, True

        return self._perform(now, act)

    def diverge(self, reason: str, now: float) -> list[Effect]:
        """Leave without handing anything over, because values are not finite. ``reason`` names them."""

        def act() -> None:
            raise PeerDiverged(reason)

        return self._perform(now, act)

    def end(self, reason: str) -> list[Effect]:
        """End at once, and close all connections without a `Leaving` frame."""
        if self.state != PeerState.GONE:
            self._end(reason)
        effects, self._effects[:] = self._effects[:], []
        return effects

    @property
    def may_proceed(self) -> bool:
        """Whether no `BeginRound` is due or unanswered. Only then may `ask` be called."""
        return not (self._begin_due or self._proceed_awaited)

    @property
    def deadline(self) -> float:
        """When `handle` is to be called with `DeadlinePassed`, if no other event arrives first."""
        if self.state == PeerState.GONE:
            return math.inf
        return min(self._next_heartbeat, self.delivery.deadline, self._last_received + self.welcome.timeout)

    # events

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle an event. Returns the effects, to be carried out in this order."""
        return self._perform(now, lambda: self._on_event(event))

    def _perform(self, now: float, act: Callable[[], None] = lambda: None) -> list[Effect]:
        """Call ``act``, and continue as far as possible. Returns the effects. An error ends this incarnation."""
        self.now = self.delivery.now = now
        if self.state != PeerState.GONE:
            try:
                act()
                self._advance()
            except IncarnationLost as lost:
                self._end(str(lost))
            except PeerDiverged as diverged:
                self.diverged = str(diverged)
                self.uplink.add_report()
                self.nonfinite_leases = self.uplink.report.used + self.uplink.report.failed
                self.uplink.transmit(f.Progress(failed=self.nonfinite_leases))
                self.uplink.transmit(f.Leaving(False, self.diverged, self.node.gradient))
                self._end(self.diverged)
            except Exception as error:  # raised by the method: a new incarnation would not cure it
                error.add_note(f"raised in worker {self.worker}, which cannot continue")
                self.failure = error
                self._end(f"worker {self.worker} has failed ({error!r})")
        effects = self._effects[:]
        self._effects.clear()
        return effects

    def _advance(self) -> None:
        """Send what is due by now, and continue `_run` as far as possible."""
        if self.now >= self._next_heartbeat:
            self._next_heartbeat = self.now + self.welcome.beat
            self.uplink.transmit(f.Heartbeat(self.state == PeerState.COMPUTING))
        if self.state == PeerState.COMPUTING and self.uplink.is_overdue:
            self.uplink.send_report()
        self.delivery.redial(self.now)
        if next(self._steps, self) is self:  # `_run` has returned
            self._end("")
        if self._begin_due and not (self.has_rounds and self.delivery.pending_count):
            self._begin_due, self._proceed_awaited, self.requests.round_began = False, True, self.now
            request, self.uplink.lease_request = self.uplink.lease_request, LeaseRequest()
            self.uplink.send_report(f.BeginRound(self.node.step, request))

    def _end(self, reason: str) -> None:
        """End the incarnation, and close its connections. The ``reason`` is empty if it has left cleanly."""
        self.end_reason, self.state = reason, PeerState.GONE
        self.delivery.close()
        self._effects.append(Close(self.link))

    # the peer's own work

    def _run(self) -> Steps[None]:
        """Take part until the peer leaves. Each ``yield`` waits for an event."""
        while True:
            try:
                return (yield from self._take_part())
            except LeftOut:
                self._enter_again()

    def _enter_again(self) -> None:
        """After a missed round, become a newcomer. The incarnation continues, and keeps its minibatches."""
        node = self.node
        self._effects.append(
            Log(
                f"worker {self.worker} was late for round {node.step}, and is left out of it: its steps of that round "
                "are dropped, and it continues from the others' result; if this recurs, give the method a longer grace"
            )
        )
        node.state = self.method.init(self.method.params(node.state))  # frees the slow state for the one that comes
        self.state, self.next_begin = PeerState.ENTERING, 0
        self.first_round = self.mailbox.first_state = self.mailbox.donor = None
        self.reducer.forget()
        self.uplink.send_report(f.Enter(0))

    def _take_part(self) -> Steps[None]:
        """Take part from the first round on, until the peer leaves. Raises `LeftOut`."""
        while self.first_round is None:
            yield
        self.state = PeerState.STARTING
        while self.mailbox.first_state is None:
            yield
        self.request = yield from self.requests.run_to_gradient(self._start_loop(), self.loop)
        while True:
            if self.node.step >= self.next_begin:
                self._begin_due, self.begin_round_count = True, self.begin_round_count + 1
            self.state, self.requests.step_began = PeerState.COMPUTING, self.now
            if isinstance(self.request, Begin):
                yield from self._overlap()
            yield from self._await_driver()
            if self._exit is not None:
                yield from self._leave(self._exit is Exit.DONE)
                return
            yield from self._begin_span()
            self.uplink.log_operation("step", self.node.gradient)
            self.request = yield from self.requests.run_to_gradient(self._pass_gradient(), self.loop)

    def _start_loop(self) -> Request:
        """Start the method's loop at the first state. Returns its first request."""
        assert self.mailbox.first_state is not None
        (state, step), self._own_model = self.mailbox.first_state, None
        gradient = self.node.gradient if self.mailbox.has_begun else self.welcome.step
        self.node = Node(self.worker, self.method, state, step, step, self.welcome.seed, self._view)
        self.node.surplus = gradient - step if is_timed(self.method) else 0
        self.mailbox.begin(self.node)
        self.loop = loop(self.method, self.node)
        request = next(self.loop)
        self.mailbox.retry_early()
        return request

    def _pass_gradient(self) -> Request:
        """Give the loop its gradient. Returns its next request."""
        g, self._gradient = self._gradient, None
        assert g is not None
        self.requests.known_finite = weakref.ref(g)
        return self.loop.send(g)

    def _await_driver(self) -> Steps[None]:
        """Wait for `step` or `leave`."""
        while self._gradient is None and self._exit is None:
            yield

    def _overlap(self) -> Steps[None]:
        """Answer the requests between a `Begin` and its `Gradient`, while the driver computes that gradient."""
        if self.node.step == self.node.first_round:  # the script may still load its initial weights
            yield from self._await_driver()
        self.mailbox.is_about_to_pull = not self.forms.message.bytes
        yield from self._begin_span()
        if self._exit is None:
            self.uplink.log_operation("went")
            yield from self.requests.run_to_gradient(self.loop.send(None), self.loop)
            if self.forms.answer.is_large and self._gradient is None:  # the state takes the memory of the answer
                self._effects.append(Store(self.node.state))
        self.mailbox.answer_visits()

    def _begin_span(self) -> Steps[None]:
        """Wait for a `Proceed` that is due, and send newcomers their first state."""
        while not self.may_proceed:
            yield
        self._send_requested_model()
        if self._proceed is not None:
            proceed, self._proceed = self._proceed, None
            self.next_begin, self.requests.round_seconds = proceed.end, proceed.seconds
            if self.has_rounds:
                self._set_members(tuple(proceed.members))
            self.newcomers += proceed.newcomers
        newcomers, self.newcomers = self.newcomers, []
        if self.requests.round_over is None:  # else they have another donor
            for worker, incarnation in newcomers:
                self.mailbox.send_first_state(worker, incarnation, self.lockstep)
        self.uplink.add_report()

    def _leave(self, done: bool) -> Steps[None]:
        """Leave cleanly. ``done``: see `leave`."""
        self.state = PeerState.LEAVING
        yield from self._begin_span()
        # one that is done stays, and can send others the average
        if not done and self.request.free and not self.requests.is_left_out:
            self.reducer.confirm_last()
        while self.delivery.pending_count and not self.requests.is_left_out:
            yield
        self.reducer.groups = {}
        if not done:
            has_handed_over = yield from self.mailbox.hand_over()
            self.keeps_state = self.has_rounds and self.request.free and not has_handed_over
        self._send_model(self._is_first_member)  # it declines all that would change its state
        if done:
            self.uplink.log_operation("done")
            self.uplink.send_report(f.Leaving(True))
            while not self.may_leave:
                yield
        self.uplink.send_report(f.Leaving(done, keeps_state=self.keeps_state))

    # the members of a round

    def _view(self, step: int) -> tuple[int, ...]:
        """The members that take part in round ``step`` of the current span."""
        if not self.has_rounds:
            self._set_members(tuple(sorted({*self.delivery.participants, self.worker})))
        return self.members

    def _set_members(self, members: tuple[int, ...]) -> None:
        if members != self.members:
            self.members = members
            self.uplink.log_operation("view", -1, list(members))

    # events and frames

    def _on_event(self, event: Event) -> None:
        match event:
            case Opened(link, key):
                self.delivery.on_opened(link, cast(Identity | None, key))
            case DeadlinePassed() if self.now >= self._last_received + self.welcome.timeout:
                # frames that arrived during a pause of this process are handled before this event
                raise IncarnationLost(f"the coordinator was silent for {self.now - self._last_received:.0f} s")
            case GroupSummed():
                self.reducer.summed = event
            case PartReceived(link):
                if link is self.link:
                    self._last_received = self.now
            case Closed(link, reason, key, error):
                if link is self.link:
                    raise IncarnationLost(reason)
                if error is not None:
                    self._effects.append(Log(f"refused: {reason}"))
                identity = self.delivery.on_closed(link, cast(Identity | None, key))
                self.mailbox.early = [received for received in self.mailbox.early if received.link is not link]
                if identity is not None:
                    self.reducer.dissolve(identity[0])
                    if self.forms.average and not self.mailbox.closing and self.delivery.status(identity[0]) == "in":
                        self.delivery.send_unnumbered(identity[0], f.PartsLost())
            case Received(link, frame, payload):
                if link is self.link:
                    self._last_received = self.now
                    self._on_coordinator_frame(frame, payload)
                elif isinstance(frame, f.Refused):
                    self._effects.append(
                        Log(f"{getattr(link, 'name', 'a peer')} has closed the connection: {frame.reason[:1000]}")
                    )
                elif isinstance(frame, f.PeerHello | f.PeerWelcome):
                    self.delivery.on_greeting(link, frame)
                elif self.delivery.identities.get(link) is not None:
                    try:
                        self.mailbox.on_frame(event)
                    except Corrupt as corrupt:  # only this connection ends, and the sender may dial again
                        self._effects += [
                            Log(f"refused: {corrupt}"),
                            Transmit(link, f.Refused(str(corrupt), "lost")),
                            Close(link),
                        ]
                        self._on_event(Closed(link, str(corrupt)))

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        """Raise `Corrupt` unless ``frame`` may arrive on this connection, with a payload of ``length`` bytes."""
        if link is self.link:
            allowed = isinstance(frame, FROM_COORDINATOR)
            due = self.model_form.bytes if isinstance(frame, f.Model) else 0
            if isinstance(frame, f.CommonState):
                due = payload_size(frame, self.model_form.bytes)
        elif isinstance(frame, f.Refused):
            allowed, due = True, 0
        elif isinstance(frame, f.PeerHello | f.PeerWelcome):
            allowed, due = self.delivery.identities.get(link, self) is None, 0
        else:
            allowed = self.delivery.identities.get(link) is not None
            due = self.mailbox.payload_size(frame, length)
        if not allowed or length != due:
            name = getattr(link, "name", "a peer")
            raise Corrupt(
                f"{name} sends {type(frame).__name__} with {length:,} bytes: "
                f"this frame is not accepted here, or only with {due:,} bytes"
            )

    def _on_coordinator_frame(self, frame: f.Frame, payload: Payload) -> None:
        match frame:
            case f.Entered(round):
                self.first_round = round
            case f.PeerList(peers):
                self.reducer.info = next((info for info in peers if info.worker == self.worker), None)
                for pending in self.delivery.update(peers):
                    self.mailbox.take_back(pending)
                self._check_donor()
                self.mailbox.retry_early()
            case f.Donor(worker, incarnation):
                self.mailbox.donor, self.mailbox.donor_lost = (worker, incarnation), False
                self._check_donor()
                self.mailbox.retry_early()
            case f.CommonState() | f.Model() if self.mailbox.first_state is None:
                try:
                    if isinstance(frame, f.CommonState):
                        self._common = Common.unpack(frame, payload, self.device).tensors, frame.own
                    else:
                        self._found(self.model_form.unpack(payload, self.device, self._own_model), frame.step)
                except Corrupt as corrupt:
                    raise IncarnationLost(f"the coordinator has sent {corrupt}") from None
            case f.Newcomers(newcomers):
                self.newcomers += newcomers
            case f.Proceed(members=members):
                if self.has_rounds and self.worker not in members:
                    raise IncarnationLost("the coordinator's list of members does not include this worker")
                self._proceed_awaited, self._proceed = False, frame
                self.new_leases += frame.leases.leases
                self.shared_lrs = frame.leases.bulletin.shared_lrs
            case f.HostAnswer(answer):
                self.answer = answer
            case f.Group():
                self.reducer.coordinator_answer = frame
            case f.RoundOver(members):
                self.requests.round_over = frame
                if not members:
                    self.uplink.log_operation("left out")
            case f.GroupLeft(worker, round, index, members):
                self.reducer.dissolve(worker, tuple(members))
                if self.reducer.last is not None and self.reducer.last.turn >= (round, index):
                    self.uplink.transmit(f.Averaged(round, index))
            case f.MayLeave():
                self.may_leave = True
            case f.Refused(reason, code):
                what = "has closed the connection" if code == "lost" else "refused the last message"
                raise IncarnationLost(f"the coordinator {what}: {reason}")

    def _found(self, x: Tensor, step: int) -> None:
        """Take the first state from the coordinator's model ``x`` [d], and from what has come before it."""
        (common, self.own_incarnation), self._common = self._common, ({}, 0)
        self.mailbox.first_state = founded(self.method, x, common), step
        self.mailbox.optimizer_state = common.get(OPTIMIZER)
        self.uplink.log_operation("begin", step, *(["common"] if common else []))

    def _check_donor(self) -> None:
        """Report a donor that has left before its state arrived."""
        if self.mailbox.first_state is None and self.mailbox.donor is not None:
            remote = self.delivery.find(self.mailbox.donor)
            if remote is None or remote.info.status != "in":
                donor, self.mailbox.donor, self.mailbox.donor_lost = self.mailbox.donor, None, True
                self.uplink.send_report(f.DonorLost(*donor))

    # to the coordinator

    def _send_requested_model(self) -> None:
        if self._proceed is not None and self._proceed.send_model:
            self._proceed = msgspec.structs.replace(self._proceed, send_model=False)
            is_only_one = isinstance(self.method, PeriodicMethod) and self.method.averages_all
            self._send_model(is_only_one or self._is_first_member)

    @property
    def _is_first_member(self) -> bool:
        """If all peers send their models, only this one adds what they have in common."""
        return all(self.worker <= other for other in (self.members if self.has_rounds else self.delivery.participants))

    def _send_model(self, with_common: bool) -> None:
        if with_common:
            places = named(self.forms.state.like)  # a founder has no others
            tensors = {name: t for name, t in common_part(self.method, self.node.state).items() if name in places}
            if self.lockstep is not None and len(optimizer := self.lockstep.state()):
                tensors[OPTIMIZER] = optimizer
            self.uplink.transmit(*Common(self.node.step, tensors).pack())
        x = self.method.params(self.node.state)
        self.uplink.transmit(f.Model(self.node.step), self.model_form.pack(x))


def spent(request: Gradient | Begin) -> Gradient | Begin:
    """A request whose gradient is computed. It no longer refers to a point in blocks, whose memory may be needed."""
    return request._replace(x=request.x[:0]) if isinstance(request.x, Vector) else request


FROM_COORDINATOR = (
    f.Heartbeat, f.Entered, f.PeerList, f.Donor, f.Model, f.Newcomers, f.Proceed, f.HostAnswer, f.Group, f.GroupLeft,
    f.RoundOver, f.MayLeave, f.Refused, f.CommonState,
)  # fmt: skip
"""The frames that a peer accepts from its coordinator."""
