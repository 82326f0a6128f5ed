"""The codecs of shared steps. A gradient is dense or has 4 bits, and a move may also be ternary."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from ...methods.added_moves.codecs import DENSE, FOUR_BITS, TERNARY, decode, encode, finest_within, prices, size_of


class Coding(NamedTuple):
    """The codecs of a shared step, and the bytes of their messages."""

    gradient: int
    move: int
    gradient_bytes: float
    move_bytes: float

    @property
    def is_dense(self) -> bool:
        return self.gradient == DENSE

    @property
    def bytes(self) -> float:
        return self.gradient_bytes + self.move_bytes

    def __str__(self) -> str:
        if self.is_dense:
            return "dense messages"
        return "4-bit gradients and ternary moves" if self.move == TERNARY else "4-bit messages"


def codings(d: int, dtype: torch.dtype, bits: float | None = None) -> list[Coding]:
    """The codings for a model [d], the finest first. ``bits`` is a user's limit, which leaves only one.

    What a codec drops from a move is sent with the next one. What it drops from a gradient is lost, so that needs 4 bits.
    """
    known = prices(d, dtype)
    pairs = [(DENSE, DENSE), (FOUR_BITS, FOUR_BITS), (FOUR_BITS, TERNARY)][: len(known)]
    found = [Coding(up, down, known[up].bytes, known[down].bytes) for up, down in pairs]
    return found if bits is None else [found[min(finest_within(bits), len(found) - 1)]]


def packed_size(d: int) -> int:
    """The bytes of a gradient [d] that is not dense."""
    return size_of(FOUR_BITS, d)


def packed(g: Tensor, is_dense: bool) -> Tensor:
    """The message for a gradient ``g`` [d]."""
    return g if is_dense else encode(FOUR_BITS, g)


def unpacked(message: Tensor, like: Tensor) -> Tensor:
    """The gradient in a ``message``, for a model ``like`` [d]."""
    return message if message.is_floating_point() else decode(FOUR_BITS, message, like)
