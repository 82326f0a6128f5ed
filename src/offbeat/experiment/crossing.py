"""When the run of a script first reached a target score, in simulated seconds."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .cells import Cell, Curve
from .scores import Score


class Crossing(NamedTuple):
    """The simulated time at which the run of a script first reached a target score.

    A run is scored only at its evaluations, so this is an estimate between two bounds.
    """

    seconds: float  # by a straight line between the two; the `latest` if there is no earlier one
    earliest: float  # the last evaluation that missed the target; 0 if there is none
    latest: float  # the first one that met it

    @classmethod
    def mean(cls, crossings: Sequence[Crossing]) -> Crossing:
        return cls(*map(statistics.fmean, zip(*crossings, strict=True)))


def seconds_at(cell: Cell, steps: Sequence[float]) -> list[float]:
    """The simulated time at which the run of a ``cell`` had taken each of these numbers of ``steps``.

    Steps that its trace lacks, as after damage, are spread evenly over the rest of its time.
    """
    times = [0.0, *sorted(cell.trace.column("seconds").tolist())]
    counts, last = list(range(len(times))), max([len(cell.trace), *(step for step, _ in cell.curve)])
    if math.isfinite(end := cell.figures.get("seconds", math.nan)) and last:  # it includes the last exchange
        counts, times = [*counts[:last], last], [*times[:last], end]
    return [float(seconds) for seconds in np.interp(steps, counts, times)]


def telling_scores(cell: Cell, score: Score) -> Curve:
    """The scores of a ``cell`` that can be compared with a target: the finite ones, and one for each step.

    Training losses from the first tenth of the run are left out, because they are means of too few minibatches.
    """
    first = cell.curve[-1][0] // 10 if cell.curve and score.source == "loss" else 0
    by_step: dict[int, float] = {}
    for step, value in cell.curve:
        by_step[step] = score.best([value, by_step.get(step, value)]) if score.keeps_best else value
    return [(step, value) for step, value in by_step.items() if step >= first and math.isfinite(value)]


def crossing_of(cell: Cell, score: Score, target: float) -> Crossing | None:
    """When the run of a ``cell`` first had a ``score`` as good as ``target``. None if it never had, or has failed."""
    curve = [] if cell.failure else telling_scores(cell, score)
    hit = next((k for k, (_, value) in enumerate(curve) if score.is_as_good(value, target)), None)
    if hit is None:
        return None
    (start, before), (end, after) = curve[max(0, hit - 1)], curve[hit]
    earliest, latest = seconds_at(cell, [start, end])
    if not hit:
        return Crossing(latest, 0.0, latest)
    return Crossing(earliest + (latest - earliest) * (target - before) / (after - before), earliest, latest)
