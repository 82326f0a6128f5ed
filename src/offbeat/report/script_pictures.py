"""The pictures of a comparison of methods on a user's script."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
from matplotlib.figure import Figure

from ..experiment.cells import ALONE
from ..experiment.comparison import ComparisonRow
from ..experiment.script_comparison import ScriptComparison, curve_of, score_of
from .drawing import Array, add_legend, escaped, mean_curve, smoothed, step_seconds, workers_text
from .markup import Drawings
from .theme import INK, Look, canvas, styles

Line = tuple[Array, Array]


def drawings_of(comparison: ScriptComparison) -> Drawings:
    """The pictures of the comparison's page."""
    score, drawn, drawings = comparison.score, comparison.at_best_gains(), Drawings()
    which = "Each line is a mean over the seeds" + (
        ", at its best gain." if len(comparison.header["gains"]) > 1 else "."
    )
    if score is not None and score.source != "loss" and any(len(curve_of(row)) > 1 for row in drawn):
        caption = f"The score over simulated time and over steps. {which}"
        drawings["score"] = caption, partial(_curves, drawn, score.title, _scores)
    if any(_losses(row, "gradients") for row in drawn):
        drawings["loss"] = (
            f"The training loss, as a running mean. {which}",
            partial(_curves, drawn, "training loss", _losses),
        )
    return drawings


def _losses(row: ComparisonRow, over: str) -> Line | None:
    lines = [smoothed(cell.trace, over) for cell in row.cells if len(cell.trace)]
    return mean_curve(lines) if lines and all(len(x) for x, _ in lines) else None


def _scores(row: ComparisonRow, over: str) -> Line | None:
    trace, curve = row.cells[0].trace, curve_of(row)
    if not len(trace) or not curve:
        return None
    steps, values = np.array(curve, dtype=np.float64).T
    if over == "gradients":
        return steps, values
    return np.interp(steps, np.arange(len(trace) + 1), np.append(0.0, np.sort(step_seconds(trace)))), values


def _curves(rows: list[ComparisonRow], name: str, line_of: Callable[[ComparisonRow, str], Line | None]) -> Figure:
    """A figure over time and over steps, with a column for each number of workers. Each panel has the script alone."""
    workers = list(dict.fromkeys(row.workers for row in rows if row.label != ALONE)) or [1]
    looks = styles(dict.fromkeys(row.label for row in rows if row.label != ALONE))
    looks = {ALONE: Look(INK, "--", "o")} | looks
    figure = canvas(max(4.0 * len(workers), 7), 6.6)
    grid = figure.subplots(2, len(workers), sharex="row", sharey=True, squeeze=False)
    late = list[float]()  # the values after the first twentieth of each line
    for panels, over, label in zip(grid, ("seconds", "gradients"), ("simulated seconds", "steps"), strict=True):
        for axes, n in zip(panels, workers, strict=True):
            for row in rows:
                if (row.label == ALONE or row.workers == n) and (line := line_of(row, over)) is not None:
                    (x, y), look = line, looks[row.label]
                    axes.plot(x, y, color=look.color, ls=look.linestyle, lw=1.6, marker="." if len(x) < 30 else "")
                    late += y[x >= x[-1] / 20].tolist() if math.isfinite(score_of(row)) else []
            axes.set(title=workers_text(n) if over == "seconds" else "", xlabel=label)
            axes.grid(axis="y")
        panels[0].set_ylabel(escaped(name))
        panels[0].set_xlim(left=0)
    if (finite := [value for value in late if math.isfinite(value)]) and (span := max(finite) - min(finite)):
        grid[0][0].set_ylim(min(finite) - 0.05 * span, max(finite) + 0.05 * span)
    add_legend(figure, looks)
    return figure
