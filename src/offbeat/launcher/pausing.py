"""`PauseRequest`: how `offbeat pause` and `offbeat unpause` reach a launcher, on any system and without a port."""

import contextlib
from dataclasses import dataclass
from pathlib import Path

NAMES = {True: ".pause", False: ".unpause"}


@dataclass(frozen=True)
class PauseRequest:
    """Carries ``offbeat pause`` and ``offbeat unpause`` to a launcher, on any system and without a port.

    The request is an empty file in the launcher's ``folder``. The launcher answers by removing it.
    """

    folder: Path

    @property
    def is_pending(self) -> bool:
        return any((self.folder / name).exists() for name in NAMES.values())

    def make(self, pauses: bool) -> None:
        (self.folder / NAMES[pauses]).touch()

    def take(self) -> bool | None:
        """Remove a request. Returns whether it is to pause; None if there is none."""
        for pauses, name in NAMES.items():
            with contextlib.suppress(OSError):
                (self.folder / name).unlink()
                return pauses
        return None
