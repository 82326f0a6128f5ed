"""The commands by which the owner of a machine takes its GPUs back from a run, and returns them."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from ..launcher.pausing import PauseRequest
from .command import Command, Positional, usage_errors
from .display import err

PATIENCE = 10.0
"""Seconds within which a launcher must take a request."""


def _ask(folder: Path, pauses: bool) -> None:
    """Raises ``ValueError`` if no launcher takes the request."""
    if not (folder / "logs").is_dir():
        raise ValueError(f"{folder} is not the folder of a run: give the --out of offbeat launch or offbeat join")
    request, end = PauseRequest(folder), time.perf_counter() + PATIENCE
    request.make(pauses)
    while request.is_pending:
        if time.perf_counter() > end and request.take() is not None:
            raise ValueError(f"no launcher in {folder} has answered within {PATIENCE:g} s: its run has probably ended")
        time.sleep(0.05)


@dataclass(frozen=True)
class Pause(Command):
    """Pause this machine's workers and free its GPUs, until offbeat unpause."""

    DETAILS: ClassVar = (
        "If you pause a guest, the run continues without it. If you pause the first machine of a run with shared steps, "
        "the others wait for up to a day."
    )

    folder: Positional[Path]
    """The --out of `offbeat launch` or `offbeat join`, such as runs/launch or runs/join."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            _ask(self.folder, pauses=True)
        err.print("offbeat: this machine's workers leave after their next step; offbeat unpause starts them again")
        return 0


@dataclass(frozen=True)
class Unpause(Command):
    """Return this machine's GPUs to its run."""

    folder: Positional[Path]
    """The --out of `offbeat launch` or `offbeat join`, such as runs/launch or runs/join."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            _ask(self.folder, pauses=False)
        err.print("offbeat: this machine trains again")
        return 0
