"""Rounds a vector to the dtypes of the weights that it stands for, without a bias.

Rounding to the nearest number erases each move of less than half a unit in the last place. In bfloat16, that is all
that many weights ever move. So each element has a threshold of its own, and the thresholds are spread evenly: a move by
a quarter of a unit takes a quarter of the elements to the next number. A threshold depends only on the element's place
in the vector, so all processes round alike, and rounding again changes nothing.

With whole steps and several workers, a worker in half precision rounds its model once in each round. It keeps the
rounding error, which takes half a copy of the model, and adds it to the next reply. That error is no part of its own
update. The thresholds double the variance of the rounding error in ``model.pt``. Snapshots are not rounded.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import groupby

import torch
from torch import Tensor

from . import blocks as b
from .blocks import Block, Formula
from .vector import Vector, dense

PERIOD, STRIDE = 1 << 16, 40503
"""Element i has the threshold i `STRIDE` / `PERIOD` modulo 1. That is the golden ratio, which spreads any
neighbours."""
INTEGERS = {torch.float32: torch.int32, torch.float64: torch.int64}

Stretch = tuple[int, int, torch.dtype]
"""Where weights of one dtype start and stop."""


def rounded(x: Tensor, sizes: Sequence[int], dtypes: Sequence[torch.dtype]) -> Tensor:
    """Round ``x`` [d], without a bias, to numbers that weights of these ``sizes`` and ``dtypes`` hold exactly.

    If no weight has fewer bits than ``x``, it is returned itself.

    Rounding to the nearest number erases each update of less than half a unit in the last place. In bfloat16, many
    weights never change by more. So each element has a threshold of its own, and the thresholds are spread evenly: an
    update of a quarter of a unit takes a quarter of the elements to the next number. A threshold depends only on the
    element's place in the vector, so all processes round alike, and rounding again changes nothing.

    With whole steps and several workers, a worker in half precision rounds its model once in each round. It keeps the
    rounding error, which takes half a copy of the model, and adds it to the next reply. That error is no part of its
    own update. The thresholds double the variance of the rounding error in ``model.pt``. Snapshots are not rounded.
    """
    narrow = [stretch for stretch in _stretches(sizes, dtypes) if _bits(stretch[2]) < _bits(x.dtype)]
    if not narrow:
        return x
    vector, blocks = Vector.of(x), []
    for k, block in enumerate(vector.blocks):
        first = k * b.BLOCK
        within = [(max(start, first), min(stop, first + block.size), dtype) for start, stop, dtype in narrow]
        within = [stretch for stretch in within if stretch[0] < stretch[1]]
        blocks.append(Block(Formula(partial(_rounded_block, first, within), (block,)), block.size) if within else block)
    result = Vector(blocks, len(x), x.dtype, vector.depth + 1)
    return result if isinstance(x, Vector) else dense(result, x.device)


def _stretches(sizes: Sequence[int], dtypes: Sequence[torch.dtype]) -> Iterator[Stretch]:
    start = 0
    for dtype, tensors in groupby(zip(sizes, dtypes, strict=True), lambda tensor: tensor[1]):
        stop = start + sum(size for size, _ in tensors)
        yield start, stop, dtype
        start = stop


def _bits(dtype: torch.dtype) -> int:
    """The bits that a number of ``dtype`` has after its leading one."""
    return round(-math.log2(torch.finfo(dtype).eps))


def _rounded_block(first: int, stretches: list[Stretch], values: Tensor) -> Tensor:
    """The ``values`` [n] from the element ``first`` on, with these of their ``stretches`` rounded."""
    result = b.copied(values)
    for start, stop, dtype in stretches:
        part, dropped = result[start - first : stop - first], _bits(values.dtype) - _bits(dtype)
        bits = part.view(INTEGERS[values.dtype])
        bits.add_(_thresholds(dropped, bits.dtype, b.BLOCK)[start % PERIOD :][: len(part)]).bitwise_and_(-1 << dropped)
        if torch.finfo(dtype).tiny > 2 * torch.finfo(values.dtype).tiny:  # its smallest numbers have fewer bits
            part.copy_(part.to(dtype))
    return result


@cache
def _thresholds(bits: int, dtype: torch.dtype, count: int) -> Tensor:
    """Return the rounding thresholds of the first `PERIOD` + ``count`` elements, as integers below 2^``bits``."""
    return ((torch.arange(PERIOD + count, device=b.CPU) * STRIDE % PERIOD << bits) // PERIOD).to(dtype)
