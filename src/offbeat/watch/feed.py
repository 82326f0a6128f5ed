"""Turns the trace of a run into rows of metrics, and passes them to trackers. No tracker can delay or end the run."""

import logging
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..trace import Entry, Evaluation, Event
from ..tracking import Tracker
from .view import GradientSums, View

RESOLUTION = 500
"""A row is made when the number of gradients has grown by 1/500. A million gradients make some thousand rows."""
WAITING = 10_000
"""Largest number of rows that wait for a tracker. Further ones are dropped."""
CLOSING = 60.0
"""Seconds that trackers may take at the end to upload what they have."""
LOG = logging.getLogger("offbeat.tracking")


class TrackedRow(NamedTuple):
    """The arguments of one call of `Tracker.log`: the metrics, and the run's progress in gradients and seconds."""

    figures: dict[str, float]
    gradients: int
    seconds: float


class Rows:
    """Averages the entries of a trace into the rows that trackers log.

    The trace begins again if a server resumes from a snapshot. Gradients that are in earlier rows are then skipped.
    """

    def __init__(self) -> None:
        # the whole trace; the gradients since the last row; the time of that row
        self._view, self._sums, self._last_seconds = View(), GradientSums(), 0.0
        self._last = 0  # gradients at the last row
        self._due = 1  # gradients at the next row
        self._last_evaluation = -1, 0.0  # gradients and seconds of the newest one in a row

    def restart(self) -> None:
        """Expect the trace from its header again."""
        self._view, self._sums, self._last_seconds = View(), GradientSums(), 0.0

    def take(self, entries: Sequence[Entry]) -> Iterator[TrackedRow]:
        """The rows that follow from the next entries of the trace."""
        view = self._view
        for entry in entries:
            view.take(entry)
            if isinstance(entry, Event):
                if view.gradients <= self._last:  # part of a row from before the restart
                    self._last_seconds = view.seconds
                    continue
                self._sums.add(entry.loss, entry.lag, entry.gap)
                if view.gradients >= self._due:
                    yield self._row()
            elif isinstance(entry, Evaluation):
                when = entry.gradients, entry.seconds
                if when > self._last_evaluation:  # else it is from before the restart
                    self._last_evaluation = when
                    figures = {f"evaluation/{name}": value for name, value in entry.figures.items()}
                    # gradients that arrived during the evaluation may be in a row already, and steps must not decrease
                    yield TrackedRow(_finite(figures), max(self._last, when[0]), when[1])

    def flush(self) -> Iterator[TrackedRow]:
        """Yield a last row with the gradients that are in none yet. Call it at the end of the trace."""
        if self._sums.gradients and self._view.gradients > self._last:
            yield self._row()

    def _row(self) -> TrackedRow:
        """The row of the gradients since the last one."""
        view, took = self._view, self._view.seconds - self._last_seconds
        figures = {
            **self._sums.means(),
            **view.extra,
            "gradients_per_second": self._sums.gradients / took if took > 0 else math.nan,
            "workers_alive": len(view.alive),
            "crashes": view.crashes,
        }
        self._sums, self._last_seconds, self._last = GradientSums(), view.seconds, view.gradients
        self._due = view.gradients + max(1, view.gradients // RESOLUTION)
        return TrackedRow(_finite(figures), view.gradients, view.seconds)


class Feed:
    """Passes the rows of a run to its trackers, each of which has a thread of its own."""

    def __init__(
        self, trackers: Mapping[str, type[Tracker]], folder: Path, name: str, parameters: Mapping[str, Any]
    ) -> None:
        self.rows = Rows()
        self._threads = [_TrackerThread(label, cls, folder, name, parameters) for label, cls in trackers.items()]

    def take(self, entries: Sequence[Entry], restarted: bool = False) -> None:
        """Send the rows that follow from the next entries of the trace. ``restarted``: it begins again with them."""
        if restarted:
            self.rows.restart()
        self._send(self.rows.take(entries))

    def close(self) -> None:
        """Send the last row, and give the trackers `CLOSING` seconds to record all rows."""
        self._send(self.rows.flush())
        until = time.perf_counter() + CLOSING
        for thread in self._threads:
            thread.send(None, max(0.0, until - time.perf_counter()))
        for thread in self._threads:
            thread.join(max(0.0, until - time.perf_counter()))
            if thread.is_alive():
                LOG.warning(
                    f"tracker {thread.label} has not ended after {CLOSING:g} s: "
                    "it is abandoned, and may miss the last metrics"
                )

    def _send(self, rows: Iterator[TrackedRow]) -> None:
        for row in rows:
            for thread in self._threads:
                thread.send(row)


class _TrackerThread(threading.Thread):
    """The thread that creates one tracker and passes the queued rows to it. It logs only the tracker's first error."""

    def __init__(self, label: str, cls: type[Tracker], folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        super().__init__(name=f"tracker {label}", daemon=True)
        self.label = label
        self._make: Callable[[], Tracker] = lambda: cls(folder, name, parameters)
        self._rows: queue.Queue[TrackedRow | None] = queue.Queue(WAITING)
        self._failed = self._full = False
        self.start()

    def send(self, row: TrackedRow | None, seconds: float = 0.0) -> None:
        """Queue a row for the tracker, and wait at most ``seconds`` for a place in the queue. None: the end."""
        try:
            self._rows.put(row, block=seconds > 0, timeout=seconds)
        except queue.Full:
            if not self._full and self.is_alive():
                LOG.warning(
                    f"tracker {self.label} is too slow: {WAITING:,} rows wait for it, and further ones are dropped"
                )
            self._full = True

    def run(self) -> None:
        try:
            tracker = self._make()
        except BaseException as error:
            LOG.warning(
                f"tracker {self.label} could not start ({_first_line(error)}): it records nothing, and the run continues"
            )
            return
        while (row := self._rows.get()) is not None:
            try:
                tracker.log(*row)
            except Exception as error:
                self._log_failure(error)
        try:
            tracker.close()
        except Exception as error:
            self._log_failure(error)

    def _log_failure(self, error: Exception) -> None:
        if not self._failed:
            LOG.warning(
                f"tracker {self.label} fails ({_first_line(error)}): it may miss metrics, and the run continues"
            )
        self._failed = True


def _first_line(error: BaseException) -> str:
    return (str(error).strip() or repr(error)).splitlines()[0][:300]


def _finite(figures: Mapping[str, float]) -> dict[str, float]:
    return {name: float(value) for name, value in figures.items() if math.isfinite(value)}
