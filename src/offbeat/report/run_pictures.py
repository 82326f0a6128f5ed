"""The pictures of one run."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from ..experiment.summaries import learns
from ..trace import Trace
from .drawing import (
    Array,
    bin_edges,
    clipped,
    clock_name,
    column_values,
    escaped,
    finite_values,
    set_scale,
    smoothed,
    spread_ticks,
)
from .theme import COLOURS, FAINT, INK, canvas


def progress(trace: Trace) -> Figure:
    """The loss and one figure of the evaluations over time. Incidents are dotted lines."""
    names = sorted({name for e in trace.evaluations for name in e.figures} - {"loss"}, key=lambda n: n != "accuracy")
    tests = [(e.seconds, clipped("loss", e.figures["loss"])) for e in trace.evaluations if "loss" in e.figures]
    has_loss = bool(tests) or learns(trace)
    figure = canvas(6.5 if not (names and has_loss) else 10, 3.9)
    panels = np.atleast_1d(figure.subplots(1, has_loss + len(names[:1]))).tolist()
    if has_loss:
        _loss(panels[0], trace, tests)
    for name, other in zip(names, panels[has_loss:], strict=False):
        points = [(e.seconds, clipped(name, e.figures[name])) for e in trace.evaluations if name in e.figures]
        other.plot(*zip(*points, strict=True), "o-", ms=4, lw=1.6, color=COLOURS[2])
        other.set(
            xlabel=clock_name(trace.header), ylabel=escaped(name), xlim=panels[0].get_xlim() if has_loss else None
        )
        set_scale(other, name)
    for each in panels:
        each.grid(axis="y")
        for incident in trace.incidents:
            each.axvline(incident.seconds, color=FAINT, lw=0.9, ls=":", zorder=0)
    return figure


def _loss(axes: Axes, trace: Trace, tests: list[tuple[float, Array]]) -> None:
    if learns(trace):
        seconds, loss = column_values(trace, "seconds"), column_values(trace, "loss")
        every = max(1, len(loss) // 4000)
        axes.plot(seconds[::every], loss[::every], ".", ms=2, alpha=0.25, color=COLOURS[0], mew=0)
        axes.plot(*smoothed(trace, "seconds"), color=COLOURS[0], lw=2, label="minibatches, running mean")
        loss = finite_values(trace, "loss")
    else:
        loss = np.array([y for _, y in tests])
    if tests:
        axes.plot(*zip(*tests, strict=True), "o", ms=4, mfc="none", color=COLOURS[1], label="evaluation")
    positive = bool((loss > 0).all())
    axes.set(xlabel=clock_name(trace.header), ylabel="loss", yscale="log" if positive else "linear")
    if positive and (top := 1000 * loss[0]) < loss.max():
        axes.set_ylim(0.7 * loss.min(), top)
    axes.legend(frameon=False)


def staleness(trace: Trace, columns: Sequence[str]) -> Figure:
    """Histograms of ``columns``, and the number of gradients of each worker."""
    figure = canvas(10 / 3 * (1 + len(columns)), 3.4)
    *panels, share = np.atleast_1d(figure.subplots(1, 1 + len(columns))).tolist()
    for axes, column in zip(panels, columns, strict=True):
        values = finite_values(trace, column)
        bins = bin_edges([values], whole=column == "lag")
        axes.hist(values, bins, color=COLOURS[0], alpha=0.85)
        axes.set(xlabel=column, yticks=[])
        spread_ticks(axes, whole=column == "lag")
        axes.spines["left"].set_visible(False)
        axes.axvline(values.mean(), color=INK, lw=1)
        axes.set_title(f"{column}, mean {values.mean():.3g}")
    counts = torch.bincount(trace.column("worker")).numpy()
    share.bar(range(len(counts)), counts, color=COLOURS[2], width=0.85)
    share.set(xlabel="worker", ylabel="gradients")
    share.xaxis.set_major_locator(MaxNLocator(integer=True))
    share.set_title("gradients by worker")
    share.grid(axis="y")
    share.set_axisbelow(True)
    return figure


def method_figures(trace: Trace, names: Sequence[str]) -> Figure:
    """The method's own figures over time, a panel each."""
    columns = min(3, len(names))
    lines = math.ceil(len(names) / columns)
    figure = canvas(max(10 / 3 * columns, 5), 2.9 * lines)
    for i, name in enumerate(names):
        axes = figure.add_subplot(lines, columns, i + 1)
        x, y = smoothed(trace, "seconds", name)
        axes.plot(x, y, color=COLOURS[i % len(COLOURS)], lw=1.8)
        wide = y.min(initial=1) > 0 and y.max(initial=0) > 1000 * y.min(initial=math.inf)
        axes.set(xlabel=clock_name(trace.header), yscale="log" if wide else "linear")
        axes.set_title(escaped(name))
        axes.grid(axis="y")
    return figure
