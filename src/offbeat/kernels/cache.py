"""Compiles a function with numba, and keeps its machine code on disk wherever that is possible."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from typing import Any

import numba
from numba.core.caching import FunctionCache

from .._base.files import private_temporary_folder


def compiled(function: Callable[..., Any], signature: Any, **options: Any) -> Any:
    """``numba.cfunc`` of ``function``. A cache that cannot be read or written costs time, but no kernel."""
    configured = numba.config.CACHE_DIR
    try:
        # a read-only install without a home has only the second, which must be private since code is loaded from it
        for folder in lambda: configured, lambda: str(private_temporary_folder("kernels")):
            try:
                numba.config.CACHE_DIR = folder()
                return _cached(function, numba.cfunc(signature, cache=True, **options))
            except (RuntimeError, OSError):
                continue
    finally:
        numba.config.CACHE_DIR = configured
    _announce("again in each process, because no folder can keep them: set NUMBA_CACHE_DIR to one")
    return numba.cfunc(signature, **options)(function)


def _cached(function: Callable[..., Any], compile_: Callable[[Any], Any]) -> Any:
    try:
        kernel = compile_(function)
    except Exception:  # numba does not sync its files, and one that a power cut has damaged may raise anything
        FunctionCache(function).flush()
        kernel = compile_(function)
    if not kernel.cache_hits:
        _announce("once on this machine")
    return kernel


@cache
def _announce(how_often: str) -> None:
    logging.getLogger("offbeat").info(f"compiling the kernels for messages, which takes 10 to 20 s, {how_often}")
