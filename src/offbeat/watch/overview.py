"""`Overview`: all that the summary and the pages need of a long trace, in a few megabytes however long it is.

An `OverviewReader` stores it now and then, so that nobody has to read the same part of a trace twice. The files are only
a cache: one that is missing, damaged, or of another version or another trace is ignored.
"""

from __future__ import annotations

import contextlib
import pickle
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from .._base.files import whole_file
from .._base.json import dumps_note
from .._base.throughput import Durations, Throughput, WorkerTimes
from .curve import Curve, GradientSums
from .follow import Follower
from .timeline import Timeline
from .view import Presence, View, WorkerView

LONG = 8 << 20
"""Bytes of a trace, about 30,000 gradients, up to which it is read whole instead."""
SAMPLE = 6000
"""The most gradients in the sample. It has at least half as many."""
NOTES = 2000
"""Incidents that are kept, the newest, and likewise notices."""
FOLDER, FORMAT = ".overview", "offbeat overview 5"
INTERVAL, KEPT = 600.0, 4
"""Seconds of the run between two stored overviews, and their number. A resumed run drops the end of its trace, and with
it the newest ones."""
PAUSE = 5.0
"""Seconds between two readings of a trace that is being written."""


class Overview:
    """The `View` of a run, with a random sample of its gradients, and the totals that a view lacks."""

    def __init__(self) -> None:
        self.view = View()
        self.sample: list[tuple[float, str]] = []
        """The lot and the line of each gradient in the sample, in their order."""
        self.last: Mapping[str, Any] = {}
        """The line of the last gradient."""
        self.incidents: deque[Mapping[str, Any]] = deque(maxlen=NOTES)
        self.notices: deque[Mapping[str, Any]] = deque(maxlen=NOTES)
        self.totals: dict[str, int] = {}
        """The number of incidents of each kind, and the sums of their ``lost`` and ``undone`` gradients."""
        self._share = 1.0  # of all gradients that are in the sample

    def take(self, entry: Mapping[str, Any]) -> None:
        """Add the next line of the trace."""
        self.view.take(entry)
        if "step" in entry:
            self.last = entry
            # multiples of the golden ratio, because every n-th gradient might always be the same worker's
            if (lot := self.view.gradients * 0.6180339887498949 % 1) < self._share:
                self._add_to_sample(lot, entry)
        elif incident := entry.get("incident"):
            self.incidents.append(entry)
            more = {incident["what"]: 1, "lost": incident.get("lost", 0), "undone": incident.get("undone", 0)}
            self.totals = dict(Counter(self.totals) + Counter(more))
        elif "notice" in entry:
            self.notices.append(entry)

    def _add_to_sample(self, lot: float, entry: Mapping[str, Any]) -> None:
        """Only the last gradient of a message has the method's figures, so each one in the sample gets the latest."""
        latest = {name: value for name, value in self.view.extra.items() if name != "overdue"}
        self.sample.append((lot, dumps_note({**latest, **entry})))
        if len(self.sample) > SAMPLE:
            self._share /= 2
            self.sample = [each for each in self.sample if each[0] < self._share]


class _Unpickler(pickle.Unpickler):
    """Makes no other objects than those of an overview, so that reading a file runs no code of its choice."""

    def find_class(self, module: str, name: str) -> type:
        for known in (
            Overview,
            View,
            WorkerView,
            Presence,
            Curve,
            GradientSums,
            Timeline,
            Throughput,
            WorkerTimes,
            Durations,
            deque,
        ):
            if (known.__module__, known.__name__) == (module, name):
                return known
        raise pickle.UnpicklingError(f"it refers to {module}.{name}")


def stored(folder: Path) -> tuple[Overview, Follower]:
    """The newest stored overview of the trace in ``folder`` as that is now, or an empty one; and a reader of the rest."""
    for path in sorted((folder / FOLDER).glob("*.pickle"), reverse=True):
        with contextlib.suppress(Exception), open(path, "rb") as file:  # pickle documents no complete list of errors
            format, place, overview = _Unpickler(file).load()
            if format == FORMAT and isinstance(overview, Overview) and (follower := Follower(folder)).seek(place):
                return overview, follower
    return Overview(), Follower(folder)


def is_long(folder: Path) -> bool:
    """Whether the trace in ``folder`` is too long to be read whole."""
    with contextlib.suppress(OSError):
        return (folder / "trace.jsonl").stat().st_size > LONG
    return False


class OverviewReader:
    """Keeps the `overview` of the trace in ``folder`` up to date."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.overview, self._follower = stored(folder)
        self._stored_at = self._follower.place[0], self.overview.view.seconds  # bytes, and seconds of the run

    def read(self, goes_on: Callable[[int], bool] = lambda position: True) -> None:
        """Read to the end of the trace, or for as long as ``goes_on``, which gets the number of bytes so far."""
        while goes_on(before := self._follower.place[0]):
            entries = self._follower.read()
            if self._follower.restarted:
                self.overview, self._follower = stored(self.folder)
                self._stored_at = self._follower.place[0], self.overview.view.seconds
                continue
            for entry in entries:
                self.overview.take(entry)
            if self._follower.place[0] == before:
                return

    @property
    def is_due(self) -> bool:
        """Whether the last stored overview is `INTERVAL` seconds of the run old."""
        return self.overview.view.seconds >= self._stored_at[1] + INTERVAL

    def store(self) -> None:
        """Store the overview, unless it is stored already or the folder cannot be written to."""
        place, seconds, folder = self._follower.place, self.overview.view.seconds, self.folder / FOLDER
        if place[0] == self._stored_at[0]:
            return
        with contextlib.suppress(OSError):
            folder.mkdir(exist_ok=True)
            # one that is stored within the same interval replaces the one before
            with whole_file(path := folder / f"{int(seconds / INTERVAL):09d}.pickle", durable=False) as file:
                pickle.dump((FORMAT, place, self.overview), file, 4)
            earlier = sorted(each for each in folder.glob("*.pickle") if each <= path)
            for old in set(folder.glob("*.pickle")) - set(earlier[-KEPT:]):
                old.unlink()
        self._stored_at = place[0], seconds


@contextlib.contextmanager
def kept_up(folder: Callable[[], Path]) -> Iterator[None]:
    """Inside of ``with``, a thread reads a long trace while it is written, so that little is left for the end."""
    is_over = threading.Event()

    def keep_up() -> None:
        reader = None
        while not is_over.wait(PAUSE):
            if reader is None and is_long(folder()):
                reader = OverviewReader(folder())
            if reader is not None:
                reader.read(lambda position: not is_over.is_set())
                if reader.is_due:
                    reader.store()
        if reader is not None:
            reader.store()

    thread = threading.Thread(target=keep_up, name="offbeat's overview", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
