"""Memory for large vectors that begins at a page, and has huge pages on Linux."""

import contextlib
import mmap

PAGE = 1 << 20
"""Bytes from which a vector gets pages of its own."""


def has_own_pages(length: int) -> bool:
    """Whether ``length`` bytes are to be taken from `own_pages` on this system."""
    return length >= PAGE and hasattr(mmap, "MAP_ANONYMOUS")


def own_pages(length: int) -> mmap.mmap:
    """New memory of ``length`` bytes. It returns to the system when nothing refers to it."""
    memory = mmap.mmap(-1, length, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):  # a kernel without huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
