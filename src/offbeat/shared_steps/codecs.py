"""The codecs of shared steps: the format of a tile, and its definition in torch, which any device can run.

A dense tile has the numbers in their own dtype. Any other one has, in this order:

1. a code for each number. Five ternary ones or two of 4 bits share a byte, the first in the lowest place;
2. a step for each `GROUP` numbers, as bfloat16. A number is its level times that step;
3. in a gradient, a byte for each row and then for each column, with a scale by which the numbers are multiplied.

The rows and columns of a gradient differ by orders of magnitude, and an optimizer such as Adam makes the small ones
count as much as the large ones. Without scales, rounding would drop them. A move needs none, since it comes from that
optimizer.
"""

from __future__ import annotations

from enum import IntEnum
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from ..core.tiles import FINEST_SCALE, GROUP, OCTAVE, ROUNDED_UP, TERNARY_BITS
from .buckets import TileShape

SHARED_BY = 16
"""Rows or columns have scales if each has at least this many numbers."""
TINY = torch.finfo(torch.float32).tiny


class Bits(IntEnum):
    """A codec, by the bits of a number."""

    TERNARY = TERNARY_BITS
    FOUR = 4
    EIGHT = 8
    SIXTEEN = 16
    DENSE = 32

    def __str__(self) -> str:
        return self.name.lower() if self in (Bits.TERNARY, Bits.DENSE) else f"{self.value}-bit"


class TileFormat(NamedTuple):
    """The bytes of each section of a tile."""

    shape: TileShape
    bits: Bits
    codes: int
    steps: int
    rows: int
    columns: int

    @property
    def bytes(self) -> int:
        return self.codes + self.steps + self.rows + self.columns


@cache
def tile_format(shape: TileShape, bits: Bits, is_gradient: bool) -> TileFormat:
    size = shape.size
    if bits is Bits.DENSE:
        return TileFormat(shape, bits, size * shape.dtype.itemsize, 0, 0, 0)
    codes = -(-size // 5) if bits is Bits.TERNARY else -(-size * bits // 8)
    rows = shape.rows if is_gradient and shape.columns >= SHARED_BY and shape.rows > 1 else 0
    columns = shape.columns if is_gradient and shape.rows >= SHARED_BY and shape.columns > 1 else 0
    return TileFormat(shape, bits, codes, 2 * -(-size // GROUP), rows, columns)


def encode_tiles(form: TileFormat, x: Tensor) -> Tensor:
    """The bytes [n, form.bytes] of tiles ``x`` [n, size]."""
    if form.bits is Bits.DENSE:
        return x.to(form.shape.dtype).contiguous().view(torch.uint8)
    x, scales = x.float(), []
    if form.rows or form.columns:
        sizes = x.abs().view(len(x), form.shape.rows, -1)
        if form.rows:
            scales.append(_scale_codes(totals := sizes.sum(2)))
            sizes /= totals.clamp(min=TINY)[:, :, None]
        if form.columns:
            scales.append(_scale_codes(sizes.sum(1)))
        x = x / _scales(form, torch.cat(scales, 1))
    groups = pad(x, (0, -x.shape[1] % GROUP)).view(len(x), -1, GROUP)
    levels, steps = _ternary(groups) if form.bits is Bits.TERNARY else _rounded(groups, 2 ** (form.bits - 1) - 1)
    levels = levels.nan_to_num_().view(len(x), -1)
    if form.bits is Bits.SIXTEEN:
        high = (levels / 256).floor_()
        levels = torch.stack((levels - 256 * high, high), 2).view(len(x), -1)
    elif form.bits is not Bits.EIGHT:
        places = _digits(form.bits, x.device)[0]
        levels = (levels.view(len(x), -1, len(places)) * places).sum(2)
    return torch.cat([levels[:, : form.codes].to(torch.uint8), steps.view(torch.uint8), *scales], 1)


def decode_tiles(form: TileFormat, data: Tensor) -> Tensor:
    """The tiles [n, size] in ``data`` [n, form.bytes]: in their own dtype if they are dense, else as float32."""
    if form.bits is Bits.DENSE:
        return data.view(form.shape.dtype)
    codes, steps, scales = torch.split(data, [form.codes, form.steps, form.rows + form.columns], 1)
    if form.bits is Bits.SIXTEEN:
        levels = codes[:, 0::2].float() + 256 * codes[:, 1::2].float() - 32767
    elif form.bits is Bits.EIGHT:
        levels = codes.float() - 127
    else:
        levels = _digits(form.bits, data.device)[1].index_select(0, codes.int().flatten()).view(len(data), -1)
    groups = pad(levels, (0, -levels.shape[1] % GROUP)).view(len(data), -1, GROUP)
    groups *= steps.flatten().clone().view(torch.bfloat16).float().view(len(data), -1, 1)
    x = groups.view(len(data), -1)[:, : form.shape.size]
    return x * _scales(form, scales) if form.rows or form.columns else x


def _rounded(groups: Tensor, most: int) -> tuple[Tensor, Tensor]:
    """The levels of ``groups`` [n, m, GROUP], from 0 to 2 ``most``, and their steps [n, m]."""
    steps = (groups.abs().amax(2) * (ROUNDED_UP / most)).bfloat16()
    return (groups / steps.float().clamp(min=TINY)[:, :, None]).round_().clamp_(-most, most).add_(most), steps


def _ternary(groups: Tensor) -> tuple[Tensor, Tensor]:
    """As `_rounded` with three levels, by the rule of `methods.ternary`."""
    sizes = groups.abs()
    mean = sizes.sum(2, keepdim=True) / sizes.sign().sum(2, keepdim=True).clamp_(min=1)
    kept = sizes.sub(mean, alpha=0.75).sign_().clamp_(min=0)
    steps = sizes.mul_(kept).sum(2) / kept.sum(2).clamp_(min=1)
    return kept.mul_(groups.sign()).add_(1), steps.bfloat16()


def _scale_codes(sizes: Tensor) -> Tensor:
    """The codes for ``sizes`` [n, m], relative to the largest of each tile."""
    relative = sizes / sizes.amax(1, keepdim=True).clamp(min=TINY)
    return (-OCTAVE * relative.log2()).round_().clamp_(0, FINEST_SCALE).nan_to_num_().to(torch.uint8)


def _scales(form: TileFormat, codes: Tensor) -> Tensor:
    """The scale of each number [n, size], from the ``codes`` of the rows and then of the columns."""
    scales = torch.exp2(codes.float() / -OCTAVE)
    rows = scales[:, : form.rows, None] if form.rows else scales.new_ones(len(codes), form.shape.rows, 1)
    columns = scales[:, None, form.rows :] if form.columns else scales.new_ones(len(codes), 1, form.shape.columns)
    return (rows * columns).view(len(codes), -1)


@cache
def _digits(bits: Bits, device: torch.device) -> tuple[Tensor, Tensor]:
    """The value of each place in a byte [k], and the levels that each byte stands for [256, k]."""
    base, count, zero = (3, 5, 1) if bits is Bits.TERNARY else (16, 2, 7)
    places = base ** torch.arange(count, device="cpu")
    levels = torch.arange(256, device="cpu")[:, None] // places % base - zero
    return places.float().to(device), levels.float().to(device)
