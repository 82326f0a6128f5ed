"""Tells whether this Linux runs inside of Windows, whose driver then has the GPUs."""

import platform
import sys


def is_wsl() -> bool:
    return sys.platform == "linux" and "microsoft" in platform.release().lower()
