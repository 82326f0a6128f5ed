"""Tells whether this Linux runs inside of Windows, whose driver then has the GPUs."""

import platform
import sys


def is_wsl() -> bool:
    """Return whether this Linux runs inside Windows (WSL)."""
    return sys.platform == "linux" and "microsoft" in platform.release().lower()
