"""`Echoes`: a worker's warning reaches its own terminal twice, in its output and as a notice of its host."""

import re
from collections import deque
from typing import Literal

KEPT = 200
"""How many warnings wait for their echoes."""
WARNING = re.compile(r"worker (\d+)\)?: (.+)")
"""A host may put the number in brackets, after the name of the machine."""
Source = Literal["worker", "host"]


class Echoes:
    """The warnings that a terminal has shown from one source, and that have not come from the other one."""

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
