"""Blocks: the parts of a large vector. A block holds either its numbers, or a formula that computes them from others.

The numbers of a block never change. When a block is computed, it drops its formula, and with it the references to its
input blocks. Their memory is reused for the next block unless something else still refers to them. A new state
therefore replaces the old one in place, while an old state that is still needed, by a checkpoint or by a reply in
transit, stays intact.

Blocks are in main memory, and are computed there (`batch`). `devices` has what an accelerator does instead.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from . import pages
from .fusion import VECTOR, Packing, Step

BLOCK = 1 << 18
"""Elements in a block: few enough that several blocks fit into the CPU's cache, and enough to hide Python's
overhead."""
LARGE = 1 << 20
"""A model with more elements than this is kept in blocks. A smaller one uses ordinary tensors."""
CPU = torch.device("cpu")


class Formula(NamedTuple):
    """A deferred computation: ``compute`` makes the numbers of a block from those of the blocks ``inputs``."""

    compute: Compute
    inputs: tuple[Block, ...]


class Block:
    """A range of ``size`` consecutive numbers of a vector. Its ``content`` is a tensor, or until then a `Formula` for
    it.

    Several threads may use a block at the same time.
    """

    __slots__ = ("__weakref__", "content", "size")
    borrows = False
    """Whether its formula returns a view of memory that will change, unless it is called with ``copy=True``."""

    def __init__(self, content: Tensor | Formula, size: int) -> None:
        self.content, self.size = content, size

    @property
    def is_plain(self) -> bool:
        """Whether it has its numbers, one after the other in memory."""
        content = self.content
        return isinstance(content, Tensor) and content.stride() == (1,)

    def same(self, other: Block) -> bool:
        """Whether two blocks are identical or have equal formulas. If not, their numbers may still be equal."""
        ours, theirs = self.content, other.content
        if ours is theirs or not (isinstance(ours, Formula) and isinstance(theirs, Formula)):
            return ours is theirs
        return ours.compute == theirs.compute and all(map(Block.same, ours.inputs, theirs.inputs))


class KeptBlock(Block):
    """A block that is small and expensive to compute, such as an encoded chunk. It is stored whenever it is
    computed."""

    __slots__ = ()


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
                blocks.append(joined(row, filled, dtype))
                row, filled = [], 0
    return [*blocks, joined(row, filled, dtype)] if row else blocks


def joined(spans: list[Span], size: int, dtype: torch.dtype) -> Block:
    """The block with the ``size`` numbers of ``spans``."""
    if len(spans) == 1 and spans[0][0].size == size:
        return spans[0][0]
    return Block(Formula(Gather(tuple(span[1:] for span in spans), dtype), tuple(span[0] for span in spans)), size)


@dataclass(frozen=True, slots=True)
class Gather:
    """The ``compute`` of a formula that concatenates one slice of each input, as given in ``ranges``."""

    ranges: tuple[tuple[int, int], ...]
    dtype: torch.dtype

    def __call__(self, *sources: Tensor) -> Tensor:
        return concatenated([t[start:stop] for t, (start, stop) in zip(sources, self.ranges, strict=True)], self.dtype)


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
    """The ``compute`` of a formula that applies an elementwise torch operation to one block of each input vector.

    If it has a `step`, the operation is compiled into a fused loop instead of being called.

    Args:
        function: The torch function.
        args: Its arguments, with `fusion.VECTOR` in the place of each vector.
        kwargs: Its keyword arguments.
        dtype: The dtype of the result.
        has_out: Whether ``function`` accepts ``out``.
    """

    step: Step | None = None
    scalars: tuple[int, ...] = ()
    """The scalar arguments of `step`, as the 64-bit words that its loop takes."""
    result: Callable[[], object] = staticmethod(lambda: None)
    """A weak reference to the vector that it computes. While that exists, its blocks are stored with any that need
    them."""

    def __init__(
        self, function: Any, args: Sequence[Any], kwargs: dict[str, Any], dtype: torch.dtype, has_out: bool
    ) -> None:
        self.function, self.kwargs, self.dtype, self.has_out = function, kwargs, dtype, has_out
        self.places = [k for k, arg in enumerate(args) if arg is VECTOR]
        self.args = list(args)
        self.key = function, kwargs, [(arg.dtype, arg.item()) if isinstance(arg, Tensor) else arg for arg in args]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Operation) and self.key == other.key

    @property
    def is_sum(self) -> bool:
        """Whether it only adds two vectors."""
        return self.function is torch.add and len(self.places) == 2 and not self.kwargs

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


class KernelCall(NamedTuple):
    """The ``compute`` of a formula that calls a compiled kernel of `codecs` on its one input."""

    address: int
    offset: int  # the index of the first number that it reads
    words: tuple[int, ...]  # its arguments after the addresses of its input and its output
    dtype: torch.dtype  # the dtype of its output
    needs: tuple[Tensor, ...] = ()  # tensors that must stay alive, because their addresses are among the words


class Decoding(NamedTuple):
    """The ``compute`` of a formula that dequantizes its input within a fused loop. Its fields are as in an
    `Operation`."""

    step: Packing
    scalars: tuple[int]
    dtype: torch.dtype


Compute = Callable[..., Tensor] | KernelCall | Decoding
