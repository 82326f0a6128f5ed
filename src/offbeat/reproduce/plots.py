"""Draws the pictures of studies: learning curves for a `CurveStudy`, and a dot for each seed for a `PaperStudy`.

Studies import this module only when they draw, because it loads matplotlib.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, cast

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter, PercentFormatter, StrMethodFormatter

from .._base.json import number
from ..report import COLOURS, FAINT, INK, canvas
from .arms import ONE

COLUMNS = 3
LONG_LABEL = 25
"""The most characters of labels that fit side by side below a panel."""


def draw_curves(panels: Sequence[Mapping[str, Any]], caption: str) -> Figure:
    """A picture of ``panels``, with a ``caption`` below them."""
    columns, rows = min(COLUMNS, len(panels)), math.ceil(len(panels) / COLUMNS)
    figure = canvas(max(6.5, 4.4 * columns), 3.9 * rows + 0.4)
    cast(Any, figure.get_layout_engine()).set(hspace=0.08)  # so that a legend stays with its own panel
    for place, panel in enumerate(panels, 1):
        _draw_curve_panel(figure.add_subplot(rows, columns, place), panel)
    figure.supxlabel(caption, color=FAINT, size=10)
    return figure


def _draw_curve_panel(axes: Any, panel: Mapping[str, Any]) -> None:
    labels = list(dict.fromkeys(line["label"] for line in panel["lines"]))
    legend = {}  # one entry for all seeds
    for line in panel["lines"]:
        label, x, y = line["label"], line["x"], list(map(number, line["y"]))
        if label.startswith(ONE):
            look = {"color": FAINT, "lw": 1.0, "ls": "--", "zorder": 1.5}
        else:
            look = {"color": COLOURS[labels.index(label)], "lw": 2.2 if label == labels[0] else 1.6}
        name = f"{label} ({line['failure'].lower()})" if line["failure"] else label
        (legend[name],) = axes.plot(x, y, **look)
        if line["failure"]:
            axes.plot(x[-1:], y[-1:], "x", color=look["color"])
    if panel["y"] == "accuracy":
        axes.yaxis.set_major_formatter(PercentFormatter(1, 0, " %"))
    elif any(line["y"] for line in panel["lines"]):
        axes.set_yscale("log")
        axes.yaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_formatter=NullFormatter())
        axes.yaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axes.set(xlabel=panel["x"], ylabel=f"test {panel['y']}", xlim=(0, None))
    axes.xaxis.set(major_locator=MaxNLocator(6, steps=[1, 2, 2.5, 5, 10]), major_formatter=StrMethodFormatter("{x:,g}"))
    axes.set_title(panel["title"], loc="left", weight="bold")
    axes.grid(axis="y")
    # below the axes, since curves that collapse leave no corner free
    columns = 1 if max(map(len, labels), default=0) > LONG_LABEL else 2
    place = {"loc": "upper center", "bbox_to_anchor": (0.5, -0.2), "ncols": columns, "columnspacing": 1.0}
    axes.legend(legend.values(), legend, frameon=False, fontsize=9.5, **place)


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
