"""The arms of a study, and the search that tunes their learning rates.

As in a clinical trial, an *arm* is one of the settings that a study compares: a method on a cluster, with several
seeds.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor

from ..core.descent import SGD
from ..core.lr import with_lr
from ..core.method import Method
from ..core.problem import Problem
from ..core.schedule import Schedule
from ..errors import Failure
from ..experiment import Cell, Grid, Key
from ..experiment.tuning import untried
from ..simulator.cluster import Cluster
from ..simulator.gradients import Count
from ..simulator.simulation import Simulation
from ..trace import Event
from .study import runs, seconds_until
from .tasks import Letters, ShiftedDigits, SmallMnist

Outcomes = Mapping[Key, Cell]

NESTEROV = SGD(momentum=0.9, nesterov=True)
"""The rule of most papers. An arm sets its learning rate."""
WORST = math.inf, math.inf
"""The score of a run that has diverged."""


def lasting_seconds(outcome: Cell, loss: str, goal: float) -> float:
    """The time at which the figure ``loss`` first reached ``goal``; inf unless the run also ends near that goal.

    It may end a tenth above the goal, and at most a quarter of the way from there to the trivial predictor's loss.
    """
    if not outcome.figures:
        return math.inf
    slack = min(goal / 10, max(0.0, outcome.figures["trivial_loss"] - goal) / 4)
    return seconds_until(outcome.trace.evaluations, loss, goal) if outcome.figures[loss] <= goal + slack else math.inf


@dataclass(frozen=True)
class _StepDecay(Schedule):
    """The schedule ``peak * Warmup(rise, start) * MultiStep(milestones)``, computed in Python floats.

    With tensors, it would cost more than the gradient of a tiny network.
    """

    peak: float
    rise: int
    start: float
    milestones: tuple[int, ...]

    def at(self, step: Tensor) -> Tensor:
        now = float(step)
        risen = self.start + (1 - self.start) * min(1.0, (now + 1) / self.rise)
        return self.peak * risen * 0.1 ** sum(now >= m for m in self.milestones)  # type: ignore[return-value]  # as `Dial`


class LeanGrid(Grid):
    """A grid that measures no gaps, which would take a third of the time with a tiny network."""

    def simulation(self, key: Key, batched: int = 1) -> Simulation:
        simulation = super().simulation(key, batched)
        simulation.population.is_measured = False
        return simulation

    def batch_sizes(self, batched: Count) -> dict[int, int]:
        if isinstance(
            self.task, Letters | ShiftedDigits | SmallMnist
        ):  # without a trial by the clock, a study is repeatable
            return {workers: 1 if workers == 1 else 48 for workers in self.workers}
        return super().batch_sizes(batched)


class Collapsed(Failure):
    """A run was ended early, because its model no longer learns."""


@dataclass(frozen=True)
class LongGrid(LeanGrid):
    """A grid whose runs take minutes or hours. Each records its processor time, and ends early if it has collapsed."""

    floor: float = 0.0
    """A run has collapsed if its accuracy stays below this for a quarter of its length."""

    def simulation(self, key: Key, batched: int = 1) -> Simulation:
        simulation = super().simulation(key, batched)
        trace, began = simulation.trace, time.process_time()
        patience = self.evaluations // 4 + 1

        def watch(_: Event) -> None:
            trace.header["processor_seconds"] = time.process_time() - began
            recent = [each.figures["accuracy"] for each in trace.evaluations[-patience:]]
            if len(recent) == patience and max(recent) < self.floor:
                raise Collapsed(f"the accuracy has been below {self.floor:.0%} for a quarter of the run", trace)

        simulation.watch = watch
        return simulation

    def batch_sizes(self, batched: Count) -> dict[int, int]:
        return dict.fromkeys(self.workers, 1)  # a trial by the clock could choose another rounding each time


class Variant(NamedTuple):
    """One choice of hyperparameters that an `Arm` tries, each with its own search for the learning rate."""

    name: str
    method: Method
    lr: float
    """See `Arm.lr`."""


class SearchRun(NamedTuple):
    """One run of an arm's hyperparameter search, with the validation metrics by which it was judged."""

    variant: str
    lr: float
    validation_loss: float
    seconds: float | None
    """The time to the arm's goal on validation data; None without a goal."""
    is_chosen: bool


@dataclass(frozen=True)
class Arm:
    """One setting that a study compares: a method with its task, cluster and schedule. It has a run for each seed.

    All tuned arms get the same search, with the first seed and on validation data only: ``lr``, half and twice that,
    and further factors of 2 until the best learning rate has a worse one on each side. Each of an arm's ``variants``
    gets such a search, and only the best one runs with the other seeds.

    An arm has no state. Its methods take the ``results`` so far, and derive from them how far its search has come.
    """

    label: str
    method: Method
    task: Problem
    cluster: Cluster
    gradients: int
    """Gradients of all workers together."""
    lr: float
    """The highest learning rate of the schedule. A tuned arm begins its search there."""
    _: KW_ONLY
    is_tuned: bool = False
    warmup: float = 5 / 160
    """The share of the run in which the learning rate rises from ``lr / workers``, as in the programs of DANA."""
    decays: tuple[float, ...] = (0.5, 0.75)
    """The shares of the run after which the learning rate falls to a tenth."""
    evaluations: int = 1
    goal: float | None = None
    """The search prefers the rate that reaches this validation loss first; None: the lowest final one."""
    measures_gap: bool = False
    floor: float = 0.0
    """See `LongGrid.floor`; 0: no run is ended early."""
    variants: tuple[Variant, ...] = ()
    """Settings that take the place of ``method`` and ``lr``."""

    @property
    def workers(self) -> int:
        return self.cluster.workers

    def at(self, lr: float) -> Arm:
        """The arm with this learning rate, and without a search."""
        return replace(self, lr=lr, is_tuned=False)

    def scheduled(self) -> Method:
        """The method with its schedule."""
        steps = self.method.horizon(self.gradients, self.workers)
        rise = max(1, round(self.warmup * steps))
        milestones = tuple(int(share * steps) for share in self.decays)
        return with_lr(self.method, _StepDecay(self.lr, rise, 1 / self.workers, milestones))

    def searches(self) -> dict[str, Arm]:
        """An arm for each variant, by its name. Without variants it is this arm, with an empty name."""
        return {
            name: replace(self, label=f"{self.label}, {name}", method=method, lr=lr, variants=())
            for name, method, lr in self.variants
        } or {"": self}

    def variant(self, results: Outcomes) -> str:
        """The name of the best variant so far."""
        searches = self.searches()
        return min(searches, key=lambda name: min(searches[name]._scores(results).values(), default=WORST))

    def best(self, results: Outcomes) -> Arm:
        """The arm of the best variant so far."""
        return self.searches()[self.variant(results)] if self.variants else self

    def tried(self, results: Outcomes) -> dict[float, Cell]:
        """The first seed's outcome at each learning rate of the best variant so far, from the lowest rate on."""
        if self.variants:
            return self.best(results).tried(results)
        found = {self.lr: runs(results, self._run_label, self.workers)}
        for factor in (0.5, 2.0) if self.is_tuned else ():
            lr = self.lr * factor
            while outcomes := self.at(lr).outcomes(results):
                found[lr] = outcomes
                lr *= factor
        return {lr: found[lr][0] for lr in sorted(found) if found[lr]}

    def chosen(self, results: Outcomes) -> float:
        """The best learning rate so far. If all runs have diverged, it is the lowest."""
        scores = self._scores(results)
        return min(scores, key=scores.__getitem__, default=self.lr)

    def choice(self, results: Outcomes) -> str:
        """The chosen learning rate and variant, with the range of the search, for a table."""
        lrs = list(self.tried(results))
        text = f"{self.chosen(results):g}" + (f" of {lrs[0]:g} to {lrs[-1]:g}" if self.is_tuned else "")
        return f"{text}, {self.variant(results)}" if self.variants else text

    def trials(self, results: Outcomes) -> list[SearchRun]:
        """All runs among which the arm has chosen."""
        chosen = self.variant(results), self.chosen(results)
        return [
            SearchRun(name, lr, loss, None if self.goal is None else seconds, (name, lr) == chosen)
            for name, search in self.searches().items()
            for lr, (seconds, loss) in search._scores(results).items()
        ]

    def is_at_edge(self, results: Outcomes) -> bool:
        """Whether a better learning rate may lie beyond those that the search has tried."""
        return self.is_tuned and self.chosen(results) not in list(self.tried(results))[1:-1]

    def outcomes(self, results: Outcomes) -> list[Cell]:
        """The outcome of each seed, for the chosen variant and learning rate."""
        return runs(results, self.best(results).at(self.chosen(results))._run_label, self.workers)

    def values(self, results: Outcomes, figure: str | Callable[[Cell], float]) -> list[float]:
        """A figure for each seed; nan if its run has diverged."""
        outcomes = self.outcomes(results)
        return [o.figures.get(figure, math.nan) if isinstance(figure, str) else figure(o) for o in outcomes]

    def missing(self, results: Outcomes, seeds: Sequence[int]) -> list[Grid]:
        """The runs to do next: those of the searches, then the other seeds, and then none."""
        if self.is_tuned or self.variants:
            searches = self.searches().values()
            if grids := [arm.at(lr)._grid(seeds[:1]) for arm in searches for lr in arm._untried(results)]:
                return grids
        arm = self.best(results).at(self.chosen(results))
        left = [seed for seed in seeds if Key(arm._run_label, self.workers, seed) not in results]
        return [arm._grid(left)] if left else []

    @property
    def _run_label(self) -> str:
        return f"{self.label}, rate {self.lr:g}"

    def _untried(self, results: Outcomes) -> list[float]:
        tried = self.tried(results)
        if self.is_tuned:
            return untried(self.chosen(results), tried)
        return [] if tried else [self.lr]

    def _scores(self, results: Outcomes) -> dict[float, tuple[float, float]]:
        """The time to the goal and the final loss on validation data, for each learning rate. Lower is better."""
        return {lr: self._score(outcome) for lr, outcome in self.tried(results).items()}

    def _score(self, outcome: Cell) -> tuple[float, float]:
        loss = outcome.figures.get("validation_loss", math.nan)
        if not math.isfinite(loss):
            return WORST
        return 0.0 if self.goal is None else lasting_seconds(outcome, "validation_loss", self.goal), loss

    def _grid(self, seeds: Sequence[int]) -> Grid:
        make: Callable[..., Grid] = Grid if self.measures_gap else LeanGrid
        if self.floor:
            make = partial(LongGrid, floor=self.floor)
        return make(
            ((self._run_label, self.scheduled()),),
            self.task,
            (self.workers,),
            tuple(seeds),
            self.gradients,
            lr=None,
            momentum=None,
            warmup=0.0,
            evaluations=self.evaluations,
            speed=self.cluster.speed,
            network=self.cluster.network,
            faults=self.cluster.faults,
        )


def trials_of(arms: Iterable[Arm], results: Outcomes) -> list[dict[str, Any]]:
    """`Study.trials` of those ``arms`` that have a search."""
    return [
        {"label": arm.label, "workers": arm.workers, **trial._asdict()}
        for arm in arms
        if arm.is_tuned or arm.variants
        for trial in arm.trials(results)
    ]


ONE = "one worker"
