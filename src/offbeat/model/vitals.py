"""Checks of a model's parameters that are cheap enough for the training loop, because they read only a sample.

`VitalsGauge` measures the magnitude of weights and gradients for the watchdog, in a few microseconds at any size.
`Witness` tells whether a script has changed its parameters.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from ..kernels.devices import Fetch, Reading, read_even_if_full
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


WHOLE = 1 << 21
"""A model with at most this many parameters is copied whole."""
SAMPLE, WITNESSED_TENSORS = 1 << 14, 32
"""About how many parameters of a larger model are copied, and from how many of its tensors."""
PLACES = 1 << 10
"""At about how many places these lie. Each place takes a read from main memory, which brings its neighbours too."""


class Witness:
    """Detects whether a script has changed ``tensors`` since the last `look`, cheaply enough to do so in each step.

    It compares their versions, and a copy of evenly spread elements. Nothing waits for a device until a result is asked
    for.

    Versions alone would not do: ``p.data.copy_(...)``, by which diffusers loads its moving average, changes none.
    Reading a large model whole would slow down each step. A sample is enough if it has changed with the last step,
    because any other weights that a script may load lack that step.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors, self._is_whole = tensors, sum(local(p).numel() for p in tensors) <= WHOLE
        last = len(tensors) - 1
        self._sampled = [
            tensors[k] for k in sorted({k * last // (WITNESSED_TENSORS - 1) for k in range(WITNESSED_TENSORS)})
        ]
        self._versions: list[int] = []
        self._seen: list[Tensor] = []
        self._before: list[Tensor] = []

    @torch.no_grad()
    def look(self, has_stepped: bool = True) -> None:
        """Remember the parameters as they are now. Unless the script ``has_stepped`` since the last look, the sample
        from before its last step is kept too."""
        self._versions = [p._version for p in self._tensors]
        if not self._is_whole:
            if has_stepped:
                self._before = self._seen
            self._seen = self._watched()
        elif self._seen:
            torch._foreach_copy_(self._seen, self._watched())
        else:
            self._seen = [t.clone() for t in self._watched()]

    def forget(self) -> None:
        """Record that the parameters have changed without a `look`."""
        self._versions, self._before, self._seen = [], [], []

    @property
    def is_written(self) -> bool:
        """Whether a version has changed since the last `look`, if only by writing the same numbers again."""
        return self._versions != [p._version for p in self._tensors]

    def sees_change(self) -> bool:
        """Whether the numbers that it watches have changed since the last `look`."""
        return not read_even_if_full(lambda fetch: _all_equal(self._watched(fetch), self._seen, fetch))

    def vouches(self) -> bool:
        """Whether the parameters are still those of the last `look`. False if that is not known."""
        if not self._is_whole:
            written = [p._version != version for p, version in zip(self._tensors, self._versions, strict=False)]
            # a script that writes only some tensors edits them, perhaps outside of the sample
            if not self._before or any(written) != all(written):
                return False
            if read_even_if_full(partial(_all_equal, self._before, self._seen)):
                return False
        return not self.sees_change()

    @torch.no_grad()
    def _watched(self, fetch: Fetch = lambda t: t) -> list[Tensor]:
        """The tensors themselves, or a copy of the sample for each device and dtype."""
        if self._is_whole:
            return list(map(local, self._tensors))
        samples: defaultdict[object, list[Tensor]] = defaultdict(list)
        neighbours, spread = max(1, SAMPLE // PLACES), len(self._sampled) / SAMPLE
        for t in map(local, self._sampled):
            width = neighbours if (size := t.numel()) >= neighbours else 1
            stride = max(width, int(size * width * spread) | 1)
            part = fetch(t).as_strided(((size - width) // stride + 1, width), (stride, 1))
            samples[t.device, t.dtype, width].append(part)
        return [torch.cat(parts) for parts in samples.values()]


def _all_equal(first: list[Tensor], second: list[Tensor], fetch: Fetch) -> bool:
    pairs = zip(map(fetch, first), map(fetch, second), strict=True)
    return len(first) == len(second) and all(a.device == b.device and torch.equal(a, b) for a, b in pairs)
