"""Draws the pictures of studies: learning curves for a `CurveStudy`, and a dot for each seed for a `PaperStudy`.

Studies import this module only when they draw, because it loads matplotlib.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, cast

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter, PercentFormatter, StrMethodFormatter

from .._base.json import number
from ..report import COLOURS, FAINT, canvas
from .paper_study import ONE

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
