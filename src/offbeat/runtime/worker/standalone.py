"""A peer alone, for a script that was started without a launcher."""

from __future__ import annotations

import logging

from torch import Tensor

from ...core.loops import Begin, Gradient, Inbox, Loop, Node, Recv, Reduce, Request, loop
from ...core.method import Method
from ..protocol.leases import Grant, Lease, LeaseRequest, Leases
from .driver import Driver, Terms


class StandalonePeer(Driver):
    """The only worker of a run without a server. It needs no connections."""

    def __init__(self, method: Method, x0: Tensor, log: logging.Logger) -> None:
        super().__init__(log)
        method.check(1)
        self.method, self.table = method, Leases()
        self.table.join(0)
        self.terms = Terms(0, method, 0, 1, 0, None)
        self._start_loop(x0)

    def _start_loop(self, x: Tensor) -> None:
        """Start the method's loop at ``x`` [d], and run it up to the first gradient."""
        self.node = Node(0, self.method, self.method.init(x))
        self.loop: Loop = loop(self.method, self.node)
        self._run_to_gradient(next(self.loop))

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        if self.node.step:
            return super().accept_edit(x, before)
        self._start_loop(x)  # before the first step, the script sets the initial weights
        return True

    def step(self, g: Tensor, loss: float) -> None:
        self.step_leases, self.begun_leases = self.begun_leases, []
        g = self._finite_or_zero(g)
        if isinstance(self.request, Begin):
            self._run_to_gradient(self.loop.send(None))
        self._run_to_gradient(self.loop.send(g))

    def _record_leases(self, leases: list[Lease], is_finite: bool) -> None:
        if is_finite:
            self.table.use(0, leases)
        elif aside := self.table.fail(0, leases):
            self.log.warning(f"set aside, because its gradient was twice not finite: {', '.join(map(str, aside))}")

    def _run_to_gradient(self, request: Request) -> None:
        """Answer ``request`` and the following ones, without any other worker, until the loop needs a gradient."""
        while not isinstance(request, Gradient | Begin):
            if isinstance(request, Reduce):
                answer = request.msg
            else:
                answer = {} if isinstance(request, Recv) else [] if isinstance(request, Inbox) else None
            request = self.loop.send(answer)
        self.request = request

    def request_leases(self, request: LeaseRequest) -> Grant:
        return self.table.handle(0, request._replace(returned=self._pop_unused()))

    def master(self) -> Tensor:
        x: Tensor = self.method.params(self.node.state)
        return x

    def _leave(self, done: bool) -> None:
        pass
