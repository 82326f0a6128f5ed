"""Who has computed how much of a run with shared steps. A helper takes no step, so it has no events of its own."""

import math
import re

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

from .._base.throughput import Names
from ..trace import Trace
from .drawing import Array, clock_name, column_values, escaped
from .run_pictures import WIDTH, align
from .theme import COLOURS, INK, canvas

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
