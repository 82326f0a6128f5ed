"""`CheckpointLine`: what a host knows of the main worker's checkpoints in a run with shared steps.

While only the main worker takes steps, its state at any of them is the whole run. The checkpoints of such a stretch form
a *line*, and the run may go back to any of them. A line ends with a step that is not shared, with a rollback, and when
the main worker is done. Its checkpoints are of no use from then on.
"""

from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

CheckpointName = Annotated[str, Meta(pattern=r"\A([0-9]{1,20}-[0-9]{12})?\Z")]
"""The number of its line and the main worker's steps, as `name_of` writes them; empty: none."""
ScriptStanding = Literal["new", "cut off", "goes on"]
"""Where the script of a main worker that joins is: it has begun no shared step; it has, and has lost its connection; or
it has, and is to go on from the run's model."""


def name_of(line: int, steps: int) -> str:
    """The `CheckpointName` after these ``steps``."""
    return f"{line}-{steps:012d}"


def place_of(name: str) -> tuple[int, int]:
    """The reverse of `name_of`. Raises ``ValueError`` for any other text."""
    line, steps = name.split("-")
    return int(line), int(steps)


@dataclass
class CheckpointLine:
    """The line of checkpoints that a run is on. The run may go back only to a checkpoint with its `number`.

    It is a part of the host's accounts, which only the host's state machine changes. Snapshots store its fields in this
    order.
    """

    number: int = 0
    """Of the present line, which no other line or run has; 0: there is none."""
    stands_at: str = ""
    """The checkpoint whose weights and accounts the host has exactly; empty: none."""

    def end(self) -> None:
        self.number, self.stands_at = 0, ""
