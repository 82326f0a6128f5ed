"""Keeps a machine from falling asleep while nobody uses it. Its screen may still turn off, and its lid still works."""

import contextlib
import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from .wsl import is_wsl

ES_CONTINUOUS, ES_SYSTEM_REQUIRED = 0x8000_0000, 1
"""Flags of Windows: the state lasts until it is set again, and the system must not sleep."""
SYSTEMD = Path("/run/systemd/system")
"""Exists if systemd has started this machine."""
INHIBIT = (
    'for what in idle:sleep idle; do systemd-inhibit --what=$what --who=offbeat --why="It trains" cat && break; done'
)
"""Holds the lock until its input ends. A remote session may be denied the first kind."""
GNOME = ["gnome-session-inhibit", "--inhibit", "suspend", "--app-id", "offbeat", "--reason", "It trains", "cat"]
"""Older versions of logind ignore their lock if the desktop of the same user asks for the suspend."""


@contextlib.contextmanager
def kept_awake() -> Iterator[None]:
    """Inside of ``with``, or until this process ends, the machine stays awake, if its system has a way to ask for that."""
    if sys.platform == "win32":
        set_state = ctypes.windll.kernel32.SetThreadExecutionState
        set_state(ctypes.c_uint32(ES_CONTINUOUS | ES_SYSTEM_REQUIRED))
        try:
            yield
        finally:
            set_state(ctypes.c_uint32(ES_CONTINUOUS))
    else:
        with _holding(_command()), _holding(GNOME if shutil.which(GNOME[0]) else []):
            yield


def may_fall_asleep() -> str:
    """A warning if `kept_awake` cannot keep this machine awake; else empty."""
    if is_wsl():
        return "in WSL, offbeat cannot keep Windows awake: for a long run, set Sleep to Never in its power settings"
    return ""


def _command() -> list[str]:
    """A program that keeps the machine awake until its input ends; none on a machine that is not known to sleep."""
    if sys.platform == "darwin":
        return ["caffeinate", "-i", "cat"]
    return ["/bin/sh", "-c", INHIBIT] if SYSTEMD.is_dir() else []


@contextlib.contextmanager
def _holding(command: list[str]) -> Iterator[None]:
    holder = None
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OFFBEAT_")}
    with contextlib.suppress(OSError):
        if command:  # in a session of its own, where it gets no Ctrl-C and cannot ask for a password
            streams = subprocess.PIPE, subprocess.DEVNULL, subprocess.DEVNULL
            holder = subprocess.Popen(command, -1, None, *streams, env=environment, start_new_session=True)
    try:
        yield
    finally:
        if holder is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                holder.communicate(timeout=1.0)
