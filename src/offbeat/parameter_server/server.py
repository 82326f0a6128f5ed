"""The host of a method with a server. It holds the model, and serves the messages of workers one at a time.

A visit is a transaction: the method's handler makes new states, which replace the old ones only if they and the message
are finite. A large model is kept in blocks. Its new states are then checked at once, and computed by the effect `Store`.

A worker is COMPUTING until its message arrives, and WAITING until its reply is sent. Some methods delay replies until
other workers have sent their messages.

If the method needs sums over a model of which this host has a part, a message is HELD. Its worker gets the sums over the
part, and is SUMMING until it sends the totals. Only one worker at a time is, so that the sums are those of the state
that the message meets.
"""

import math
import sys
from collections import deque
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..core.clocked import ClockedMethod, Extent
from ..core.compression import Malformed
from ..core.fragments import Fragments
from ..core.groups import Grouped
from ..core.method import GradientServer, Message, Method, ServerMethod
from ..core.server import Handler, NotFinite, ParameterServer
from ..core.sketch import sketch
from ..core.tree import finite, is_unused, leaves, rebuild, require_tensors
from ..core.values import replaced
from ..kernels import compiler
from ..kernels.vector import Vector, in_blocks, is_large, sample, vectors
from ..kernels.visits import transaction, unpacker
from ..runtime.protocol.accounts.requests import Grant
from ..runtime.protocol.config import RunConfig
from ..runtime.protocol.host import HostMachine, NotFiniteRefusal
from ..runtime.protocol.hosting.admission import Parse, Refusal
from ..runtime.protocol.hosting.sessions import Session, State
from ..runtime.protocol.wire import frames as f
from ..runtime.protocol.wire.events import INFO, Link, Store
from ..runtime.protocol.wire.form import Form
from ..storage.outlines import numbers_of, with_numbers
from ..tensors.parcel import Parcel, Payload, block_digests
from ..trace import Incident, Notice, Operations
from .screen import STRIKES, Screen, Verdict, length_of

GAP_SAMPLE = 1 << 16
"""Parameters of a large model at which the gap is measured."""
TRAINED = 100
"""Gradients after which a model has left its first weights behind: see `Screen.is_absurd`."""
USUAL_RATE = 0.03
"""The learning rate by which a gradient is compared with the model. The real one may be a schedule, or adaptive."""

WHOLE = slice(0, sys.maxsize)


class SpoiltRefusal(Refusal):
    """A worker's update is absurd or not finite, and the worker must reload the model."""

    code = "spoilt"


class VisitForms(NamedTuple):
    """The forms of the messages between a worker and its server."""

    push: list[Form]
    """The form of a worker's message, for each fragment. If messages have lengths, it is the largest one."""
    reply: list[Form]
    """The form of the reply to it. If the method replies with differences, `Reply.lengths` change it."""
    first_reply: Form
    """The form of the first reply, which has the whole model."""
    has_lengths: bool = False
    """Whether the vectors of a worker's message may have any lengths, which `Push.lengths` announces."""

    @property
    def bytes(self) -> tuple[int, int]:
        """The sizes of the server's largest reply and of the worker's largest message."""
        return self.first_reply.bytes, max(form.bytes for form in self.push)


class Visit(NamedTuple):
    """A message that has arrived."""

    push: f.Push
    message: Message
    report: f.Progress
    bytes: int
    sums: tuple[Tensor, ...] = ()  # over this host's part, once its worker has got them


@dataclass(eq=False, repr=False)
class WorkerSession(Session):
    """A worker of a server."""

    forms: VisitForms = field(init=False)  # from its `Welcome` on
    reply_form: Form = field(init=False)  # the form of the next reply
    grant: Grant | None = None  # minibatches that are sent with the next reply
    point: Tensor | None = None  # the point [d] of its next gradient, if the server knows it
    length: int | None = None  # the number of gradients that its next message must have, if the server knows it
    last_length: int = 0  # the number of gradients in its last message, as an estimate where `length` is unknown
    last_steps: int = 0  # the number of gradients in its last message that had any
    is_refused: bool = False  # whether it ends because of a bad update
    needs_sums: bool = False  # whether its messages are served with sums over the parts of several servers
    held: Visit | None = None  # the message that waits for these
    visits: int = 0
    reply_bytes: int = 0  # of its last reply
    replied_at: float = 0.0  # when that was sent
    computed: float = 0.0  # `HostMachine.computed` at its last message, or when it joined
    stamp: int = -1  # `Push.stamp` of its last message; -1: it has sent none

    @property
    def undelivered(self) -> int:
        return self.length or self.last_length or 1


def forms(method: ServerMethod, fragments: Fragments, dtype: torch.dtype, weights: Sequence[str] = ()) -> VisitForms:
    """The forms of the messages of ``method`` for a model of these ``fragments``, whose vector has ``dtype``.

    ``weights`` are the dtypes of its tensors. If all are bfloat16, so are the vectors on the wire.

    Raises ``ValueError`` if a message, or a state of the server, contains anything else than tensors.
    """
    x = torch.zeros(3, dtype=dtype)  # the structure of a message does not depend on the size of the model
    method = method.for_probe(3)
    reply = ParameterServer.start(method, x).join(0)
    w = method.init(reply)
    push = method.push(method.local(w, torch.zeros_like(method.params(w))))
    require_tensors(push, f"{type(method).__name__}: msg")

    def scaled(message: Message, size: int, in_chunks: bool = False) -> Form:
        """The form of ``message`` if its vectors had ``size`` elements."""
        sizes = [torch.empty(size if t.dim() else (), dtype=t.dtype, device="meta") for t in leaves(message)]
        return Form(rebuild(message, sizes), set(weights) == {str(torch.bfloat16)}, in_chunks)

    sizes, has_lengths = fragments.sizes, isinstance(method, ClockedMethod)
    pushes = [scaled(push, size if has_lengths else method.packed(size), is_large(size)) for size in sizes]
    if method.differences:
        lengths = [sum(sizes) if len(t) else 0 for t in leaves(reply) if t.dim()]
        whole = replace(Form.of(reply).with_lengths(lengths), in_chunks=False)
        return VisitForms(pushes, [whole] * len(sizes), whole, has_lengths)
    return VisitForms(pushes, [scaled(reply, size) for size in sizes], scaled(reply, sum(sizes)), has_lengths)


class ServerMachine(HostMachine[WorkerSession]):
    """The host of a method with a server."""

    kind = ServerMethod

    def __init__(self, config: RunConfig, parse: Parse, now: float, epoch: int = 0, resumed: bool = False) -> None:
        super().__init__(config, parse, now, epoch, resumed)
        self.device = torch.device(self.config.device)
        self.server: ParameterServer | None = None
        self.handler: Callable[[ServerMethod], Handler] = transaction
        """Makes the function that serves messages, from the run's method: see `ParameterServer.handler`."""
        self._replies: list[Message] = []  # that follow from the visit of this event
        self._kept = 0.0
        """Bytes of the messages since the last `Store`; infinite after a reply. While workers wait for the end of a round,
        short messages are kept, and then merged in one pass."""
        self._askers: deque[WorkerSession] = deque()  # those whose `AskSums` is not answered
        self._summing: tuple[WorkerSession, float] | None = None  # the one that was answered last, and when
        self._history = epoch, 0  # see `Reply.history`
        self._first_blocks: list[int] | None = None  # the digests of version 0, if the method has a use for them
        self.screen = Screen()
        self.records.is_suspect = lambda worker: self.screen.is_suspect(worker, self.sessions)

    @property
    def _vector_device(self) -> torch.device | None:
        """Where the vectors of the states are; None: in main memory, and in blocks if they are large."""
        return None if self.device.type == "cpu" else self.device

    @property
    def state_bytes(self) -> int:
        states = () if self.server is None else (self.server.state, self.server.own)
        return sum(t.nbytes for t in leaves(states) if not is_unused(t))

    @property
    def staging_bytes(self) -> int:
        """Bytes of messages and replies that may be under way at once: two that have the whole model, or as many
        fragments as make one model."""
        method = self.admission.method
        return self.model_form.bytes * (1 if isinstance(method, ServerMethod) and method.fragments > 1 else 2)

    def _placed(self, tree: Any) -> Any:
        """``tree``, with its tensors where the states are."""
        if self._vector_device is None:
            return in_blocks(tree)
        return rebuild(tree, [t.to(self.device) for t in leaves(tree)])

    @property
    def running(self) -> bool:
        return self.server is not None

    @property
    def may_pause(self) -> bool:
        return not self.started.method.gated

    @property
    def started(self) -> ParameterServer:
        """The `server` of a run that has begun."""
        assert self.server is not None
        return self.server

    def x(self) -> Tensor:
        return self.started.x().cpu()

    def _begin_run(self, x: Tensor) -> None:
        self.server = ParameterServer.start(self._for_part(), self._placed(x), self.handler)
        self._history = self._history[0], self._history[1] + 1
        self.first_model = x.clone() if self.admission.automatic and not is_large(len(x)) else None
        self._prepare_kernels()
        self._first_blocks = block_digests(x, always=True) if self.server.method.differences else None

    @property
    def _part(self) -> slice:
        """Where this host's parameters are in a worker's model, if that has one fragment."""
        return self.admission.model_fragments().slices(*self.config.shard)[0] if self.admission.whole else WHOLE

    def _for_part(self) -> ServerMethod:
        """The method that serves this host's part of the model."""
        admission, method = self.admission, self.admission.served
        assert isinstance(method, ServerMethod)
        if admission.whole:
            part = self._part
            method = replaced(method, Grouped, lambda rule: rule.part(part.start, part.stop))
        return method.with_fragments(admission.fragments())

    def _new_session(self, link: Link, is_local: bool) -> WorkerSession:
        return WorkerSession(link, is_local, self.now)

    def _prepare_welcome(self, session: WorkerSession, hello: f.Hello) -> dict[str, Any]:
        method, admission = self.admission.served, self.admission
        assert isinstance(method, ServerMethod)
        try:
            session.forms = forms(method, admission.fragments(), admission.dtype, admission.description.dtypes)
        except ValueError as error:
            raise Refusal(str(error)) from None
        session.needs_sums = self.config.shard[1] > 1 and method.has_sums
        return {"dtypes": list(admission.description.dtypes)}

    def _on_join(self, session: WorkerSession) -> None:
        assert session.hello is not None
        known, session.hello.blocks = session.hello.blocks, []  # the worker has these until it gets its first reply
        held, session.hello.held = session.hello.held, None
        version = held[1] if held and held[0] == self._history else 0 if known == self._first_blocks else None
        session.grant, session.reply_form, session.computed = None, session.forms.first_reply, self.computed
        self._send_replies(self.started.elapse(self.seconds))
        self._send_reply(session, self._first_reply(session, version), known)

    def _first_reply(self, session: WorkerSession, version: int | None) -> Message:
        """Add a worker that has this ``version`` of the model, or None, to the server. Returns its first reply."""
        return self.started.join(session.worker, version)

    def _on_leave(self, session: WorkerSession, orderly: bool) -> None:
        session.held = None
        self._send_replies(self.started.elapse(self.seconds))
        self._send_replies(self.started.leave(session.worker))

    def _payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        return self._push_form(session, frame).bytes if isinstance(frame, f.Push) else 0

    def _push_form(self, session: WorkerSession, push: f.Push) -> Form:
        """The form of the message that comes with ``push``. Raises `Corrupt` if the method has no such form."""
        pushes = session.forms.push
        if push.fragment >= len(pushes):
            raise f.Corrupt(f"worker {session.worker} sends fragment {push.fragment} of a model of {len(pushes)}")
        largest = pushes[push.fragment]
        if not session.forms.has_lengths:
            return largest
        form = largest.with_lengths(push.lengths)
        session.require(form.bytes <= largest.bytes, f"announces a message of {form.bytes:,} bytes")
        return form

    def unpacking(self, link: Link, push: f.Push) -> tuple[Form, Callable[[Message], Message]] | None:
        """The form of the message that follows ``push``, which is admitted, and its `visits.unpacker`. None if it is not
        worth a thread."""
        session = self.links.get(link)
        if session is None or self.server is None or self._vector_device or not is_large(self.admission.parameters):
            return None
        form = self._push_form(session, push)
        return (form, unpacker(self._unpacker())) if form.is_large else None

    def _unpacker(self) -> Callable[[Message], Message]:
        """A pure function that turns the next message into what the method serves."""
        return lambda message: message

    def _on_ask_model(self, session: WorkerSession, ask: f.AskModel) -> None:
        server = self.started
        if ask.held is None or not server.method.differences:
            super()._on_ask_model(session, ask)
            return
        history, version = ask.held
        reply = server.model_since(version if history == self._history else None)
        lengths, admission = vector_lengths(reply), self.admission
        form = forms(server.method, admission.fragments(), admission.dtype).first_reply.with_lengths(lengths)
        self._send(session, f.Reply(0, server.version, Grant(), lengths, self._history), form.pack(reply))

    def _on_worker_frame(self, session: WorkerSession, frame: f.Frame, payload: Payload) -> None:
        match frame:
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
                self._send(session, self._respond(session, frame))
            case f.Model():
                self._on_loaded_weights(session, self.model_form.unpack(payload, self._vector_device))
            case f.Leaving(diverged=problem, step=step) if problem:
                self.records.add_leases(session, session.take_report())
                if session.failures < 0:
                    raise SpoiltRefusal(f"worker {session.worker}: {problem}, most of them for the second time")
                self._refuse(session, "has computed many gradients in a row that are not finite", is_finite=False)
                raise NotFiniteRefusal(self.records.add_divergence(session, step, problem, []))
            case f.Leaving(done):
                self.records.add_leases(session, session.take_report())
                if done:
                    self._on_loop_end(session)
                self._send(session, f.MayLeave())
                self._end_session(session, True)

    def _respond(self, session: WorkerSession, frame: f.AskHost) -> f.HostAnswer:
        return self.records.respond(session, frame)

    def _on_loaded_weights(self, session: WorkerSession, x: Tensor) -> None:
        """Handle weights ``x`` [d] that a worker's script has loaded before its first step.

        If that is worker 0, and the run has no gradient yet, it begins again with these weights, and all other workers
        must join again. Otherwise the weights are ignored. In both cases the worker gets a new first reply.
        """
        server, worker = self.started, session.worker
        is_first = worker == 0 or 0 not in self.joins
        if is_first and self.records.steps.get(worker, 0) == server.version == 0 and not torch.equal(x, server.x()):
            if not finite(x):
                raise Refusal("the weights that the worker's script has set are not finite: check what it loads")
            self.records.log(
                f"worker {worker} has loaded weights before the run's first gradient: the run begins with them",
                INFO,
            )
            for other in list(self.sessions.values()):
                if other is not session:
                    self._dismiss(other, f"worker {worker} has loaded weights: join again to begin with them", "lost")
            self._begin_run(x)
        else:
            self._on_leave(session, True)
        self._on_join(session)

    def _on_push(self, session: WorkerSession, push: f.Push, payload: Payload) -> None:
        """Check a worker's message, and serve it or hold it until its sums are known."""
        server, worker, report = self.started, session.worker, session.take_report()
        step, length = self.records.steps.get(worker, 0), session.length
        fewest = 1 if push.leases is None else length or 1  # the last message of a worker that leaves may be shorter
        most = math.inf if length is None else length + server.method.overtime
        report.handed_in &= push.leases is None and server.method.hands_in
        is_empty = self._may_be_empty(report) and not push.gradients
        if not (is_empty or (push.step == step and fewest <= push.gradients <= most)):
            raise f.Corrupt(
                f"worker {worker} sends {push.gradients} gradients from its step {push.step} on; expected: "
                f"{length or 'some'} from step {step} on"
            )
        if (message := payload.take_unpacked() if isinstance(payload, Parcel) else None) is None:
            message = self._push_form(session, push).unpack(payload, self._vector_device)
        if (fragment := server.method.fragment(message)) != push.fragment:
            raise f.Corrupt(f"worker {worker} announces fragment {push.fragment}, and sends fragment {fragment}")
        session.reply_form = session.forms.reply[fragment]
        visit = Visit(push, message, report, payload.numel())
        if not session.needs_sums:
            self._serve(session, visit)
        elif push.leases is not None:
            session.held, session.state = visit, State.HELD
        else:  # the ranks of a worker leave one after the other, so the totals must be estimated from this part
            self._serve(session, visit, [t * self.config.shard[1] for t in self._sums(session, visit)])

    def _may_be_empty(self, report: f.Progress) -> bool:
        """Whether the message of this ``report`` needs no gradient."""
        return report.handed_in  # a further fragment

    def _set_rate(self, session: WorkerSession, report: f.Progress) -> None:
        try:
            set_numbers(self.started, report, self._part if report.absent else WHOLE)
        except ValueError as error:
            raise f.Corrupt(f"worker {session.worker} sends a gradient with {error}") from None

    def _sums(self, session: WorkerSession, visit: Visit) -> tuple[Tensor, ...]:
        self._set_rate(session, visit.report)
        return self.started.sums(session.worker, visit.message)

    def _answer_askers(self) -> None:
        """Send the next worker its sums, unless the totals of another one are due. These are awaited for one time-out."""
        while self._askers:
            if self._summing is not None and self._summing[0].state == State.SUMMING:
                other, since = self._summing
                if self.now - since <= self.config.timeout:
                    return
                self.records.warn(
                    f"{other.name} has not sent the totals of its sums for {self.now - since:.0f} s: other workers are "
                    "served meanwhile; see the logs of its ranks and of the other servers"
                )
            self._summing, session = None, self._askers.popleft()
            if session.state != State.GONE:
                self._guarded(session, partial(self._send_sums, session))

    def _send_sums(self, session: WorkerSession) -> None:
        assert session.held is not None
        session.held = session.held._replace(sums=self._sums(session, session.held))
        session.state, self._summing = State.SUMMING, (session, self.now)
        self._send(session, f.Sums([float(t) for t in session.held.sums]))

    def _serve(self, session: WorkerSession, visit: Visit, totals: Sequence[Tensor] = ()) -> None:
        """Serve a worker's message, record its gradients, and send the replies that are due."""
        server, worker, push = self.started, session.worker, visit.push
        self._set_rate(session, visit.report)
        lag = server.lag(worker)
        self._send_replies(server.elapse(self.seconds))
        try:
            message, extent = self._screened(session, visit)
            visit = visit._replace(message=message)
            gap, figures = self._measure(session, visit)
            replies = (server.hand_in if push.leases is None else server.visit)(worker, message, *totals)
        except NotFinite as error:
            raise self._not_finite(session, visit, error) from None
        except Malformed as error:
            raise f.Corrupt(f"worker {worker} sends {error}") from None
        self.screen.accept(worker, extent)
        self._kept += visit.bytes
        session.lag, session.gap = lag, gap
        self._record(session, visit, figures)
        if push.leases is not None:
            session.grant, session.state = self.records.answer(session, push.leases), State.WAITING
        self._send_replies(replies)
        if server.method.elementwise:  # until it is computed, a reply refers to several vectors of the state
            self._replies += replies.values()

    def _record(self, session: WorkerSession, visit: Visit, figures: dict[str, float]) -> None:
        """Record a visit that was served, with its gradients and minibatches. ``figures`` are for the trace."""
        push, report = visit.push, visit.report
        session.visits, session.stamp, session.last_length = session.visits + 1, push.stamp, push.gradients
        session.last_steps = push.gradients or session.last_steps
        first = next(iter(leaves(visit.message)), None)
        first = sample(first, 64) if isinstance(first, Vector) else first
        if push.gradients:
            # else a replay would `push` there
            report.sent = [0] * (push.gradients - (not report.handed_in)) + [visit.bytes]
            self.records.add_gradients(session, push.step, push.gradients, report, figures, first)
        else:
            self.records.add_leases(session, report)
        if report.handed_in or not push.gradients:
            name = "handed in" if report.handed_in else "back" if report.is_back else "settled"
            self.records.trace(Operations(session.worker, session.incarnation, [[name, self.seconds]]))

    def _screened(self, session: WorkerSession, visit: Visit) -> tuple[Message, Extent]:
        """The message to serve, and its extent. Raises `Refusal` if it is absurd, and `Malformed`.

        A compressed message is not measured. Nor is a part of one, because several servers could not agree on it.
        """
        method = self.started.method
        is_measured = self.config.shard[1] == 1 and not method.compressed
        rate = USUAL_RATE if isinstance(method, GradientServer) else 1.0
        extent = Extent(rate * length_of(visit.message) if is_measured else math.nan, visit.push.gradients)
        self._refuse_if_absurd(session, extent)
        return visit.message, extent

    def _refuse_if_absurd(self, session: WorkerSession, extent: Extent) -> bool:
        """`_refuse` an update of an absurd ``extent``. Returns True if it is absurd, and is to be served all the same."""
        is_trained = self.gradients >= TRAINED
        if not self.screen.is_absurd(
            session.worker, extent, lambda: float(sketch(self.started.x()).norm()), is_trained
        ):
            return False
        is_finite = extent.length < math.inf
        what = "far larger than its usual ones" if is_finite else "not finite"
        self._refuse(session, f"has sent an update that is {what}", is_finite)
        if not is_finite:  # at all workers, in a run that cannot roll back
            raise NotFinite("the length of its update is not finite")
        return True

    def _not_finite(self, session: WorkerSession, visit: Visit, error: NotFinite) -> Refusal:
        """Record that the minibatches of a visit have failed with this ``error``. Returns the refusal to raise."""
        used = visit.report.used
        self.records.add_failures(session, used)
        return NotFiniteRefusal(self.records.add_divergence(session, visit.push.step, str(error), used))

    def _refuse(self, session: WorkerSession, deed: str, is_finite: bool) -> None:
        """Raise `Refusal` for a worker that has done this ``deed``. Its minibatches go back when its session ends.

        If all workers do the same, a finite update is not refused, and any other one lets the run roll back. Nothing is
        raised if it cannot.
        """
        worker, text = session.worker, f"{self.dispatcher.name_of(session.worker)} {deed}"
        verdict = self.screen.strike(worker, self.sessions, self.seconds)
        reason = f"training has diverged at all workers: {text}"
        if verdict is Verdict.SHARED and (is_finite or not self._retreat(reason)):
            return
        session.is_refused = True
        self.records.trace(Incident(self.seconds, worker, "diverged"))
        if verdict is Verdict.SHARED:
            raise SpoiltRefusal(reason)
        if verdict is Verdict.AGAIN:
            raise SpoiltRefusal(f"{text}, again")
        if verdict is Verdict.OFTEN:
            self.records.sent_away.add(worker)
            text += (
                f". It is sent away, because it has gone wrong {STRIKES} times within an hour, while other workers have "
                "not: test its card and its memory, and turn off any overclocking"
            )
        else:
            text += (
                ". The model has none of that: its minibatches are repeated, and it reloads the model. If that recurs "
                "only there, test its card and its memory"
            )
        self.records.announce(Notice(self.seconds, self.gradients, "warning", text))
        raise (Refusal if verdict is Verdict.OFTEN else SpoiltRefusal)(text)

    @property
    def expects_messages(self) -> bool:
        """Whether workers that train in timed rounds may send their messages soon: no round has just ended."""
        return False

    @property
    def deadline(self) -> float:
        return min(super().deadline, self._due)

    @property
    def _due(self) -> float:
        """When the server's state next changes without a visit."""
        return math.inf if self.server is None else self.began + self.server.due

    @property
    def _collects(self) -> bool:
        """Whether nobody needs the model at present, so that short messages can be kept: see `_kept`."""
        return bool(self.started.waiting)

    def _after_event(self) -> None:
        server, replies, self._replies = self.server, self._replies, []
        if server is None:
            return
        if self._due <= self.now:
            # `seconds` may be below `due` by a rounding error
            self._send_replies(server.elapse(max(self.seconds, server.due)))
        self._answer_askers()
        if self.config.shard[1] > 1 and server.waiting:
            self._send_replies(server.unblock({worker: session.stamp for worker, session in self.sessions.items()}))
        is_short = self._kept < self.admission.parameters * self.admission.dtype.itemsize / 2
        is_collecting = self._collects and is_short and server.method.compressed
        if is_large(self.admission.parameters) and not is_collecting:
            waiting, self._kept = [reply for _, reply in server.waiting.values()], 0.0
            states = vectors((server.state, server.own, waiting, replies))
            if due := [v for v in states if v.depth and not v.is_deferred]:
                self._emit(Store(due))

    def _send_replies(self, replies: dict[int, Message]) -> None:
        """Send replies, by worker. Those for workers that have just left are dropped."""
        for worker, reply in replies.items():
            if (session := self.sessions.get(worker)) is not None:
                self._send_reply(session, reply)

    def _is_measured(self, session: WorkerSession) -> bool:
        """Whether the next visit is measured: each one for a small model, every tenth for a large one."""
        return self.admission.parameters <= 100_000 or not session.visits % 10

    def _measure(self, session: WorkerSession, visit: Visit) -> tuple[float, dict[str, float]]:
        """The gap, and the method's own figures, for the trace; nan and none if this visit is not measured."""
        if not self._is_measured(session):
            return math.nan, {}
        gap, point = math.nan, session.point
        if point is not None and is_large(self.admission.parameters):
            gap = float((sample(self.started.x(), GAP_SAMPLE) - point).double().square().mean().sqrt())
        elif point is not None:
            gap = self.started.gap(point)
        return gap, self.started.figures(session.worker, visit.message)

    def _send_reply(self, session: WorkerSession, reply: Message, known: Sequence[int] = ()) -> None:
        """``known``: see `Form.pack`."""
        method, server = self.started.method, self.started
        lengths = vector_lengths(reply) if method.differences else []
        form = session.reply_form.with_lengths(lengths) if lengths else session.reply_form
        payload, session.point = form.pack(reply, known), None
        if isinstance(method, GradientServer) and self._is_measured(session):
            point = method.params(method.init(reply))
            session.point = sample(point, GAP_SAMPLE) if is_large(point.numel()) else point
        session.state, session.length, session.reply_bytes = State.COMPUTING, self._next_length(reply), payload.numel()
        grant, session.grant, session.replied_at = session.grant, None, self.now
        step = self.records.steps.get(session.worker, 0)
        self._kept = math.inf
        self._outline_before(session, reply)
        self._send(session, f.Reply(step, server.version, grant or Grant(), lengths, self._history), payload)

    def _next_length(self, reply: Message) -> int | None:
        """The number of gradients in the message that follows ``reply``; None if this host cannot tell."""
        method = self.admission.method
        assert isinstance(method, ServerMethod)
        if type(method).length is ServerMethod.length:
            return method.period // method.fragments
        if self.config.shard[1] > 1 or method.differences:  # this reply alone does not tell it
            return None
        return method.length(method.init(_one_parameter(reply)))

    def _outline_before(self, session: WorkerSession, reply: Message) -> None:
        """Send the outline that goes with ``reply``, if the worker keeps a copy of the run and one is due."""
        self._send_rough_outline(session)

    def content(self) -> Callable[[], dict[str, Any]]:
        copies = [copy(self.started)]
        copies[0].own, copies[0].seconds = dict(self.started.own), self.seconds

        def content() -> dict[str, Any]:
            """The state as if all workers had left: none is joined when the run resumes."""
            server = copies.pop()  # so that only the result keeps the old state alive
            state = tree_map_only(Tensor, _to_save, self._saved(server.state_without_workers()))
            return {"version": server.version, "state": state, "members": list(server.own)}

        return content

    def _saved(self, state: Any) -> Any:
        """What a snapshot has of the method's shared ``state``."""
        return leaves(state)

    def _numbers(self, state: Any) -> Any:
        """What an outline has of it."""
        return numbers_of(leaves(state))

    def outline(self) -> dict[str, Any]:
        numbers = self._numbers(self.started.state_without_workers())
        return super().outline() | {"version": self.started.version, "numbers": numbers}

    def restore(self, method: Method, content: dict[str, Any]) -> list[int]:
        method = self._for_part()
        self.server = ParameterServer(method, self._restored(method, content), content["version"], self.handler)
        self._prepare_kernels()
        return [] if "numbers" in content else list(content["members"])  # a guest's copy has none

    def _restored(self, method: ServerMethod, content: dict[str, Any]) -> Any:
        """The shared state in a snapshot's ``content``."""
        if "numbers" in content:  # a guest's copy
            first = ParameterServer.start(method, self._placed(content["x"])).state
            return rebuild(first, with_numbers(leaves(first), content["numbers"]))
        structure = method.for_probe(3).init_server(torch.zeros(3, dtype=self.admission.dtype))
        # the dtypes differ only if the snapshot has a state in half precision
        tensors = [t.to(like.dtype) for t, like in zip(content["state"], leaves(structure), strict=True)]
        return self._placed(rebuild(structure, tensors))

    def _prepare_kernels(self) -> None:
        if is_large(self.admission.parameters) and self._vector_device is None:
            compiler.prepare(with_codecs=True)


def _to_save(t: Tensor) -> Tensor:
    return t.alias() if isinstance(t, Vector) else t.cpu()


def set_numbers(server: ParameterServer, report: f.Progress, part: slice = WHOLE) -> None:
    """Let ``server`` use the settings or the rate of a worker's script. The report then has the rates that take effect.

    ``part`` is what the server has of the worker's model. Raises ``ValueError`` if they do not fit the method.
    """
    if report.settings:
        spans = ((max(start, part.start), min(stop, part.stop)) for start, stop in report.absent)
        server.set_settings(report.settings, [(a - part.start, b - part.start) for a, b in spans if a < b])
        return
    if report.scheduled:
        report.rates, report.scheduled = [lr and lr * server.rate_share for lr in report.rates], False
    server.set_rate(report.rates or None)


def vector_lengths(message: Message) -> list[int]:
    """See `Push.lengths` and `Reply.lengths`."""
    return [len(t) for t in leaves(message) if t.dim()]


def _one_parameter(message: Message) -> Message:
    """The part of ``message`` that belongs to the first parameter of the model."""
    return rebuild(message, [t[:1] if t.dim() else t for t in leaves(message)])
