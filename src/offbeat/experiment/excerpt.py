"""Reads traces that are too long to fit into memory, for the summary and the page of their run."""

import math
from collections.abc import Callable
from pathlib import Path

from .._base.throughput import Throughput
from ..trace import Note, Trace, salvaged
from ..watch.follow import OverviewReader, is_long
from ..watch.view import GradientSums, View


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
