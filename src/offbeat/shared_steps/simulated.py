"""Shared steps on the virtual clock: carries out what the `Dealer` of worker 0 decides, as a replica does.

Worker 0 is on the server's machine, so its own messages take no time. Pieces cross the network one by one. A helper
needs those of a move evenly during its first forward pass, and sends those of its gradient evenly during its last
backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, cast

import torch
from torch import Tensor

from ..auto.choice import Automatic
from ..core.accumulated import Accumulated
from ..core.clocked import ClockedMethod
from ..core.loops import SERVER
from ..core.method import Method
from ..core.problem import Problem, shapes_of
from ..core.server import ParameterServer
from ..kernels.vector import dense
from ..simulator.recorder import Recorder
from ..simulator.transport import Transport
from ..simulator.workers import Computed, SimulatedWorker
from ..trace import Notice
from .buckets import Buckets
from .choice import StepChoice, Wish
from .codecs import Bits
from .codings import Packers
from .dealer import Add, Compute, Deal, Dealer, Wait
from .messages import BucketPiece, GradientSum, Mirror, Remainder, devices_of
from .plan import BACKWARD, FORWARD, MAIN
from .times import Timing, Transit, TransitMeter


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
    transport: Transport
    recorder: Recorder
    step_time: Callable[[int], float]  # draws the seconds of a whole step of a worker
    crashes: Callable[[int, int, float], bool]  # whether a worker crashes in its part of a step, of these seconds
    record: Callable[[SimulatedWorker, Computed, Tensor], bool]  # a gradient; returns whether the run goes on with it
    give_up: Callable[[], None]  # lets all take whole steps


class SimulatedChoice:
    """The `Dealer` of a run at the model ``x`` [d]. It also watches whole steps, to find when to share again."""

    def __init__(self, stage: JobStage, x: Tensor, bits: float | None, is_forced: bool) -> None:
        shapes = list(shapes_of(stage.problem).values()) or [x.shape]
        self.packers = Packers.of(Buckets(shapes, [x.dtype] * len(shapes)))
        self.dealer = Dealer(self.packers.codings(bits), is_forced)
        self._stage = stage

    def begin_step(self) -> StepChoice | None:
        """Begin a step of worker 0. Returns the way of the run if there is news of it, which the trace gets too."""
        stage = self._stage
        trace, now = stage.recorder.trace, stage.transport.clock.now
        if (verdict := self.dealer.verdict(now, stage.steps - len(trace))) is not None and verdict.text:
            trace.note(Notice(now, len(trace), "choice", verdict.text))
        self.dealer.begin([1.0] * stage.problem.micro_batches, now)
        return verdict

    def favours_sharing(self, worker: int, computed: Computed) -> bool:
        """Record a whole step of a ``worker``. Returns whether the run is to share its steps."""
        if (costs := computed.costs) is not None:
            transit = Transit(costs.bytes / self._stage.transport.scale, costs.wire) if worker != MAIN else Transit()
            latency = 2 * self._stage.transport.traffic.latency(SERVER, worker) * (worker != MAIN)
            self.dealer.measures.add_whole_step(self.dealer.step, worker, computed.compute, transit, latency)
        if worker == MAIN:
            self.begin_step()
        return self.dealer.judge.shares


@dataclass(eq=False)
class SimulatedHelper:
    """What is under way to a helper, and from it."""

    remainder: Remainder
    missed: int = 0  # bytes of the moves that were not sent to it
    lacks: int = 0  # pieces that have not arrived
    resume: Callable[[], None] | None = None  # its job, which waits for one
    down: TransitMeter = field(default_factory=TransitMeter)
    up: TransitMeter = field(default_factory=TransitMeter)


class SharedStepsEngine:
    """The steps of the ``main`` worker, which alone has joined the ``server``, with these first ``helpers``."""

    def __init__(
        self,
        stage: JobStage,
        choice: SimulatedChoice,
        server: ParameterServer,
        main: SimulatedWorker,
        helpers: Iterable[int],
    ) -> None:
        self.main = main
        self.helpers: dict[int, SimulatedHelper] = {}
        self._stage = stage
        self._choice = choice
        self._dealer = choice.dealer
        self._packers = packers = choice.packers
        self._server = server
        self._clock = stage.transport.clock
        self._method = cast(ClockedMethod, server.method)
        self._dtype = stage.problem.x0().dtype
        self._x = self._own = x = server.x()  # of the present step: its point, and the main worker's gradient
        self._devices = devices_of(packers.moves, packers.buckets.tensors(x))
        self._mirror = Mirror(packers.moves, x, self._devices)
        self._sum = GradientSum(packers.gradients, self._devices)
        self._unpublished = 0  # steps
        self._losses: dict[int, float] = {}  # of the helpers that have reported
        self._accepted: list[int] = []
        self._waits_until: float | None = None
        self._is_over = False
        self._began = self._computed = self._loss = 0.0
        main.node.state = self._method.detached(main.node.state)
        for worker in helpers:
            self.join(worker)
        self._clock.at(self._clock.now, 1, self._begin_step)

    def join(self, worker: int) -> None:
        is_behind = len(self._stage.recorder.trace) > 0 and self._began > 0
        missed = self._packers.moves.bytes(Bits.DENSE) * is_behind
        self.helpers[worker] = SimulatedHelper(Remainder(self._packers.gradients, self._devices), missed)
        self._dealer.join(worker, is_near=False)

    def leave(self, worker: int) -> None:
        del self.helpers[worker]
        self._dealer.leave(worker)
        self._wake()

    def close(self) -> None:
        """Take no further step."""
        self._is_over = True
        for worker in self.helpers:
            self._dealer.leave(worker, stays_in_run=True)

    # the main worker

    def _begin_step(self) -> None:
        if self._is_over or len(self._stage.recorder.trace) >= self._stage.steps:
            self._is_over = True
            return
        if (verdict := self._choice.begin_step()) is not None and not verdict.shares:
            self._stage.give_up()
            return
        self._x = self._method.params(self.main.node.state)
        self._own = torch.zeros_like(self._x)
        self._loss = self._computed = 0.0
        self._began, self._accepted = self._clock.now, []
        self._sum.clear()
        self._proceed()

    def _proceed(self) -> None:
        while not self._is_over:
            match self._dealer.next(self._clock.now):
                case Deal(jobs):
                    self._deal(jobs)
                case Add(worker):
                    if self._dealer.accepts(worker, self._sum.length(worker), lambda: float(self._own.norm())):
                        self._accepted.append(worker)
                        self._loss += self._losses[worker]
                case Compute(index):
                    g, loss, seconds = self._gradient(MAIN, self._x, self.main.steps, [index])
                    self._own += g
                    self._loss += loss
                    self._computed += seconds[index]
                    self._clock.at(
                        self._clock.now + seconds[index], 3, self._proceed
                    )  # after gradients that arrive then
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
        main, node, server = self.main, self.main.node, self._server
        self._sum.add_to(torch.split(self._own, self._packers.buckets.sizes), self._accepted)
        self._dealer.end(self._clock.now)
        g = self._stage.problem.clipped(self._own)
        waited = max(0.0, self._clock.now - self._began - self._computed)
        computed = Computed(main.steps, self._x, self._loss, self._computed, waited, shared=self._dealer.figures())
        main.steps += 1
        if self._stage.record(main, computed, g):
            node.state = self._method.local(node.state, g)
            node.step += 1
            self._unpublished += 1
            server.state = self._method.adopted(server.state, self._method.params(node.state), 1)
            if (audience := self._dealer.audience()) and len(self._stage.recorder.trace) < self._stage.steps:
                self._publish(audience)
            self._clock.at(self._clock.now, 1, self._begin_step)

    def _publish(self, audience: list[int]) -> None:
        bits, weights = self._dealer.move_bits(self._unpublished), self._method.params(self.main.node.state)
        tensors, self._unpublished = self._packers.buckets.tensors(weights), 0
        for index in range(len(self._devices)):
            self._mirror.publish(index, bits, tensors)
        for helper in self.helpers.values():
            helper.missed = (bits is not Bits.DENSE) * helper.missed + self._packers.moves.bytes(bits)
        self._send_moves(audience)
        self._dealer.note_move(audience, self._clock.now, self._clock.now)

    def _deal(self, jobs: dict[int, list[int]]) -> None:
        if self._unpublished:
            self._publish([*{*jobs, *self._dealer.audience()}])
        self._send_moves(list(jobs))
        x = dense(self._mirror.vector(), self._own.device)
        for worker, indices in jobs.items():
            job = self._job(
                worker,
                self.helpers[worker],
                x,
                indices,
                self._dealer.step,
                self.main.steps,
                self._dealer.coding.gradient,
            )
            self._clock.at(self._clock.now + self._stage.transport.traffic.latency(SERVER, worker), 2, self._run, job)

    # the helpers

    def _send_moves(self, workers: list[int]) -> None:
        """Send these helpers what they have missed, or the model if that is shorter. They take turns at the link."""
        moves, helpers = self._packers.moves, {w: self.helpers[w] for w in workers if self.helpers[w].missed}
        for index in range(len(self._devices)):
            for worker, helper in helpers.items():
                size = round(moves.bytes(Bits.DENSE, index) * min(1.0, helper.missed / moves.bytes(Bits.DENSE)))
                helper.lacks += 1
                self._transfer(SERVER, worker, size, helper.down, partial(self._on_move_piece, helper))
        for helper in helpers.values():
            helper.missed = 0

    def _transfer(self, source: int, to: int, size: int, meter: TransitMeter, then: Callable[[], None]) -> None:
        transport, sent = self._stage.transport, self._clock.now
        latency = transport.traffic.latency(source, to)

        def arrive() -> None:
            meter.add(sent, self._clock.now, self._clock.now - sent - latency, size)
            then()

        transport.send(source, to, torch.empty(size, dtype=torch.uint8, device="meta"), arrive)

    def _on_move_piece(self, helper: SimulatedHelper) -> None:
        helper.lacks -= 1
        if (resume := helper.resume) is not None:
            helper.resume = None
            resume()

    def _run(self, job: Iterator[float | SimulatedHelper]) -> None:
        """Continue a `_job`."""
        if isinstance(wait := next(job, None), SimulatedHelper):
            wait.resume = partial(self._run, job)
        elif wait is not None:
            self._clock.at(wait, 2, self._run, job)

    def _job(
        self, worker: int, helper: SimulatedHelper, x: Tensor, indices: list[int], number: int, step: int, bits: Bits
    ) -> Iterator[float | SimulatedHelper]:
        """A job of the dealer's step ``number``. It yields a time to wait for, or its helper to wait for a piece."""
        clock, count = self._clock, len(self._devices)

        def is_present() -> bool:
            return self.helpers.get(worker) is helper and not self._is_over

        if not is_present():
            return
        g, loss, seconds = self._gradient(worker, x, step, indices)
        if self._stage.crashes(worker, step, total := sum(seconds.values())):
            return
        began, waited, gradients = clock.now, 0.0, self._packers.buckets.tensors(g)
        for index in range(count):
            yield (due := began + waited + FORWARD * seconds[indices[0]] * index / count)
            while helper.lacks >= count - index:
                yield helper
            waited += clock.now - due
        timing = Timing(seconds, waited, FORWARD, BACKWARD, down=helper.down.take())

        def arrive(index: int, piece: BucketPiece) -> None:
            if is_present() and number == self._dealer.step:
                self._sum.add(worker, index, piece)
            if (
                is_present()
                and not index
                and self._dealer.report(worker, number, timing._replace(up=helper.up.take()), clock.now)
            ):
                self._losses[worker] = loss
                self._wake()

        for index in reversed(range(count)):
            yield began + waited + total - BACKWARD * seconds[indices[-1]] * index / count
            if is_present():
                piece = helper.remainder.pack(index, bits, gradients)
                self.main.sent += self._stage.transport.size(piece.data)
                self._transfer(worker, SERVER, len(piece.data), helper.up, partial(arrive, index, piece))

    def _gradient(
        self, worker: int, x: Tensor, step: int, indices: list[int]
    ) -> tuple[Tensor, float, dict[int, float]]:
        """The sum [d] of some micro-batches' gradients at ``x``, that of their losses, and the seconds of ``worker`` for
        each."""
        problem, total, loss, seconds = self._stage.problem, torch.zeros_like(x), 0.0, {}
        for index in indices:
            g, more = problem.part(x.to(self._dtype), MAIN, step, index)
            total += g
            loss += float(more)
            seconds[index] = self._stage.step_time(worker) / problem.micro_batches
        return total, loss, seconds
