"""The heap of glibc, which keeps the memory of dropped tensors if smaller objects lie between them."""

import ctypes
import sys

_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None


def trim_heap() -> None:
    """Return the free parts of glibc's heap to the system, after many tensors were dropped.

    glibc keeps the memory of dropped tensors if smaller objects lie between them.
    """
    if _malloc_trim is not None:
        _malloc_trim(0)
