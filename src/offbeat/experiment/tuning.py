"""The search for a learning rate, which is the same for every method and sees only validation data."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace

from ..core.method import Method
from ..core.rates import rate_of, with_rate
from ..core.schedule import Schedule
from ..core.values import refuse, require
from .comparison import Cell
from .grid import Grid
from .processes import compare

MOST_RATES = 7
"""Learning rates after which a search ends, even if the best one is at its edge."""


def untried(best: float, tried: Collection[float]) -> list[float]:
    """The rates to try next: the ``best`` so far, half and twice that. There are none once the search has ended."""
    return [lr for lr in (best / 2, best, best * 2) if lr not in tried and len(tried) < MOST_RATES]


def tune(grid: Grid, *, jobs: int | None = None, watch: Callable[[Cell], None] | None = None) -> Grid:
    """Return ``grid`` with each method at its best learning rate, which is added to its label.

    Each method begins at its rate in the grid, and goes on by factors of 2 until the best rate has a worse one on each
    side. The runs have the grid's first seed, and are judged by their final ``validation_loss``. A search ends after
    seven rates. If the best one is then at its edge, the label says so. A schedule is multiplied by these factors.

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
    losses: dict[str, dict[float, float]] = {label: {} for label in grid.lineup}  # by the factor of the rate

    def best(label: str) -> float:
        return min(sorted(losses[label]), key=losses[label].__getitem__, default=1.0)

    def entry(label: str, factor: float, remark: str = "") -> tuple[str, Method]:
        lr = rate_of(grid.lineup[label])
        if lr is None:
            refuse(grid, "methods", label, "it has no learning rate to tune: name its field `lr`, or leave it out")
        text = f"times {factor:g}" if isinstance(lr, Schedule) else f"{lr * factor:g}"
        return f"{label}, rate {text}{remark}", with_rate(grid.lineup[label], lr * factor)

    def chosen(label: str) -> tuple[str, Method]:
        edges = {min(losses[label]): " or less", max(losses[label]): " or more"}
        return entry(label, best(label), edges.get(best(label), ""))

    plain = replace(grid, lr=None, momentum=None, weight_decay=None)  # the lineup has these settings already
    while trials := [(label, factor) for label in losses for factor in untried(best(label), losses[label])]:
        stage = replace(plain, methods=tuple(entry(*trial) for trial in trials), seeds=grid.seeds[:1], evaluations=1)
        for (label, factor), cell in zip(trials, compare(stage, jobs=jobs, watch=watch).cells, strict=True):
            loss = cell.figures.get("validation_loss", math.inf)
            losses[label][factor] = loss if math.isfinite(loss) else math.inf
    return replace(plain, methods=tuple(map(chosen, losses)))
