"""Reads the trace and the log of a run while they grow, and caches what it has read of a long trace.

`Tail` returns the new lines of a file, and `Follower` the new entries of a trace.

An *overview* is a pickled `View`: all that the summary and the pages need of a long trace, in a few megabytes. An
`OverviewReader` stores one now and then, so that nobody has to read the same part of a trace twice. These files are
only a cache: one that is missing, damaged, or of another version or another trace is ignored.
"""

import contextlib
from pathlib import Path

from ..trace import Entry, Parser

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
