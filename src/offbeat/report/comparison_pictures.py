"""Plots a comparison of methods: `task_drawings` for one on a built-in task, `script_drawings` for a user's script."""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
from matplotlib.figure import Figure

from ..experiment import Comparison
from ..experiment.comparison import ComparisonRow
from ..experiment.script_comparison import ScriptComparison, curve_of, score_of, seconds_at
from ..experiment.store import ALONE
from ..experiment.summaries import learns
from .drawing import (
    CROSS,
    FAINT,
    INK,
    LINE,
    Array,
    Look,
    add_legend,
    bin_edges,
    canvas,
    clipped,
    clock_name,
    escaped,
    evaluation_curve,
    final_name,
    finite_values,
    label_ends,
    mean_curve,
    set_scale,
    smoothed,
    spread_ticks,
    styles,
    upper_limit,
    workers_text,
)
from .markup import Drawings


def task_drawings(comparison: Comparison) -> Drawings:
    """Return the pictures for the page of a comparison on a built-in task."""
    name, clock, drawings = comparison.main_figure, clock_name(comparison.header), Drawings()
    subject = {"accuracy": "accuracy", "gradients_per_second": "speed"}.get(name, "loss")
    if not comparison.figures or len(comparison.header["workers"]) > 1:  # else each method would be a single dot
        drawings[f"{subject}-over-workers"] = (
            f"{final_name(name)} over the number of workers: mean over the seeds, bars as long as the "
            "sample standard deviation. A cross at the bottom is a run that failed.",
            partial(over_workers, comparison, name),
        )
    if comparison.figures:
        caption = f"{name.capitalize()} of the model, over {clock}: mean over the seeds."
        drawings[f"{subject}-over-time"] = caption, partial(over_time, comparison, name)
    if any(learns(cell.trace) for cell in comparison.cells):
        drawings["loss"] = (
            f"Training loss, a running mean over the minibatches and the seeds, over {clock} and "
            "over gradients. A thin line that ends in a cross is a run that failed.",
            partial(losses, comparison),
        )
    if any(len(cell.trace) for cell in comparison.cells):
        drawings["staleness"] = (
            "How stale the gradients were: updates of the server's model between reading and applying (lag), "
            "and how far it moved meanwhile, per parameter (gap). Darker colours mean more workers.",
            partial(staleness, comparison),
        )
    return drawings


def over_workers(comparison: Comparison, name: str) -> Figure:
    """The figure ``name`` at the end of the runs, over the number of workers."""
    figure = canvas(9, 5)
    axes = figure.subplots()
    workers, looks = comparison.header["workers"], styles(comparison.header["methods"])
    ceiling, all_rows = upper_limit(comparison, name), comparison.rows()
    ends: dict[str, tuple[float, float]] = {}
    for i, (label, look) in enumerate(looks.items()):
        rows = [row for row in all_rows if row.label == label]
        height = CROSS * (1 + 0.4 * i)  # so that no cross hides another
        for row in rows:
            if row.collapsed:
                x = workers.index(row.workers)
                axes.plot(x, height, "x", color=look.color, ms=8, mew=2, transform=axes.get_xaxis_transform(), zorder=4)
                ends[label] = x, -math.inf
        points = [(workers.index(row.workers), row.mean[name], row.spread.get(name, 0.0)) for row in rows if row.mean]
        if points:
            x, y, spread = np.array(points).T
            spread[(y > ceiling) | ~np.isfinite(spread)] = 0
            y = clipped(name, np.minimum(y, ceiling))
            # on a logarithmic axis, bars must end above 0
            low = np.where((y > 0) & (name != "accuracy"), np.minimum(spread, 0.8 * y), spread)
            style = {"color": look.color, "ls": look.linestyle, "marker": look.marker}
            axes.errorbar(x, y, (low, spread), ms=6, lw=1.8, elinewidth=1.2, **style)
            if ends.get(label, (-1.0, 0.0))[0] <= x[-1]:
                ends[label] = x[-1], y[-1]
    axes.set_xticks(range(len(workers)), [str(n) for n in workers])
    axes.set(xlabel="workers", ylabel=escaped(final_name(name).lower()), xlim=(-0.35, len(workers) - 0.65))
    axes.grid(axis="y")
    set_scale(axes, name)
    label_ends(axes, ends, looks)
    return figure


def over_time(comparison: Comparison, name: str) -> Figure:
    """The figure ``name`` over time, a panel for each number of workers."""
    workers, looks = comparison.header["workers"], styles(comparison.header["methods"])
    columns = min(len(workers), 3)
    lines = math.ceil(len(workers) / columns)
    figure = canvas(max(4 * columns, 7), 3.4 * lines + 0.7)
    panels = list(figure.subplots(lines, columns, sharey=True, squeeze=False).flat)
    rows = comparison.rows()
    for axes, n in zip(panels, workers, strict=False):
        for row in rows:
            if row.workers == n and (cells := [c for c in row.cells if not c.failure and c.trace.evaluations]):
                x, y = mean_curve([evaluation_curve(cell, name) for cell in cells])
                look = looks[row.label]
                axes.plot(x, y, color=look.color, ls=look.linestyle, lw=1.8)
        axes.set_title(workers_text(n))
        axes.grid(axis="y")
        axes.set_xlim(left=0)
        axes.set_xlabel(clock_name(comparison.header))
    set_scale(panels[0], name, upper_limit(comparison, name))
    for axes in panels[len(workers) :]:
        axes.remove()
    panels[0].set_ylabel(escaped(name))
    add_legend(figure, looks)
    return figure


def losses(comparison: Comparison) -> Figure:
    """Training losses over time and over gradients, a column of panels for each number of workers."""
    workers, looks = comparison.header["workers"], styles(comparison.header["methods"])
    figure = canvas(max(4.0 * len(workers), 7), 7.2)
    grid = figure.subplots(2, len(workers), sharex="row", sharey=True, squeeze=False)
    lowest = math.inf
    for row in comparison.rows():
        look = looks[row.label]
        for line, column in enumerate(("seconds", "gradients")):
            axes = grid[line][workers.index(row.workers)]
            curves = {cell.key: smoothed(cell.trace, column) for cell in row.cells if len(cell.trace)}
            for cell in row.collapsed:
                if cell.key in curves:
                    x, y = curves.pop(cell.key)
                    axes.plot(x, y, color=look.color, ls=look.linestyle, lw=0.8, alpha=0.8)
                    axes.plot(x[-1], y[-1], "x", color=look.color, ms=7, mew=1.8)
            if curves:
                x, y = mean_curve(list(curves.values()))
                axes.plot(x, y, color=look.color, ls=look.linestyle, lw=1.6)
                lowest = min(lowest, float(y.min()))
    for line, label in enumerate((clock_name(comparison.header), "gradients, all workers together")):
        for n, axes in zip(workers, grid[line], strict=True):
            axes.set_title(workers_text(n) if line == 0 else "")
            axes.set(yscale="log" if lowest > 0 else "linear", xscale="log" if line == 0 else "linear")
            axes.set_xlabel(label)
            axes.grid(axis="y")
            if line == 0:
                shortest = min((cell.trace[-1].seconds for cell in comparison.cells if len(cell.trace)), default=1.0)
                axes.set_xlim(left=shortest / 100)
        grid[line][0].set_ylabel("training loss")
    if 0 < lowest < (top := upper_limit(comparison, "loss")):
        grid[0][0].set_ylim(0.7 * lowest, top)
    add_legend(figure, looks)
    return figure


def staleness(comparison: Comparison) -> Figure:
    """Histograms of lag and gap, a row for each method."""
    looks = styles(comparison.header["methods"])
    workers = [n for n in comparison.header["workers"] if n > 1] or comparison.header["workers"]
    figure = canvas(10, 1.6 + 0.55 * len(looks))
    lag, gap = figure.subplots(1, 2, sharey=True)
    for axes, column in ((lag, "lag"), (gap, "gap")):
        values = {
            (row.label, row.workers): np.concatenate([finite_values(cell.trace, column) for cell in row.cells])
            for row in comparison.rows()
            if row.workers in workers
        }
        bins = bin_edges(values.values(), whole=column == "lag")
        for i, (label, look) in enumerate(looks.items()):
            axes.axhline(-i, color=LINE, lw=0.8, zorder=0)
            for j, n in enumerate(workers):
                counts, edges = np.histogram(values.get((label, n), []), bins)
                if counts.any():
                    axes.stairs(
                        0.85 * counts / counts.max() - i,
                        edges,
                        baseline=-i,
                        fill=True,
                        color=look.color,
                        alpha=0.25 + 0.7 * (j + 1) / (len(workers) + 1),
                        zorder=1,
                    )
        axes.spines["left"].set_visible(False)
        axes.tick_params(axis="y", length=0)
        axes.set_xlim(bins[0], bins[-1])
        spread_ticks(axes, whole=column == "lag")
    lag.set_yticks([0.15 - i for i in range(len(looks))], [escaped(label) for label in looks])
    for text, look in zip(lag.get_yticklabels(), looks.values(), strict=True):
        text.set_color(look.color)
    lag.set_xlabel("lag, in updates")
    gap.set_xlabel("gap, root mean square over the parameters")
    lag.set_ylim(-len(looks) + 0.95, 0.95)
    several = f"{', '.join(map(str, workers))} workers, from light to dark"
    figure.suptitle(several if len(workers) > 1 else workers_text(workers[0]), size=11)
    return figure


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
