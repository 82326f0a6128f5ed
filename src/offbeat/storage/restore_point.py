"""Where a run with shared steps continues when its main worker starts again: after a stop, a crash or a takeover.

That is the newest intact checkpoint, however old, since only a checkpoint has the optimizer's state. Without any, it is
the host's model.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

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
