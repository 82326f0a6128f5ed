"""What all plots share: colours and styles, smoothed curves, histograms, axes, legends, and export as PNG or SVG."""

import io
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import FixedLocator, FuncFormatter, MaxNLocator, NullLocator

from .._base.log import printable
from ..experiment import Cell, Comparison
from ..trace import Trace

PAPER, INK, FAINT, LINE = "#ffffff", "#1f2328", "#6e7781", "#e4e7ea"
"""The colours of background, text, axes and grid."""
# Okabe and Ito's colours, which colour-blind people can tell apart, with darker yellow and grey for black, and two more
COLOURS = (
    "#0072b2",
    "#d55e00",
    "#009e73",
    "#cc79a7",
    "#e69f00",
    "#56b4e9",
    "#a08a00",
    "#57606a",
    "#6a3fb5",
    "#a3123a",
)
"""The colours of data."""
DASHES = ("-", (0, (5, 1.6)), (0, (1.2, 1.4)))
MARKERS = "osD^vP"


@dataclass(frozen=True)
class Look:
    """The colour, line and marker of a method, the same in every picture."""

    color: str
    linestyle: Any
    marker: str


def styles(labels: Iterable[str]) -> dict[str, Look]:
    """A look for each label. It depends on the position of the label only."""
    n = len(COLOURS)
    return {
        label: Look(COLOURS[i % n], DASHES[i // n % len(DASHES)], MARKERS[i % len(MARKERS)])
        for i, label in enumerate(labels)
    }


def canvas(width: float, height: float) -> Figure:
    """An empty figure of this size in inches."""
    return Figure(figsize=(width, height), layout="constrained")


STYLE: dict[Any, Any] = {
    "axes.edgecolor": FAINT,
    "axes.facecolor": PAPER,
    "axes.labelcolor": INK,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlesize": 11,
    "figure.facecolor": PAPER,
    "font.size": 10.5,
    "grid.color": LINE,
    "legend.labelcolor": INK,
    "savefig.facecolor": PAPER,
    "svg.hashsalt": "offbeat",  # so that the same picture gives the same file
    "text.color": INK,
    "xtick.color": FAINT,
    "xtick.labelcolor": INK,
    "ytick.color": FAINT,
    "ytick.labelcolor": INK,
}


def png(draw: Callable[[], Figure], dpi: int = 150) -> bytes:
    """The picture that ``draw`` makes, as a PNG file."""
    return images(draw, ["png"], dpi)["png"]


def images(draw: Callable[[], Figure], formats: Iterable[str], dpi: int) -> dict[str, bytes]:
    """The picture that ``draw`` makes, as a file of each of the ``formats``, which are png or svg."""
    files = {format: io.BytesIO() for format in formats}
    with matplotlib.rc_context(STYLE):
        figure = draw()
        for format, file in files.items():
            figure.savefig(file, format=format, dpi=dpi, metadata={"Date": None})
    return {format: file.getvalue() for format, file in files.items()}


type Array = np.ndarray[Any, np.dtype[np.float64]]

POINTS = 200
"""Points of a curve."""
HUGE = 1e100
"""Larger numbers are drawn as this one."""
CROSS = 0.025
"""Height of a failed run's cross above the bottom, as a share of the picture."""


def escaped(text: str) -> str:
    """``text`` with its dollar signs escaped, which matplotlib would read as a formula. See also `printable`."""
    return printable(text).replace("$", r"\$")


def final_name(name: str) -> str:
    """The title of the figure ``name`` at the end of a run."""
    return "Gradients per second" if name == "gradients_per_second" else f"Final {name}"


def spread_ticks(axes: Axes, whole: bool) -> None:
    """Set the ticks of the x axis: to ``whole`` numbers, or to a few round numbers on a logarithmic axis."""
    if whole:
        axes.xaxis.set_major_locator(MaxNLocator(nbins=6, integer=True))
        return
    axes.set_xscale("log")
    low, high = axes.get_xlim()
    tens = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
    powers, between = (
        [m * 10.0**k for k in tens for m in ms if low <= m * 10.0**k <= high] for ms in ((1,), (1, 2, 5))
    )
    ticks = between if len(between) <= 5 or len(powers) < 2 else powers
    ticks = ticks or [float(f"{math.sqrt(low * high):.2g}")]  # the axis contains no round number
    axes.xaxis.set_major_locator(FixedLocator(ticks[:: math.ceil(len(ticks) / 5)]))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter(FuncFormatter(lambda x, _: f"{x:g}"))


def clock_name(header: dict[str, Any]) -> str:
    """The unit of time in a trace: virtual seconds in a simulation, and seconds in a run on processes."""
    return "virtual seconds" if header.get("engine", "simulator") == "simulator" else "seconds"


def column_values(trace: Trace, name: str) -> Array:
    """A column of the trace, `clipped`."""
    return clipped(name, trace.column(name).double().numpy())


def finite_values(trace: Trace, name: str) -> Array:
    """The finite values of a column: a real run measures the gap only now and then, or not at all."""
    values = column_values(trace, name)
    return values[np.isfinite(values)]


def clipped(name: str, values: Any) -> Array:
    """Figures as they are drawn: an accuracy within its scale, and other figures up to `HUGE`.

    Figures that are not finite become nan, which matplotlib does not draw.
    """
    values = np.asarray(values, dtype=np.float64)
    limits = (0.001, 0.9995) if name == "accuracy" else (-HUGE, HUGE)
    return np.where(np.isfinite(values), np.clip(values, *limits), np.nan)


def step_seconds(trace: Trace) -> Array:
    """When each step ended. A real run records the steps of one report at one time, so these are counted back."""
    seconds = column_values(trace, "seconds")
    if trace.header.get("engine") != "runtime":
        return seconds
    workers = column_values(trace, "worker")
    durations = np.nan_to_num(column_values(trace, "compute") + column_values(trace, "waited"))
    later: dict[tuple[float, float], float] = {}  # for each report, the duration of its steps after this one
    for k in reversed(range(len(seconds))):
        report = workers[k], seconds[k]
        seconds[k] = max(0.0, seconds[k] - later.setdefault(report, 0.0))
        later[report] += durations[k]
    return seconds


def smoothed(trace: Trace, over: str, name: str = "loss") -> tuple[Array, Array]:
    """A running mean of the column ``name``, over ``"seconds"`` or over ``"gradients"``.

    The window is a fortieth of all events, and shorter at the start.
    """
    values = column_values(trace, name)
    x = np.arange(1.0, len(values) + 1) if over == "gradients" else step_seconds(trace)
    order = np.argsort(x, kind="stable")
    x, values = x[order], values[order]
    x, values = x[np.isfinite(values)], values[np.isfinite(values)]
    if not len(values):
        return x, values
    sums = np.concatenate([[0.0], np.cumsum(values)])
    last = np.arange(1, len(values) + 1)
    first = last - np.clip(last // 5, 1, max(1, len(values) // 40))
    even = np.linspace(0, len(values) - 1, POINTS).astype(int)
    late = np.geomspace(1, len(values), POINTS).astype(int) - 1  # even on a logarithmic axis
    shown = np.union1d(even, late).clip(0, len(values) - 1)
    return x[shown], ((sums[last] - sums[first]) / (last - first))[shown]


def evaluation_curve(cell: Cell, name: str) -> tuple[Array, Array]:
    """Seconds and values of a figure at the evaluations of a run, and at its end."""
    points = {e.seconds: e.figures[name] for e in cell.trace.evaluations} | {
        cell.figures["seconds"]: cell.figures[name]
    }
    x, y = zip(*sorted(points.items()), strict=True)
    return np.asarray(x), clipped(name, y)


def mean_curve(curves: Sequence[tuple[Array, Array]]) -> tuple[Array, Array]:
    """The mean of curves at the x values of the first one, up to the end of the shortest."""
    end = min(x[-1] for x, _ in curves)
    at = curves[0][0]
    at = np.append(at[at < end], end)
    return at, np.mean([np.interp(at, x, y) for x, y in curves], axis=0)


def bin_edges(samples: Iterable[Array], whole: bool) -> Array:
    """Edges of histograms of all samples: whole numbers from 0 on, or spaced evenly in the logarithm."""
    values = np.concatenate([np.empty(0), *samples])
    if whole:
        top = max(1.0, float(np.quantile(values, 0.999)) if len(values) else 1.0)
        return np.arange(-0.5, 1.15 * top + 1, max(1, round(top / 60)))
    values = values[values > 0]
    if not len(values):
        return np.geomspace(0.1, 1.0, 80)
    low, middle, high = np.quantile(values, (0.002, 0.5, 0.998))
    low, high = max(low, 1e-5 * middle), min(high, 1e5 * middle)  # outliers would squeeze the rest
    return np.geomspace(low / 1.2, high * 1.2, 80)


def workers_text(n: int) -> str:
    """The number of workers as text."""
    return f"{n} worker{'s' if n > 1 else ''}"


def upper_limit(comparison: Comparison, name: str) -> float:
    """The largest value of a figure that is drawn. Losses above four times the median first loss are cut off."""
    if name == "accuracy":
        return 1.0
    if name == "loss" and (first := [cell.trace[0].loss for cell in comparison.cells if len(cell.trace)]):
        return 4 * float(np.median(first))
    return 1000 * float(np.median([row.mean[name] for row in comparison.rows() if row.mean] or [1.0]))


def set_scale(axes: Axes, name: str, ceiling: float = math.inf) -> None:
    """Set the y scale: a logit scale for an accuracy, and a logarithmic one for other figures."""
    limits = np.array([each.dataLim.intervaly for each in axes.get_shared_y_axes().get_siblings(axes)])
    low, high = limits[:, 0].min(), limits[:, 1].max()
    if not low <= high:
        return  # the axes are empty
    if name != "accuracy":
        axes.set_yscale("log" if low > 0 else "linear")
        if high > ceiling and low > 0:
            axes.set_ylim(0.7 * low, ceiling)
        return
    axes.set_yscale("logit", nonpositive="clip")
    axes.set_ylim(max(0.001, 0.8 * low), min(0.9995, 1 - 0.6 * (1 - high)))
    ticks = (0.001, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95, 0.98, 0.99, 0.995, 0.999)
    axes.yaxis.set_major_locator(FixedLocator(ticks))
    axes.yaxis.set_minor_locator(NullLocator())
    axes.yaxis.set_major_formatter(FuncFormatter(lambda y, _: f"{100 * y:g} %"))


def label_ends(axes: Axes, ends: dict[str, tuple[float, float]], looks: dict[str, Look]) -> None:
    """Write each label to the right of the end of its curve, moved up or down so that none covers another.

    Draw all curves before, also those of panels that share the scale.
    """
    place = axes.transData + axes.transAxes.inverted()
    low = axes.get_ylim()[0]
    at = {}
    for label, (x, y) in ends.items():
        across, up = place.transform((x, max(y, low)))
        at[label] = across, max(up, CROSS)
    height = {label: up for label, (_, up) in at.items()}
    order = sorted(ends, key=lambda label: (height[label], label))
    space = min(0.062, 1.0 / max(1, len(order)))
    places: list[float] = []
    for label in order:
        places.append(max(height[label], places[-1] + space if places else 0.0))
    top = 1.0
    for i in reversed(range(len(places))):
        places[i] = min(places[i], top)
        top = places[i] - space
    for label, y in zip(order, places, strict=True):
        look = looks[label]
        axes.annotate(
            escaped(label),
            at[label],
            (1.03, y),
            xycoords="axes fraction",
            textcoords="axes fraction",
            color=look.color,
            va="center",
            annotation_clip=False,
            arrowprops={
                "arrowstyle": "-",
                "relpos": (0, 0.5),
                "color": look.color,
                "lw": 0.7,
                "alpha": 0.6,
                "shrinkA": 2,
                "shrinkB": 5,
            },
        )


def add_legend(figure: Figure, looks: dict[str, Look]) -> None:
    """Add a legend with all labels below the panels."""
    handles = [
        Line2D([], [], color=look.color, ls=look.linestyle, lw=2.2, label=escaped(label))
        for label, look in looks.items()
    ]
    across = max(2, int(figure.get_figwidth() / (0.45 + 0.085 * max(map(len, looks)) + 0.35)))
    figure.legend(handles=handles, loc="outside lower center", ncols=min(across, len(handles)), frameon=False)
