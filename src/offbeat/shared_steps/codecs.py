"""The byte format of the messages of shared steps, and its reference implementation in torch, which runs on any device.

A dense tile has its numbers unquantized, in their own dtype. A quantized tile has, in this order:

1. a code for each number. Five ternary codes or two of 4 bits share a byte, the first in the lowest place;
2. a step size for each `GROUP` numbers, as bfloat16. A number is its level times that step size;
3. in a gradient, a byte for each row and then for each column, with a scale by which the numbers are multiplied.

The rows and columns of a gradient differ by orders of magnitude, and an optimizer such as Adam makes the small ones
count as much as the large ones. Without scales, rounding would drop them. A weight delta needs none, since it comes
from that optimizer.

Launching a kernel takes longer than coding a tile. So `PieceFormat` pads each tile to whole groups, and codes all tiles
of a bucket as one tensor. Only the scales need a few kernels for each shape.
"""

import math
from collections.abc import Iterator, Sequence
from functools import cache, reduce
from itertools import groupby, islice
from typing import NamedTuple

import torch
from torch import Tensor

from ..core.tiles import FINEST_SCALE, GROUP, OCTAVE, ROUNDED_UP, Bits
from .buckets import TileShape

SHARED_BY = 16
"""Rows or columns have scales if each has at least this many numbers."""
TINY = torch.finfo(torch.float32).tiny


DIGITS = {Bits.TERNARY: (3, 5), Bits.FOUR: (16, 2)}
"""For the codecs whose codes share a byte: the base of its digits, and their count."""


class TileFormat(NamedTuple):
    """The layout of one encoded tile: how many bytes its codes, its step sizes and the scales of its rows and columns
    take."""

    shape: TileShape
    bits: Bits
    codes: int
    steps: int
    rows: int
    columns: int

    @property
    def bytes(self) -> int:
        return self.codes + self.steps + self.rows + self.columns

    @property
    def padded(self) -> int:
        """The numbers of its groups, of which the last may not be full."""
        return self.steps // 2 * GROUP


def _tile_format(shape: TileShape, bits: Bits, is_gradient: bool) -> TileFormat:
    size = shape.size
    if bits is Bits.DENSE:
        return TileFormat(shape, bits, size * shape.dtype.itemsize, 0, 0, 0)
    rows = shape.rows if is_gradient and shape.columns >= SHARED_BY and shape.rows > 1 else 0
    columns = shape.columns if is_gradient and shape.rows >= SHARED_BY and shape.columns > 1 else 0
    return TileFormat(shape, bits, _code_bytes(size, bits), 2 * -(-size // GROUP), rows, columns)


def _code_bytes(size: int, bits: Bits) -> int:
    return -(-size // 5) if bits is Bits.TERNARY else -(-size * bits // 8)


class PieceFormat:
    """Encodes and decodes one piece: the bytes of ``tiles`` with these formats, one after the other.

    Tiles of one shape should be neighbours, since they then share kernels. The methods use only torch, and work on the
    device of their arguments. `encode` returns exactly the numbers that `decode` makes of its bytes. It never changes,
    so all buckets of these shapes and all threads share one: see `piece_format`.
    """

    def __init__(self, tiles: Sequence[TileFormat], bits: Bits) -> None:
        self.tiles = tiles
        self.bits = bits
        self.bytes = sum(tile.bytes for tile in tiles)
        self._runs = [(tile, len(list(same))) for tile, same in groupby(tiles)]
        self._has_scales = any(tile.rows or tile.columns for tile in tiles)
        self._sections = [n for tile in tiles for n in (tile.codes, tile.steps, tile.rows, tile.columns)]
        # for each tile: its own part of a tensor of whole groups, and the padding after that
        self._numbers = [n for tile in tiles for n in (tile.shape.size, tile.padded - tile.shape.size)]
        self._codes = [n for tile in tiles for n in (tile.codes, _code_bytes(tile.padded, bits) - tile.codes)]

    def encode(self, tiles: Sequence[Tensor], data: Tensor) -> Sequence[Tensor]:
        """Write the bytes of flat ``tiles`` into ``data`` [bytes], on their device. Returns what `decode` makes of
        those."""
        if self.bits is Bits.DENSE:
            at = 0
            for dtype, same in groupby(zip(self.tiles, tiles, strict=True), lambda pair: pair[0].shape.dtype):
                forms, parts = zip(*same, strict=True)
                size = sum(form.bytes for form in forms)
                join(parts, data[at : at + size].view(dtype))
                at += size
            return self.decode(data)
        x = _padded(tiles, self._numbers[1::2]).float()
        scale_codes = self._scale_codes(x) if self._has_scales else data.new_empty(0)
        scales = self._scales(scale_codes) if self._has_scales else None
        groups = (x if scales is None else x.div_(scales)).view(-1, GROUP)
        levels, steps = _ternary(groups) if self.bits is Bits.TERNARY else _rounded(groups, _zero(self.bits))
        levels.nan_to_num_().add_(_zero(self.bits))
        codes = _packed(levels.view(-1), self.bits).split_with_sizes(self._codes)[::2]
        step_bytes = steps.view(torch.uint8).split_with_sizes(self._sections[1::4])
        rows, columns = self._by_tile(scale_codes)
        sections = zip(codes, step_bytes, rows, columns, strict=True)
        torch.cat([section for tile in sections for section in tile], out=data)
        return self._multiplied(levels.sub_(_zero(self.bits)), steps, scales)

    def decode(self, data: Tensor) -> Sequence[Tensor]:
        """The flat tiles in ``data`` [bytes]: in their own dtypes if they are dense, else as float32."""
        if self.bits is Bits.DENSE:
            parts = data.split_with_sizes(self._sections[::4])
            return [part.view(tile.shape.dtype) for part, tile in zip(parts, self.tiles, strict=True)]
        sections = data.split_with_sizes(self._sections)
        levels = _unpacked(_padded(sections[::4], self._codes[1::2]), self.bits)
        steps, scales = torch.cat(sections[1::4]).view(torch.bfloat16), None
        if self._has_scales:
            rows, columns, by_run, at = sections[2::4], sections[3::4], list[Tensor](), 0
            for _, count in self._runs:
                by_run += *rows[at : at + count], *columns[at : at + count]
                at += count
            scales = self._scales(torch.cat(by_run))
        return self._multiplied(levels, steps, scales)

    def is_finite(self, data: Tensor) -> bool:
        """Whether all numbers in ``data`` [bytes] are. Unless they are dense, their steps tell."""
        if self.bits is Bits.DENSE:
            return all(math.isfinite(tile.sum()) or tile.isfinite().all() for tile in self.decode(data))
        return bool(torch.cat(data.split_with_sizes(self._sections)[1::4]).view(torch.bfloat16).isfinite().all())

    def _multiplied(self, levels: Tensor, steps: Tensor, scales: Tensor | None) -> Sequence[Tensor]:
        x = levels.view(-1, GROUP).mul_(steps[:, None]).view(-1)
        return (x if scales is None else x.mul_(scales)).split_with_sizes(self._numbers)[::2]

    # The scales of a piece are kept by shape: those of the rows of all its tiles, and then those of their columns.

    def _matrices(self, x: Tensor) -> Iterator[tuple[TileFormat, Tensor]]:
        """For each shape that has scales, its tiles [n, rows, columns] in the padded numbers ``x``."""
        parts = x.split_with_sizes([tile.padded * count for tile, count in self._runs])
        for (tile, count), part in zip(self._runs, parts, strict=True):
            if tile.rows or tile.columns:
                yield tile, part.view(count, -1)[:, : tile.shape.size].view(count, tile.shape.rows, -1)

    def _scale_codes(self, x: Tensor) -> Tensor:
        """A code for the size of each row and column of the padded numbers ``x``, relative to the largest of its
        tile."""
        sums = []
        for tile, sizes in self._matrices(x.abs()):
            if tile.rows:
                sums.append(sizes.sum(2))
            if tile.columns:
                sums.append((sizes.div_(sums[-1][:, :, None]) if tile.rows else sizes).nansum(1))
        relative = torch.cat([each.div_(each.amax(1, keepdim=True)).view(-1) for each in sums])
        return relative.log2_().mul_(-OCTAVE).round_().clamp_(0, FINEST_SCALE).nan_to_num_().to(torch.uint8)

    def _scales(self, codes: Tensor) -> Tensor:
        """The scale of each of the padded numbers, from the ``codes`` of `_scale_codes`."""
        factors = codes.float().div_(-OCTAVE).exp2_()
        scales = factors.new_ones(sum(self._numbers))
        for tile, into in self._matrices(scales):
            count = len(into)
            rows, columns, factors = factors.tensor_split([count * tile.rows, count * (tile.rows + tile.columns)])
            if tile.rows and tile.columns:
                torch.mul(rows.view(count, -1, 1), columns.view(count, 1, -1), out=into)
            else:
                into.copy_(rows.view(count, -1, 1) if tile.rows else columns.view(count, 1, -1))
        return scales

    def _by_tile(self, codes: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """The ``codes`` of `_scale_codes` for the rows of each tile, and for its columns."""
        parts = iter(
            codes.split_with_sizes(
                [n for tile, count in self._runs for n in [tile.rows] * count + [tile.columns] * count]
            )
        )
        rows, columns = list[Tensor](), list[Tensor]()
        for _, count in self._runs:
            rows += islice(parts, count)
            columns += islice(parts, count)
        return rows, columns


@cache
def piece_format(shapes: tuple[TileShape, ...], bits: Bits, is_gradient: bool) -> PieceFormat:
    """Return the format of a piece whose tiles have these ``shapes``. It is cached, since most models repeat a few
    shapes."""
    return PieceFormat([_tile_format(shape, bits, is_gradient) for shape in shapes], bits)


def join(parts: Sequence[Tensor], into: Tensor) -> Tensor:
    """Copy flat ``parts`` into a flat tensor on their device, and return it."""
    if into.is_cpu or parts[0].dtype is into.dtype:
        return torch.cat(tuple(parts), out=into)
    return into.copy_(torch.cat(tuple(parts)))  # to convert them, CUDA's `cat` would launch a kernel for each


def _padded(parts: Sequence[Tensor], paddings: Sequence[int]) -> Tensor:
    """Flat ``parts`` in one tensor, each followed by a number of zeros."""
    zeros, pieces = parts[0].new_zeros(max(paddings)), list[Tensor]()
    for part, padding in zip(parts, paddings, strict=True):
        pieces += (part, zeros[:padding]) if padding else (part,)
    return torch.cat(pieces)


def _zero(bits: Bits) -> int:
    """The code of the level 0, which is also the highest level."""
    return 1 if bits is Bits.TERNARY else (1 << bits - 1) - 1


def _packed(codes: Tensor, bits: Bits) -> Tensor:
    """The bytes for whole groups of ``codes`` [n], which are float32."""
    if bits is Bits.SIXTEEN:
        high = (codes / 256).floor_()
        codes = torch.stack((codes.sub(high, alpha=256), high), 1)
    elif bits is not Bits.EIGHT:
        base, count = DIGITS[bits]
        digits = codes.view(-1, count).unbind(1)
        codes = reduce(lambda higher, digit: digit.add(higher, alpha=base), reversed(digits))
    return codes.view(-1).to(torch.uint8)


def _unpacked(data: Tensor, bits: Bits) -> Tensor:
    """The levels [n] in the bytes of `_packed`, as float32."""
    if bits in DIGITS:
        return _levels(bits, data.device).index_select(0, data.int()).view(-1)
    codes = data.float()
    return (codes[0::2].add(codes[1::2], alpha=256) if bits is Bits.SIXTEEN else codes).sub_(_zero(bits))


def _rounded(groups: Tensor, most: int) -> tuple[Tensor, Tensor]:
    """The levels of ``groups`` [m, GROUP], from -``most`` to ``most``, and their steps [m]. It overwrites the
    groups."""
    steps = groups.abs().amax(1).mul_(ROUNDED_UP / most).bfloat16()
    return groups.div_(steps.clamp(min=TINY)[:, None]).round_().clamp_(-most, most), steps


def _ternary(groups: Tensor) -> tuple[Tensor, Tensor]:
    """As `_rounded` with three levels, by the rule of `Ternary`."""
    sizes = groups.abs()
    mean = sizes.sum(1, keepdim=True) / sizes.sign().sum(1, keepdim=True).clamp_(min=1)
    kept = sizes.sub(mean, alpha=0.75).sign_().clamp_(min=0)
    steps = sizes.mul_(kept).sum(1) / kept.sum(1).clamp_(min=1)
    return kept.mul_(groups.sign_()), steps.bfloat16()


@cache
def _levels(bits: Bits, device: torch.device) -> Tensor:
    """The levels that each byte stands for. [256, k]"""
    base, count = DIGITS[bits]
    codes = torch.arange(256, device="cpu")[:, None] // base ** torch.arange(count, device="cpu") % base
    return (codes - _zero(bits)).float().to(device)
