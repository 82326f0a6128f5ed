"""The picture of a paper's study: a line for each arm, with a dot for each seed."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

from ..report import COLOURS, INK, canvas

SeedPanel = Mapping[tuple[str, int], Sequence[float]]
"""A figure for each seed, by the label and the workers of its arm. A value that is not finite is a miss."""
WIDE = 4
"""A panel has a logarithmic axis if its largest value is more than this many times its smallest."""


def draw_seeds(rows: Sequence[Mapping[str, SeedPanel]]) -> Figure:
    """A picture with ``rows`` of panels, by title. The panels of a row have the same arms."""
    heights = [0.7 + 0.23 * len(next(iter(row.values()))) for row in rows]
    figure = canvas(11, sum(heights))
    parts = figure.subfigures(len(rows), 1, squeeze=False, height_ratios=heights)
    for (part,), row in zip(parts, rows, strict=True):
        (places,) = part.subplots(1, len(row), sharey=True, squeeze=False)
        for axes, (title, panel) in zip(places, row.items(), strict=True):
            _draw_seed_panel(axes, title, panel)
    return figure


def _draw_seed_panel(axes: Any, title: str, panel: SeedPanel) -> None:
    counts = sorted({workers for _, workers in panel})
    shown: list[float] = []
    for y, ((_, workers), values) in enumerate(panel.items()):
        finite = list(filter(math.isfinite, values))
        shown += finite
        axes.plot(finite, [y] * len(finite), "o", color=COLOURS[counts.index(workers) % len(COLOURS)], alpha=0.7, ms=6)
        if missed := len(values) - len(finite):  # beside the axes, where it cannot be taken for a value
            axes.text(1.02, y, f"{missed} missed", transform=axes.get_yaxis_transform(), color=INK, va="center", size=9)
    if shown and max(shown) > WIDE * min(shown) > 0:
        axes.set_xscale("log")
        axes.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_formatter=NullFormatter())
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    else:
        axes.locator_params(axis="x", nbins=5)
    axes.set_yticks(range(len(panel)), [label if n == 1 else f"{n} workers: {label}" for label, n in panel])
    axes.set(ylim=(len(panel) - 0.5, -0.5), xlabel=title)
    axes.grid(axis="y")
