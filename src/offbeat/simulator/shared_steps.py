"""Simulates shared steps on the virtual clock, with the same `Dealer` and the same codecs as a real run.

Worker 0 is on the server's machine, so its own messages take no time. Pieces cross the network one by one. A helper
needs those of a weight delta at even intervals during its first forward pass, and sends those of its gradient at even
intervals during its last backward pass. It begins an early job when it is done with the job before. Claims and their
answers queue behind the pieces.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, cast

import torch
from torch import Tensor

from .._base.switches import Wish
from ..auto.choice import Automatic
from ..core.clocked import ClockedMethod
from ..core.descent import look_ahead
from ..core.loops import SERVER
from ..core.method import Method
from ..core.problem import Accumulated, Problem, shapes_of
from ..core.schedule import Schedule
from ..core.server import ParameterServer
from ..core.tiles import Bits
from ..kernels.vector import dense
from ..runtime.protocol.accounts.jobs import JobExtent, Timing
from ..shared_steps.bookkeeping import Ends
from ..shared_steps.buckets import BucketLayout
from ..shared_steps.dealer import Add, Compute, Dealer, Wait
from ..shared_steps.lag import lag_wish
from ..shared_steps.messages import BucketPiece, GradientSum, Mirror, Remainder, devices_of
from ..shared_steps.pieces import PackerPair
from ..shared_steps.plan import BACKWARD, FORWARD, MAIN, JobCourse
from ..shared_steps.planner import CloseJobs, Deal, DealAhead
from ..shared_steps.times import TransitMeter
from ..trace import Notice
from .population import Computed, SimulatedWorker
from .run import Recorder
from .transport import Transport


def shareable(method: Method, problem: Problem, wish: Wish) -> Accumulated | None:
    """Return the ``problem`` if the run shares its steps, and otherwise None. Raises ``ValueError`` if the user's
    ``wish`` cannot be met."""
    accumulated = problem if isinstance(problem, Accumulated) else None
    if wish != "always":
        return accumulated if wish == "auto" and isinstance(method, Automatic) else None
    if accumulated is None or not isinstance(method, Automatic | ClockedMethod):
        raise ValueError(
            f"share_steps = 'always' with {method.name} and {type(problem).__name__}: use Automatic or AddedMoves, and "
            "Accumulated(problem, micro_batches)"
        )
    return accumulated


class JobStage(NamedTuple):
    """The parts of the surrounding simulation that simulated shared steps use: its problem, its network, its recorder,
    and functions for step times and crashes. All random draws happen behind these functions, so that a run repeats bit
    for bit."""

    problem: Accumulated
    steps: int  # of the run
    transport: Transport
    recorder: Recorder
    step_time: Callable[[int], float]  # draws the seconds of a whole step of a worker
    crashes: Callable[[int, int, float], bool]  # whether a worker crashes in its part of a step, of these seconds
    record: Callable[[SimulatedWorker, Computed, Tensor], bool]  # a gradient; returns whether the run goes on with it
    wish: Wish  # the user's ``share_steps``
    ahead: Wish | None


@dataclass(eq=False)
class SimulatedHelper:
    """A simulated helper from joining until leaving: its jobs, and the pieces that are under way to and from it.

    It has no weights of its own, since all helpers follow one mirror. A worker that joins again gets a new object, by
    which old events recognize that their helper is gone.
    """

    remainder: Remainder
    missed: int = 0  # bytes of the weight deltas that were not sent to it
    version: int = 0  # that it has once all pieces have arrived
    arriving: deque[int] = field(default_factory=deque)  # the version of each piece that has not
    jobs: deque[Iterator[float | SimulatedHelper]] = field(default_factory=deque)  # it works on the first
    resume: Callable[[], None] | None = None  # its job, which waits for one
    down: TransitMeter = field(default_factory=TransitMeter)
    up: TransitMeter = field(default_factory=TransitMeter)
    courses: dict[int, JobCourse] = field(default_factory=dict)  # of its jobs, by their numbers
    answer_time: float | None = None  # see `Timing`

    def lacks(self, version: int) -> float:
        """How many pieces of the weight deltas up to a ``version``."""
        return math.inf if self.version < version else sum(each <= version for each in self.arriving)


class SimulatedJob(NamedTuple):
    """A helper's job in a step, with the weights at which it computes the micro-batches. The jobs of one deal share
    their ``points``. An early job has its estimate there, and the true weights are appended when they are published."""

    number: int  # the dealer's step
    step: int  # the problem's
    bits: Bits
    version: int  # of the model that was published last
    points: list[Tensor]  # each [d]
    is_early: bool = False
    measures: bool = False  # the gradient error


class SimulatedSharing:
    """Simulates the shared steps of the ``main`` worker, which starts with these ``helpers``.

    It runs in events of the virtual clock, from its creation until the last step or `close`. Only the main worker has
    joined the ``server``, which gets its weights after each step. Once it is closed, it only keeps track of who would
    help.
    """

    def __init__(self, stage: JobStage, server: ParameterServer, main: SimulatedWorker, helpers: Iterable[int]) -> None:
        self.main = main
        self.helpers: dict[int, SimulatedHelper] = {}
        self._stage = stage
        self._server = server
        self._clock = stage.transport.clock
        self._method = cast(ClockedMethod, server.method)
        self._dtype = stage.problem.x0().dtype
        self._x = self._own = x = server.x()  # of the present step: its point, and the main worker's gradient
        shapes, bits = list(shapes_of(stage.problem).values()) or [x.shape], self._method.most_bits
        self._packers = packers = PackerPair.of(BucketLayout(shapes, [x.dtype] * len(shapes)))
        ahead = lag_wish(stage.ahead, stage.wish, bits)
        self._dealer = Dealer(packers.codings(bits), stage.wish == "always", ahead=ahead)
        self._devices = devices_of(packers.weight_deltas, packers.buckets.tensors(x))
        self._mirror = Mirror(packers.weight_deltas, x, self._devices)
        self._sum = GradientSum(packers.gradients, self._devices)
        self._unpublished = 0  # steps
        self._version = 0  # of the mirror
        self._before: Tensor | None = None  # its weights [d] before the last weight delta, if helpers may work ahead
        self._points: list[Tensor] | None = None  # of the last early jobs, until the next weight delta
        self._early: list[tuple[int, int, BucketPiece]] = []  # the pieces of the following step, with helper and bucket
        self._losses: dict[tuple[int, int], float] = {}  # by the step and the helper of a job that has reported
        self._accepted: list[int] = []
        self._waits_until: float | None = None
        self._is_over = False
        self._began = self._computed = self._loss = 0.0
        main.node.state = self._method.detached(main.node.state)
        for worker in helpers:
            self.join(worker)
        self._clock.at(self._clock.now, 1, self._begin_step)

    def join(self, worker: int) -> None:
        helper = SimulatedHelper(Remainder(self._packers.gradients, self._devices), version=self._version)
        if len(self._stage.recorder.trace) > 0 and self._began > 0:  # it is late, and needs the whole model
            helper.missed, helper.version = self._packers.weight_deltas.bytes(Bits.DENSE), self._version - 1
        self.helpers[worker] = helper
        self._dealer.join(worker, is_near=False)

    def leave(self, worker: int) -> None:
        del self.helpers[worker]
        self._dealer.leave(worker)
        self._wake()

    def close(self) -> None:
        """Take no further step."""
        self._is_over = True

    # the main worker

    def _begin_step(self) -> None:
        if self._is_over or len(self._stage.recorder.trace) >= self._stage.steps:
            self._is_over = True
            return
        stage, dealer, now = self._stage, self._dealer, self._clock.now
        trace, sizes = stage.recorder.trace, [1.0] * stage.problem.micro_batches
        if text := dealer.notice(now, stage.steps - len(trace)):
            trace.note(Notice(now, len(trace), "choice", text))
        dealer.lag.guard.note_lrs([self._lr()])
        following = sizes if dealer.wants_following() and len(trace) + 1 < stage.steps else None
        dealer.begin(sizes, now, ends=Ends(keeps_last=dealer.lag.wish == "never"), following=following)
        self._x = self._method.params(self.main.node.state)
        self._own = torch.zeros_like(self._x)
        self._loss = self._computed = 0.0
        self._began, self._accepted = self._clock.now, []
        self._sum.clear()
        self._losses = {key: loss for key, loss in self._losses.items() if key[0] >= self._dealer.step}
        while self._early:
            self._sum.add(*self._early.pop(0))
        self._proceed()

    def _lr(self) -> float:
        schedule = getattr(getattr(self._method, "rule", None), "lr", 0.0)
        return float(schedule(self.main.steps)) if isinstance(schedule, Schedule) else 0.0

    def _proceed(self) -> None:
        while not self._is_over:
            match self._dealer.next(self._clock.now):
                case Deal(jobs):
                    self._deal(jobs)
                case DealAhead(jobs, measurer):
                    self._deal_ahead(jobs, measurer)
                case CloseJobs(jobs):
                    for worker, extent in jobs.items():
                        self._extend(worker, self._dealer.step, extent)
                case Add(worker):
                    if self._dealer.try_commit_gradient(
                        worker, self._sum.grad_norm(worker), lambda: float(self._own.norm())
                    ):
                        self._accepted.append(worker)
                        self._loss += self._losses[self._dealer.step, worker]
                case Compute(index):
                    g, loss, seconds = self._gradient(MAIN, self._x, self.main.steps, index)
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
        bits, weights = self._dealer.weight_delta_bits(self._unpublished), self._method.params(self.main.node.state)
        tensors, steps, self._unpublished = self._packers.buckets.tensors(weights), self._unpublished, 0
        self._before = self._point() if self._dealer.lag.pays else None
        for index in range(len(self._devices)):
            self._mirror.publish(index, bits, tensors)
        self._version += 1
        if self._points is not None:
            self._points.append(self._point())
            self._points = None
        for helper in self.helpers.values():
            if bits is Bits.DENSE:  # which has the weights, and replaces earlier weight deltas
                helper.missed = 0
            helper.missed += self._packers.weight_deltas.bytes(bits)
        self._send_weight_deltas(audience)
        self._dealer.note_weight_delta(audience, self._clock.now, self._clock.now, steps)

    def _point(self) -> Tensor:
        """The mirror's weights [d], which do not change with it."""
        return dense(self._mirror.vector(), self._own.device)

    def _deal(self, jobs: dict[int, JobExtent]) -> None:
        if self._unpublished:
            self._publish([*{*jobs, *self._dealer.audience()}])
        self._send_weight_deltas(list(jobs))
        dealer = self._dealer
        job = SimulatedJob(dealer.step, self.main.steps, dealer.coding.gradient, self._version, [self._point()])
        for worker, extent in jobs.items():
            self._give_out(worker, job, extent)

    def _deal_ahead(self, jobs: dict[int, JobExtent], measurer: int | None) -> None:
        dealer, x = self._dealer, self._point()
        self._points = [x if self._before is None else look_ahead(x, x - self._before)]
        job = SimulatedJob(dealer.step + 1, self.main.steps + 1, dealer.coding.gradient, self._version, self._points)
        for worker, extent in jobs.items():
            self._give_out(worker, job._replace(is_early=True, measures=worker == measurer), extent)

    def _give_out(self, worker: int, job: SimulatedJob, extent: JobExtent) -> None:
        helper = self.helpers[worker]
        helper.courses[job.number] = JobCourse(extent)
        arrival = self._clock.now + self._stage.transport.traffic.latency(SERVER, worker)
        self._clock.at(arrival, 2, self._on_job, helper, self._job(worker, helper, job))

    def _on_claim(self, worker: int, number: int, seconds: dict[int, float], claimed: float) -> None:
        if worker in self.helpers and not self._is_over:
            extent = self._dealer.claim(worker, number, len(seconds), seconds, self._clock.now)
            self._extend(worker, number, extent, claimed)

    def _extend(self, worker: int, number: int, extent: JobExtent, claimed: float | None = None) -> None:
        helper = self.helpers[worker]

        def arrive() -> None:
            if claimed is not None:
                helper.answer_time = max(self._clock.now - claimed, helper.answer_time or 0.0)
            if number in helper.courses:
                helper.courses[number].extend(extent)

        self._send(SERVER, worker, 0, arrive)

    # the helpers

    def _send_weight_deltas(self, workers: list[int]) -> None:
        """Send these helpers what they have missed, or the model if that is shorter. They take turns at the link."""
        weight_deltas, helpers = (
            self._packers.weight_deltas,
            {w: self.helpers[w] for w in workers if self.helpers[w].missed},
        )
        for index in range(len(self._devices)):
            for worker, helper in helpers.items():
                size = round(
                    weight_deltas.bytes(Bits.DENSE, index) * min(1.0, helper.missed / weight_deltas.bytes(Bits.DENSE))
                )
                helper.arriving.append(self._version)
                self._transfer(SERVER, worker, size, helper.down, partial(self._on_weight_delta_piece, helper))
        for helper in helpers.values():
            helper.missed, helper.version = 0, self._version

    def _transfer(self, source: int, to: int, size: int, meter: TransitMeter, then: Callable[[], None]) -> None:
        sent, latency = self._clock.now, self._stage.transport.traffic.latency(source, to)

        def arrive() -> None:
            meter.add(sent, self._clock.now, self._clock.now - sent - latency, size)
            then()

        self._send(source, to, size, arrive)

    def _send(self, source: int, to: int, size: int, then: Callable[[], None]) -> None:
        self._stage.transport.send(source, to, torch.empty(size, dtype=torch.uint8, device="meta"), then)

    def _on_weight_delta_piece(self, helper: SimulatedHelper) -> None:
        helper.arriving.popleft()
        if (resume := helper.resume) is not None:
            helper.resume = None
            resume()

    def _on_job(self, helper: SimulatedHelper, job: Iterator[float | SimulatedHelper]) -> None:
        helper.jobs.append(job)
        if len(helper.jobs) == 1:
            self._run(helper)

    def _run(self, helper: SimulatedHelper) -> None:
        """Continue the first `_job` of a helper."""
        while helper.jobs and (wait := next(helper.jobs[0], None)) is None:
            helper.jobs.popleft()
        if not helper.jobs:
            return
        if isinstance(wait, SimulatedHelper):
            helper.resume = partial(self._run, helper)
        elif wait is not None:
            self._clock.at(wait, 2, self._run, helper)

    def _job(self, worker: int, helper: SimulatedHelper, job: SimulatedJob) -> Iterator[float | SimulatedHelper]:
        """Yields a time to wait for, or the helper to wait for a piece."""
        clock, count = self._clock, len(self._devices)
        number, version, course = job.number, job.version, helper.courses[job.number]

        def is_present() -> bool:
            return self.helpers.get(worker) is helper and not self._is_over

        if not is_present():
            return
        gradient_error, is_early = None, job.is_early and (job.measures or helper.lacks(version + 1) > 0)
        if job.measures:
            first = course.extent.indices[0]
            early, _, duration = self._gradient(worker, job.points[0], job.step, first)
            yield clock.now + duration
            while len(job.points) == 1 or helper.lacks(version + 1) >= count:
                yield helper
            true = self._gradient(worker, job.points[1], job.step, first)[0]
            gradient_error, is_early = float((early - true).norm() / true.norm().clamp(min=1e-30)), False
        if job.is_early and not is_early:
            version += 1
        x = job.points[version - job.version]
        g, loss, waited, seconds = torch.zeros_like(x), 0.0, 0.0, dict[int, float]()
        gradients, unsent = self._packers.buckets.tensors(g), list(range(count))

        def arrive(bucket: int, piece: BucketPiece) -> None:
            if not is_present():
                return
            if number == self._dealer.step:
                self._sum.add(worker, bucket, piece)
            elif number > self._dealer.step:
                self._early.append((worker, bucket, piece))
            if not bucket and self._dealer.report(worker, number, timing._replace(up=helper.up.take()), clock.now):
                self._losses[number, worker] = loss
                self._wake()

        def send(final: int) -> None:
            """Send the buckets from the one with this index on."""
            while len(unsent) > final and is_present():
                piece = helper.remainder.pack(bucket := unsent.pop(), job.bits, gradients)
                self.main.sent += self._stage.transport.size(piece.data)
                self._transfer(worker, SERVER, len(piece.data), helper.up, partial(arrive, bucket, piece))

        while (place := len(seconds)) < len(course.extent.indices) and is_present():
            if course.begin(place):
                self._send(worker, SERVER, 0, partial(self._on_claim, worker, number, dict(seconds), clock.now))
            index, began = course.extent.indices[place], clock.now
            part, more, duration = self._gradient(worker, x, job.step, index)
            g += part
            loss, seconds[index] = loss + more, duration
            if not place and self._stage.crashes(worker, job.step, duration):
                return
            for bucket in range(0 if place else count):
                yield (due := began + FORWARD * duration * bucket / count)
                while helper.lacks(version) >= count - bucket:
                    yield helper
                began, waited = began + clock.now - due, waited + clock.now - due
            for bucket in reversed(range(1, count)):
                if not course.has_more(place):
                    yield began + duration - BACKWARD * duration * bucket / count
                if course.is_last(place):
                    send(bucket)
            yield began + duration
        del helper.courses[number]
        timing = Timing(
            seconds,
            waited,
            FORWARD,
            BACKWARD,
            down=helper.down.take(),
            is_early=is_early,
            gradient_error=gradient_error,
        )
        timing, helper.answer_time = timing._replace(answer_time=helper.answer_time), None
        send(0)

    def _gradient(self, worker: int, x: Tensor, step: int, index: int) -> tuple[Tensor, float, float]:
        """The gradient [d] of a micro-batch at ``x``, its loss, and the seconds that ``worker`` takes for it from now
        on."""
        problem = self._stage.problem
        g, loss = problem.part(x.to(self._dtype), MAIN, step, index)
        return g, float(loss), self._stage.step_time(worker) / problem.micro_batches
