"""Tensors that are put together from parts of vectors, in a file if they are large.

``torch.save`` needs all tensors at once. If they are mapped from a file, the system keeps only as many of their pages
in memory as it has room for, so a host can write a model that it could not hold a second time.
"""

import math
import mmap
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from ..tensors.tensor_bytes import as_bytes, view

AT_ONCE = 1 << 20
"""Elements that are read and converted at once."""
IN_MEMORY = 16 << 20
"""The most bytes that are put together in memory."""
ALIGNMENT = 64
"""Each tensor in the file begins at a multiple of this number of bytes."""


class Stretch(NamedTuple):
    """The elements of a vector from ``start`` to ``stop``. The vector may compute them only when they are copied."""

    vector: Tensor
    start: int
    stop: int


class Planned(NamedTuple):
    """A tensor that is yet to be put together from the elements of ``stretches``, in order, converted to ``dtype``."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    stretches: Sequence[Stretch]

    @property
    def bytes(self) -> int:
        """The size of its data."""
        return math.prod(self.shape) * self.dtype.itemsize

    def slices(self) -> Iterator[Tensor]:
        """Its elements, at most `AT_ONCE` at a time."""
        for vector, start, stop in self.stretches:
            for a in range(start, stop, AT_ONCE):
                b = min(a + AT_ONCE, stop)
                yield torch.empty(b - a, dtype=vector.dtype).copy_(vector[a:b]).to(self.dtype)


def all_of(vectors: Iterable[Tensor]) -> list[Stretch]:
    """The stretches of whole vectors, one after the other."""
    return [Stretch(vector, 0, len(vector)) for vector in vectors]


def split(stretches: Sequence[Stretch], sizes: Iterable[int]) -> Iterator[list[Stretch]]:
    """As ``torch.split`` of the vector that consists of ``stretches``. No element is read."""
    rest = list(reversed(stretches))
    for size in sizes:
        taken = []
        while size:
            vector, start, stop = rest.pop()
            if stop - start > size:
                rest.append(Stretch(vector, start + size, stop))
                stop = start + size
            taken.append(Stretch(vector, start, stop))
            size -= stop - start
        yield taken


def assemble(plans: Mapping[str, Planned], folder: Path | None) -> dict[str, Tensor]:
    """The planned tensors, each with a storage of its own. Raises ``OSError``.

    Above `IN_MEMORY` bytes they are mapped from a file in ``folder``, which has no name and is gone with the last of
    them. Without a ``folder`` they are always in memory.
    """
    if folder is None or sum(plan.bytes for plan in plans.values()) <= IN_MEMORY:
        return {name: _in_memory(plan) for name, plan in plans.items()}
    offsets = {}
    with tempfile.TemporaryFile(dir=folder) as file:
        for name, plan in plans.items():  # a full disk fails a write, but would kill a process that writes to a mapping
            file.write(bytes(-file.tell() % ALIGNMENT))
            offsets[name] = file.tell()
            for elements in plan.slices():
                file.write(view(as_bytes(elements)))
        file.flush()
        mapping = mmap.mmap(file.fileno(), 0)
    return {name: _mapped(plan, mapping, offsets[name]) for name, plan in plans.items()}


def _in_memory(plan: Planned) -> Tensor:
    tensor, start = torch.empty(plan.shape, dtype=plan.dtype), 0
    for elements in plan.slices():
        tensor.view(-1)[start : start + len(elements)] = elements
        start += len(elements)
    return tensor


def _mapped(plan: Planned, mapping: mmap.mmap, offset: int) -> Tensor:
    if not plan.bytes:
        return _in_memory(plan)
    return torch.frombuffer(mapping, dtype=plan.dtype, count=math.prod(plan.shape), offset=offset).view(plan.shape)
