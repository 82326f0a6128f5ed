"""A problem that takes time but learns nothing, for questions about clusters."""

from dataclasses import dataclass

import torch
from torch import Tensor

from ..core.values import require, require_count


@dataclass(frozen=True)
class TimeOnly:
    """A problem without learning: gradients are 0, and only the time of gradients and messages on the cluster counts.

    The model is one number that stands for ``parameters`` of them. So messages cost as much as those of such a model,
    and a run of a thousand workers takes seconds. It has no metrics. Raises ``ValueError`` for invalid arguments.
    """

    parameters: int = 1_000_000
    """Number of float32 parameters that the model stands for, at least 1."""
    seed: int = 0
    """Any integer; it has no effect."""

    def __post_init__(self) -> None:
        require_count(self, "parameters")
        require(self, "seed", isinstance(self.seed, int), "choose an integer")

    def x0(self) -> Tensor:
        """One zero, ``Tensor[1]``."""
        return torch.zeros(1)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """One zero ``Tensor[1]``, and a loss of 0 ``Tensor[]``."""
        return torch.zeros(1), torch.zeros(())

    def evaluate(self, x: Tensor) -> dict[str, float]:
        """No metrics."""
        return {}
