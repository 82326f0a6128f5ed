"""Shared steps on the virtual clock: carries out what the `Dealer` of worker 0 decides, as a replica does.

Worker 0 is on the server's machine, so its own messages take no time. If it leaves, the others take whole steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple, cast

import torch
from torch import Tensor

from ..auto.choice import Automatic
from ..auto.sharing.choice import Wish
from ..auto.sharing.codings import codings, packed, unpacked
from ..auto.sharing.dealer import Add, Compute, Deal, Dealer, Wait
from ..auto.sharing.plan import MAIN
from ..auto.sharing.times import Timing
from ..core.accumulated import Accumulated
from ..core.clocked import ClockedMethod
from ..core.loops import SERVER
from ..core.method import Message, Method
from ..core.problem import Problem
from ..core.server import ParameterServer
from ..methods.added_moves.codecs import DENSE
from ..trace import Notice
from .recorder import Recorder
from .transport import Transport
from .workers import Computed, SimulatedWorker, Transfer


def shareable(method: Method, problem: Problem, wish: Wish) -> Accumulated | None:
    """``problem``, if the run begins with shared steps. Raises ``ValueError`` if a user's ``wish`` cannot be met."""
    accumulated = problem if isinstance(problem, Accumulated) and problem.micro_batches > 1 else None
    if wish != "always":
        return accumulated if wish == "auto" and isinstance(method, Automatic) else None
    if accumulated is None or not isinstance(method, Automatic | ClockedMethod):
        raise ValueError(
            f"share_steps = 'always' with {method.name} and {type(problem).__name__}: use Automatic or AddedMoves, and "
            "Accumulated(problem, micro_batches) with at least 2"
        )
    return accumulated


class JobStage(NamedTuple):
    """What shared steps need of their simulation."""

    problem: Accumulated
    steps: int  # of the run
    is_forced: bool
    transport: Transport
    recorder: Recorder
    step_time: Callable[[int], float]  # draws the seconds of a whole step of a worker
    crashes: Callable[[int, int, float], bool]  # whether a worker crashes in its part of a step, of these seconds
    record: Callable[[SimulatedWorker, Computed, Tensor], bool]  # a gradient; returns whether the run goes on with it
    give_up: Callable[[], None]  # lets all take whole steps


@dataclass(eq=False)
class SimulatedHelper:
    """A helper's copy of the server's model."""

    version: int
    x: Tensor


class SharedStepsEngine:
    """The steps of the ``main`` worker, which alone has joined the ``server``, with these first ``helpers``."""

    def __init__(self, stage: JobStage, server: ParameterServer, main: SimulatedWorker, helpers: Iterable[int]) -> None:
        self.main = main
        self.helpers: dict[int, SimulatedHelper] = {}
        self._stage = stage
        self._server = server
        self._clock = stage.transport.clock
        self._method = cast(ClockedMethod, server.method)
        self._dtype = stage.problem.x0().dtype
        self._first = x = server.x()
        self._dealer = Dealer(codings(len(x), x.dtype, self._method.most_bits), stage.is_forced)
        self._arrived: dict[int, tuple[Tensor, float]] = {}  # the gradient and the loss of each helper
        self._waits_until: float | None = None
        self._is_over = False
        self._x = self._own = self._added = x  # of the present step: its point, and the parts of its gradient
        self._began = self._computed = self._loss = 0.0
        server.state = self._method.relaying(server.state, True)
        for worker in helpers:
            self.join(worker)
        self._clock.at(self._clock.now, 1, self._begin_step)

    def join(self, worker: int) -> None:
        self.helpers[worker] = SimulatedHelper(0, self._first)
        self._dealer.join(worker, is_near=False)

    def leave(self, worker: int) -> None:
        del self.helpers[worker]
        self._dealer.leave(worker)
        self._wake()

    def close(self) -> None:
        """Give the server the main worker's exact model, and take no further step."""
        self._is_over = True
        state = self.main.node.state
        self.main.node.state = self._method.moved(state, self._method.params(state), True)
        self._publish(DENSE)
        self._server.state = self._method.relaying(self._server.state, False)

    # the main worker

    def _begin_step(self) -> None:
        stage, trace = self._stage, self._stage.recorder.trace
        if self._is_over:
            return
        if len(trace) >= stage.steps:
            self.close()
            return
        if (verdict := self._dealer.verdict()) is not None:
            trace.note(Notice(self._clock.now, len(trace), "choice", verdict.text))
            if not verdict.shares:
                stage.give_up()
                return
        if not self.helpers:
            self._publish(DENSE)
        self._x = self._method.params(self.main.node.state)
        self._own = torch.zeros_like(self._x)
        self._added = torch.zeros_like(self._x)
        self._loss = self._computed = 0.0
        self._began = self._clock.now
        self._dealer.begin([1.0] * stage.problem.micro_batches)
        self._proceed()

    def _proceed(self) -> None:
        while not self._is_over:
            match self._dealer.next(self._clock.now):
                case Deal(jobs):
                    self._publish(self._dealer.coding.move)
                    for worker, indices in jobs.items():
                        self._give_out(worker, indices)
                case Add(worker):
                    g, loss = self._arrived.pop(worker)
                    if self._dealer.accepts(worker, float(g.norm()), float(self._own.norm())):
                        self._added += g
                        self._loss += loss
                case Compute(index):
                    g, loss, seconds = self._gradient(MAIN, self._x, self.main.steps, [index])
                    self._own += g
                    self._loss += loss
                    self._computed += seconds
                    self._clock.at(self._clock.now + seconds, 3, self._proceed)  # after gradients that arrive then
                    return
                case Wait(until):
                    self._waits_until = until
                    self._clock.at(until, 3, self._wake, until)
                    return
                case None:
                    self._step()
                    return

    def _wake(self, deadline: float | None = None) -> None:
        """End the main worker's wait, or with a ``deadline`` only the wait for that."""
        if self._waits_until is not None and deadline in (None, self._waits_until):
            self._waits_until = None
            self._proceed()

    def _step(self) -> None:
        main, node = self.main, self.main.node
        g = self._stage.problem.clipped(self._own + self._added)
        waited = max(0.0, self._clock.now - self._began - self._computed)
        computed = Computed(main.steps, self._x, self._loss, self._computed, waited, shared=self._dealer.figures())
        main.steps += 1
        if self._stage.record(main, computed, g):
            node.state = self._method.local(self._method.spent(node.state, self._computed, waited), g)
            node.step += 1
            self._clock.at(self._clock.now, 1, self._begin_step)

    def _publish(self, codec: int) -> None:
        method, node = self._method, self.main.node
        if not method.is_sent(node.state):
            node.state = method.hurried(method.leading(node.state, codec))
            move = method.push(node.state)
            self._server.elapse(self._clock.now)
            node.state = method.pull_after(node.state, move, self._server.visit(MAIN, move)[MAIN])

    # the helpers

    def _give_out(self, worker: int, indices: list[int]) -> None:
        method, transport, follower = self._method, self._stage.transport, self.helpers[worker]
        number, step, is_dense = self._dealer.step, self.main.steps, self._dealer.coding.is_dense
        reply = self._server.model_since(follower.version)

        def is_present() -> bool:
            return self.helpers.get(worker) is follower and not self._is_over

        def compute() -> None:
            if not is_present():
                return
            held = method.held(method.following(self.main.node.state, method.completed(reply, follower.x)))
            assert held is not None
            follower.version, follower.x = held
            g, loss, seconds = self._gradient(worker, follower.x, step, indices)
            if not self._stage.crashes(worker, step, seconds):
                self._clock.at(self._clock.now + seconds, 2, send, packed(g, is_dense), loss, seconds)

        def send(message: Message, loss: float, seconds: float) -> None:
            if is_present():
                self.main.sent += transport.size(message)
                transport.send_measured(worker, SERVER, message, arrive, message, loss, seconds)

        def arrive(upload: Transfer, message: Message, loss: float, seconds: float) -> None:
            if is_present() and self._dealer.report(worker, number, Timing(self._clock.now, seconds, upload.wire)):
                self._arrived[worker] = unpacked(message, follower.x), loss
                self._wake()

        transport.send(SERVER, worker, reply, compute)

    def _gradient(self, worker: int, x: Tensor, step: int, indices: list[int]) -> tuple[Tensor, float, float]:
        """The sum [d] of some micro-batches' gradients at ``x``, that of their losses, and the seconds of ``worker``."""
        problem = self._stage.problem
        total = torch.zeros_like(x)
        loss = seconds = 0.0
        for index in indices:
            g, more = problem.part(x.to(self._dtype), MAIN, step, index)
            total += g
            loss += float(more)
            seconds += self._stage.step_time(worker) / problem.micro_batches
        return total, loss, seconds
