"""The heap of glibc, which holds a script's gradients and optimizer state on a CPU.

glibc returns free memory at the top of the heap to the system, so the next gradients page-fault on all their memory
again. It keeps free memory below the top, even if small objects have split it into holes that are too small for the
next tensors.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterable

import torch
from torch import Tensor

LARGEST = 1 << 25
"""The size in bytes up to which a tensor is allocated on the heap. Larger ones get their own mapping."""

_libc = ctypes.CDLL(None) if sys.platform == "linux" else None
_malloc_trim = getattr(_libc, "malloc_trim", None)


def top(tensors: Iterable[Tensor], default: Tensor | None) -> Tensor | None:
    """The tensor with the highest address in the heap. While it lives, glibc does not release the others' memory."""
    ordinary = (t for t in tensors if type(t) is Tensor and t.is_cpu and t.layout is torch.strided)
    return max((t for t in ordinary if t.untyped_storage().nbytes() < LARGEST), key=Tensor.data_ptr, default=default)


def end() -> int:
    """The address at which the heap ends; 0 without glibc."""
    if _libc is None or _malloc_trim is None:
        return 0
    _libc.sbrk.restype = ctypes.c_ssize_t
    return int(_libc.sbrk(ctypes.c_ssize_t(0)))


def trim() -> None:
    """Return the heap's holes to the system, after many tensors were dropped."""
    if _malloc_trim is not None:
        _malloc_trim(0)
