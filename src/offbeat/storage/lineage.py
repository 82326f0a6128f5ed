"""To which of the main worker's checkpoints a run with shared steps may go back, and what that costs.

While only the main worker takes steps, its state at any of them is the whole run. The checkpoints of such a stretch
form a *lineage*, and the run may go back to any of them. A lineage ends with a step that is not shared, with a
rollback, and when the main worker is done. Its checkpoints are of no use from then on.

When the main worker starts again after a stop, a crash or a takeover, the run continues from the newest intact
checkpoint, however old, since only a checkpoint has the optimizer's state. Without any, it continues from the host's
model.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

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
class CheckpointLineage:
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


FEW = 3
"""A checkpoint is old if the host's model is more than this many intervals between checkpoints ahead, and as many
steps."""


class SavedState(NamedTuple):
    """How far the run had come when its model or a checkpoint was saved."""

    steps: int
    trained: float
    """See `Records.trained`."""


def saved_state(content: Mapping[str, Any]) -> SavedState:
    """Return how far the run had come, from a snapshot's ``content`` or a checkpoint's outline."""
    return SavedState(sum(content["steps"].values()), content["trained"])


class Setback(NamedTuple):
    """What it costs to go back to a checkpoint."""

    steps: int
    """The steps that the host's model has beyond it. They are repeated."""
    is_far: bool
    """Whether the checkpoint is old, as when later ones could not be written or sent. The host then keeps its model."""


def setback(model: SavedState, checkpoint: SavedState, interval: float) -> Setback:
    """Return what it costs to go back from the host's ``model`` to a ``checkpoint``.

    ``interval`` is the time in seconds after which the next checkpoint was due.
    """
    steps = max(0, model.steps - checkpoint.steps)
    return Setback(steps, steps > FEW and model.trained - checkpoint.trained > FEW * interval)
