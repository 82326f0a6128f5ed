"""The codecs that a run with whole steps chooses from, by number. A higher number has fewer bytes and larger errors."""

from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from ...core.compression import CHUNK, Codec, Malformed, decoded, encoded, encoded_size
from ..compressed import Levels, Ternary
from ..sparse_loco import SparseBins

DENSE, FOUR_BITS, TERNARY = range(3)
"""The numbers of the first codecs. Two sparse ones follow. Snapshots and traces store these numbers."""
CODECS: dict[int, tuple[Codec, float, float]] = {
    FOUR_BITS: (Levels(4), 0.002, 2.4),
    TERNARY: (Ternary(), 0.016, 1.4),
    3: (SparseBins(512), 0.15, 4.5),
    4: (SparseBins(128), 0.35, 4.5),
}
"""Each codec that compresses, with its `Price.error` and `Price.effort`."""
DENSE_EFFORT = 4.0
SMALLEST = 256
"""A model with fewer parameters is never compressed."""


class Price(NamedTuple):
    """What a codec costs for one model: in bytes, in training progress and in processor time. The planner weighs
    these."""

    bytes: int  # the size of a message
    error: float  # the fraction of extra minibatches that its errors cost, per additional worker
    effort: float  # nanoseconds to encode, copy and encrypt a parameter on a typical core; only the ratios matter


@lru_cache(maxsize=16)
def prices(d: int, dtype: torch.dtype) -> tuple[Price, ...]:
    """The price of each codec for a model [d], from `DENSE` on, as long as each has fewer bytes than the one before."""
    found = [Price(d * dtype.itemsize, 0.0, DENSE_EFFORT)]
    for codec, error, effort in CODECS.values() if d >= SMALLEST else ():
        if (size := encoded_size(codec, d)) >= found[-1].bytes:
            break
        found.append(Price(size, error, effort))
    return tuple(found)


def finest_within(bits: float) -> int:
    """Return the number of the most exact codec that takes at most ``bits`` per parameter."""
    return sum(8 * price.bytes > bits * CHUNK for price in prices(CHUNK, torch.float32))


def size_of(codec: int, d: int) -> int:
    """The bytes of a vector [d] in ``codec``."""
    return encoded_size(_codec(codec), d)


def encode(codec: int, x: Tensor) -> Tensor:
    """``x`` [d] as bytes."""
    return encoded(_codec(codec), x)


def decode(codec: int, data: Tensor, like: Tensor) -> Tensor:
    """The vector [d] in ``data``. Raises `Malformed`."""
    return decoded(_codec(codec), data, like)


def no_bytes(x: Tensor) -> Tensor:
    """An empty result of `encode`, on the device of ``x``."""
    return torch.empty(0, dtype=torch.uint8, device=x.device)


def _codec(number: int) -> Codec:
    if number not in CODECS:
        raise Malformed(f"the codec {number}, where 1 to {len(CODECS)} are known")
    return CODECS[number][0]
