"""Where a run with shared steps continues when its main worker starts again: after a stop, a crash or a takeover."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from ..runtime.protocol.config import GoBack

FEW = 3
"""The intervals between checkpoints by which a run goes back at most, unless its user asks for more."""


class SavedState(NamedTuple):
    """How far the run had come when its model or a checkpoint was saved."""

    steps: int
    trained: float
    """See `Records.trained`."""


def saved_state(content: Mapping[str, Any]) -> SavedState:
    """That of a snapshot's ``content``, or of a checkpoint's outline. Up to format 8, all of a run's time counts."""
    return SavedState(sum(content["steps"].values()), content.get("trained", content["seconds"]))


class RestoreSource(Enum):
    """Which saved state a run continues from."""

    CHECKPOINT = auto()  # the main worker's, from which the run continues exactly
    MODEL = auto()  # the host's, without the optimizer's state


class RestorePoint(NamedTuple):
    """Where a run continues, and what that costs. `choose_restore_point` returns it."""

    source: RestoreSource
    steps: int
    """The steps that the run has there."""
    lost_steps: int = 0
    """The steps that the host's model has beyond those. They are repeated."""
    is_checkpoint_old: bool = False
    """Whether there is a checkpoint, more than `FEW` intervals behind the model."""

    @property
    def is_exact(self) -> bool:
        """Whether the run continues as if nothing had happened."""
        return self.source is RestoreSource.CHECKPOINT


def choose_restore_point(
    model: SavedState, checkpoint: SavedState | None, interval: float, go_back: GoBack = "auto"
) -> RestorePoint:
    """Choose between the host's ``model`` and the newest intact ``checkpoint``, whose successor was due ``interval``
    seconds after it.

    Exactness is worth `FEW` intervals of training, or as many steps if those take longer. A checkpoint is older only if
    later ones could not be written or sent. The newer weights then win, unless the user has chosen by ``go_back``.
    """
    if checkpoint is None:
        return RestorePoint(RestoreSource.MODEL, model.steps)
    lost_steps = model.steps - checkpoint.steps
    if lost_steps <= 0:
        return RestorePoint(RestoreSource.CHECKPOINT, checkpoint.steps)
    is_old = lost_steps > FEW and model.trained - checkpoint.trained > FEW * interval
    if go_back == "never" or (is_old and go_back == "auto"):
        return RestorePoint(RestoreSource.MODEL, model.steps, 0, is_old)
    return RestorePoint(RestoreSource.CHECKPOINT, checkpoint.steps, lost_steps, is_old)
