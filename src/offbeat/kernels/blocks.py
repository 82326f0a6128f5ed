"""Blocks: the parts of a large vector. A block holds either its numbers, or a formula that computes them from others.

The numbers of a block never change. When a block is computed, it drops its formula, and with it the references to its
input blocks. Their memory is reused for the next block unless something else still refers to them. A new state
therefore replaces the old one in place, while an old state that is still needed, by a checkpoint or by a reply in
transit, stays intact.

Blocks are in main memory, and are computed there. `devices` has what an accelerator does instead.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from . import pages

BLOCK = 1 << 18
"""Elements in a block: few enough that several blocks fit into the CPU's cache, and enough to hide Python's
overhead."""
LARGE = 1 << 20
"""A model with more elements than this is kept in blocks. A smaller one uses ordinary tensors."""
CPU = torch.device("cpu")

T = TypeVar("T")


class Formula(NamedTuple):
    """How the numbers of a block follow from those of ``inputs``."""

    compute: Callable[..., Tensor]
    inputs: tuple[Block, ...]


class Block:
    """``size`` consecutive numbers of a vector. Threads may use a block at the same time."""

    __slots__ = ("__weakref__", "content", "size")

    def __init__(self, content: Tensor | Formula, size: int) -> None:
        self.content, self.size = content, size

    def store(self) -> Tensor:
        """Compute the numbers if necessary, keep them in the block, and return them. [size]"""
        content = self.content
        if isinstance(content, Formula):
            content = self.content = content.compute(*[block.read() for block in content.inputs])
        return content

    def read(self) -> Tensor:
        """The numbers, for immediate use: the caller must not keep them. [size]"""
        return self.store()

    def export(self) -> Tensor:
        """The numbers in contiguous main memory that will not change. [size]"""
        values = self.store()
        return copied(values) if is_constant(values) else values

    def peek(self, seen: dict[Block, Tensor]) -> Tensor:
        """Compute the numbers without storing them in any block. ``seen`` caches the intermediate results. [size]"""
        content = self.content
        if not isinstance(content, Formula):
            return content
        if self not in seen:
            seen[self] = content.compute(*[block.peek(seen) for block in content.inputs])
        return seen[self]

    @property
    def device(self) -> torch.device:
        """The device from which it fetches its numbers."""
        return CPU

    def same(self, other: Block) -> bool:
        """Whether two blocks are identical or have equal formulas. If not, their numbers may still be equal."""
        ours, theirs = self.content, other.content
        if ours is theirs or not (isinstance(ours, Formula) and isinstance(theirs, Formula)):
            return ours is theirs
        return ours.compute == theirs.compute and all(map(Block.same, ours.inputs, theirs.inputs))


def device_of(blocks: Iterable[Block]) -> torch.device:
    """An accelerator that has one of ``blocks``, or a block that they are computed from; else the CPU."""
    due, seen = list(blocks), set[Block]()
    while due:
        block = due.pop()
        if (device := block.device) != CPU:
            return device
        if block not in seen and isinstance(content := block.content, Formula):
            seen.add(block)
            due += content.inputs
    return CPU


Span = tuple[Block, int, int]
"""A part of a block: where it starts and stops in the block."""


def regrid(spans: Iterable[Span], dtype: torch.dtype) -> list[Block]:
    """Regroup ``spans`` into blocks of `BLOCK` elements (the last may be shorter). Aligned blocks are reused."""
    blocks: list[Block] = []
    row: list[Span] = []
    filled = 0
    for block, start, stop in spans:
        while start < stop:
            end = min(stop, start + BLOCK - filled)
            continues = row and row[-1][0] is block and row[-1][2] == start
            row.append((block, row.pop()[1] if continues else start, end))
            filled, start = filled + end - start, end
            if filled == BLOCK:
                blocks.append(_joined(row, filled, dtype))
                row, filled = [], 0
    return [*blocks, _joined(row, filled, dtype)] if row else blocks


def _joined(spans: list[Span], size: int, dtype: torch.dtype) -> Block:
    if len(spans) == 1 and spans[0][0].size == size:
        return spans[0][0]
    ranges = [span[1:] for span in spans]

    def gather(*sources: Tensor) -> Tensor:
        return concatenated([t[start:stop] for t, (start, stop) in zip(sources, ranges, strict=True)], dtype)

    return Block(Formula(gather, tuple(span[0] for span in spans)), size)


def concatenated(parts: Sequence[Tensor], dtype: torch.dtype, device: torch.device = CPU) -> Tensor:
    """The numbers of ``parts``, which may have any shape, dtype and device, in new memory. [n]"""
    size = sum(part.numel() for part in parts)
    out = pages.empty(size, dtype) if device == CPU else torch.empty(size, dtype=dtype, device=device)
    for part, target in beside(parts, out):
        target.copy_(part)
    return out


def beside(parts: Iterable[Tensor], flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Pair each of ``parts`` with a view of the next elements of ``flat`` [n], in the same shape."""
    at = 0
    for part in parts:
        own = flat[at : at + part.numel()]
        yield part, own if part.dim() == 1 else own.reshape(part.shape)
        at += part.numel()


def copied(values: Tensor) -> Tensor:
    """``values`` [n] in new main memory."""
    return pages.empty(len(values), values.dtype).copy_(values)


def is_constant(values: Tensor) -> bool:
    """Whether ``values`` [n] is a single number, expanded so that it takes no memory."""
    return values.stride() == (0,)


class Operation:
    """An elementwise operation of torch, with its scalar arguments. It is called with one block of each vector.

    ``args`` have `VECTOR` in the place of each vector. ``function`` accepts ``out`` if ``has_out``. ``dtype`` is that of
    the result.
    """

    VECTOR: Any = object()

    def __init__(
        self, function: Any, args: Sequence[Any], kwargs: dict[str, Any], dtype: torch.dtype, has_out: bool
    ) -> None:
        self.function, self.kwargs, self.dtype, self.has_out = function, kwargs, dtype, has_out
        self.places = [k for k, arg in enumerate(args) if arg is self.VECTOR]
        self.args = list(args)
        self.key = function, kwargs, [(arg.dtype, arg.item()) if isinstance(arg, Tensor) else arg for arg in args]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Operation) and self.key == other.key

    def __call__(self, *vectors: Tensor) -> Tensor:
        size = vectors[0].numel()
        if all(map(is_constant, vectors)):
            return self._run([t[:1] for t in vectors]).expand(size)
        return self._run(vectors, out=pages.empty(size, self.dtype)) if self.has_out else self._run(vectors)

    def _run(self, vectors: Sequence[Tensor], **out: Tensor) -> Tensor:
        args = self.args.copy()
        for place, vector in zip(self.places, vectors, strict=True):
            args[place] = vector
        result: Tensor = self.function(*args, **self.kwargs, **out)
        return result


class _Pulse(threading.local):
    """A callback that a thread runs between two blocks. The runtime uses it to send data and heartbeats."""

    def __init__(self) -> None:
        self.beat: Callable[[], None] = lambda: None


pulse = _Pulse()


def paced(items: Iterable[T]) -> Iterator[T]:
    """Yield ``items``, each of which is the work on one block, and call the `pulse` callback after each."""
    for item in items:
        yield item
        del item
        pulse.beat()
