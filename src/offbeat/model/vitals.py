"""Checks of a model's parameters that are cheap enough for the training loop, because they read only a sample.

`VitalsGauge` measures the magnitude of weights and gradients for the watchdog, in a few microseconds at any size.
`Witness` tells whether a script has changed its parameters.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from ..kernels.devices import Reading
from ..kernels.vector import Vector, sample
from .layout import local

EVERY = 8
"""The number of steps between two measurements."""
TENSORS, ELEMENTS = 6, 2048
"""The maximum number of tensors in the sample, and of elements from each."""


class VitalsGauge:
    """Measures a fixed sample of ``parameters``: the first elements of a few matrices, spread evenly over the model."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        dense = [p for p in parameters if local(p).numel()]
        matrices = [p for p in dense if p.dim() > 1] or dense
        self.sample = matrices[:: math.ceil(len(matrices) / TENSORS) or 1]
        self._steps = -1

    def count_step(self) -> bool:
        """Count a step, and return whether it is to be measured."""
        self._steps += 1
        return not self._steps % EVERY

    def weights(self) -> Size:
        """The root mean square of the sample."""
        return Size(self.sample)

    def gradient(self, scale: float = 1.0) -> Size:
        """The root mean square of the sample's gradients, divided by ``scale``; nan if it has none."""
        return Size([p.grad for p in self.sample if p.grad is not None and p.grad.layout is torch.strided], scale)


class Size:
    """The root mean square of the first elements of ``tensors``, divided by ``scale``, as a number that is read later.

    The copy from the device begins at once, and only ``float(size)`` waits for it.
    """

    def __init__(self, tensors: Sequence[Tensor], scale: float = 1.0) -> None:
        parts = []
        for t in tensors:
            t = local(t.detach())
            rows = t if not t.dim() else t[: max(1, ELEMENTS * len(t) // t.numel())]
            parts.append(rows.reshape(-1)[:ELEMENTS])
        self._reading, self._scale = Reading(parts), scale

    def __float__(self) -> float:
        numbers = self._reading.numbers
        return float(numbers.norm()) / math.sqrt(len(numbers)) / self._scale if len(numbers) else math.nan


def size_of(x: Tensor) -> float:
    """The root mean square of a fixed sample of the vector ``x`` [d]."""
    numbers = sample(x, TENSORS * ELEMENTS) if isinstance(x, Vector) else x[:: 1 + len(x) // (TENSORS * ELEMENTS)]
    return float(numbers.norm()) / math.sqrt(len(numbers))
