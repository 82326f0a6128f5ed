"""Notes: short texts that restarted workers must know about the training, such as its best checkpoint."""

from __future__ import annotations

MAX_NOTES, MAX_NOTE = 64, 1 << 18
"""How many notes a run keeps, and the most characters in the name and text of one."""
START = "settings at the start"
"""The name of a note that lasts only until all scripts are started again, perhaps with other settings."""
SHARING = "sharing of steps"
"""The name of a note that says whether the workers share their steps. It lasts as long as `START`."""
OUTPUT = "output folder"
"""The name of a note with the folder in which the main worker's program saves its own files."""


class Notes:
    """The notes of a run. Snapshots have them."""

    def __init__(self) -> None:
        self.texts: dict[str, str] = {}  # by name

    def read(self, name: str) -> str:
        """The text of a note; empty if there is none."""
        return self.texts.get(name, "")

    def write(self, name: str, text: str, keeps_earlier: bool = False) -> str:
        """Set a note, unless it has a text and ``keeps_earlier``. Returns a warning if there is no room, else nothing."""
        if keeps_earlier and name in self.texts:
            return ""
        if len(name) + len(text) > MAX_NOTE or len(self.texts.keys() | {name}) > MAX_NOTES:
            most = f"a run keeps {MAX_NOTES} notes of {MAX_NOTE:,} characters"
            return f"the note {name[:100]!r} is not kept for restarted workers: {most}"
        self.texts[name] = text
        return ""
