"""The worker of a method with a server: it runs the method's loop, and exchanges messages with the server."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from torch import Tensor

from ...core.loops import Collect, Gradient, Loop, Node, Post, last_messages, loop
from ...core.method import GradientServer, Message, Method, ServerMethod
from ...core.problem import Shapes
from ...core.server import NotFinite, ParameterServer
from ...core.tree import finite
from ...errors import LinkLost, MessageRejected
from ...kernels.vector import settle
from ...kernels.visits import transaction
from ..protocol.frames import Progress
from ..protocol.leases import Grant, LeaseRequest, Leases, remedy
from .driver import Driver, Terms


class Exchange(Protocol):
    """A worker's access to its server."""

    def join(self) -> Terms:
        """Join the run, for the first time or again."""
        ...

    def push(self, msg: Message, report: Progress, request: LeaseRequest | None) -> None:
        """Send a message, and the report on its gradients. Raises `LinkLost` if the connection is lost.

        ``request`` is None for the last messages of a worker that leaves, which does not wait for the reply.
        """
        ...

    def reply(self) -> tuple[Message, Grant]:
        """Wait for the reply to the last message, which comes with leases for the next minibatches.

        Raises `LinkLost` if the connection is lost, and `MessageRejected` if the server has refused the message.
        """
        ...

    def would_wait(self) -> bool:
        """Whether `reply` would have to wait now."""
        return False

    def request_leases(self, request: LeaseRequest) -> Grant:
        """Return leases, request others, or open a pass: see `Leases.handle`."""
        ...

    def master(self) -> Tensor:
        """The model that the run would ship now. [d]"""
        ...

    def offer_initial(self, x: Tensor) -> Message | None:
        """Begin the run at ``x`` [d], unless it has taken a gradient already.

        Returns the first reply, or None if the initial model cannot be set.
        """
        return None

    def exclusive(self) -> AbstractContextManager[None]:
        """See `Driver.exclusive`."""
        return contextlib.nullcontext()

    def leave(self, done: bool, report: Progress) -> None:
        """Leave the run in good order. Raises `LinkLost` if a worker that is ``done`` cannot report this."""
        ...

    def sleep(self, seconds: float) -> None:
        """Sleep before the next attempt to join."""
        time.sleep(seconds)


class StandaloneServer(Exchange):
    """A server inside its only worker, for a script that was started without a launcher."""

    def __init__(self, method: ServerMethod, x0: Tensor, shapes: Shapes) -> None:
        self.method, self.shapes, self.leases = method, shapes, Leases()
        self._begin_run(x0)
        self.last_reply: Message = ()
        self.last_grant = Grant()

    def join(self) -> Terms:
        if 0 in self.server.own:
            self.server.leave(0)
        self.leases.join(0)
        return Terms(0, self.method, 0, 1, self.server.version, self.server.join(0))

    def offer_initial(self, x: Tensor) -> Message:
        self._begin_run(x)
        return self.server.join(0)

    def _begin_run(self, x: Tensor) -> None:
        self.server = ParameterServer.start(self.method, x, transaction, self.shapes)
        settle(self.server.state)

    def push(self, msg: Message, report: Progress, request: LeaseRequest | None) -> None:
        version = self.server.version
        self.server.set_rate(report.rates or None)
        try:
            if request is None:
                self.server.hand_in(0, msg)
            else:
                self.last_reply = self.server.visit(0, msg)[0]
        except NotFinite:
            self.leases.fail(0, report.used)
            problem = "is finite, but the model would not be" if finite(msg) else "is not finite"
            raise MessageRejected(f"visit {version}: the gradient {problem}; {remedy(report.used)}", version) from None
        settle((self.server.state, self.server.own))
        self.leases.use(0, report.used)
        self.leases.fail(0, report.failed)
        self.last_grant = Grant() if request is None else self.leases.handle(0, request)

    def reply(self) -> tuple[Message, Grant]:
        reply, self.last_reply = self.last_reply, ()
        return reply, self.last_grant

    def request_leases(self, request: LeaseRequest) -> Grant:
        return self.leases.handle(0, request)

    def master(self) -> Tensor:
        return self.server.x()

    def leave(self, done: bool, report: Progress) -> None:
        if self.method.hands_in and 0 in self.server.own:  # last messages are merged now
            self.server.leave(0)


class Worker(Driver):
    """Runs the loop of a method with a server."""

    def __init__(
        self,
        exchange: Exchange,
        log: logging.Logger,
        adapt: Callable[[Method], Method] = lambda method: method,
    ) -> None:
        """``adapt`` puts this worker's own optimizer into the run's method."""
        super().__init__(log)
        self.exchange, self.adapt = exchange, adapt
        self._unanswered = 0  # gradients in the message whose reply has not arrived yet
        self._early_reply: Message = None  # a reply that has arrived before the loop asked for it
        self._begin_incarnation(exchange.join())
        self._phase_start = time.perf_counter()

    def _begin_incarnation(self, terms: Terms) -> None:
        """Start the loop at the first reply, which is in ``terms``."""
        self.joins += 1
        self.terms = terms._replace(reply=None)
        method = self.adapt(terms.method)
        assert isinstance(method, ServerMethod)
        self.method = method
        self._start_loop(terms.reply)
        self._drop_leases()
        self._unanswered = 0

    @property
    def may_pause(self) -> bool:
        return not self.method.gated

    def _start_loop(self, reply: Message) -> None:
        """Start the method's loop at the server's first ``reply``, and run it up to the first gradient."""
        terms = self.terms
        self.node = Node(terms.worker, self.method, self.method.init(reply), terms.step, seed=terms.seed)
        self.loop: Loop = loop(self.method, self.node)
        request = next(self.loop)
        assert isinstance(request, Gradient)
        self.request = request

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        if self.node.step:
            return super().accept_edit(x, before)
        if not isinstance(self.exchange, StandaloneServer):
            return False  # the initial weights belong to the run, and other workers may have received them already
        self._start_loop(self.exchange.offer_initial(x))
        return True

    def offer_initial(self, x: Tensor) -> bool:
        reply = self._retry(lambda: self.exchange.offer_initial(x))
        if reply is not None:
            self._start_loop(reply)
        return reply is not None

    def request_leases(self, request: LeaseRequest) -> Grant:
        def call() -> Grant:
            self._await_reply()
            if request.minibatches and self._undrawn:
                return Grant()
            return self.exchange.request_leases(self._full_request(request))

        return self._retry(call)

    def exclusive(self) -> AbstractContextManager[None]:
        return self.exchange.exclusive()

    def _await_reply(self) -> None:
        """Wait for the reply to the last message, if the worker has continued without it."""
        if self._unanswered:
            self._early_reply = self._take_reply()

    def _take_reply(self) -> Message:
        """The reply to the last message. Its leases are stored."""
        reply, grant = self.exchange.reply()
        self._unanswered = self.failures = 0
        if isinstance(self.method, GradientServer):
            self.nonfinite = 0
        self._add_leases(grant.leases)
        return reply

    def step(self, g: Tensor, loss: float) -> None:
        self._end_gradient(loss)
        self.step_leases, self.begun_leases = self.begun_leases, []
        if isinstance(self.method, GradientServer):  # the message is the gradient itself, which the server checks
            self._record_leases(self.step_leases, True)
        else:
            g = self._finite_or_zero(g)
        request = self.loop.send(g)
        try:
            while not isinstance(request, Gradient):
                request = self.loop.send(self._answer(request))
        except LinkLost as lost:
            self._rejoin(lost)
        else:
            self.request = request
        self._begin_gradient()

    def _answer(self, request: Any) -> Message:
        """The answer to a request of the loop other than `Gradient`."""
        if isinstance(request, Collect):
            if not request.wait and self._unanswered and self.exchange.would_wait():
                self.report.overdue.append(len(self.report.losses) - 1)
                return None
            self._await_reply()
            reply, self._early_reply = self._early_reply, None
            return reply
        self._push(request.msg)
        return None if isinstance(request, Post) else self._take_reply()

    def _push(self, msg: Message) -> None:
        """Send a message, with the report on its gradients and a request for the next leases."""
        report, self.report = self.report, Progress()
        count = 0 if self.current_pass is None else self._leases_needed(report)
        report.load = self.meter.read(self.node.step)
        self._unanswered = len(report.losses)
        self.exchange.push(
            msg, report, LeaseRequest(returned=self._pop_unused(), minibatches=count, this_pass_only=True)
        )

    def _leases_needed(self, report: Progress) -> int:
        """How many leases to request with the message that ``report`` belongs to."""
        method, used = self.method, max(1, len(report.used))
        if not method.late:
            return used
        # leases arrive with replies, so those for the steps during an exchange must come with the reply before
        steps = len(report.losses)
        reserve = math.ceil(used / steps) * (min(method.late, steps) + method.overtime)
        return max(0, used + reserve - self._undrawn)

    def master(self) -> Tensor:
        def call() -> Tensor:
            self._await_reply()
            return self.exchange.master()

        return self._retry(call)

    def _leave(self, done: bool) -> None:
        """Leave in good order. If the connection is lost before the server knows that this worker is done, join again
        to report it."""
        acknowledged = self.node.step - len(self.report.losses) - self._unanswered  # gradients that the server had
        while True:
            try:
                self._await_reply()
                if done and not self.nonfinite:
                    self._hand_in()
                # unless it is done, other workers get the minibatches that it has begun
                used = self.report.used + self.begun_leases if done else []
                self.exchange.leave(done, Progress(used=used, failed=self.report.failed))
                return
            except LinkLost as lost:
                if done:
                    with contextlib.suppress(LinkLost, ValueError):
                        self._rejoin(LinkLost(str(lost)))  # a `MessageRejected` would be counted as a failed step
                        done = self.node.step > 0 or not acknowledged  # else the run has begun anew, without them
                        continue
                self.log.warning(f"{lost}, while this worker was leaving")
                self.exchange.leave(False, Progress())
                return

    def _hand_in(self) -> None:
        """Send the steps that the server does not have yet."""
        method, node = self.method, self.node
        messages: Iterable[Message]
        if hands_in := self.hands_in and method.hands_in and node.step > self.terms.step:
            messages = last_messages(method, node, self.free)
        else:
            messages = () if self.free else (method.push(node.state),)
        for msg in messages:
            report, self.report = self.report, Progress()
            report.handed_in = hands_in
            self.exchange.push(msg, report, None)

    def _sleep(self, seconds: float) -> None:
        self.exchange.sleep(seconds)

    def _rejoin(self, lost: LinkLost) -> None:
        """Join again, as a new incarnation that starts from the server's model."""
        count, self._unanswered = len(self.report.losses) + self._unanswered, 0
        try:
            self._prepare_rejoin(lost, f"reconnecting ({count} gradients of this worker are lost)")
        except LinkLost:
            self.exchange.leave(False, Progress())
            raise
        self._begin_incarnation(self.exchange.join())
