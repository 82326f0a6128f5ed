"""An overview is a stored `View`: all that the summary and the pages need of a long trace, in a few megabytes.

An `OverviewReader` stores it now and then, so that nobody has to read the same part of a trace twice. The files are only
a cache: one that is missing, damaged, or of another version or another trace is ignored.
"""

import contextlib
import pickle
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from pathlib import Path

from .._base.files import whole_file
from .._base.throughput import Durations, Throughput, WorkerTimes
from ..trace import Evaluation, Event, Incident, Notice, Rollback, Undo
from .curve import Curve, GradientSums
from .follow import Follower
from .timeline import Timeline
from .view import Presence, View, WorkerView

LONG = 8 << 20
"""Bytes of a trace, about 30,000 gradients, up to which it is read whole instead."""
FOLDER, FORMAT = ".overview", "offbeat overview 7"
INTERVAL, KEPT = 600.0, 4
"""Seconds of the run between two stored overviews, and their number. A resumed run drops the end of its trace, and with
it the newest ones."""
PAUSE = 5.0
"""Seconds between two readings of a trace that is being written."""


class _Unpickler(pickle.Unpickler):
    """Unpickles only the classes that an overview consists of, so that a file cannot run code of its own choice."""

    def find_class(self, module: str, name: str) -> type:
        parts = View, WorkerView, Presence, Curve, GradientSums, Timeline, Throughput, WorkerTimes, Durations
        for known in *parts, Event, Incident, Evaluation, Notice, Rollback, Undo, Counter, deque:
            if (known.__module__, known.__name__) == (module, name):
                return known
        raise pickle.UnpicklingError(f"it refers to {module}.{name}")


def stored(folder: Path) -> tuple[View, Follower]:
    """The newest stored overview of the trace in ``folder`` as that is now, or an empty one; and a reader of the rest."""
    for path in sorted((folder / FOLDER).glob("*.pickle"), reverse=True):
        with contextlib.suppress(Exception), open(path, "rb") as file:  # pickle documents no complete list of errors
            format, place, view = _Unpickler(file).load()
            if format == FORMAT and isinstance(view, View) and (follower := Follower(folder)).seek(place):
                return view, follower
    return View(), Follower(folder)


def is_long(folder: Path) -> bool:
    """Whether the trace in ``folder`` is too long to be read whole."""
    with contextlib.suppress(OSError):
        return (folder / "trace.jsonl").stat().st_size > LONG
    return False


class OverviewReader:
    """Keeps the `view` of the trace in ``folder`` up to date."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.view, self.follower = stored(folder)
        self._stored_at = self.follower.place[0], self.view.seconds  # bytes, and seconds of the run

    def read(self, goes_on: Callable[[int], bool] = lambda position: True) -> None:
        """Read to the end of the trace, or for as long as ``goes_on``, which gets the number of bytes so far."""
        while goes_on(before := self.follower.place[0]):
            entries = self.follower.read()
            if self.follower.restarted:
                self.view, self.follower = stored(self.folder)
                self._stored_at = self.follower.place[0], self.view.seconds
                continue
            for entry in entries:
                self.view.take(entry)
            if self.follower.place[0] == before:
                return

    @property
    def is_due(self) -> bool:
        """Whether the last stored overview is `INTERVAL` seconds of the run old."""
        return self.view.seconds >= self._stored_at[1] + INTERVAL

    def store(self) -> None:
        """Store the overview, unless it is stored already or the folder cannot be written to."""
        place, seconds, folder = self.follower.place, self.view.seconds, self.folder / FOLDER
        if place[0] == self._stored_at[0]:
            return
        with contextlib.suppress(OSError):
            folder.mkdir(exist_ok=True)
            # one that is stored within the same interval replaces the one before
            with whole_file(path := folder / f"{int(seconds / INTERVAL):09d}.pickle", durable=False) as file:
                pickle.dump((FORMAT, place, self.view), file, 4)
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
