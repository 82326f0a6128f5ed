"""An exponential moving average of the weights whose decay counts the steps of the run: `Replica.moving_average`."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor


class RunDecay:
    """The ``multi_avg_fn`` of `Replica.moving_average`, which applies ``decay`` once for each step of the whole run.

    ``step`` returns the run's steps so far. An update decays the average for all steps since the last update.
    """

    def __init__(self, decay: float, step: Callable[[], int]) -> None:
        if isinstance(decay, bool) or not isinstance(decay, int | float) or not 0 <= decay <= 1:
            raise ValueError(f"moving_average: decay = {decay!r}: must be a number from 0 to 1, such as 0.999")
        self.decay, self.step = decay, step
        self.last_step: int | None = None
        """The run's step at the last update."""
        self._weight = 1 - decay

    @torch.no_grad()
    def __call__(self, averages: Sequence[Tensor], weights: Sequence[Tensor], count: object) -> None:
        step = self.step()
        if self.last_step is not None and step > self.last_step:  # an update makes a call for each dtype and device
            self._weight = 1 - self.decay ** (step - self.last_step)
        self.last_step = step
        if averages[0].is_floating_point() or averages[0].is_complex():
            torch._foreach_lerp_(list(averages), list(weights), self._weight)
        else:
            torch._foreach_copy_(list(averages), list(weights))
