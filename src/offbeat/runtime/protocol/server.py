"""The host of a method with a server. It holds the model, and serves the messages of workers one at a time.

A visit is a transaction: the method's handler makes new states, which replace the old ones only if they and the message
are finite.

A worker is COMPUTING until its message arrives, and WAITING until its reply is sent. Some methods delay replies until
other workers have sent their messages.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import copy
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.fragments import Fragments
from ...core.method import GradientServer, Message, ServerMethod
from ...core.server import Handler, NotFinite, ParameterServer, transaction
from ...core.tree import finite, leaves, rebuild, require_tensors
from . import frames as f
from .admission import Refusal
from .events import INFO, Link, ShareMemory
from .host import HostMachine, NotFiniteRefusal
from .leases import Grant
from .sessions import State, WorkerSession
from .wire import Form


class VisitForms(NamedTuple):
    """The forms of the messages between a worker and its server."""

    push: list[Form]
    """The form of a worker's message, for each fragment."""
    reply: list[Form]
    """The form of the reply to it."""
    first_reply: Form
    """The form of the first reply, which has the whole model."""

    @property
    def bytes(self) -> tuple[int, int]:
        """The sizes of the server's largest reply and of the worker's largest message."""
        return self.first_reply.bytes, max(form.bytes for form in self.push)


def forms(method: ServerMethod, fragments: Fragments, dtype: torch.dtype) -> VisitForms:
    """The forms of the messages of ``method`` for a model of these ``fragments``.

    Raises ``ValueError`` if a message, or a state of the server, contains anything else than tensors.
    """
    x = torch.zeros(3, dtype=dtype)  # the structure of a message does not depend on the size of the model
    method = method.for_probe(3)
    reply = ParameterServer.start(method, x).join(0)
    w = method.init(reply)
    push = method.push(method.local(w, torch.zeros_like(method.params(w))))
    require_tensors(push, f"{type(method).__name__}: msg")

    def scaled(message: Message, size: int) -> Form:
        """The form of ``message`` if its vectors had ``size`` elements."""
        sizes = [torch.empty(size if t.dim() else (), dtype=t.dtype, device="meta") for t in leaves(message)]
        return Form(rebuild(message, sizes))

    sizes = fragments.sizes
    pushes = [scaled(push, method.packed(size)) for size in sizes]
    return VisitForms(pushes, [scaled(reply, size) for size in sizes], scaled(reply, sum(sizes)))


class ServerMachine(HostMachine):
    """The host of a method with a server.

    A driver may set `handler` and `payload_buffer` for faster visits.
    """

    kind = ServerMethod

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.device = torch.device(self.config.device)
        self.server: ParameterServer | None = None
        self.handler: Callable[[ServerMethod], Handler] = transaction
        """Makes the function that serves messages, from the run's method: see `ParameterServer.handler`."""
        self.payload_buffer: Callable[[Link, int], Tensor | None] = lambda link, length: None
        """Returns memory into which the next payload for a connection may be written, which saves a copy, or None."""
        self._visitor = -1  # the worker whose message the handler serves

    @property
    def running(self) -> bool:
        return self.server is not None

    def x(self) -> Tensor:
        assert self.server is not None
        return self.server.x().cpu()

    def _begin_run(self, x: Tensor) -> None:
        method = self.admission.method
        assert isinstance(method, ServerMethod)
        method = method.with_fragments(self.admission.fragments())
        self.server = ParameterServer.start(method, x.to(self.device), self.handler)

    def _new_session(self, link: Link, is_local: bool) -> WorkerSession:
        return WorkerSession(link, is_local, self.now)

    def _prepare_welcome(self, session: WorkerSession, hello: f.Hello) -> dict[str, Any]:
        method, admission = self.admission.method, self.admission
        assert isinstance(method, ServerMethod)
        try:
            session.forms = forms(method, admission.fragments(), admission.dtype)
        except ValueError as error:
            raise Refusal(str(error)) from None
        if self.config.transport != "tcp" and session.is_local:
            model = self.model_form.bytes
            down, up = session.forms.bytes
            sizes = max(down, model), max(up, model)
            self._effects.append(ShareMemory(session.link, sizes, 1))
        return {}

    def _on_join(self, session: WorkerSession) -> None:
        assert self.server is not None
        session.grant, session.reply_form = None, session.forms.first_reply
        self._send_replies(self.server.elapse(self.seconds))
        self._send_reply(session, self.server.join(session.worker))

    def _on_leave(self, session: WorkerSession, orderly: bool) -> None:
        assert self.server is not None
        self._send_replies(self.server.elapse(self.seconds))
        self._send_replies(self.server.leave(session.worker))

    def _payload_size(self, session: WorkerSession, frame: f.Frame) -> int:
        if not isinstance(frame, f.Push):
            return 0
        pushes: list[Form] = session.forms.push
        if frame.fragment >= len(pushes):
            raise f.Corrupt(f"worker {session.worker} sends fragment {frame.fragment} of a model of {len(pushes)}")
        return pushes[frame.fragment].bytes

    def _on_worker_frame(self, session: WorkerSession, frame: f.Frame, payload: Tensor) -> None:
        match frame:
            case f.Push():
                self._on_push(session, frame, payload)
            case f.AskLeases(request):
                self._send(session, f.LeaseAnswer(self._grant_leases(session, request)))
            case f.AskModel():
                if session.point is not None:
                    session.point = session.point.clone()  # it may be in the memory that the answer overwrites
                self._send(session, f.Model(), self.model_form.pack(self.x()))
            case f.Model():
                self._on_loaded_weights(session, self.model_form.unpack(payload, self.device))
            case f.Leaving(done):
                if done:
                    self._on_loop_end(session)
                    self._send(session, f.MayLeave())
                self._record_leases(session, session.take_report())
                self._end_session(session, True)

    def _on_loaded_weights(self, session: WorkerSession, x: Tensor) -> None:
        """Handle weights ``x`` [d] that a worker's script has loaded before its first step.

        If the run has no gradient yet, it begins again with these weights, and all other workers must join again.
        Otherwise the weights are ignored. In both cases the worker gets a new first reply.
        """
        server, worker = self.server, session.worker
        assert server is not None
        if self.steps.get(worker, 0) == server.version == 0 and not torch.equal(x, server.x()):
            if not finite(x):
                raise Refusal("the weights that the worker's script has set are not finite: look at what it loads")
            self._log(
                f"worker {worker} has loaded weights before the run's first gradient: the run begins with them",
                INFO,
            )
            for other in list(self.sessions.values()):
                if other is not session:
                    self._dismiss(other, f"worker {worker} has loaded weights: join again to begin with them", "lost")
            self._begin_run(x.clone())
        else:
            self._on_leave(session, True)
        self._on_join(session)

    def _on_push(self, session: WorkerSession, push: f.Push, payload: Tensor) -> None:
        """Serve a worker's message, record its gradients, and send the replies that are due."""
        server, worker, report = self.server, session.worker, session.take_report()
        assert server is not None
        step, length = self.steps.get(worker, 0), session.length
        fewest = 1 if push.leases is None else length or 1  # the last message of a worker that leaves may be shorter
        valid = length is None or fewest <= push.gradients <= length + server.method.overtime
        if push.step != step or not valid:
            raise f.Corrupt(
                f"worker {worker} sends {push.gradients} gradients from its step {push.step} on; expected: "
                f"{length or 'some'} from step {step} on"
            )
        message = session.forms.push[push.fragment].unpack(payload, self.device)
        if (fragment := server.method.fragment(message)) != push.fragment:
            raise f.Corrupt(f"worker {worker} announces fragment {push.fragment}, and sends fragment {fragment}")
        session.reply_form = session.forms.reply[fragment]
        try:
            server.set_rate(report.rates or None)
        except ValueError as error:
            raise f.Corrupt(f"worker {worker} sends a gradient with {error}") from None
        lag = server.lag(worker)
        gap, extra = self._measure(session, message)
        self._send_replies(server.elapse(self.seconds))
        self._visitor = worker
        try:
            replies = server.visit(worker, message)
        except NotFinite as error:
            self._record_failures(session, report.used)
            raise NotFiniteRefusal(self._record_divergence(session, push.step, str(error), report.used)) from None
        session.visits += 1
        session.lag, session.gap = lag, gap
        first = next(iter(leaves(message)), None)
        report.sent = [0] * (push.gradients - 1) + [payload.numel()]
        self._record_gradients(session, push.step, push.gradients, report, extra, first)
        if push.leases is None:  # the worker leaves, and expects no reply
            replies.pop(worker, None)
        else:
            session.grant, session.state = self._grant_leases(session, push.leases), State.WAITING
        self._send_replies(replies)

    @property
    def deadline(self) -> float:
        return min(super().deadline, self._due)

    @property
    def _due(self) -> float:
        """When the server's state next changes without a visit."""
        return math.inf if self.server is None else self.began + self.server.due

    def _after_event(self) -> None:
        if self.server is not None and self._due <= self.now:
            # `seconds` may be below `due` by a rounding error
            self._send_replies(self.server.elapse(max(self.seconds, self.server.due)))

    def _send_replies(self, replies: dict[int, Message]) -> None:
        """Send replies, by worker. Those for workers that have just left are dropped."""
        for worker, reply in replies.items():
            if (session := self.sessions.get(worker)) is not None:
                self._send_reply(session, reply)

    def reply_buffers(self) -> Sequence[Tensor]:
        """For the `handler`, during a visit: memory for the vectors of the reply, inside its payload; or empty."""
        session = self.sessions[self._visitor]
        buffer = self.payload_buffer(session.link, session.reply_form.bytes)
        return () if buffer is None else [t for t in leaves(session.reply_form.unpack(buffer)) if t.dim()]

    def _is_measured(self, session: WorkerSession) -> bool:
        """Whether the next visit is measured: each one for a small model, every tenth for a large one."""
        return self.admission.parameters <= 100_000 or not session.visits % 10

    def _measure(self, session: WorkerSession, message: Message) -> tuple[float, dict[str, float]]:
        """The gap, and the method's own figures, for the trace; nan and none if this visit is not measured."""
        assert self.server is not None
        if not self._is_measured(session):
            return math.nan, {}
        gap = math.nan if session.point is None else self.server.gap(session.point)
        return gap, self.server.figures(session.worker, message)

    def _send_reply(self, session: WorkerSession, reply: Message) -> None:
        method, server = self.admission.method, self.server
        assert isinstance(method, ServerMethod)
        assert server is not None
        payload = session.reply_form.pack(reply, self.payload_buffer(session.link, session.reply_form.bytes))
        if isinstance(method, GradientServer):
            measured = self._is_measured(session)
            # taken from the payload, so that the memory of ``reply`` can be freed
            session.point = (
                method.params(method.init(session.reply_form.unpack(payload, self.device))) if measured else None
            )
        if type(method).length is ServerMethod.length:
            session.length = method.period // method.fragments
        elif self.config.shard[1] == 1:  # if there are several servers, the first one's reply determines the length
            session.length = method.length(method.init(_one_parameter(reply)))
        session.state = State.COMPUTING
        grant, session.grant = session.grant, None
        step = self.steps.get(session.worker, 0)
        self._send(session, f.Reply(step, server.version, grant or Grant()), payload)

    def content(self) -> Callable[[], dict[str, Any]]:
        assert self.server is not None
        server = copy(self.server)
        server.own, server.seconds = dict(server.own), self.seconds

        def content() -> dict[str, Any]:
            """The state as if all workers had left: none is joined when the run resumes."""
            state = [t.cpu() for t in leaves(server.state_without_workers())]
            return {"version": server.version, "state": state, "members": list(server.own)}

        return content

    def restore(self, method: ServerMethod, content: dict[str, Any]) -> list[int]:
        structure = method.for_probe(3).init_server(torch.zeros(3, dtype=self.admission.dtype))
        state = rebuild(structure, [t.to(self.device) for t in content["state"]])
        method = method.with_fragments(self.admission.fragments())
        self.server = ParameterServer(method, state, content["version"], self.handler)
        return list(content["members"])


def _one_parameter(message: Message) -> Message:
    """The part of ``message`` that belongs to the first parameter of the model."""
    return rebuild(message, [t[:1] if t.dim() else t for t in leaves(message)])
