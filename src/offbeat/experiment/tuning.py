"""Tunes the learning rate of each method in a grid. All get the same search, which sees only validation data."""

import contextlib
import math
import sys
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace

import torch

from ..core.lr import lr_of, with_lr
from ..core.method import Method
from ..core.problem import Problem
from ..core.schedule import Schedule
from ..core.values import refuse, require
from .grid import Grid
from .processes import compare
from .store import Cell

MOST_LRS = 7
"""Learning rates after which a search by factors of 2 ends, even if the best one is at its edge."""
LEAP, MOST_LEAPS = 4, 5
"""The factor by which a search looks further in one direction if it doubts its best run, and how often at most."""
CLEAR, ALIKE, NOTHING = 0.1, 0.02, 0.005
"""Fractions of a loss: a gain that a collapsed run does not have, a difference that may be noise, and no gain."""


def untried(best: float, tried: Collection[float]) -> list[float]:
    """Learning rates to try next: ``best``, half and twice that, unless ``tried`` or the search is at its limit."""
    return [lr for lr in (best / 2, best, best * 2) if lr not in tried and len(tried) < MOST_LRS]


class LrSearch:
    """The search for one method's learning rate, as a factor of its initial one.

    The caller runs the factors of each of the `stages`, and enters their validation losses into ``losses``.
    ``untrained`` is the loss of a model that has learnt nothing.

    The search first climbs by factors of 2. But runs that have collapsed differ only by noise, so the best of three
    says nothing about the direction. It therefore goes on in larger leaps while its best run has gained little, or
    while its lowest learning rate is about as good as the best one.
    """

    def __init__(self, untrained: float) -> None:
        self.untrained = untrained
        self.losses: dict[float, float] = {}  # by factor; the caller adds those of each stage

    @property
    def best(self) -> float:
        return min(sorted(self.losses), key=self.losses.__getitem__, default=1.0)

    @property
    def remark(self) -> str:
        """What the label says after the rate."""
        if not self._has_gained(NOTHING):
            return ", learns nothing"
        return {min(self.losses): " or less", max(self.losses): " or more"}.get(self.best, "")

    def stages(self) -> Iterator[list[float]]:
        """The factors to try next, until the search has ended."""
        yield from self._climb()
        first = self.best
        for is_up in (True, False) if first == max(self.losses) else (False, True):
            for _ in range(MOST_LEAPS):
                if not self._doubts(is_up):
                    break
                yield [max(self.losses) * LEAP if is_up else min(self.losses) / LEAP]
        if self.best != first and self._has_gained(NOTHING):
            yield from self._climb()

    def _climb(self) -> Iterator[list[float]]:
        limit = len(self.losses) + MOST_LRS
        while len(self.losses) < limit and (due := [f for f in untried(self.best, ()) if f not in self.losses]):
            yield due

    def _doubts(self, is_up: bool) -> bool:
        """Whether to leap beyond the highest factor so far (``is_up``), or else beyond the lowest."""
        best, edge = self.losses[self.best], self.losses[max(self.losses) if is_up else min(self.losses)]
        is_alike, is_clear = edge <= best + ALIKE * abs(best), self._has_gained(CLEAR)
        return is_alike and not is_clear and best < math.inf if is_up else is_alike or not is_clear

    def _has_gained(self, fraction: float) -> bool:
        return self.losses[self.best] < self.untrained - fraction * abs(self.untrained)


def _untrained_loss(task: Problem) -> float:
    """The validation loss of the first model, or if that is lower of one with only zeros, whose output is constant."""
    losses = [float(task.evaluate(x := task.x0())["validation_loss"])]
    with contextlib.suppress(ArithmeticError, RuntimeError, ValueError):  # a task need not be defined there
        losses.append(float(task.evaluate(torch.zeros_like(x))["validation_loss"]))
    return min(filter(math.isfinite, losses), default=sys.float_info.max)


def tune(grid: Grid, *, jobs: int | None = None, watch: Callable[[Cell], None] | None = None) -> Grid:
    """Return ``grid`` with each method at its best learning rate, which is added to its label.

    Each method begins at its rate in the grid, and goes on by factors of 2 until the best rate has a worse one on each
    side. The runs have the grid's first seed, and are judged by their final ``validation_loss``. A run that has failed
    counts as the worst. If the best run is hardly better than an untrained model, or than the lowest rate, the search
    looks up to a thousand times further. The label says if the best rate is still at the edge, or learns nothing. A
    schedule is multiplied by these factors.

    Args:
        grid: A grid with one number of workers, whose task has validation data.
        jobs: As for `compare`.
        watch: Called with each cell of the search when it is finished.

    Raises:
        ValueError: If the grid is not of that kind, or a method has no learning rate.

    Examples:
        >>> data = torch.eye(3), torch.arange(3)
        >>> loss = torch.nn.functional.cross_entropy
        >>> task = ob.Supervised(lambda: torch.nn.Linear(3, 3), loss, data, data, batch=3, validation=data)
        >>> grid = ob.Grid(("asgd",), task, workers=(2,), gradients=4, lr=0.01)
        >>> list(ob.tune(grid, jobs=1).lineup)
        ['asgd, rate 0.32 or more']
    """
    require(grid, "workers", len(grid.workers) == 1, "the best rate depends on it: tune a grid for each number")
    if "validation_loss" not in grid.task.evaluate(grid.task.x0()):
        cure = "it has no validation_loss to tune on: pass validation= to Supervised, or return it from evaluate()"
        refuse(grid, "task", type(grid.task).__name__, cure)
    untrained = _untrained_loss(grid._task(grid.seeds[0]))
    searches = {label: LrSearch(untrained) for label in grid.lineup}
    stages = {label: search.stages() for label, search in searches.items()}

    def entry(label: str, factor: float, remark: str = "") -> tuple[str, Method]:
        lr = lr_of(grid.lineup[label])
        if lr is None:
            refuse(grid, "methods", label, "it has no learning rate to tune: name its field `lr`, or leave it out")
        text = f"times {factor:g}" if isinstance(lr, Schedule) else f"{lr * factor:g}"
        return f"{label}, rate {text}{remark}", with_lr(grid.lineup[label], lr * factor)

    plain = replace(grid, lr=None, momentum=None, weight_decay=None)  # the lineup has these settings already
    while trials := [(label, factor) for label in stages for factor in next(stages[label], ())]:
        stage = replace(plain, methods=tuple(entry(*trial) for trial in trials), seeds=grid.seeds[:1], evaluations=1)
        for (label, factor), cell in zip(trials, compare(stage, jobs=jobs, watch=watch).cells, strict=True):
            loss = math.inf if "failed" in cell.figures else cell.figures.get("validation_loss", math.inf)
            searches[label].losses[factor] = loss if math.isfinite(loss) else math.inf
    return replace(plain, methods=tuple(entry(label, each.best, each.remark) for label, each in searches.items()))
