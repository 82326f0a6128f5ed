"""The bytes of a tensor, whole or in parts, for sending and writing, and the digests of those bytes.

Processes compare tensors by digests, without sending them. Trainable parameters in half precision are hashed as
float32, because that is how the host stores them. A frozen tensor is hashed as it is. Snapshots store its digest, so
that definition cannot change.

A *likeness* tells whether a tensor in float16 and one in bfloat16 are roundings of the same numbers. No digest of their
values can: from a checkpoint in float32, the two are rounded in different places. But rounding keeps each sign, even
that of a number that becomes zero. So a likeness has a digest of all signs, and a few elements.

Sums with random signs would need a tolerance that hides a light fine-tuning, which flips the signs of small weights. A
likeness does miss a change of a few elements that keeps their signs. A worker whose likeness differs is refused, and
does not get the tensor of the run.
"""

import ctypes
import hashlib
import math
import struct
from collections.abc import Iterator
from functools import cache

import torch
from torch import Tensor
from xxhash import xxh3_64, xxh3_64_intdigest

from ..kernels.blocks import CPU, copied
from ..kernels.home import views

PART = 1 << 20
"""The most bytes of a frozen parameter or a buffer that are copied, hashed or sent at once."""
_Bytes = ctypes.c_ubyte * (1 << 48)  # one type for all lengths, since making one takes long


def as_bytes(t: Tensor) -> Tensor:
    """The elements of ``t`` as ``uint8 Tensor[bytes]``, on the same device."""
    flat = t.detach().resolve_conj().resolve_neg().reshape(-1)
    if flat.stride() != (1,):  # a single element counts as contiguous with any stride
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def aligned_bytes(values: Tensor) -> Tensor:
    """``values`` [n], in main memory, as ``uint8 Tensor[bytes]`` that can be read in words of 64 bits."""
    aligned = values.stride() == (1,) and values.storage_offset() * values.element_size() % 8 == 0
    return (values if aligned else copied(values)).view(torch.uint8)


def view(data: Tensor) -> memoryview:
    """The memory of ``data``, ``uint8 Tensor[n]``, for reading and writing. It keeps the tensor alive."""
    array = _Bytes.from_address(data.data_ptr())
    array.owner = data  # type: ignore[attr-defined]
    return memoryview(array).cast("B")[: data.numel()]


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


HALVES = "torch.float16", "torch.bfloat16"
"""The dtypes that may stand for each other."""
ELEMENTS = 32
"""How many elements a likeness has."""
LAYOUT = struct.Struct(f"<Q{ELEMENTS}f")
AT_ONCE = 1 << 22
"""The most signs that are in memory at a time."""
RELATIVE, ABSOLUTE = 2.0**-8 + 2.0**-10, 2.0**-24
"""By how much the two roundings of a number can differ. Near zero, float16 has the coarser steps."""


def likeness(t: Tensor) -> bytes:
    """Return the likeness of ``t``, which may be on any device.

    It is empty unless ``t`` has elements in half precision.
    """
    if str(t.dtype) not in HALVES or not t.numel():
        return b""
    flat, signs = t.reshape(-1), xxh3_64()
    for part in torch.split(flat, AT_ONCE):
        signs.update(view(part.signbit().view(torch.uint8).cpu()))
    size = len(flat)  # an even step might meet only one column of a matrix
    places = [(k * size + k * k * 2_654_435_761 % size) // ELEMENTS for k in range(ELEMENTS)]
    return LAYOUT.pack(signs.intdigest(), *flat[places].tolist())


def are_alike(ours: bytes, theirs: bytes) -> bool:
    """Whether the tensors with these likenesses differ only by rounding."""
    if not len(ours) == len(theirs) == LAYOUT.size:
        return ours == theirs
    (our_signs, *a), (their_signs, *b) = LAYOUT.unpack(ours), LAYOUT.unpack(theirs)
    return our_signs == their_signs and all(
        math.isclose(x, y, rel_tol=RELATIVE, abs_tol=ABSOLUTE) for x, y in zip(a, b, strict=True)
    )
