"""Reads the trace and the log of a run while they grow, and caches what it has read of a long trace.

`Tail` returns the new lines of a file, and `Follower` the new entries of a trace.

An *overview* is a pickled `View`: all that the summary and the pages need of a long trace, in a few megabytes. An
`OverviewReader` stores one now and then, so that nobody has to read the same part of a trace twice. These files are
only a cache: one that is missing, damaged, or of another version or another trace is ignored.
"""

import contextlib
import pickle
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from pathlib import Path

from .._base.files import whole_file
from .._base.throughput import Durations, Throughput, WorkerTimes
from ..trace import Entry, Evaluation, Event, Incident, Notice, Parser, Rollback, Undo
from .view import Curve, GradientSums, Presence, Timeline, View, WorkerView

CHUNK = 1 << 20
"""Bytes that are read at once: a few thousand gradients, which take some hundredths of a second."""
MARK = 256
"""Bytes before the current position that are compared to detect a file that was truncated or replaced."""
Place = tuple[int, bytes]
"""How many bytes of a file were read, and the last ones of them."""
FOR_REPLAYS = b'{"operations"', b'{"decision"'
"""The beginnings of the lines that only a replay reads."""


class Tail:
    """Reads the complete lines of a file as they are added. Begins again if the file was truncated or replaced."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.restarted = False
        """Whether the last `read` has begun again at the file's first line."""
        self._position = 0  # in bytes; the lines before it were returned
        self._mark = b""  # the last bytes before it

    @property
    def place(self) -> Place:
        return self._position, self._mark

    def seek(self, place: Place) -> bool:
        """Continue from the `place` of an earlier reader, if the file is still the same there. Returns whether it is."""
        position, mark = place
        with contextlib.suppress(OSError), open(self.path, "rb") as file:
            file.seek(position - len(mark))
            if file.read(len(mark)) == mark:
                self._position, self._mark = place
        return self.place == place

    def read(self) -> list[bytes]:
        """The next complete lines, without their ends: those of about `CHUNK` bytes. Empty if there are no new ones."""
        self.restarted = False
        try:
            with open(self.path, "rb") as file:
                file.seek(self._position - len(self._mark))
                if file.read(len(self._mark)) != self._mark:
                    self.restarted, self._position, self._mark = True, 0, b""
                    file.seek(0)
                data = file.read(CHUNK)
                while (end := data.rfind(b"\n") + 1) == 0 and (more := file.read(CHUNK)):
                    data += more
        except OSError:
            return []
        self._position += end
        self._mark = (self._mark + data[max(0, end - MARK) : end])[-MARK:]
        return data[:end].splitlines()


class Follower:
    """Reads the trace of a run as it grows."""

    def __init__(self, folder: Path) -> None:
        self._tail = Tail(folder / "trace.jsonl")
        self.parser = Parser()
        self.restarted = False
        """Whether the last `read` has begun again at the header, because a server has resumed from a snapshot."""

    @property
    def place(self) -> Place:
        return self._tail.place

    def seek(self, place: Place) -> bool:
        """See `Tail.seek`."""
        with contextlib.suppress(OSError, ValueError), open(self._tail.path, "rb") as file:
            self.parser.entry(file.readline())  # the header names the format of all lines
        return self._tail.seek(place)

    def read(self) -> list[Entry]:
        """The next lines of the trace, some thousand at most: the header, gradients and notes.

        Leaves out what only a replay needs, and damaged lines, such as those after a power cut.
        """
        lines = self._tail.read()
        self.restarted = self._tail.restarted
        return list(self.parser.intact(line for line in lines if not line.startswith(FOR_REPLAYS)))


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
