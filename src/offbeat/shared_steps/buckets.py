"""Divides a model into the units in which its weight deltas and gradients are encoded and sent.

A *tile* is a tensor, or some rows of a large one. A *bucket* is a run of consecutive tiles. A message has one *piece*
for each bucket, so that its first pieces can be sent or used before the last ones exist. All processes of a run derive
the same buckets from the model's shapes and dtypes.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from ..kernels.home import Loan, views
from ..kernels.vector import Vector, dense

TILE = 1 << 18
"""The most numbers in a tile."""
BUCKETS, SMALLEST, LARGEST = 32, 1 << 18, 1 << 21
"""A model has about `BUCKETS` buckets, as long as these have from `SMALLEST` to `LARGEST` numbers. More would hide more
of a message, but each wakes three processes, and costs their cores about a millisecond."""


class TileShape(NamedTuple):
    """The shape and the dtype of a tile. With the codec, they determine the layout of its bytes."""

    rows: int
    columns: int
    dtype: torch.dtype

    @property
    def size(self) -> int:
        return self.rows * self.columns


class Tile(NamedTuple):
    """A run of consecutive elements of one tensor, which is quantized as a unit."""

    tensor: int  # its index in the model
    start: int  # in that tensor
    offset: int  # in the bucket
    shape: TileShape

    def parts(self, tensor: Tensor) -> list[Tensor]:
        """Its numbers in ``tensor``, as views."""
        is_whole = self.shape.size == tensor.numel()
        return [tensor] if is_whole else list(views(tensor, self.start, self.start + self.shape.size))


class Bucket(NamedTuple):
    """Consecutive tiles of a model, which travel as one piece of each message."""

    start: int  # in the model's vector
    size: int
    tiles: list[Tile]  # in the model's order
    order: list[int]  # of the tiles in a piece: by shape, and the widest dtype first, which keeps dense pieces aligned
    tensors: range  # of its tiles

    def split(self, numbers: Tensor) -> list[Tensor]:
        """Its ``numbers`` [size] as a view for each tile, in the `order` of a piece."""
        parts = numbers.split_with_sizes([tile.shape.size for tile in self.tiles])
        return [parts[k] for k in self.order]


class BucketLayout(Sequence[Bucket]):
    """The sequence of the buckets of a model whose tensors have these ``shapes`` and ``dtypes``.

    Each element of the model is in exactly one bucket. The layout depends on nothing else, so all processes of a run
    have the same one without sending it. It never changes, and any thread may read it.
    """

    def __init__(self, shapes: Sequence[Sequence[int]], dtypes: Sequence[torch.dtype]) -> None:
        self.sizes = [math.prod(shape) for shape in shapes]
        self.size = sum(self.sizes)
        self.dtype = reduce(torch.promote_types, dtypes, torch.float32)
        """That of the model's vector."""
        self._buckets: list[Bucket] = []
        aim = min(max(self.size // BUCKETS, SMALLEST), LARGEST)
        tiles, filled = list[Tile](), 0
        for tensor, (shape, dtype) in enumerate(zip(shapes, dtypes, strict=True)):
            for start, tile_shape in _cuts(shape, dtype):
                if tiles and filled + tile_shape.size / 2 > aim:
                    self._append(tiles, filled)
                    tiles, filled = [], 0
                tiles.append(Tile(tensor, start, filled, tile_shape))
                filled += tile_shape.size
        self._append(tiles, filled)
        self._starts = [bucket.start for bucket in self._buckets]
        self.last_of = [self.at(end - 1) for end in accumulate(self.sizes)]
        """For each tensor, the index of the last bucket that has a part of it."""

    def _append(self, tiles: list[Tile], size: int) -> None:
        by_shape: dict[TileShape, list[int]] = {}
        for k in sorted(range(len(tiles)), key=lambda k: -tiles[k].shape.dtype.itemsize):
            by_shape.setdefault(tiles[k].shape, []).append(k)
        order = [k for same in by_shape.values() for k in same]
        start = self._buckets[-1].start + self._buckets[-1].size if self._buckets else 0
        self._buckets.append(Bucket(start, size, tiles, order, range(tiles[0].tensor, tiles[-1].tensor + 1)))

    def __len__(self) -> int:
        return len(self._buckets)

    def __getitem__(self, index: int) -> Bucket:  # type: ignore[override]
        return self._buckets[index]

    def at(self, position: int) -> int:
        """The index of the bucket that has this ``position`` of the model's vector."""
        return max(0, bisect_right(self._starts, position) - 1)

    def tensors(self, x: Tensor) -> list[Tensor]:
        """The model ``x`` [d] as one tensor for each parameter. A vector that borrows a script's is not copied."""
        if isinstance(x, Vector) and isinstance(x.source, Loan) and len(x.source.home.starts) == len(self.sizes) + 1:
            return [x.source.home.tensor(k) for k in range(len(self.sizes))]
        return list(torch.split(dense(x), self.sizes))


def _cuts(shape: Sequence[int], dtype: torch.dtype) -> Iterator[tuple[int, TileShape]]:
    """The start and the shape of each tile of a tensor. One that is no matrix counts as a single row."""
    size = math.prod(shape)
    if len(shape) > 1 and 0 < size // max(1, shape[0]) <= TILE:
        columns = size // shape[0]
        rows = math.ceil(shape[0] / math.ceil(shape[0] / (TILE // columns)))
        for row in range(0, shape[0], rows):
            yield row * columns, TileShape(min(rows, shape[0] - row), columns, dtype)
    else:
        yield from ((start, TileShape(1, min(TILE, size - start), dtype)) for start in range(0, size, TILE))
