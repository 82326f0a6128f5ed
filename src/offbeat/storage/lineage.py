"""To which of the main worker's checkpoints a run with shared steps may go back, and what that costs.

While only the main worker takes steps, its state at any of them is the whole run. The checkpoints of such a stretch
form a *lineage*, and the run may go back to any of them. A lineage ends with a step that is not shared, with a
rollback, and when the main worker is done. Its checkpoints are of no use from then on.

When the main worker starts again after a stop, a crash or a takeover, the run continues from the newest intact
checkpoint, however old, since only a checkpoint has the optimizer's state. Without any, it continues from the host's
model.
"""

from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

CheckpointName = Annotated[str, Meta(pattern=r"\A([0-9]{1,20}-[0-9]{12})?\Z")]
"""A checkpoint's name: the number of its lineage and the main worker's steps, as `name_of` writes them; empty: none."""
ScriptStanding = Literal["new", "cut off", "goes on"]
"""Where the script of a main worker that joins is: it has begun no shared step; it has, and has lost its connection; or
it has, and is to go on from the run's model."""


def name_of(lineage: int, steps: int) -> str:
    """Return the name of the checkpoint of a ``lineage`` that is taken after this many ``steps``."""
    return f"{lineage}-{steps:012d}"


def place_of(name: str) -> tuple[int, int]:
    """Return the lineage and the steps in a checkpoint's ``name``. Raises ``ValueError`` for any other text."""
    lineage, steps = name.split("-")
    return int(lineage), int(steps)


@dataclass
class CheckpointLine:
    """Says which lineage of checkpoints a run is on. The run may go back only to a checkpoint with its `number`.

    It is a part of the host's accounts, which only the host's state machine changes. Snapshots store its fields in this
    order.
    """

    number: int = 0
    """The number of the current lineage, which no other lineage or run has; 0: there is none."""
    stands_at: str = ""
    """The checkpoint whose weights and accounts the host has exactly; empty: none."""

    def end(self) -> None:
        self.number, self.stands_at = 0, ""
