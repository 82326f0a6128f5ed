"""Tells whether a tensor in float16 and one in bfloat16 are roundings of the same numbers, without sending either.

No digest of their values can: from a checkpoint in float32, the two are rounded in different places. But rounding keeps
each sign, even that of a number that becomes zero. So a *likeness* has a digest of all signs, and a few elements.

Sums with random signs would need a tolerance that hides a light fine-tuning, which flips the signs of small weights. A
likeness does miss a change of a few elements that keeps their signs. A worker whose likeness differs is refused, and
does not get the tensor of the run.
"""

import math
import struct

import torch
from torch import Tensor
from xxhash import xxh3_64

from .tensor_bytes import view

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
