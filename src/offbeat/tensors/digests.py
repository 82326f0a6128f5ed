"""The digests by which processes compare tensors without sending them.

Trainable parameters in half precision are hashed as float32, because that is how the host stores them. A frozen tensor
is hashed as it is. Snapshots store its digest, so that definition cannot change.

A *likeness* tells whether a tensor in float16 and one in bfloat16 are roundings of the same numbers. No digest of their
values can: from a checkpoint in float32, the two are rounded in different places. But rounding keeps each sign, even
that of a number that becomes zero. So a likeness has a digest of all signs, and a few elements.

Sums with random signs would need a tolerance that hides a light fine-tuning, which flips the signs of small weights. A
likeness does miss a change of a few elements that keeps their signs. A worker whose likeness differs is refused, and
does not get the tensor of the run.
"""

import hashlib
from functools import cache

import torch
from torch import Tensor
from xxhash import xxh3_64_intdigest

from ..kernels.blocks import CPU
from .tensor_bytes import aligned_bytes, parts, view

WORDS = 1 << 16
"""Words that a `WordSum` adds at once. `tensor_bytes.PART` is a multiple of their bytes."""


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
            self.value = (self.value * 0x9E3779B97F4A7C15 + int(torch.sum(words * factors[: len(words)]))) % (1 << 64)


@cache
def _factors() -> Tensor:
    """The weights of the `WORDS` words. They are odd, and so lose no bit."""
    return torch.arange(1, 2 * WORDS, 2, device="cpu") * 0x5851F42D4C957F2D


def digest(t: Tensor) -> int:
    """The `Digest` of the elements of ``t``, on any device and in any memory format."""
    total = Digest()
    for _, part in parts(t):
        total.add(part)
    return total.value


def digest_and_sum(t: Tensor) -> tuple[int, int]:
    """The `digest` and the `WordSum` of ``t``, which is read once."""
    total, words = Digest(), WordSum(t.nbytes)
    for _, part in parts(t):
        total.add(part)
        words.add(part)
    return total.value, words.value


def block_digest(values: Tensor) -> int:
    """The XXH3 of a block of trainable parameters [n]. Half precision counts as float32, in which a host keeps it."""
    return xxh3_64_intdigest(view(aligned_bytes(values.to(CPU, torch.promote_types(values.dtype, torch.float32)))))
