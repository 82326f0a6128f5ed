"""Copies from a script's tensors in main memory, and additions to them, by compiled calls and on idle cores.

The script waits for both in each round. With torch, the Python around each block would take as long as the copy.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

import torch
from torch import Tensor

from . import blocks as b
from . import pages
from .batch import ROWS
from .compiler import Compiler, compiler, is_loaded
from .cores import together
from .fusion import TYPES, Loop, Step


class Direct:
    """A fast path of `Home` for contiguous tensors in main memory: it copies and adds by compiled calls, on idle cores.

    The script waits for both in each round. With torch, the Python around each block would take as long as the copy.
    The ``tensors`` have the given ``dtype``, and begin at the elements ``starts`` of the vector.
    """

    def __init__(self, tensors: Sequence[Tensor], starts: Sequence[int], dtype: torch.dtype, loaded: Compiler) -> None:
        self._tensors, self._addresses = tensors, [t.data_ptr() for t in tensors]
        self._starts, self._dtype, self._compiler = starts, dtype, loaded

    @classmethod
    def of(cls, tensors: Sequence[Tensor], starts: Sequence[int], dtype: torch.dtype) -> Direct | None:
        """None unless the compiler is loaded, and all ``tensors`` are plain numbers of ``dtype`` in main memory."""
        loaded = compiler() if is_loaded() and dtype in TYPES else None
        sizes = (stop - start for start, stop in pairwise(starts))
        fits = (
            type(t) is Tensor and t.is_cpu and t.dtype is dtype and t.is_contiguous() and t.numel() == size
            for t, size in zip(tensors, sizes, strict=True)
        )
        return cls(tensors, starts, dtype, loaded) if loaded is not None and all(fits) else None

    def copy_out(self, indices: Sequence[int]) -> list[Tensor]:
        """Copies of the blocks with these ``indices``."""
        copies = [pages.empty(min(b.BLOCK, self._starts[-1] - k * b.BLOCK), self._dtype) for k in indices]
        width, copy = self._dtype.itemsize, self._compiler.stream
        self._run(indices, copies, lambda own, other, count: (copy, 3, own, other, count * width))
        return copies

    def add(self, changes: Sequence[Tensor]) -> None:
        """Add to each block its contiguous tensor of ``changes``."""
        step = Step("add", ("vector", "vector"), (), TYPES[self._dtype], TYPES[self._dtype])
        add = self._compiler.address(Loop(((self._dtype, False),) * 2, ((step, (0, 1)),), (2,)))
        self._run(range(len(changes)), changes, lambda own, other, count: (add, 4, count, own, other, own))
        torch.autograd.graph.increment_version(self._tensors)

    def _run(
        self, indices: Sequence[int], others: Sequence[Tensor], call: Callable[[int, int, int], tuple[int, ...]]
    ) -> None:
        """Make one kernel call for each contiguous run of numbers in the blocks with these ``indices``.

        ``call`` returns the call's words, given the run's address, the matching address in ``others``, and the run's
        length.
        """

        def of_batch(number: int) -> None:
            rows = zip(indices[number * ROWS :][:ROWS], others[number * ROWS :], strict=False)
            self._compiler.run([word for k, other in rows for run in self._runs(k, other) for word in call(*run)])

        for _ in together(of_batch, -(-len(indices) // ROWS)):
            pass

    def _runs(self, index: int, other: Tensor) -> Iterator[tuple[int, int, int]]:
        starts, width, first = self._starts, self._dtype.itemsize, index * b.BLOCK
        start, stop, k = first, first + other.numel(), bisect_right(starts, first) - 1
        while start < stop:
            end = min(stop, starts[k + 1])
            yield (
                self._addresses[k] + (start - starts[k]) * width,
                other.data_ptr() + (start - first) * width,
                end - start,
            )
            start, k = end, k + 1
