"""`Echoes`: a worker's warning reaches its own terminal twice, in its output and as a notice of its host."""

import re
from collections import deque
from typing import Literal

KEPT = 200
"""The most warnings that `Echoes` remembers."""
WARNING = re.compile(r"worker (\d+)\)?: (.+)")
"""Matches a worker's warning. A host may put the worker's number in brackets, after the name of its machine."""
Source = Literal["worker", "host"]


class Echoes:
    """Keeps the terminal from showing a worker's warning twice.

    A warning arrives both in the worker's output and as a notice of the host, in either order. This class remembers
    the warnings that were shown from one source, until their *echo* comes from the other.
    """

    def __init__(self) -> None:
        self._shown: deque[tuple[str, ...]] = deque(maxlen=KEPT)

    def note_shown(self, line: str, source: Source) -> None:
        if found := WARNING.search(line):
            self._shown.append((source, *found.groups()))

    def take(self, line: str, of: Source) -> bool:
        """Whether ``line`` is the first echo ``of`` what that source has said."""
        found = WARNING.search(line)
        if found is None or (warning := (of, *found.groups())) not in self._shown:
            return False
        self._shown.remove(warning)
        return True
