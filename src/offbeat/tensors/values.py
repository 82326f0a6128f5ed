"""Weights that scripts have set after their last steps, by loading or constraining them. The result has them exactly.

They cannot travel as an update: a method would scale them, add them up over the workers, or send them through a codec.
So they are laid over the method's model, in a vector of their own that has NaN for all other weights.

Only weights that a script has changed count. Those that are merely equal at all workers may lack an update that none of
them has received yet.
"""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from ..kernels.vector import Vector, in_blocks


class Values(NamedTuple):
    """The weights that one script has set after its last step."""

    x: Tensor  # [d]; NaN where it has set nothing
    is_load: bool  # else they are those of a constraint, which the script applies after each step


def overlaid(x: Tensor, values: Tensor) -> Tensor:
    """``x`` [d] with those of the ``values`` [d] that are finite."""
    return torch.where(_is_set(values), values, x)


@dataclass(frozen=True)
class RunValues:
    """The `Values` of all workers that have left, merged into one vector."""

    x: Tensor
    """[d]; NaN where no script has set a weight, and inf where constraints have led to different values."""
    worker: int
    """The worker whose values count first: the lowest one that has loaded weights, or else the last one."""
    is_load: bool
    horizon: int
    """`Leases.dealt` when they were set. If the run uses more, it has trained on."""

    def merged(self, other: RunValues) -> tuple[RunValues, int]:
        """The values of both, and the number of weights in which their loads contradict each other.

        A load counts more than a constraint, and that of a lower worker more than that of a higher one. Where
        constraints have left different values, neither holds for the sum of the updates, which therefore stays.
        """
        first, second = sorted((other, self), key=lambda each: (not each.is_load, each.worker))
        x = torch.where(first.x == first.x, first.x, second.x)
        differs = (first.x - second.x).abs() > 0
        if not first.is_load:
            x = torch.where(differs, torch.full_like(x, math.inf), x)
        contradictions = int(differs.to(x.dtype).sum()) if second.is_load else 0
        return RunValues(x, first.worker, first.is_load, max(self.horizon, other.horizon)), contradictions

    def state_dict(self) -> dict[str, Any]:
        """Return the fields, to be saved in a snapshot."""
        return vars(self) | {"x": self.x.alias() if isinstance(self.x, Vector) else self.x}

    @classmethod
    def from_state_dict(cls, saved: dict[str, Any]) -> Self:
        return cls(**saved | {"x": in_blocks(saved["x"])})


def _is_set(values: Tensor) -> Tensor:
    return values.abs() < math.inf
