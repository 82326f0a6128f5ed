"""The colours and line styles of pictures, and pictures as files."""

import io
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import matplotlib
from matplotlib.figure import Figure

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
