"""Plots predicted gradients per second, and the share of time spent waiting, against the number of workers."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..report import FAINT, INK, canvas, label_ends, png, styles
from .fit import Fit
from .model import Prediction


def draw(fit: Fit, predictions: Sequence[Prediction], folder: Path) -> Path:
    """Write ``predict.png`` into ``folder``. Returns its path."""
    path = folder / "predict.png"
    path.write_bytes(png(lambda: _picture(fit, predictions)))
    return path


def _picture(fit: Fit, predictions: Sequence[Prediction]) -> Any:
    looks = styles(dict.fromkeys(p.method for p in predictions))
    workers = sorted({p.workers for p in predictions} | {fit.workers})
    picture = canvas(11, 4.6)
    speeds, waits = picture.subplots(1, 2)
    ends: dict[str, tuple[float, float]] = {}
    for label, look in looks.items():
        points = sorted((p.workers, p.rate, 100 * p.waiting) for p in predictions if p.method == label)
        n, speed, waiting = zip(*points, strict=True)
        style = {"color": look.color, "ls": look.linestyle, "marker": look.marker, "lw": 1.8, "ms": 5}
        speeds.plot(n, speed, **style)
        waits.plot(n, waiting, **style)
        ends[label] = n[-1], waiting[-1]
    speeds.set_yscale("log")
    top = 2 * max(fit.gradients_per_second, *(p.rate for p in predictions))
    each = fit.gradients_per_second / fit.workers
    last = min(workers[-1], top / each)
    line = [each * workers[0], each * last]
    speeds.plot([workers[0], last], line, color=FAINT, ls=":", lw=1.2, label="linear scaling")
    for axes, measured in ((speeds, fit.gradients_per_second), (waits, 100 * fit.waiting)):
        axes.plot(fit.workers, measured, "*", color=INK, ms=13, zorder=5, label="recorded")
        axes.set_xscale("log", base=2)
        axes.set_xticks(workers, [str(n) for n in workers])
        axes.set_xlabel("workers")
        axes.grid(axis="y")
    speeds.set_title("gradients per second")
    waits.set_title("share of time spent waiting, %")
    waits.set_ylim(-3, 103)
    speeds.legend(frameon=False, loc="upper left")
    label_ends(waits, ends, looks)
    return picture
