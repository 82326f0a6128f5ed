"""Who leads while the learning rate is high. Jin et al. claim a lead of the asynchronous methods only there.

The arms of a race are compared at equal simulated times. The race ends when the first of them lowers its rate or ends
its run. An arm's figure is its mean test loss over the second half of the race, because a single evaluation at a high
rate is noisy.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from ..experiment import Cell
from ..trace import Evaluation
from .arms import Arm, Outcomes
from .jin import SYNCHRONOUS
from .study import seconds_until

MARGIN = 0.02
"""The share by which a loss must differ from that of all-reduce, to be ahead of it or behind it."""
GOAL = 0.7
"""A test accuracy that most arms reach early. The time to it is reported, and decides nothing."""


class Standing(NamedTuple):
    """An arm's result in the race at the high learning rate. A figure is inf if its run failed or missed the goal."""

    loss: float
    """The mean test loss over the second half of the race."""
    seconds: float
    """The time to `GOAL`."""


def at_high_rate(arm: Arm, run: Cell) -> list[Evaluation]:
    """The evaluations of ``run`` until the first fall of its learning rate; none if it has failed, even later."""
    return [] if run.failure else run.trace.evaluations[: int(arm.evaluations * min(arm.decays, default=1))]


def mean_loss(run: Sequence[Evaluation], begin: float, end: float) -> float:
    """The mean test loss between two times, with straight lines between the evaluations."""
    area = 0.0
    for before, after in pairwise(run):
        low, high = max(begin, before.seconds), min(end, after.seconds)
        if low < high:
            part = ((low + high) / 2 - before.seconds) / (after.seconds - before.seconds)
            area += (high - low) * (before.figures["loss"] + part * (after.figures["loss"] - before.figures["loss"]))
    return area / (end - begin)


def standings(runs: Mapping[str, Sequence[Evaluation]]) -> dict[str, Standing]:
    """The standing of each of ``runs``, as `at_high_rate` gives them, by its label."""
    end = min((run[-1].seconds for run in runs.values() if run), default=math.nan)
    return {
        label: Standing(mean_loss(run, end / 2, end) if run else math.inf, seconds_until(run, "accuracy", GOAL))
        for label, run in runs.items()
    }


def place(loss: float, synchronous: float) -> str:
    """Whether a ``loss`` is ahead of that of all-reduce, level with it, or behind it."""
    if loss < (1 - MARGIN) * synchronous:
        return "ahead"
    return "behind" if loss > (1 + MARGIN) * synchronous else "level"


def race_table(arms: Sequence[Arm], results: Outcomes) -> list[list[str]]:
    """The race of ``arms`` with their first seed, with the titles first. One of them is all-reduce."""
    found = standings({arm.label: at_high_rate(arm, arm.outcomes(results)[0]) for arm in arms})
    synchronous = next(each for label, each in found.items() if label.startswith(SYNCHRONOUS))
    lines = [["method", "workers", "mean test loss", "against all-reduce", f"seconds to {100 * GOAL:.0f} %"]]
    for label, each in found.items():
        loss = f"{each.loss:.3f}" if math.isfinite(each.loss) else "failed"
        seconds = f"{each.seconds:,.0f}" if math.isfinite(each.seconds) else "missed"
        against = "" if each is synchronous else place(each.loss, synchronous.loss)
        lines.append([label, str(arms[0].workers), loss, against, seconds])
    return lines
