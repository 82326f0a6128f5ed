"""The bytes of a tensor, whole or in parts, for hashing, sending and writing."""

import ctypes
from collections.abc import Iterator

import torch
from torch import Tensor

from ..kernels.blocks import copied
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
