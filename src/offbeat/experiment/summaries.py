"""Sums up a run: chooses the metrics that are worth showing, and formats them for tables and messages.

A trace may be too long to fit into memory, so the summary and the page of a run are made from an excerpt of it.
"""

import math
from collections.abc import Callable, Mapping
from pathlib import Path

from .._base.throughput import FIGURES, Throughput
from ..trace import Note, Trace, salvaged
from ..watch.follow import OverviewReader, is_long
from ..watch.view import GradientSums, View

WATCHDOG = "Watchdog"
"""The stored name of the failure of a run that is complete and finite, but has a `Trace.verdict`. Users are shown
"diverged": see `Cell.shown_failure`.
"""
COUNTS = ("crashes", "lost_gradients", "undone_gradients", "lost_messages", "megabytes")
"""Figures that are shown only if they are not 0."""


def entries(figures: Mapping[str, float], trace: Trace) -> list[list[str]]:
    """Name and value of those ``figures`` (see `Run.summary`) that have a meaning for the run of ``trace``.

    Those of its throughput are left out: `Throughput.sentences` explains them. So is the speed-up.
    """
    return [
        [name.replace("_", " "), show(name, value)]
        for name, value in figures.items()
        if value == value
        and name not in ("failed", "speedup", "speedup_extrapolated", *FIGURES)
        and (value or name not in COUNTS)
        and (name != "mean_consensus" or "consensus" in trace.columns)
        and (name not in ("train_loss", "mean_gap") or learns(trace))
        and (name != "mean_lag" or counts_lag(trace))
    ]


def outcome(figures: Mapping[str, float], failure: str) -> str:
    """The result of a run in a few words: its accuracy, or else its loss, or else its failure."""
    main = next((name for name in ("accuracy", "loss") if name in figures), "")
    text = f"{main} {show(main, figures[main])}" if main else failure or "done"
    return f"{text}, failed" if "failed" in figures else text


def counts_lag(trace: Trace) -> bool:
    """Whether the trace has lags. Peers of a real run do not count them."""
    return trace.header.get("engine") != "runtime" or trace.header.get("messages", "server") == "server"


def learns(trace: Trace) -> bool:
    """Whether the trace has losses. A script need not report them, and a simulation of times only has none."""
    loss = trace.column("loss")
    return bool((loss.isfinite() & (loss != 0)).any())


def show(name: str, value: float, spread: float | None = None) -> str:
    """A figure as text: an accuracy in per cent, any other with three significant digits."""
    if name == "accuracy":
        return f"{100 * value:.1f}{'' if spread is None else f' ± {100 * spread:.1f}'} %"
    if not math.isfinite(value):
        return "-" if math.isnan(value) else f"{value:g}"
    text = f"{value:,.0f}" if 100 <= abs(value) < 1e9 else f"{value:.3g}"
    return text if spread is None else f"{text} ± {float(f'{spread:.1g}'):,g}"


class Excerpt(Trace):
    """Stands in for a long trace. It has a random sample of the events, the last event, and the newest notes.

    Its `gradients`, `throughput` and `figures` are those of the whole trace.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view.header)
        self.view = view
        for event in [event for _, event in view.sample] + ([view.last] if view.last else []):
            self.add(event)
        notes: list[Note] = [*view.incidents, *view.notices, *view.evaluations]
        for note in notes:
            self.note(note)

    @property
    def gradients(self) -> int:
        return self.view.gradients

    def throughput(self) -> Throughput:
        return self.view.throughput

    def figures(self) -> dict[str, float]:
        """Those figures of `Run.summary` that the sample would get wrong. The last tenth is rounded to bins of time."""
        view, whole, last = self.view, GradientSums(), GradientSums()
        for sums in reversed(view.curve.until(view.seconds)):
            whole.merge(sums)
            if last.gradients < view.gradients / 10:
                last.merge(sums)
        return {
            "train_loss": last.means()["loss"],
            "mean_lag": whole.means()["lag"],
            "mean_gap": whole.means()["gap"],
            "gradients": float(view.gradients),
            "gradients_per_second": view.gradients / (self[-1].seconds or math.nan),
            "megabytes": sum(worker.sent for worker in view.workers.values()) / 1e6,
            "crashes": float(view.totals["crashed"]),
            "lost_gradients": float(view.totals["lost"]),
            "undone_gradients": float(view.totals["undone"]),
            "lost_messages": float(view.totals["lost message"]),
        }


def read_bounded(path: Path, show_progress: Callable[[float], None] = lambda share: None) -> Trace:
    """The trace in the file ``path``, or an `Excerpt` if it is long. Damaged lines are left out: see `salvaged`.

    ``show_progress`` gets the share of the file that has been read.
    """
    if not is_long(path.parent):
        return salvaged(path)
    reader, size = OverviewReader(path.parent), path.stat().st_size

    def goes_on(position: int) -> bool:
        show_progress(position / size)
        return True

    reader.read(goes_on)
    reader.store()
    excerpt = Excerpt(reader.view)
    excerpt.cut = f"{path} has damaged lines; the others are read" if reader.follower.parser.damaged else ""
    return excerpt
