"""A pool of main memory for blocks. When the last tensor of a block is dropped, its memory is reused for the next one.

The system's allocator would return it to the kernel, or leave holes that no later block fits into. Each visit would
then fault in its whole state, and the process would grow. `trim` gives the pool's free memory back to the system, and
`trim_heap` that of ordinary tensors.

On Linux a forked child, such as a worker of a ``DataLoader``, finds zeros in this memory. Otherwise it would keep the
old pages of each block that is rewritten, and so a second copy of the state. A script must get only copies of it.
"""

import contextlib
import ctypes
import mmap
import sys
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator

import torch
from torch import Tensor

SMALL = 1 << 13
"""Bytes up to which memory comes from torch's allocator."""
SLAB = 1 << 23
"""Bytes that are mapped at once. A page counts only when it is used."""

MADV_HUGEPAGE, MADV_WIPEONFORK = 14, 18
"""Advice for Linux. Python has no name for the second, and some of its builds have none for the first."""

_free: defaultdict[int, list[tuple[mmap.mmap, int]]] = defaultdict(list)  # by size: slabs and offsets; the newest last
_places: Counter[int] = Counter()  # by size: how many there are, free or not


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
    return recycled(size, dtype) if _is_pooled(size * dtype.itemsize) else torch.empty(size, dtype=dtype, device="cpu")


def recycled(size: int, dtype: torch.dtype) -> Tensor:
    """Like `empty`, but even a whole vector comes from the pool. It is for a size that is needed again and again."""
    length = size * dtype.itemsize
    if length <= SMALL:
        return torch.empty(size, dtype=dtype, device="cpu")
    free = _free[room := _room(length)]
    while True:  # another thread may take the new places first
        try:
            slab, offset = free.pop()
            break
        except IndexError:
            _add_slab(room)
    memory = memoryview(slab)[offset : offset + length]  # referred to only by the tensor's storage
    lease = _Lease(memory, _end)
    lease.free, lease.place, _leases[id(lease)] = free, (slab, offset), lease
    return torch.frombuffer(memory, dtype=dtype)


def warming(length: int, count: int) -> Iterator[None]:
    """Pre-fault the pages for ``count`` tensors of ``length`` bytes, those in use included, one in each iteration.

    The first write to a page takes several times as long as a later one.
    """
    if not _is_pooled(length):
        return
    free = _free[room := _room(length)]
    while _places[room] < count:
        _add_slab(room)
    for place in reversed(free[_places[room] - count :]):
        with contextlib.suppress(ValueError):  # it is in use by now
            free.remove(place)
            torch.frombuffer(place[0], dtype=torch.uint8, offset=place[1], count=length)[:: mmap.PAGESIZE] = 0
            free.append(place)
        yield


def trim() -> None:
    """Give the memory that no block uses back to the system, after a peak that will not recur soon."""
    if sys.platform == "win32":  # it takes no such advice, and moves unused pages out when memory is short
        return
    for room, free in list(_free.items()):
        with contextlib.suppress(IndexError):  # other threads take and return memory meanwhile
            for _ in range(len(free)):  # one at a time, or they would find none, and map more
                slab, offset = place = free.pop(0)
                slab.madvise(mmap.MADV_DONTNEED, offset, room)
                free.append(place)


def _is_pooled(length: int) -> bool:
    return SMALL < length <= SLAB


def _room(length: int) -> int:
    return max(mmap.PAGESIZE, 1 << (length - 1).bit_length()) if length <= SLAB else -(-length // SLAB) * SLAB


def _add_slab(room: int) -> None:
    length = max(SLAB, room)
    slab = mmap.mmap(-1, length) if sys.platform == "win32" else mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE)
    if sys.platform == "linux":
        for advice in MADV_HUGEPAGE, MADV_WIPEONFORK:
            with contextlib.suppress(OSError):  # the kernel lacks it
                slab.madvise(advice)
    _places[room] += length // room
    _free[room][:0] = [(slab, offset) for offset in range(length - room, -1, -room)]


_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def trim_heap() -> None:
    """Return the free parts of glibc's heap to the system, after many tensors were dropped.

    glibc keeps the memory of dropped tensors if smaller objects lie between them.
    """
    if _malloc_trim is not None:
        _malloc_trim(0)
