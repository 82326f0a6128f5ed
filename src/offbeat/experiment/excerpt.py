"""`Excerpt`: stands for a trace that is too long for the memory, in the summary and on the page of its run."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

from .._base.throughput import Throughput
from ..storage.migrations import traces as migrations
from ..trace import Evaluation, Trace
from ..watch.curve import GradientSums
from ..watch.overview import Overview, OverviewReader, is_long


class Excerpt(Trace):
    """A random sample of a trace's events with the last one, and its newest notes. Totals are those of the whole."""

    def __init__(self, overview: Overview) -> None:
        super().__init__()
        self.overview, view = overview, overview.view
        format = migrations.format_of(header := dict(view.header))
        self.header = migrations.upgraded(header, format)
        del self.header["format"]
        last = [dict(overview.last)] if overview.last else []
        for entry in *(json.loads(text) for _, text in overview.sample), *last, *overview.incidents, *overview.notices:
            self._add_line(migrations.upgraded(dict(entry), format))
        for evaluation in view.evaluations:
            self.note(Evaluation(*evaluation))

    @property
    def gradients(self) -> int:
        return self.overview.view.gradients

    def throughput(self) -> Throughput:
        return self.overview.view.throughput

    def figures(self) -> dict[str, float]:
        """Those figures of `Run.summary` that the sample would get wrong. The last tenth is rounded to bins of time."""
        view, totals, whole, last = self.overview.view, self.overview.totals, GradientSums(), GradientSums()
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
            "crashes": float(totals.get("crashed", 0)),
            "lost_gradients": float(totals.get("lost", 0)),
            "undone_gradients": float(totals.get("undone", 0)),
            "lost_messages": float(totals.get("lost message", 0)),
        }


def read_bounded(path: Path, show_progress: Callable[[float], None] = lambda share: None) -> Trace:
    """The trace in the file ``path``, or an `Excerpt` if it is long. Raises as `Trace.read` does for its header.

    ``show_progress`` gets the share of the file that has been read.
    """
    if not is_long(path.parent):
        return Trace.read(path)
    reader, size = OverviewReader(path.parent), path.stat().st_size

    def goes_on(position: int) -> bool:
        show_progress(position / size)
        return True

    try:
        reader.read(goes_on)
    except (KeyError, TypeError) as error:
        raise ValueError(f"{path} has a line that is not one of a trace ({error!r})") from None
    reader.store()
    return Excerpt(reader.overview)
