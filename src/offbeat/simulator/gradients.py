"""Computes the gradients of simulated runs: one at a time, several in one batched call, or several in threads.

A gradient that a worker has begun depends on no later event, so several can be computed at once. A batched call suits
small networks, in which calling an operation costs more than its arithmetic. Threads suit networks that are too large
for that and too small to use all cores for one gradient. Both match single gradients only up to rounding, so neither is
the default. Choose a number, or `AUTO`, which measures the fastest way on the first gradients of a run.

The rounding also depends on the number of torch's own threads, which `torch_threads` fixes.
"""

import math
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from threading import Barrier
from typing import Literal, NamedTuple, cast

import torch
from torch import Tensor

from ..core.problem import Batched, Point, Problem, is_batched
from ..core.values import count_defect, limit_of

AUTO: Literal["auto"] = "auto"
"""The number of gradients in one call, or of threads, that is measured to be the fastest."""
Count = int | Literal["auto"]

GAIN = 1.1
"""The factor by which batched calls must be faster to be used, and by which threads may be slower in their trial."""
TRIAL, TIMES, WARM = 1 / 40, 3, 5
"""The largest share of a run that a trial may take, and the seconds that it may take in any case; repetitions of a
batched call in a trial; repetitions of a gradient until its time no longer falls."""
WAITING = 1 << 30
"""Bytes of gradients computed in threads that may wait until their virtual time comes."""


class GradientResult(NamedTuple):
    """A gradient with its loss, and what is wrong with it if it is not finite or has the wrong shape."""

    g: Tensor  # [d]
    loss: float
    error: str = ""  # what is wrong with it, if anything is
    is_malformed: bool = False  # whether that is its shape or type, and not its values


type PendingGradient = Callable[[], GradientResult]
"""Waits for a gradient that a thread computes, and returns it."""


class Gradients:
    """Computes the gradients of runs on ``problem``, and on problems with the same `Batched.batch_key`.

    Up to ``batched`` gradients are computed in one call, or up to ``threaded`` at once, each by a thread. At least one
    of the two is 1. ``gradients`` is the number that the runs need in all. It limits the cost of the trial for `AUTO`.
    """

    def __init__(self, problem: Problem, batched: Count, threaded: int, gradients: int) -> None:
        self.problem, self.gradients = problem, gradients
        self.batched, self.threaded = (batched, threaded) if is_batched(problem) else (1, 1)
        self.largest = 1
        """The largest number that was computed in one call. With ``batched`` set to it, a run makes the same calls."""
        self.threads: GradientThreads | None = None

    @property
    def single(self) -> bool:
        """Whether one gradient is computed at a time."""
        return self.batched == self.threaded == 1

    def __call__(self, points: Sequence[Point]) -> list[GradientResult | PendingGradient]:
        """Compute the gradients at the first of ``points``, at least one. The others are left for a later call."""
        if self.batched == AUTO:
            self.batched, self.threaded = fastest(self.problem, points, self.gradients)
        if self.threaded > 1:
            return self._threaded(points[: max(self.threaded, WAITING // points[0].x.nbytes)])
        if self.batched > 1:
            count = self.batched if len(points) >= self.batched else _rounded(len(points))
            self.largest = max(self.largest, count)
            return [*_batch(self.problem, points[:count])]
        return [gradient_at(points[0])]

    def start(self, point: Point, in_flight: int) -> PendingGradient | None:
        """Start the gradient at ``point`` if gradients have threads and there is memory for ``in_flight`` of them."""
        return self.threads.start(point) if self.threads and in_flight * point.x.nbytes <= WAITING else None

    def close(self) -> None:
        """End the threads."""
        threads, self.threads = self.threads, None
        if threads:
            threads.close()

    def _threaded(self, points: Sequence[Point]) -> list[GradientResult | PendingGradient]:
        self.threads = self.threads or GradientThreads(self.threaded)
        started = list[GradientResult | PendingGradient]()
        for point in points:
            pending = self.threads.start(point)
            if pending is None:
                return started or [gradient_at(point)]
            started.append(pending)
        return started


class GradientThreads:
    """A pool of ``count`` threads that compute one gradient each. Until `close`, torch uses no further threads."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.started: deque[Future[GradientResult]] = deque()  # in their order, some of them done
        self.pool = ThreadPoolExecutor(count, "gradients")
        every, self.torch_threads = Barrier(count + 1, timeout=60), torch.get_num_threads()

        def begin() -> None:
            torch.get_num_threads()  # torch sets the number for a thread when the thread first asks for it
            torch.set_num_threads(1)
            every.wait()

        for _ in range(count):
            self.pool.submit(begin)
        every.wait()
        torch.set_num_threads(1)  # in this thread as well, because all cores are busy

    def start(self, point: Point) -> PendingGradient | None:
        """Start the gradient at ``point``. None if no other thread can compute it: see `Batched.threaded_grad`."""
        gradient = cast(Batched, point.problem).threaded_grad(point)
        if gradient is None:
            return None
        future = self.pool.submit(_checked, point.x, gradient)
        self.started.append(future)
        return partial(self._result, future)

    def close(self) -> None:
        """End the threads."""
        self.pool.shutdown(cancel_futures=True)
        torch.set_num_threads(self.torch_threads)

    def _result(self, future: Future[GradientResult]) -> GradientResult:
        """Wait for a gradient, in few long waits: whenever this thread wakes, the others lose data from the cache."""
        while self.started and self.started[0].done():
            self.started.popleft()
        if not future.done() and len(self.started) > 2 * self.count:
            wait([self.started[-1 - 2 * self.count]])
        return future.result()


def check_batched(batched: object) -> None:
    """Raise ``ValueError`` for a value that is no `Count`."""
    if batched != AUTO and (defect := count_defect("batched", batched)):
        raise ValueError(f"batched = {batched!r}: {defect}, or {AUTO!r}")


def fastest(problem: Problem, points: Sequence[Point], gradients: int) -> tuple[int, int]:
    """The numbers of batched and of threaded gradients that are the fastest with these ``points`` in flight.

    The trial takes at most a fortieth of the time of ``gradients`` gradients. Its warnings are dropped.
    """
    if not is_batched(problem) or len(points) < 2:
        return 1, 1
    for _ in range(2):  # may give warnings, as the run would
        single, seconds = _timed(lambda: gradient_at(points[0]))
    affordable = int(max(TRIAL / seconds, TRIAL * gradients))
    most = problem.max_batched(points[0]) if affordable >= 2 * (TIMES + 2) else 1
    if (batched := min(len(points), most, affordable // (TIMES + 2))) > 1:
        try:
            first = _quietly(problem, points[:batched])[0]
        except Exception:  # the module may not support batched calls
            batched = 1
        else:  # they differ if random numbers come in another order, or if the examples of a minibatch interact
            same = torch.allclose(first.g, single.g, rtol=1e-2, atol=1e-2 * float(single.g.abs().max()))
            batched = batched if same else 1
    for _ in range(TIMES if batched > 1 else 0):  # alternate, and use the best of each: other processes interfere
        seconds = min(seconds, _timed(lambda: gradient_at(points[0]))[1])
        if _timed(lambda: _quietly(problem, points[:batched]))[1] / batched * GAIN < seconds:
            return min(most, limit_of("batched")), 1
    return 1, _tried_threads(problem, points, affordable)


def _tried_threads(problem: Batched, points: Sequence[Point], affordable: int) -> int:
    """The number of threads to use. A trial may take the time of ``affordable`` gradients."""
    count = min(torch.get_num_threads(), len(points))
    many = [*points, *points, *points][: 3 * count]  # several for each thread: threads may wait for each other
    if count < 2 or WARM + 3 * len(many) + 2 > affordable:
        return 1
    for _ in range(WARM):
        gradient_at(points[0])
    # one call in a power of two has none, so a second one is tried
    if not (problem.threaded_grad(points[0]) or (gradient_at(points[0]) and problem.threaded_grad(points[0]))):
        return 1
    one_by_one = _timed(lambda: [gradient_at(point) for point in many])[1]
    threads = GradientThreads(count)
    try:
        rounds = [
            _timed(lambda: [result() for result in [threads.start(p) or partial(gradient_at, p) for p in many]])[1]
            for _ in range(2)
        ]
    finally:
        threads.close()
    # Threads may be slower here than in a run, in which they do not wait for each other.
    return count if min(rounds) < one_by_one * GAIN else 1


def gradient_at(point: Point) -> GradientResult:
    """Compute and check one gradient."""
    return _checked(point.x, partial(point.problem.grad, point.x, point.worker, point.step))


def _batch(problem: Problem, points: Sequence[Point]) -> list[GradientResult]:
    grads, losses = cast(Batched, problem).grads(points)
    norms, values = torch.linalg.vector_norm(grads, dim=1).tolist(), losses.tolist()
    return [result_of(*row) for row in zip(grads.unbind(), values, norms, strict=True)]


def _quietly(problem: Batched, points: Sequence[Point]) -> list[GradientResult]:
    """`_batch` without warnings, because the run may not make such calls."""
    with warnings.catch_warnings(action="ignore"):
        return _batch(problem, points)


def _checked(x: Tensor, gradient: Callable[[], tuple[Tensor, Tensor]]) -> GradientResult:
    g, loss = gradient()
    if not isinstance(g, Tensor) or g.shape != x.shape or g.dtype != x.dtype:
        kind = f"{tuple(g.shape)} {g.dtype}" if isinstance(g, Tensor) else type(g).__name__
        error = f"the gradient is {kind}, the parameters are {tuple(x.shape)} {x.dtype}"
        return GradientResult(g, 0.0, error, is_malformed=True)
    return result_of(g, float(loss), float(torch.dot(g, g)))


def result_of(g: Tensor, loss: float, norm: float) -> GradientResult:
    """The result for ``g``, whose norm (or its square) is ``norm``. If that is finite, all of ``g`` is."""
    finite = math.isfinite(loss) and (math.isfinite(norm) or bool(torch.isfinite(g).all()))
    return GradientResult(g, loss, "" if finite else f"gradient or loss is not finite (loss {loss})")


def _rounded(n: int) -> int:
    """``n`` or a little less, so that calls come in few sizes, because a graph is recorded for each size."""
    return n - n % (1 << max(0, n.bit_length() - 3))


def _timed[T](act: Callable[[], T]) -> tuple[T, float]:
    start = time.perf_counter()
    return act(), time.perf_counter() - start


@contextmanager
def torch_threads(number: int) -> Iterator[None]:
    """Make torch use ``number`` threads inside ``with``. The last bits of a sum depend on it."""
    before = torch.get_num_threads()
    torch.set_num_threads(number)
    try:
        yield
    finally:
        torch.set_num_threads(before)
