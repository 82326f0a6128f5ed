"""Types, compiler options and bfloat16 conversions that the numba kernels in `codecs` and `tiles` share."""

import logging
from collections.abc import Callable
from functools import cache
from typing import Any

import numba
import numpy as np
from numba import types

F: Any = np.float32
I: Any = np.int32  # noqa: E741
U: Any = np.uint64
Array = Any
Kernel = Callable[[Any, Any], int]

OPTIONS = {"fastmath": {"reassoc", "nsz"}, "error_model": "numpy"}
"""Sums may be reordered, which vector instructions need. NaN and inf keep their meaning."""
MAGNITUDE = 0x7FFFFFFF
"""The bits of a float32 without its sign. As integers they are ordered like the magnitudes, and NaN comes last."""
TINY = float(np.finfo(F).tiny)

inlined = numba.njit(inline="always", **OPTIONS)
called = numba.njit(_nrt=False, **OPTIONS)
"""For a function that several kernels use, and that is too long to compile for each. It counts no references."""


def compiled_kernel(function: Kernel) -> Any:
    """Compile ``function(pointers, numbers)``, both of which are its words."""
    signature = types.int64(types.CPointer(types.voidptr), types.CPointer(types.int64))
    kernel = numba.cfunc(signature, cache=True, **OPTIONS)(function)
    if not kernel.cache_hits:
        _announce_compiling()
    return kernel


@cache
def _announce_compiling() -> None:
    logging.getLogger("offbeat").info(
        "compiling the kernels for messages, which takes 10 to 20 s, once on this machine"
    )


@inlined
def put_bfloat16(data: Array, at: int, number: Any) -> None:
    bits = F(number).view(np.uint32)
    rounded = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16 if number == number else 0x7FC0
    data[at], data[at + 1] = rounded & 255, rounded >> 8


@inlined
def get_bfloat16(data: Array, at: int) -> Any:
    return np.uint32(np.uint32(data[at]) << 16 | np.uint32(data[at + 1]) << 24).view(F)


@inlined
def largest_bits(bits: Array) -> Any:
    largest = I(0)
    for i in range(len(bits)):
        largest = max(largest, I(bits[i] & MAGNITUDE))
    return I(largest)
