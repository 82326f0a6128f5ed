"""How a run compares with one machine alone at the same loss."""

import math
from collections.abc import Callable
from itertools import pairwise

from matplotlib.figure import Figure

from offbeat.report import COLOURS, canvas

from .measure import Curve, Row
from .record import Record

ALONE = "alone"
SHORTEST, LONGEST = 1 / 16, 2
"""The lengths of the runs alone, relative to that of the run with which they are compared."""
RATES = 1.0, 0.5
"""A shorter run alone gets the better of these factors for its learning rate. Its warm-up is shorter too, so the full rate
may cripple it, which would flatter the run that is compared with it."""


def seconds_alone(alone: Curve, loss: float) -> float:
    """The seconds that the machine alone needs for ``loss``, from the seconds and final losses of its runs.

    Between two runs the logarithm of the time is interpolated. Outside of them the result is a lower bound: the time of
    the best run for a lower loss, and 0 for a loss above that of the shortest run.
    """
    runs = sorted(alone)
    if not loss <= runs[0][1]:
        return 0.0
    for (short, high), (long, low) in pairwise(runs):
        if low <= loss < high:
            return short * (long / short) ** ((high - loss) / (high - low))
    return runs[0][0] if loss == runs[0][1] else min(runs, key=lambda run: run[1])[0]


def needed_alone(
    steps: int, loss: float, loss_after: Callable[[int, float], float], is_capped: bool = False
) -> tuple[float, str]:
    """The steps that one machine needs for the ``loss`` of a run of this many ``steps``, and a note if that is only a lower
    bound. ``loss_after`` gives its loss after a whole schedule of some length, with a factor for the learning rate.

    If the result ``is_capped``, it is at most ``steps``. That suits a run that can beat the lone one only by chance."""

    def run_of(share: float) -> tuple[int, float]:
        length = math.ceil(share * steps)
        losses = [loss_after(length, factor) for factor in (RATES if share < 1 else RATES[:1])]
        return length, min(math.inf if math.isnan(each) else each for each in losses)

    share, runs = 1.0, [run_of(1.0)]
    if is_capped and loss <= runs[0][1]:
        return steps, ""
    while loss < runs[-1][1] and share < LONGEST:
        runs.append(run_of(share := 2 * share))
    while loss > runs[0][1] and share > SHORTEST:
        runs.insert(0, run_of(share := share / 2))
    is_within = runs[-1][1] <= loss <= runs[0][1]
    return seconds_alone(tuple(runs), loss), "" if is_within else "a lower bound: no run alone has such a loss"


def speed_up(what: str, alone: Curve, runs: Curve, group: str, aim: float) -> Row:
    """How many times faster than the machine ``alone`` each of the ``runs`` has reached its final loss."""
    best, first = min(loss for _, loss in alone), min(alone)[1]
    outside = sum(not best <= loss <= first for _, loss in runs)
    note = f"a lower bound in {outside} of {len(runs)} runs, whose loss is outside of those alone" if outside else ""
    return Row(what, "x", tuple(seconds_alone(alone, loss) / seconds for seconds, loss in runs), group, note, aim)


def final_losses(record: Record, title: str, label: str) -> Figure:
    """A dot for each point of the rows' curves. Those of the machine alone are joined."""
    figure = canvas(8.5, 4.2)
    axes, rows = figure.subplots(), [row for row in record.rows if row.curve]
    lone = sorted(p for row in rows if row.group.startswith(ALONE) for p in row.curve)
    if lone:
        axes.plot(*zip(*lone, strict=True), "o-", color=COLOURS[7], label="alone, at several lengths")
    for row, colour in zip((row for row in rows if not row.group.startswith(ALONE)), COLOURS, strict=False):
        axes.plot(*zip(*row.curve, strict=True), "D", color=colour, ms=7, label=row.group)
    axes.set(xlabel="seconds of training", ylabel=label, xlim=(0, None))
    axes.grid(axis="y")
    axes.set_title(title, loc="left")
    if rows:
        figure.legend(loc="outside lower center", ncols=len(rows), frameon=False)
    return figure
