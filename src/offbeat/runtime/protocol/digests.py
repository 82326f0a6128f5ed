"""The bytes of a tensor in parts, and the digests by which processes compare tensors without sending them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import cache

import torch
from torch import Tensor

from ...kernels.blocks import paced
from ...kernels.home import views
from .parcel import view
from .wire import WORD_MASK

PART = 1 << 20
"""The most bytes of a frozen parameter or a buffer that are copied, hashed or sent at once."""
WORDS = 1 << 16
"""Words that a `WordSum` adds at once. `PART` is a multiple of their bytes."""


class Digest:
    """The first 64 bits of the SHA-256 of the bytes that are added."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()

    def add(self, part: Tensor) -> None:
        """Add ``part``, ``uint8 Tensor[n]`` in main memory."""
        if len(part):
            self._hash.update(view(part))

    @property
    def value(self) -> int:
        return int.from_bytes(self._hash.digest()[:8], "little")


class WordSum:
    """A weighted sum of the 64-bit words of ``size`` bytes. Older runs have stored it instead of a `Digest`.

    It is good for nothing else: if the signs of two numbers flip, the changes may cancel out.
    """

    def __init__(self, size: int) -> None:
        self.value = size

    def add(self, part: Tensor) -> None:
        """Add the next of the `parts` of a tensor."""
        if rest := len(part) % 8:
            part = torch.cat([part, part.new_zeros(8 - rest)])
        factors = _factors()
        for words in torch.split(part.view(torch.int64) if len(part) else factors[:0], WORDS):
            self.value = (self.value * 0x9E3779B97F4A7C15 + int(torch.sum(words * factors[: len(words)]))) & WORD_MASK


@cache
def _factors() -> Tensor:
    """The weights of the `WORDS` words. They are odd, and so lose no bit."""
    return torch.arange(1, 2 * WORDS, 2, device="cpu") * 0x5851F42D4C957F2D


def digest(t: Tensor) -> int:
    """The `Digest` of the elements of ``t``, on any device and in any memory format."""
    total = Digest()
    for _, part in paced(parts(t)):
        total.add(part)
    return total.value


def digest_and_sum(t: Tensor) -> tuple[int, int]:
    """The `digest` and the `WordSum` of ``t``, which is read once."""
    total, words = Digest(), WordSum(t.nbytes)
    for _, part in parts(t):
        total.add(part)
        words.add(part)
    return total.value, words.value


def offsets(size: int) -> range:
    """Where the parts of a tensor of ``size`` bytes begin. An empty tensor has one part."""
    return range(0, max(1, size), PART)


def part_size(size: int, offset: int) -> int:
    """The bytes of the part at ``offset`` of a tensor of ``size`` bytes."""
    return min(PART, size - offset)


def parts(t: Tensor) -> Iterator[tuple[int, Tensor]]:
    """The offset and the bytes of each part of ``t``: ``uint8 Tensor[n]`` in main memory, aligned to 8 bytes.

    They are views of ``t`` if that is possible. Else only one part at a time is copied.
    """
    t, size = t.detach(), t.element_size()
    for offset in offsets(t.nbytes):
        pieces = [as_bytes(piece) for piece in views(t, offset // size, min(t.numel(), (offset + PART) // size))]
        part = (pieces[0] if len(pieces) == 1 else torch.cat(pieces)).cpu()
        yield offset, part.clone() if part.storage_offset() % 8 else part


def as_bytes(t: Tensor) -> Tensor:
    """The elements of ``t`` as ``uint8 Tensor[bytes]``, on the same device."""
    flat = t.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride() != (1,):  # a single element counts as contiguous with any stride
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)
