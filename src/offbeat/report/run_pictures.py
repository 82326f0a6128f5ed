"""Plots a single run: its loss, when each worker waited, staleness, the method's metrics, and who did the work."""

import math
import re
from collections.abc import Sequence

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter, PercentFormatter

from .._base.throughput import Names, Throughput, percent
from ..experiment.summaries import Excerpt, learns
from ..trace import Event, Trace
from ..watch.view import Timeline
from .drawing import (
    COLOURS,
    FAINT,
    INK,
    Array,
    bin_edges,
    canvas,
    clipped,
    clock_name,
    column_values,
    escaped,
    finite_values,
    set_scale,
    smoothed,
    spread_ticks,
    step_seconds,
)

WIDTH = 10.5
"""Inches of a picture that is as wide as the page."""
COMPUTING, WAITING, CRASH = COLOURS[0], "#f0b44c", COLOURS[9]
BARS = 16
"""Largest number of workers whose bars are divided between the two colours. Thinner bars have a mixture."""
TITLES = {
    "gain": "gain",
    "size": "all steps, relative to the fastest worker's",
    "momentum": "momentum at the host",
    "round": "seconds per round",
    "bits": "bits per parameter",
    "planned": "workers that a round waits for",
    "standby": "workers that stand by",
    "throughput": "planned relative throughput",
    "exchange": "seconds from a message to its reply",
    "longest_exchange": "seconds of the longest exchange",
    "cost_bytes": "bytes in an exchange",
    "cost_wire": "seconds on the link",
    "cost_worker": "seconds in a worker's codec",
    "cost_host": "seconds of the host's computing",
}
"""Titles of the figures of a method that has a gain."""
NOT_DRAWN = ("bottleneck", "cost_minibatches", "cost_crowding", "ordered_size", "worth")
"""Figures of such a method that make no curve of their own: a kind, constants, an earlier ``size``, and the score by
which plans are compared."""
COMMON_TITLES = {"overdue": "share of steps during an exchange", "lr": "learning rate"}
"""Titles of the figures that an engine adds for any method."""


def progress(trace: Trace) -> Figure:
    """The loss and one figure of the evaluations over time. Crashes are dotted lines."""
    names = sorted({name for e in trace.evaluations for name in e.figures} - {"loss"}, key=lambda n: n != "accuracy")
    tests = [(e.seconds, clipped("loss", e.figures["loss"])) for e in trace.evaluations if "loss" in e.figures]
    has_loss = bool(tests) or learns(trace)
    figure = canvas(WIDTH, 2.4)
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
        for seconds, _ in crashes(trace):
            each.axvline(seconds, color=FAINT, lw=0.9, ls=":", zorder=0)
    if len(panels) == 1:
        align(figure, panels[0], trace, 0.1)
    return figure


def crashes(trace: Trace) -> list[tuple[float, int]]:
    """The seconds and the worker of each crash."""
    return [(incident.seconds, incident.worker) for incident in trace.incidents if incident.what == "crashed"]


def align(figure: Figure, axes: Axes, trace: Trace, top: float) -> None:
    """Give the only panel of a picture the time axis that it shares with the others. ``top``: inches above it."""
    height = figure.get_figheight()
    figure.set_layout_engine("none")
    axes.set_position((0.09, 0.48 / height, 0.725, 1 - (0.48 + top) / height))
    axes.set_xlim(0, 1.005 * trace[-1].seconds or 1)


def timeline(trace: Trace, throughput: Throughput, names: Names | None = None) -> Figure:
    """A row for each worker, which shows when it computed and when it waited."""
    bins, names = _timeline_of(trace), names or Names()
    rows = bins.shares()
    height = min(0.28 * len(rows), 2 + 0.01 * len(rows), 6)
    figure = canvas(WIDTH, height + 0.8)
    axes = figure.add_subplot()
    waiting = np.array(list(rows.values()), dtype=np.float64)
    edges = np.minimum(bins.width * np.arange(waiting.shape[1] + 1), trace[-1].seconds)
    if len(rows) > BARS:
        mixture = LinearSegmentedColormap.from_list("waiting", [COMPUTING, WAITING])
        axes.pcolormesh(edges, np.arange(len(rows) + 1) - 0.5, waiting, cmap=mixture, vmin=0, vmax=1)
    else:
        for row, shares in enumerate(waiting):
            x, middle = edges.repeat(2)[1:-1], row - 0.42 + 0.84 * shares.repeat(2)
            axes.fill_between(x, row - 0.42, middle, color=WAITING, lw=0, antialiased=False)
            axes.fill_between(x, middle, row + 0.42, color=COMPUTING, lw=0, antialiased=False)
    keys: list[Artist] = [Patch(color=COMPUTING, label="computing"), Patch(color=WAITING, label="waiting")]
    row_of = {worker: row for row, worker in enumerate(rows)}
    if marks := [(seconds, row_of[worker]) for seconds, worker in crashes(trace) if worker in row_of]:
        keys += axes.plot(*zip(*marks, strict=True), "X", ms=8, color=CRASH, mec="white", mew=0.6, label="crash")
    named = list(rows)[:: 1 if len(rows) <= 12 else 5 * math.ceil(len(rows) / 50)]
    axes.set_yticks([row_of[worker] for worker in named], [escaped(_shortened(names[worker])) for worker in named])
    axes.set(xlabel=clock_name(trace.header), ylim=(len(rows) - 0.45, -0.5))
    for worker in named:
        pace = throughput.workers[worker]
        text, place = f"{pace.gradients:,} steps, {percent(pace.waiting)} waiting", (1, row_of[worker])
        axes.annotate(text, place, (6, 0), axes.get_yaxis_transform(), "offset points", va="center", size=9)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.legend(
        handles=keys, loc="lower left", bbox_to_anchor=(0, 1), ncols=3, frameon=False, borderpad=0, borderaxespad=0.2
    )
    align(figure, axes, trace, 0.32)
    return figure


def _timeline_of(trace: Trace) -> Timeline:
    if isinstance(trace, Excerpt):
        return trace.view.timeline
    bins = Timeline()
    for times in trace.times():
        bins.add(*times)
    return bins


def _shortened(name: str) -> str:
    """A name that fits the margin of a picture."""
    return name if len(name) <= 9 else f"{name[:4]}…{name[-4:]}"


def _shares(trace: Trace, mark: str) -> tuple[Array, Array]:
    """Seconds, and the share of the events around them that have a ``mark``. Those of a message have one time."""
    seconds = column_values(trace, "seconds")
    events, edges = np.histogram(seconds, 20)
    marked, _ = np.histogram(seconds[np.isfinite(column_values(trace, mark))], edges)
    return ((edges[:-1] + edges[1:]) / 2)[events > 0], marked[events > 0] / events[events > 0]


def _loss(axes: Axes, trace: Trace, tests: list[tuple[float, Array]]) -> None:
    if learns(trace):
        seconds, loss = step_seconds(trace), column_values(trace, "loss")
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
    low, high = axes.get_ylim()
    if positive and high < 4 * low:
        axes.set_yscale("linear")
    elif positive:
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 100 * low else (1,)))
        axes.yaxis.set_major_formatter(FuncFormatter(lambda y, _: f"{y:g}"))
        axes.yaxis.set_minor_formatter(NullFormatter())
    axes.legend(frameon=False)


def staleness(trace: Trace, columns: Sequence[str]) -> Figure:
    """Histograms of ``columns``."""
    figure = canvas(WIDTH / 2 * len(columns), 2.6)
    panels = np.atleast_1d(figure.subplots(1, len(columns))).tolist()
    for axes, column in zip(panels, columns, strict=True):
        values = finite_values(trace, column)
        bins = bin_edges([values], whole=column == "lag")
        axes.hist(values, bins, color=COLOURS[0], alpha=0.85)
        axes.set(xlabel=column, yticks=[])
        spread_ticks(axes, whole=column == "lag")
        axes.spines["left"].set_visible(False)
        axes.axvline(values.mean(), color=INK, lw=1)
        axes.set_title(f"{column}, mean {values.mean():.3g}")
    return figure


def method_figures(trace: Trace, names: Sequence[str]) -> Figure:
    """The method's own metrics over time, a panel each."""
    titles = COMMON_TITLES
    if {"gain", "size"} <= set(names):
        titles, names = TITLES | titles, [name for name in names if name not in NOT_DRAWN]
    names = [*(name for name in titles if name in names), *(name for name in names if name not in titles)]
    columns = 2 if len(names) == 4 else min(3, len(names))
    lines = math.ceil(len(names) / columns)
    figure = canvas(WIDTH if columns > 1 else WIDTH / 2, 2.4 * lines)
    for i, name in enumerate(names):
        axes = figure.add_subplot(lines, columns, i + 1)
        column = f"extra.{name}" if name in Event._fields else name
        x, y = _shares(trace, column) if name == "overdue" else smoothed(trace, "seconds", column)
        axes.plot(x, y, color=COLOURS[i % len(COLOURS)], lw=1.8)
        wide = y.min(initial=1) > 0 and y.max(initial=0) > 1000 * y.min(initial=math.inf)
        axes.set(xlabel=clock_name(trace.header), yscale="log" if wide else "linear")
        if name in titles and not wide:
            axes.set_ylim(0, 1.1 * y.max(initial=0) or 1)
        axes.set_title(escaped(titles.get(name, name)))
        axes.grid(axis="y")
    return figure


SHARE = re.compile(r"share_(\d+)")
OTHER_FIGURES = (
    "batch",
    "micro_batches",
    "spared",
    "early",
    "early_gap",
    "audits",
    "differences",
    "latency",
    "byte_seconds",
)
POINTS = 100


def is_about_sharing(figure: str) -> bool:
    """Whether a ``figure`` of an event is one of `Dealer.figures`."""
    return figure in OTHER_FIGURES or SHARE.fullmatch(figure) is not None


def shares_of(trace: Trace) -> dict[int, Array]:
    """Return each worker's share of each step [events]. The result is empty if no worker has helped another.

    A helper takes no step, so it has no events of its own. Its shares are columns of the main worker's events.
    """
    columns = filter(None, map(SHARE.fullmatch, trace.columns))
    helped = {int(column[1]): np.nan_to_num(column_values(trace, column[0])) for column in columns}
    if not helped:
        return {}
    takers = column_values(trace, "worker")
    own = 1 - sum(helped.values())
    workers = sorted({*helped, *map(int, takers)})
    return {worker: own * (takers == worker) + helped.get(worker, 0.0) for worker in workers}


def shares_over_time(trace: Trace, shares: dict[int, Array], names: Names) -> Figure:
    """The ``shares``, stacked, and the part that was computed a step ahead. Each point is the mean of some steps in a row."""
    seconds = column_values(trace, "seconds")
    groups = np.array_split(np.argsort(seconds), min(POINTS, len(seconds)))
    ends = [0.0, *(seconds[group[-1]] for group in groups)]

    def means(values: Array) -> list[float]:
        return [values[group].mean() for group in (groups[0], *groups)]

    labels = [escaped(names[worker]) for worker in shares]
    figure = canvas(WIDTH, 2.6)
    axes = figure.add_subplot()
    axes.stackplot(ends, list(map(means, shares.values())), labels=labels, colors=COLOURS, step="pre")
    if "early" in trace.columns:
        lower = 1 - np.array(means(np.nan_to_num(column_values(trace, "early"))))
        labels.append("one step ahead")
        axes.fill_between(ends, lower, 1, step="pre", label=labels[-1], hatch="///", fc="none", ec=INK, lw=0)
    axes.set(xlabel=clock_name(trace.header), ylabel="share of the work", ylim=(0, 1))
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, symbol=" %"))
    if has_legend := len(shares) <= len(COLOURS):
        axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=5, frameon=False)
    align(figure, axes, trace, 0.15 + 0.25 * math.ceil(len(labels) / 5) * has_legend)
    return figure
