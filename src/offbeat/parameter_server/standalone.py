"""A run inside its only worker, for a script that was started without a launcher. Nothing here uses the network."""

import logging
import time
from typing import SupportsFloat

from torch import Tensor

from ..core.loops import Begin, EndRound, Gradient, Inbox, Loop, Node, Recv, Reduce, Request, StepFits, loop
from ..core.method import Message, Method, ServerMethod
from ..core.periodic import OuterMethod, StepTimes
from ..core.problem import Shapes
from ..core.server import NotFinite, ParameterServer
from ..core.tree import finite
from ..errors import MessageRejected
from ..kernels.vector import evaluate
from ..kernels.visits import transaction
from ..runtime.protocol.accounts.dispatcher import Dispatcher
from ..runtime.protocol.accounts.leases import Leases
from ..runtime.protocol.accounts.minibatches import remedy
from ..runtime.protocol.accounts.requests import Grant, HostRequest, LeaseRequest, Response
from ..runtime.protocol.wire.frames import Progress
from ..runtime.worker.driver import PLAIN, Conduct, Driver, Terms
from ..runtime.worker.lease_book import Stage
from ..runtime.worker.reports import NO_REMARKS, Farewell, Remarks
from ..tensors.model_state import Values
from .exchange import Exchange
from .server import set_numbers


class StandaloneServer(Exchange):
    """A parameter server inside its only worker. `push` serves a message at once, and `reply` returns the result."""

    def __init__(self, method: ServerMethod, x0: Tensor, shapes: Shapes) -> None:
        self.method, self.shapes, self.leases = method, shapes, Leases()
        self.dispatcher = Dispatcher(self.leases)
        self._begin_run(x0)
        self.last_reply: Message = ()
        self.last_grant = Grant()

    def join(self) -> Terms:
        if 0 in self.server.own:
            self.server.leave(0)
        self.dispatcher.join(0)
        return Terms(0, self.method, 0, 1, self.server.version, self.server.join(0))

    def offer_initial(self, x: Tensor) -> Message:
        self._begin_run(x)
        return self.server.join(0)

    def _begin_run(self, x: Tensor) -> None:
        self.server = ParameterServer.start(self.method, x, transaction, self.shapes)
        evaluate(self.server.state)

    def push(self, msg: Message, report: Progress, request: LeaseRequest | None) -> None:
        version = self.server.version
        set_numbers(self.server, report)
        try:
            if request is None:
                self.server.hand_in(0, msg)
            else:
                self.last_reply = self.server.visit(0, msg)[0]
        except NotFinite:
            self.leases.fail(0, report.used)
            problem = "is finite, but the model would not be" if finite(msg) else "is not finite"
            raise MessageRejected(f"visit {version}: the gradient {problem}; {remedy(report.used)}", version) from None
        evaluate((self.server.state, self.server.own))
        self.leases.use(0, report.used)
        self.last_grant = Grant() if request is None else self.dispatcher.answer(0, request)

    def reply(self) -> tuple[Message, Grant]:
        reply, self.last_reply = self.last_reply, ()
        return reply, self.last_grant

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        self.leases.fail(0, request.handback.failed)
        return self.dispatcher.answer(0, request)

    def master(self) -> Tensor:
        return self.server.x()

    def leave(self, done: bool, report: Progress, values: Values | None = None) -> None:
        if self.method.hands_in and 0 in self.server.own:  # last messages are merged now
            self.server.leave(0)


class Standalone(Driver):
    """The base of drivers that have no host, and therefore lease their minibatches to themselves from ``leases``."""

    def __init__(self, log: logging.Logger, conduct: Conduct, leases: Leases) -> None:
        super().__init__(log, conduct)
        self.dispatcher = Dispatcher(leases)
        self.dispatcher.join(0)

    def _account(self, g: Tensor, is_finite: bool) -> Tensor:
        """Commit the minibatches of a step. Returns its gradient ``g`` [d], or 0: see `FaultPolicy`."""
        self.book.step()
        g = self.faults.screen_gradient(g, is_finite, self.terms.worker, self.node.gradient)
        leases = self.dispatcher.leases
        leases.use(0, self.book.advance(Stage.STEPPED, Stage.COMMITTED))
        if aside := leases.fail(0, self.book.take(Stage.FAILED)):
            self.log.warning(f"set aside, because its gradient was not finite twice: {', '.join(map(str, aside))}")
        return g

    def ask[A: Response](self, request: HostRequest[A]) -> A:
        return self.dispatcher.answer(0, request.carrying(self.book.take_handback()))


class StandalonePeer(Standalone):
    """The only worker of a run without a server. It needs no connections."""

    def __init__(self, method: Method, x0: Tensor, log: logging.Logger, conduct: Conduct = PLAIN) -> None:
        super().__init__(log, conduct, Leases())
        method.check(1)
        self.method = method
        self.terms = Terms(0, method, 0, 1, 0, None)
        self._step_times, self._step_began, self._round_began = StepTimes(), 0.0, 0.0
        self._start_loop(x0)

    def _start_loop(self, x: Tensor) -> None:
        """Start the method's loop at ``x`` [d], and run it up to the first gradient."""
        self.node = Node(0, self.method, self.method.init(x))
        self.loop: Loop = loop(self.method, self.node)
        self._run_to_gradient(next(self.loop))

    def start_again(self, reason: str) -> None:
        self.loop = loop(self.method, self.node)  # there is no other model to go back to
        self._run_to_gradient(next(self.loop))

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        if self.node.gradient:
            return super().accept_edit(x, before)
        self._start_loop(x)  # before the first step, the script sets the initial weights
        return True

    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        g = self._account(g, finite(g))
        if isinstance(self.request, Begin):
            self._run_to_gradient(self.loop.send(None))
        self._run_to_gradient(self.loop.send(g))

    def _run_to_gradient(self, request: Request) -> None:
        """Answer ``request`` and the following ones, without any other worker, until the loop needs a gradient."""
        while not isinstance(request, Gradient | Begin):
            if isinstance(request, Reduce):
                answer = request.msg
            elif isinstance(request, StepFits):
                answer = self._step_fits()
            elif isinstance(request, EndRound):
                answer = (0,)
            else:
                answer = {} if isinstance(request, Recv) else [] if isinstance(request, Inbox) else None
            request = self.loop.send(answer)
        self.request, self._step_began = request, time.perf_counter()
        if request.free:
            self._round_began = self._step_began

    def _step_fits(self) -> bool:
        assert isinstance(self.method, OuterMethod)
        assert self.method.seconds is not None
        now = time.perf_counter()
        self._step_times.add(now - self._step_began)
        return self._step_times.fits(self._round_began + self.method.seconds - now)

    def master(self) -> Tensor:
        x: Tensor = self.method.params(self.node.state)
        return x

    def _leave(self, farewell: Farewell) -> None:
        pass
