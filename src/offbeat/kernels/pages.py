"""A pool of main memory for blocks. When the last tensor of a block is dropped, its memory is reused for the next one.

The system's allocator would return it to the kernel, or leave holes that no later block fits into. Each visit would
then fault in its whole state, and the process would grow.

On Linux a forked child, such as a worker of a ``DataLoader``, finds zeros in this memory. Otherwise it would keep the old
pages of each block that is rewritten, and so a second copy of the state. A script must get only copies of it.
"""

from __future__ import annotations

import contextlib
import mmap
import sys
import weakref
from collections import defaultdict

import torch
from torch import Tensor

SMALL = 1 << 13
"""Bytes up to which memory comes from torch's allocator."""
SLAB = 1 << 23
"""Bytes that are mapped at once. A page counts only when it is used."""

MADV_HUGEPAGE, MADV_WIPEONFORK = 14, 18
"""Advice for Linux. Python has no name for the second, and some of its builds have none for the first."""

_free: defaultdict[int, list[tuple[mmap.mmap, int]]] = defaultdict(list)  # by size: slabs and offsets; the newest last


class _Lease(weakref.ref[memoryview]):
    """Returns a ``place`` to its ``free`` list when its memory is dropped. It is a lighter ``weakref.finalize``."""

    __slots__ = ("free", "place")
    free: list[tuple[mmap.mmap, int]]
    place: tuple[mmap.mmap, int]


_leases: dict[int, _Lease] = {}


def _end(lease: _Lease, leases: dict[int, _Lease] = _leases) -> None:  # globals are gone when Python exits
    del leases[id(lease)]
    lease.free.append(lease.place)


def empty(size: int, dtype: torch.dtype) -> Tensor:
    """An uninitialised tensor ``[size]`` in main memory."""
    length = size * dtype.itemsize
    if not SMALL < length <= SLAB or not hasattr(mmap, "MAP_ANONYMOUS"):
        return torch.empty(size, dtype=dtype, device="cpu")
    room = max(mmap.PAGESIZE, 1 << (length - 1).bit_length())
    free = _free[room]
    try:
        slab, offset = free.pop()
    except IndexError:
        slab, offset = _new_slab(), 0
        free += [(slab, other) for other in range(SLAB - room, 0, -room)]
    memory = memoryview(slab)[offset : offset + length]  # referred to only by the tensor's storage
    lease = _Lease(memory, _end)
    lease.free, lease.place, _leases[id(lease)] = free, (slab, offset), lease
    return torch.frombuffer(memory, dtype=dtype)


def trim() -> None:
    """Give the memory that no block uses back to the system, after a peak that will not recur soon."""
    for room, free in list(_free.items()):
        taken = []
        with contextlib.suppress(IndexError):  # other threads take and return memory meanwhile
            while True:
                taken.append(free.pop())
        for slab, offset in taken:
            slab.madvise(mmap.MADV_DONTNEED, offset, room)
        free[:0] = reversed(taken)


def _new_slab() -> mmap.mmap:
    slab = mmap.mmap(-1, SLAB, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if sys.platform == "linux":
        for advice in MADV_HUGEPAGE, MADV_WIPEONFORK:
            with contextlib.suppress(OSError):  # the kernel lacks it
                slab.madvise(advice)
    return slab
