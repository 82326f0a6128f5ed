"""The lossy operations on a `Vector`: codecs, sketches, and rounding to the dtypes of the weights.

Like its other operations, encoding, decoding and rounding are recorded and computed later. Importing this module
registers the functions of `core.compression` for vectors.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from itertools import accumulate, groupby

import torch
from torch import Tensor

from ..core.compression import (
    SKETCH,
    Codec,
    by_chunks,
    chunk_of,
    chunks,
    decode_chunks,
    encode_chunks,
    encoded_size,
    folded,
    signs,
    sketch,
)
from . import blocks as b
from . import bounds
from .batch import BlockRow, each_row, peek
from .blocks import Block, Compute, Decoding, Formula, KeptBlock, KernelCall, Span
from .fusion import Packing
from .vector import Vector, dense, kernels_for

PACKINGS: dict[str, Callable[..., Packing]] = {
    "ternary": lambda group: Packing(3, 5, group),
    "levels": lambda group, bits: Packing(2**bits, 8 // bits, group),
}
"""The codecs that a loop decodes, by the name and the options of their `Kernel`."""


@by_chunks.register(Vector)
def _by_chunks(like: Vector, chunk: Callable[[int, int], Tensor]) -> Vector:
    parts = [Block(Formula(partial(chunk, start, stop), ()), stop - start) for start, stop in chunks(len(like))]
    return _of_chunks(parts, like)


@chunk_of.register(Vector)
def _chunk_of(x: Vector, start: int, stop: int) -> Tensor:
    first, size = start // b.BLOCK, b.BLOCK
    blocks = x.blocks[first : -(-stop // size)]
    parts = [peek(block)[max(start - k * size, 0) : stop - k * size] for k, block in enumerate(blocks, first)]
    return parts[0] if len(parts) == 1 else b.concatenated(parts, x.dtype)


@encode_chunks.register(Vector)
def _encode_chunks(x: Vector, codec: Codec, serial: Tensor | int) -> Vector:
    kernels, cut, spans = kernels_for(x) if codec.kernel else None, _Cutter(x), list[Span]()
    for start, stop in chunks(len(x)):
        chunk, offset, _ = cut(start, stop)
        compute: Compute = partial(_encoded, codec, serial, offset, stop - start)
        if kernels and codec.kernel:
            words = stop - start, *codec.kernel.options
            compute = KernelCall(kernels[f"encode_{codec.kernel.name}"], offset, words, torch.uint8)
        spans.append((KeptBlock(Formula(compute, (chunk,)), size := codec.size(stop - start)), 0, size))
    data = Vector.of_spans(spans, torch.uint8, x.depth + 1)
    data.chunks = [span[0] for span in spans]
    if codec.kernel and x.bounds is not None:
        data.decoded_limit = 2 * max(-x.bounds.low, x.bounds.high)
    return data


@decode_chunks.register(Vector)
def _decode_chunks(like: Vector, codec: Codec, data: Tensor) -> Vector:
    packed = Vector.of(data)
    kernels, cut, parts = kernels_for(like) if codec.kernel else None, _Cutter(packed), []
    for start, stop in chunks(len(like)):
        chunk, offset, end = cut(encoded_size(codec, start), encoded_size(codec, stop))
        compute: Compute = partial(_decoded, codec, offset, end, stop - start, like.dtype)
        if kernels and codec.kernel and codec.kernel.name in PACKINGS:
            compute = Decoding(PACKINGS[codec.kernel.name](*codec.kernel.options), (offset,), like.dtype)
        elif kernels and codec.kernel:
            words = stop - start, *codec.kernel.options
            compute = KernelCall(kernels[f"decode_{codec.kernel.name}"], offset, words, like.dtype)
        parts.append(Block(Formula(compute, (chunk,)), stop - start))
    known = bounds.around([-packed.decoded_limit, packed.decoded_limit], like.dtype)
    return _of_chunks(parts, like, packed.depth + 1, known)


@sketch.register(Vector)
def _sketch(x: Vector) -> Tensor:
    """It sees all numbers of ``x``, so it also sets their `Vector.bounds`."""
    kernels, cut, parts = kernels_for(x), _Cutter(x), []
    for start, stop in chunks(len(x)):
        chunk, offset, _ = cut(start, stop)
        compute: Compute = partial(_folded, start, offset, stop - start)
        if kernels:
            own = signs(start, math.ceil((stop - start) / SKETCH))
            compute = KernelCall(kernels["fold"], offset, (stop - start, SKETCH, own.data_ptr()), x.dtype, needs=(own,))
        parts.append(Block(Formula(compute, (chunk,)), SKETCH + 1))
    rows = torch.stack(list(each_row(lambda k: BlockRow(wanted=[parts[k]]), len(parts), lambda values: values)))
    largest = float(rows[:, -1].max())
    x.set_bounds(bounds.around([-largest, largest], x.dtype))
    return rows[:, :-1].sum(0, keepdim=True, dtype=torch.float64)


def _encoded(codec: Codec, serial: Tensor | int, offset: int, n: int, values: Tensor) -> Tensor:
    return codec.encode(values[offset : offset + n], serial)


def _decoded(codec: Codec, start: int, stop: int, n: int, dtype: torch.dtype, data: Tensor) -> Tensor:
    return codec.decode(data[start:stop], n, dtype)


def _folded(start: int, offset: int, n: int, values: Tensor) -> Tensor:
    chunk = values[offset : offset + n]
    return torch.cat((folded(chunk, start), chunk.abs().max()[None]))


def _of_chunks(parts: list[Block], like: Vector, depth: int = 1, known: bounds.Bounds | None = None) -> Vector:
    return Vector(b.regrid([(part, 0, part.size) for part in parts], like.dtype), len(like), like.dtype, depth, known)


class _Cutter:
    """Cuts ranges out of a vector, each as one `Span`. The numbers are copied only if a range crosses the end of a
    block."""

    def __init__(self, x: Vector) -> None:
        self._spans, self._dtype = x.spans, x.dtype
        self._starts = [0, *accumulate(stop - start for _, start, stop in self._spans)]

    def __call__(self, start: int, stop: int) -> Span:
        found = []
        for k in range(bisect_right(self._starts, start) - 1, bisect_right(self._starts, stop - 1)):
            (block, first, last), at = self._spans[k], self._starts[k]
            found.append((block, first + max(0, start - at), min(last, first + stop - at)))
        return found[0] if len(found) == 1 else (b.joined(found, stop - start, self._dtype), 0, stop - start)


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
