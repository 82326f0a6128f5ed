"""The pictures of a comparison of methods on a user's script."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
from matplotlib.figure import Figure

from ..experiment.cells import ALONE
from ..experiment.comparison import ComparisonRow
from ..experiment.crossing import seconds_at
from ..experiment.script_comparison import ScriptComparison, curve_of, score_of
from .drawing import Array, add_legend, clipped, escaped, mean_curve, smoothed, spread_ticks, workers_text
from .markup import Drawings
from .theme import FAINT, INK, Look, canvas, styles

Points = tuple[Array, Array]


def script_drawings(comparison: ScriptComparison) -> Drawings:
    """Return the pictures for the page of a comparison on a user's script."""
    score, drawn, drawings = comparison.score, comparison.at_best_gains(), Drawings()
    target = comparison.target
    which = "Each line is a mean over the seeds" + (
        ", at its best gain." if len(comparison.header["gains"]) > 1 else "."
    )
    if score is not None and score.source != "loss" and any(len(curve_of(row)) > 1 for row in drawn):
        caption = f"The score over simulated time and over steps. {which}"
        name = f"{score.title} ({'higher' if score.is_higher_better else 'lower'} is better)"
        drawings["score"] = caption, partial(_curves, drawn, name, _scores, target)
    if any(_losses(row, "gradients") for row in drawn):
        drawings["loss"] = (
            f"The training loss, as a running mean. {which}",
            partial(_curves, drawn, "training loss", _losses, target if score and score.source == "loss" else None),
        )
    return drawings


def _losses(row: ComparisonRow, over: str) -> Points | None:
    lines = [smoothed(cell.trace, over) for cell in row.cells if len(cell.trace)]
    return mean_curve(lines) if lines and all(len(x) for x, _ in lines) else None


def _scores(row: ComparisonRow, over: str) -> Points | None:
    if not (curve := curve_of(row)):
        return None
    steps, values = zip(*curve, strict=True)
    x = np.array(steps, np.float64) if over == "gradients" else np.mean([seconds_at(c, steps) for c in row.cells], 0)
    return x, clipped("score", values)


def _curves(
    rows: list[ComparisonRow], name: str, line_of: Callable[[ComparisonRow, str], Points | None], target: float | None
) -> Figure:
    """A figure over time and over steps, with a column for each number of workers. Each panel has the script alone.

    Time is logarithmic, so that the run of many workers takes as much room as that of one.
    """
    workers = list(dict.fromkeys(row.workers for row in rows if row.label != ALONE)) or [1]
    looks = styles(dict.fromkeys(row.label for row in rows if row.label != ALONE))
    looks = {ALONE: Look(INK, "--", "o")} | looks
    figure = canvas(max(4.0 * len(workers), 7), 6.6)
    grid = figure.subplots(2, len(workers), sharex="row", sharey=True, squeeze=False)
    late = [] if target is None else [target]  # the values after the first twentieth of each line
    times = list[float]()  # at which they were taken
    labels = "simulated seconds (logarithmic)", "steps of all workers together"
    for panels, over, label in zip(grid, ("seconds", "gradients"), labels, strict=True):
        for axes, n in zip(panels, workers, strict=True):
            for row in rows:
                if (row.label == ALONE or row.workers == n) and (line := line_of(row, over)) is not None:
                    (x, y), look = line, looks[row.label]
                    x, y = (x[x > 0], y[x > 0]) if over == "seconds" else (x, y)
                    axes.plot(x, y, color=look.color, ls=look.linestyle, lw=1.6, marker="." if len(x) < 30 else "")
                    is_late = x >= x.max(initial=0) / 20
                    late += y[is_late].tolist() if math.isfinite(score_of(row)) else []
                    times += x[is_late].tolist() if over == "seconds" else []
            if target is not None:
                axes.axhline(target, color=FAINT, ls=":", lw=1.2)
            axes.set(title=workers_text(n) if over == "seconds" else "", xlabel=label)
            axes.grid(axis="y")
        panels[0].set_ylabel(escaped(name))
    if times:
        grid[0][0].set_xlim(min(times) / 1.2, max(times) * 1.2)
        spread_ticks(grid[0][0], whole=False)
    grid[1][0].set_xlim(left=0)
    if (finite := [value for value in late if math.isfinite(value)]) and (span := max(finite) - min(finite)):
        grid[0][0].set_ylim(min(finite) - 0.05 * span, max(finite) + 0.05 * span)
    add_legend(figure, looks if target is None else looks | {f"target: {target:.12g}": Look(FAINT, ":", "")})
    return figure
