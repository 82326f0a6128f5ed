"""Compiles a function with numba, and keeps its machine code on disk wherever that is possible."""

from __future__ import annotations

import logging
import os
import stat
import sys
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numba
from numba.core.caching import FunctionCache


def compiled(function: Callable[..., Any], signature: Any, **options: Any) -> Any:
    """``numba.cfunc`` of ``function``. A cache that cannot be read or written costs time, but no kernel."""
    configured = numba.config.CACHE_DIR
    try:
        for folder in (lambda: configured), _private_folder:  # a read-only install without a home has no other one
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


def _private_folder() -> str:
    """A folder among the temporary files that only this user can write to, since code is loaded from it. Raises
    ``OSError`` if someone else has made it."""
    user = "own" if sys.platform == "win32" else os.getuid()  # Windows has temporary files for each user
    (folder := Path(tempfile.gettempdir(), f"offbeat-kernels-{user}")).mkdir(0o700, exist_ok=True)
    found = folder.lstat()
    if sys.platform != "win32" and (found.st_uid != user or found.st_mode & 0o077 or not stat.S_ISDIR(found.st_mode)):
        raise PermissionError(f"{folder} is not private")
    return str(folder)


@cache
def _announce(how_often: str) -> None:
    logging.getLogger("offbeat").info(f"compiling the kernels for messages, which takes 10 to 20 s, {how_often}")
