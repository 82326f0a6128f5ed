"""Measures the speed-up of a cluster: how much longer its fastest machine alone needs to reach a run's final loss.

That machine trains with the same optimizer (the *recipe*) several times, for different numbers of steps, each time with
the whole schedule. A point in the middle of one long run would not be comparable, because its learning rate has not
decayed yet.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

from torch import Tensor

from ..core.descent import Grouped
from ..core.lr import local_rule
from ..core.method import Local, Method
from ..core.problem import Problem
from ..core.schedule import Schedule
from ..core.server_optimizer import server_rule
from ..core.values import replaced
from ..trace import Event
from .cluster import Cluster, hooks

SHARES = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 2)
"""The lengths of the single-machine runs, as multiples of the length of the cluster's run."""
STEPS = 1000
"""The number of steps over which each worker's speed is measured."""


class Speedup(NamedTuple):
    """How many times faster a run has reached its final loss than the fastest machine alone."""

    value: float
    """The speed-up; nan if every single-machine run has diverged."""
    is_extrapolated: bool
    """Whether the loss is outside the range of the single-machine runs, so that ``value`` is a rough estimate."""

    def __str__(self) -> str:
        if math.isnan(self.value):
            return "unknown, because one machine alone diverges: lower the learning rate"
        return f"{self.value:.2f}{' (extrapolated)' if self.is_extrapolated else ''}"


class Alone:
    """Caches the single-machine runs of ``simulate(..., speedup=alone)``, for reuse with other clusters and methods.

    A run is reused for the same optimizer settings and the same problem. Do not change a problem between two calls.

    Args:
        watch: Called with every event of a single-machine run, for example for a progress bar.

    Examples:
        >>> method, problem, alone = ob.ASGD(lr=0.002), ob.tasks.Quadratic(), ob.Alone()
        >>> runs = [ob.simulate(method, problem, ob.Cluster(n), gradients=320, speedup=alone) for n in (2, 4)]
        >>> [round(run.summary()["speedup"]) for run in runs]
        [2, 4]
    """

    def __init__(self, watch: Callable[[Event], None] | None = None) -> None:
        self.watch = watch
        self._problems: dict[object, Problem] = {}  # keeps them alive, so that no other object gets their id
        self._losses: dict[tuple[object, str, int], float] = {}

    def _loss(self, method: Method, problem: Problem, gradients: int, train: Callable[[], float]) -> float:
        """The final loss of this single-machine run. ``train`` computes it, unless it is known."""
        try:
            self._problems[name := problem] = problem
        except TypeError:  # it has no hash
            self._problems[name := id(problem)] = problem  # type: ignore[assignment]
        if (key := (name, repr(method), gradients)) not in self._losses:
            self._losses[key] = train()
        return self._losses[key]


@dataclass(frozen=True)
class Stretched(Schedule):
    """The first ``steps`` steps of ``schedule``, stretched or compressed to ``length`` steps."""

    schedule: Schedule
    steps: int
    length: int

    def at(self, step: Tensor) -> Tensor:
        return self.schedule.at(((step + 0.5) * self.steps / self.length).floor())


def stretched[T](value: T, steps: int, length: int) -> T:
    """A method or a rule whose schedules of ``steps`` steps are stretched or compressed to ``length`` steps."""
    if steps == length:
        return value
    value = replaced(value, Schedule, lambda schedule: Stretched(schedule, steps, length))
    return replaced(
        value, Grouped, lambda rule: replace(rule, groups=tuple(stretched(g, steps, length) for g in rule.groups))
    )


def recipe_of(method: Method, gradients: int, workers: int) -> Method:
    """The single-machine baseline: the update rule of ``method`` alone, or without a rule the method itself.

    The schedules of ``method`` are made for ``workers`` workers, and those of the result count all ``gradients``.

    Raises:
        ValueError: If one machine cannot run it.
    """
    rule = local_rule(method) or server_rule(method)
    recipe = method if rule is None else Local(rule)
    try:
        recipe.check(1)
    except ValueError as error:
        raise ValueError(f"a speed-up needs {method.name} on one machine ({error}): give optimizer=") from None
    return stretched(recipe, method.horizon(gradients, workers), gradients)


def lengths(gradients: int) -> list[int]:
    """The lengths of the single-machine runs for a run of ``gradients`` gradients, ascending."""
    return sorted({max(1, round(share * gradients)) for share in SHARES})


def speedup_at(loss: float, seconds: float, step: float, gradients: int, lone: Callable[[int], float]) -> Speedup:
    """The speed-up of a run of ``gradients`` gradients that has ended with ``loss`` after ``seconds``.

    ``step`` is the seconds per gradient of a single machine. ``lone`` returns that machine's final loss at one of the
    `lengths`, or a number that is not finite if it diverges. It is not called beyond the first length that reaches
    ``loss``, except to get a slope.

    The loss is interpolated linearly in the logarithm of the length. Outside the lengths, the nearest segment is
    extrapolated, up to twice the longest length. A segment that does not fall is not extrapolated.
    """
    if not math.isfinite(loss):
        return Speedup(0.0, False)
    ladder = lengths(gradients)
    first = next((k for k, length in enumerate(ladder) if lone(length) <= loss), len(ladder))
    k = min(max(first, 1), len(ladder) - 1)
    short, long = ladder[k - 1], ladder[k]
    if 0 < (fall := lone(short) - lone(long)) < math.inf:
        needed = short * (long / short) ** min(2.0, (lone(short) - loss) / fall)
    elif any(math.isfinite(lone(length)) for length in ladder):
        needed = long if first else short
    else:
        needed = math.nan
    return Speedup(needed * step / seconds, first != k)


def fastest_step(cluster: Cluster, seed: int) -> float:
    """The mean seconds of a gradient on the fastest machine of ``cluster``, which shares no core and never crashes."""
    slowdowns, totals = hooks(cluster.faults, "slowdown"), []
    for worker in {*range(cluster.workers), *(event.worker for event in cluster.events)}:
        now = 0.0
        for seconds in islice(cluster.speed.stream(seed, worker), STEPS):
            now += seconds * math.prod(slowdown(worker, now) for slowdown in slowdowns)
        totals.append(now)
    return min(totals) / STEPS
