"""`ServerMode`: the host of a parameter server. It serves the messages of its workers one at a time.

A message with its reply is a *visit*. The `Inspector` checks the message, the method's handler makes new states, and
`ReplySender` sends the replies that are due. A visit is a transaction: the new states replace the old ones only if they
and the message are finite.

A worker is COMPUTING until its message arrives, and WAITING until its reply is sent. Some methods delay replies until
other workers have sent their messages.

A model may be sharded over several hosts. If the method then needs sums over the whole model, such as a norm, a message
is HELD. Its worker gets the sums over this host's part, and is SUMMING until it sends the totals. Only one worker at a
time is, so that the sums are those of the state that the message meets.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from .._base.formats import Corrupt
from ..core.clocked import Extent
from ..core.compression import Malformed, sketch
from ..core.method import GradientServer, Message, ServerMethod
from ..core.server import NotFinite, ParameterServer
from ..core.tree import finite, leaves, rebuild
from ..kernels.vector import Vector, is_large, sample
from ..kernels.visits import unpacker
from ..runtime.protocol.accounts.requests import Grant
from ..runtime.protocol.hosting.admission import NotFiniteRefusal, Refusal
from ..runtime.protocol.hosting.mode import HostedRun, HostMode
from ..runtime.protocol.hosting.sessions import State
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import INFO, Link
from ..runtime.protocol.wire.form import Form
from ..tensors.parcel import Parcel, Payload
from ..trace import Incident, Operations
from .hosted_model import WHOLE, ServerModel, Visit, WorkerSession, forms
from .screen import STRIKES, Screen, Verdict, norm_of

GAP_SAMPLE = 1 << 16
"""Parameters of a large model at which the gap is measured."""
TRAINED = 100
"""Gradients after which a model has left its first weights behind: see `Screen.is_absurd`."""
USUAL_LR = 0.03
"""The learning rate by which a gradient is compared with the model. The real one may be a schedule, or adaptive."""


class ServerMode(HostMode[WorkerSession]):
    """The mode of a method with a parameter server, such as DANA.

    Whole steps use one too, and give it their own ``parts``: the model, the inspector, and the sender of replies.
    """

    session_class = WorkerSession
    model: ServerModel

    def __init__(
        self, run: HostedRun[WorkerSession], parts: tuple[ServerModel, Inspector, ReplySender] | None = None
    ) -> None:
        super().__init__(run)
        if parts is None:
            model = ServerModel(run)
            parts = model, Inspector(run, model), ReplySender(run, model)
        self.model, self.inspector, self.replies = parts
        self._askers: deque[WorkerSession] = deque()  # those whose `AskSums` is not answered
        self._summing: tuple[WorkerSession, float] | None = None  # the one that was answered last, and when

    @property
    def may_pause(self) -> bool:
        return not self.model.started.method.gated

    def is_suspect(self, worker: int) -> bool:
        return self.inspector.screen.is_suspect(worker, self.run.sessions)

    # joining and leaving

    def prepare_welcome(self, session: WorkerSession, hello: f.Hello) -> dict[str, Any]:
        admission, method = self.run.admission, self.run.admission.served
        assert isinstance(method, ServerMethod)
        try:
            session.forms = forms(method, admission.fragments(), admission.dtype, admission.description.dtypes)
        except ValueError as error:
            raise Refusal(str(error)) from None
        session.needs_sums = self.run.config.shard[1] > 1 and method.has_sums
        return {"dtypes": list(admission.description.dtypes)}

    def on_join(self, session: WorkerSession) -> None:
        self.send_first_reply(session, partial(self.model.started.join, session.worker))

    def send_first_reply(self, session: WorkerSession, join: Callable[[int | None], Message]) -> None:
        """Send the model to a worker that joins, without what it has already.

        ``join`` adds the worker and returns its reply. It gets the version of the model that the worker has, or None.
        """
        assert session.hello is not None
        model = self.model
        known, session.hello.blocks = session.hello.blocks, []  # the worker has these until it gets its first reply
        held, session.hello.held = session.hello.held, None
        version = held[1] if held and held[0] == model.history else 0 if known == model.first_blocks else None
        session.grant, session.reply_form, session.computed = None, session.forms.first_reply, self.run.computed
        self.replies.send_elapsed()
        self.replies.send(session, join(version), known)

    def on_leave(self, session: WorkerSession, orderly: bool) -> None:
        session.held = None
        self.replies.send_elapsed()
        self.replies.send_all(self.model.started.leave(session.worker))

    def _on_leaving(self, session: WorkerSession, leaving: f.Leaving) -> None:
        """Let a worker go. Raises `Refusal` if it leaves because its gradients are not finite."""
        run, problem = self.run, leaving.diverged
        run.records.add_leases(session, session.take_report())
        if problem:
            if session.failures < 0:
                raise SpoiltRefusal(f"worker {session.worker}: {problem}, most of them for the second time")
            self.inspector.refuse(session, "has computed many gradients in a row that are not finite", is_finite=False)
            raise NotFiniteRefusal(run.records.add_divergence(session, leaving.step, problem, []))
        if leaving.done:
            run.end_loop(session)
        run.send(session, f.MayLeave())
        run.end_session(session, True)

    def try_restart(self, session: WorkerSession, payload: Payload) -> bool:
        """Begin the run again with the weights that a worker's script has loaded before its first step.

        That is done only for worker 0, and only if the run has no gradient yet. All other workers must then join again.
        Either way, the caller must send the worker a new first reply.

        Returns:
            True if the run has begun again, with no worker in the server. False if the weights are ignored.
        """
        run, server, worker = self.run, self.model.started, session.worker
        x = run.model_form.unpack(payload, self.model.device)
        is_first = worker == 0 or 0 not in run.joins
        if not (is_first and run.records.steps.get(worker, 0) == server.version == 0) or torch.equal(x, server.x()):
            return False
        if not finite(x):
            raise Refusal("the weights that the worker's script has set are not finite: check what it loads")
        run.records.log(
            f"worker {worker} has loaded weights before the run's first gradient: the run begins with them", INFO
        )
        for other in list(run.sessions.values()):
            if other is not session:
                run.dismiss(other, f"worker {worker} has loaded weights: join again to begin with them", "lost")
        self.model.begin(x)
        return True

    # frames

    def payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        return _push_form(session, frame).bytes if isinstance(frame, f.Push) else 0

    def unpacking(self, link: Link, push: f.Push) -> tuple[Form, Callable[[Message], Message]] | None:
        session, model = self.run.links.get(link), self.model
        if session is None or not model.exists or model.device or not is_large(self.run.admission.parameters):
            return None
        form = _push_form(session, push)
        return (form, unpacker(self.inspector.unpacker())) if form.is_large else None

    def on_frame(self, session: WorkerSession, frame: f.Frame, payload: Payload) -> None:
        match frame:
            case f.Progress():
                session.report = frame  # it belongs to the next frame
            case f.Push():
                self._on_push(session, frame, payload)
            case f.AskSums():
                session.state = State.WAITING
                self._askers.append(session)
            case f.Sums(values):
                visit, session.held = session.held, None
                assert visit is not None
                session.require(len(values) == len(visit.sums), f"sends {len(values)} sums for {len(visit.sums)}")
                self._serve(session, visit, [t.new_tensor(total) for t, total in zip(visit.sums, values, strict=True)])
            case f.AskHost():
                self.run.send(session, self.run.records.respond(session, frame))
            case f.AskModel() if frame.held is not None:
                self.replies.send_difference(session, *frame.held)
            case f.Model():
                if not self.try_restart(session, payload):
                    self.on_leave(session, True)
                self.on_join(session)
            case f.Leaving():
                self._on_leaving(session, frame)

    def _on_push(self, session: WorkerSession, push: f.Push, payload: Payload) -> None:
        """Check that a worker's message is the one that is due, and serve it, or hold it until its sums are known."""
        server, worker, report = self.model.started, session.worker, session.take_report()
        step, due = self.run.records.steps.get(worker, 0), session.due_gradients
        fewest = 1 if push.leases is None else due or 1  # the last message of a worker that leaves may be shorter
        most = math.inf if due is None else due + server.method.overtime
        report.handed_in &= push.leases is None and server.method.hands_in
        is_empty = self.inspector.may_be_empty(report) and not push.gradients
        if not (is_empty or (push.step == step and fewest <= push.gradients <= most)):
            raise Corrupt(
                f"worker {worker} sends {push.gradients} gradients from its step {push.step} on; expected: "
                f"{due or 'some'} from step {step} on"
            )
        if (message := payload.take_unpacked() if isinstance(payload, Parcel) else None) is None:
            message = _push_form(session, push).unpack(payload, self.model.device)
        if (fragment := server.method.fragment(message)) != push.fragment:
            raise Corrupt(f"worker {worker} announces fragment {push.fragment}, and sends fragment {fragment}")
        session.reply_form = session.forms.reply[fragment]
        visit = Visit(push, message, report, payload.numel())
        if not session.needs_sums:
            self._serve(session, visit)
        elif push.leases is not None:
            session.held, session.state = visit, State.HELD
        else:  # the ranks of a worker leave one after the other, so the totals must be estimated from this part
            self._serve(session, visit, [t * self.run.config.shard[1] for t in self._sums(session, visit)])

    def _serve(self, session: WorkerSession, visit: Visit, totals: Sequence[Tensor] = ()) -> None:
        """Apply a worker's message to the model, record its gradients, and send the replies that are due.

        ``totals`` are the sums over all shards, if the method needs them. Raises `Refusal` or `Corrupt` for a bad
        message, which leaves the model as it was.
        """
        server, inspector, worker, push = self.model.started, self.inspector, session.worker, visit.push
        self._set_lr(session, visit.report)
        lag = server.lag(worker)
        self.replies.send_elapsed()
        try:
            message, extent = inspector.check(session, visit)
            visit = visit._replace(message=message)
            gap, figures = inspector.measure(session, visit)
            # a worker that asks for no more minibatches is leaving, and needs no reply
            replies = (server.hand_in if push.leases is None else server.visit)(worker, message, *totals)
        except NotFinite as error:
            raise inspector.record_not_finite(session, visit, error) from None
        except Malformed as error:
            raise Corrupt(f"worker {worker} sends {error}") from None
        inspector.screen.accept(worker, extent)
        self.model.unmerged_bytes += visit.bytes
        session.lag, session.gap = lag, gap
        inspector.record(session, visit, figures)
        if push.leases is not None:
            session.grant, session.state = self.run.records.answer(session, push.leases), State.WAITING
        self.replies.send_after_visit(session, replies)

    def _set_lr(self, session: WorkerSession, report: f.Progress) -> None:
        """Let the method use the learning rate, or all settings, of the optimizer in a worker's script."""
        try:
            set_numbers(self.model.started, report, self.model.part if report.absent else WHOLE)
        except ValueError as error:
            raise Corrupt(f"worker {session.worker} sends a gradient with {error}") from None

    # sums over several shards

    def _sums(self, session: WorkerSession, visit: Visit) -> tuple[Tensor, ...]:
        """The sums that the method needs for a visit, over this host's part of the model."""
        self._set_lr(session, visit.report)
        return self.model.started.sums(session.worker, visit.message)

    def _answer_askers(self) -> None:
        """Send the next worker its sums, unless the totals of another one are due. These are awaited for one
        time-out."""
        run = self.run
        while self._askers:
            if self._summing is not None and self._summing[0].state == State.SUMMING:
                other, since = self._summing
                if run.now - since <= run.config.timeout:
                    return
                run.records.warn(
                    f"{other.name} has not sent the totals of its sums for {run.now - since:.0f} s: other workers are "
                    "served meanwhile; see the logs of its ranks and of the other servers"
                )
            self._summing, session = None, self._askers.popleft()
            if session.state != State.GONE:
                run.call_guarded(session, partial(self._send_sums, session))

    def _send_sums(self, session: WorkerSession) -> None:
        assert session.held is not None
        session.held = session.held._replace(sums=self._sums(session, session.held))
        session.state, self._summing = State.SUMMING, (session, self.run.now)
        self.run.send(session, f.Sums([float(t) for t in session.held.sums]))

    # time

    @property
    def deadline(self) -> float:
        """When the server's state next changes without a visit, as at the end of a timed round."""
        return math.inf if self.model.server is None else self.run.began + self.model.server.due

    def after_event(self) -> None:
        self.release_waiting()
        self.model.store()

    def release_waiting(self) -> None:
        """Send the replies and the sums that workers wait for, as far as they are due by now."""
        run, server = self.run, self.model.started
        if self.deadline <= run.now:
            # `seconds` may be below `due` by a rounding error
            self.replies.send_all(server.elapse(max(run.seconds, server.due)))
        self._answer_askers()
        if run.config.shard[1] > 1 and server.waiting:
            self.replies.send_all(server.unblock({worker: session.stamp for worker, session in run.sessions.items()}))


class SpoiltRefusal(Refusal):
    """A worker's update is absurd or not finite, and the worker must reload the model."""

    code = "spoilt"


class Inspector:
    """Checks each message before the ``model`` takes it, measures it for the trace, and records it afterwards.

    Its `screen` judges whether an update is absurd, and whose fault that is. The inspector acts on the verdict.
    """

    def __init__(self, run: HostedRun[WorkerSession], model: ServerModel) -> None:
        self._run, self._model = run, model
        self.screen = Screen()

    def may_be_empty(self, report: f.Progress) -> bool:
        """Whether the message that comes with this ``report`` may have no gradient."""
        return report.handed_in  # a further fragment

    def unpacker(self) -> Callable[[Message], Message]:
        """A pure function that turns the next message into what the method serves."""
        return lambda message: message

    def check(self, session: WorkerSession, visit: Visit) -> tuple[Message, Extent]:
        """Return the message to serve, and its extent. Raises `Refusal` if it is absurd, `NotFinite` and `Malformed`.

        A compressed message is not measured. Nor is a part of one, because several servers could not agree on it.
        """
        method = self._model.started.method
        is_measured = self._run.config.shard[1] == 1 and not method.compressed
        lr = USUAL_LR if isinstance(method, GradientServer) else 1.0
        extent = Extent(lr * norm_of(visit.message) if is_measured else math.nan, visit.push.gradients)
        self._refuse_if_absurd(session, extent)
        return visit.message, extent

    def _refuse_if_absurd(self, session: WorkerSession, extent: Extent) -> bool:
        """`refuse` an update of an absurd ``extent``. Returns True if it is absurd, and is to be served all the
        same."""
        is_trained = self._run.records.gradients >= TRAINED
        if not self.screen.is_absurd(
            session.worker, extent, lambda: float(sketch(self._model.started.x()).norm()), is_trained
        ):
            return False
        is_finite = extent.norm < math.inf
        what = "far larger than its usual ones" if is_finite else "not finite"
        self.refuse(session, f"has sent an update that is {what}", is_finite)
        if not is_finite:  # at all workers, in a run that cannot roll back
            raise NotFinite("the length of its update is not finite")
        return True

    def record_not_finite(self, session: WorkerSession, visit: Visit, error: NotFinite) -> Refusal:
        """Record that the minibatches of a visit have failed with this ``error``. Returns the refusal to raise."""
        records, used = self._run.records, visit.report.used
        records.add_failures(session, used)
        return NotFiniteRefusal(records.add_divergence(session, visit.push.step, str(error), used))

    def refuse(self, session: WorkerSession, deed: str, is_finite: bool) -> None:
        """Raise `Refusal` for a worker that has done this ``deed``. Its minibatches go back when its session ends.

        If all workers do the same, a finite update is not refused, and any other one lets the run roll back. Nothing is
        raised if it cannot.
        """
        run = self._run
        worker, text = session.worker, f"{run.dispatcher.name_of(session.worker)} {deed}"
        verdict = self.screen.strike(worker, run.sessions, run.seconds)
        reason = f"training has diverged at all workers: {text}"
        if verdict is Verdict.SHARED and (is_finite or not run.request_rollback(reason)):
            return
        session.is_refused = True
        run.records.trace(Incident(run.seconds, worker, "diverged"))
        if verdict is Verdict.SHARED:
            raise SpoiltRefusal(reason)
        if verdict is Verdict.AGAIN:
            raise SpoiltRefusal(f"{text}, again")
        if verdict is Verdict.OFTEN:
            run.records.sent_away.add(worker)
            text += (
                f". It is sent away, because it has gone wrong {STRIKES} times within an hour, while other workers have "
                "not: test its card and its memory, and turn off any overclocking"
            )
        else:
            text += (
                ". The model has none of that: its minibatches are repeated, and it reloads the model. If that recurs "
                "only there, test its card and its memory"
            )
        run.announce("warning", text)
        raise (Refusal if verdict is Verdict.OFTEN else SpoiltRefusal)(text)

    def measure(self, session: WorkerSession, visit: Visit) -> tuple[float, dict[str, float]]:
        """The gap of a visit and the method's own figures, for the trace; nan and none if it is not measured."""
        if not self._model.is_measured(session):
            return math.nan, {}
        server, gap, point = self._model.started, math.nan, session.point
        if point is not None and is_large(self._run.admission.parameters):
            gap = float((sample(server.x(), GAP_SAMPLE) - point).double().square().mean().sqrt())
        elif point is not None:
            gap = server.gap(point)
        return gap, server.figures(session.worker, visit.message)

    def record(self, session: WorkerSession, visit: Visit, figures: dict[str, float]) -> None:
        """Record a visit that was served, with its gradients and minibatches. ``figures`` are for the trace."""
        records, push, report = self._run.records, visit.push, visit.report
        session.visits, session.stamp, session.last_gradients = session.visits + 1, push.stamp, push.gradients
        session.last_steps = push.gradients or session.last_steps
        first = next(iter(leaves(visit.message)), None)
        first = sample(first, 64) if isinstance(first, Vector) else first
        if push.gradients:
            # else a replay would `push` there
            report.sent = [0] * (push.gradients - (not report.handed_in)) + [visit.bytes]
            records.add_gradients(session, push.step, push.gradients, report, figures, first)
        else:
            records.add_leases(session, report)
        if report.handed_in or not push.gradients:
            name = "handed in" if report.handed_in else "back" if report.is_back else "settled"
            records.trace(Operations(session.worker, session.incarnation, [[name, self._run.seconds]]))


class ReplySender:
    """Sends workers the replies that the method's server has made for them."""

    def __init__(self, run: HostedRun[WorkerSession], model: ServerModel) -> None:
        self._run, self._model = run, model

    def send(self, session: WorkerSession, reply: Message, known: Sequence[int] = ()) -> None:
        """Send a reply at once, with the minibatches that the worker was granted. It is COMPUTING from then on.

        ``known`` are the digests of blocks that the worker has, which are left out: see `Form.pack`.
        """
        run, model, method = self._run, self._model, self._model.started.method
        lengths = vector_lengths(reply) if method.differences else []
        form = session.reply_form.with_lengths(lengths) if lengths else session.reply_form
        payload, session.point = form.pack(reply, known), None
        if isinstance(method, GradientServer) and model.is_measured(session):
            point = method.params(method.init(reply))
            session.point = sample(point, GAP_SAMPLE) if is_large(point.numel()) else point
        session.state, session.due_gradients = State.COMPUTING, self._gradients_after(reply)
        grant, session.grant, session.reply_bytes = session.grant, None, payload.numel()
        step = run.records.steps.get(session.worker, 0)
        model.unmerged_bytes = math.inf
        self._send_outline(session, reply)
        run.send(session, f.Reply(step, model.started.version, grant or Grant(), lengths, model.history), payload)

    def send_all(self, replies: dict[int, Message]) -> None:
        """Send replies, by worker. Those for workers that have just left are dropped."""
        for worker, reply in replies.items():
            if (session := self._run.sessions.get(worker)) is not None:
                self.send(session, reply)

    def send_elapsed(self) -> None:
        """Tell the method's server the time, and send the replies of a round that has ended by then."""
        self.send_all(self._model.started.elapse(self._run.seconds))

    def send_after_visit(self, session: WorkerSession, replies: dict[int, Message]) -> None:
        """Send the ``replies`` that a visit of this ``session`` has released."""
        self.send_all(replies)
        if self._model.started.method.elementwise:
            self._model.lazy_replies += replies.values()

    def send_difference(self, session: WorkerSession, history: tuple[int, int], version: int) -> None:
        """Answer the `AskModel` of a worker that has this ``version``: with the updates since, or else with the
        model."""
        model, server, admission = self._model, self._model.started, self._run.admission
        reply = server.model_since(version if history == model.history else None)
        lengths = vector_lengths(reply)
        form = forms(server.method, admission.fragments(), admission.dtype).first_reply.with_lengths(lengths)
        self._run.send(session, f.Reply(0, server.version, Grant(), lengths, model.history), form.pack(reply))

    def _gradients_after(self, reply: Message) -> int | None:
        """The number of gradients in the message that follows ``reply``; None if this host cannot tell."""
        method = self._run.admission.method
        assert isinstance(method, ServerMethod)
        if type(method).length is ServerMethod.length:
            return method.period // method.fragments
        if self._run.config.shard[1] > 1 or method.differences:  # this reply alone does not tell it
            return None
        return method.length(method.init(_one_parameter(reply)))

    def _send_outline(self, session: WorkerSession, reply: Message) -> None:
        """Send the outline that goes with ``reply``, if the worker keeps a copy of the run and one is due."""
        self._run.send_rough_outline(session)


def _push_form(session: WorkerSession, push: f.Push) -> Form:
    """The form of the message that comes with ``push``. Raises `Corrupt` if the method has no such form."""
    pushes = session.forms.push
    if push.fragment >= len(pushes):
        raise Corrupt(f"worker {session.worker} sends fragment {push.fragment} of a model of {len(pushes)}")
    largest = pushes[push.fragment]
    if not session.forms.has_lengths:
        return largest
    form = largest.with_lengths(push.lengths)
    session.require(form.bytes <= largest.bytes, f"announces a message of {form.bytes:,} bytes")
    return form


def set_numbers(server: ParameterServer, report: f.Progress, part: slice = WHOLE) -> None:
    """Let ``server`` use the optimizer's settings or the learning rates in a worker's ``report``.

    The report then has the learning rates that take effect. ``part`` is what the server has of the worker's model.
    Raises ``ValueError`` if they do not fit the method.
    """
    if report.settings:
        spans = ((max(start, part.start), min(stop, part.stop)) for start, stop in report.absent)
        server.set_settings(report.settings, [(a - part.start, b - part.start) for a, b in spans if a < b])
        return
    if report.scheduled:
        report.lrs, report.scheduled = [lr and lr * server.lr_share for lr in report.lrs], False
    server.set_lr(report.lrs or None)


def vector_lengths(message: Message) -> list[int]:
    """The number of elements in each vector of a ``message``, for `Push.lengths` and `Reply.lengths`."""
    return [len(t) for t in leaves(message) if t.dim()]


def _one_parameter(message: Message) -> Message:
    """The part of ``message`` that belongs to the first parameter of the model."""
    return rebuild(message, [t[:1] if t.dim() else t for t in leaves(message)])
