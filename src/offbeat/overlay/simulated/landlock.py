"""Lets Linux deny a process, and all that it starts, any change of files outside of some places.

Landlock needs no privilege, and also holds for native code. The numbers are those of ``linux/landlock.h``.
"""

import contextlib
import ctypes
import os
import struct
import sys
from collections.abc import Iterable

CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446
PATH_BENEATH, ASK_VERSION, NO_NEW_PRIVILEGES = 1, 1, 38
WRITE_FILE, TRUNCATE = 1 << 1, 1 << 14
CHANGE_FOLDER = sum(1 << bit for bit in range(4, 14))
"""The Landlock rights to remove, create and move the entries of a folder."""


def landlock_version() -> int:
    """Return the version of this system's Landlock; 0 if it has none that lets files be moved between folders."""
    found = _syscall(CREATE_RULESET, None, 0, ASK_VERSION) if sys.platform == "linux" else 0
    return found if found >= 2 else 0


def allow_only(places: Iterable[str]) -> None:
    """From now on, this thread and its descendants can change only these files and folders, as far as they exist."""
    if sys.platform == "linux" and (found := landlock_version()):
        of_files = WRITE_FILE | (TRUNCATE if found >= 3 else 0)
        rules = _checked(_syscall(CREATE_RULESET, struct.pack("=Q", of_files | CHANGE_FOLDER), 8, 0))
        for place in places:
            with contextlib.suppress(OSError):
                descriptor = os.open(place, os.O_PATH)
                rights = of_files | (CHANGE_FOLDER if os.path.isdir(place) else 0)
                _syscall(
                    ADD_RULE, rules, PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0
                )  # a pipe needs no rule
                os.close(descriptor)
        ctypes.CDLL(None).prctl(NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _checked(_syscall(RESTRICT_SELF, rules, 0))
        os.close(rules)


def _syscall(*arguments: int | bytes | None) -> int:
    words = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    return int(ctypes.CDLL(None, use_errno=True).syscall(*words))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result
