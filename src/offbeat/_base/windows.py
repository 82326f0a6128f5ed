"""What offbeat needs from the Windows API: job objects, pipes that do not block, and private files.

This module can be imported only on Windows.
"""

import sys

assert sys.platform == "win32"

import contextlib
import msvcrt
import os
import secrets
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

import psutil
import pywintypes
import win32api
import win32con
import win32file
import win32job
import win32pipe
import win32security

OWNER_ONLY = "D:P(A;;FA;;;OW)(A;;FA;;;SY)(A;;FA;;;BA)"
"""An access list that inherits nothing, and admits the owner, the system and administrators, as mode 600 does."""


class JobObject:
    """A process and its descendants. Windows kills them when the last handle of their job object is closed."""

    def __init__(self) -> None:
        self.name = f"offbeat-{secrets.token_hex(16)}"
        self._handle = win32job.CreateJobObject(None, self.name)
        limits = win32job.QueryInformationJobObject(self._handle, win32job.JobObjectExtendedLimitInformation)
        limits["BasicLimitInformation"]["LimitFlags"] |= win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
        win32job.SetInformationJobObject(self._handle, win32job.JobObjectExtendedLimitInformation, limits)

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        shares_terminal: bool,
        **streams: Any,
    ) -> subprocess.Popen[bytes]:
        """Start the first process.

        Unless it ``shares_terminal``, it has a hidden console of its own, so that neither Ctrl-C nor closing the window
        ends it before it has saved its work. It then writes UTF-8, as on other systems.
        """
        process = subprocess.Popen(
            command,
            env=environment if shares_terminal else {**environment, "PYTHONIOENCODING": "utf-8:backslashreplace"},
            # suspended, because the python.exe of a virtual environment starts another process at once
            creationflags=win32con.CREATE_SUSPENDED | (0 if shares_terminal else subprocess.CREATE_NO_WINDOW),
            **streams,
        )
        try:
            rights = win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE
            win32job.AssignProcessToJobObject(self._handle, win32api.OpenProcess(rights, False, process.pid))
            psutil.Process(process.pid).resume()
        except BaseException:
            process.kill()
            raise
        return process

    def reap(self, process: subprocess.Popen[bytes]) -> int | None:
        """The status of the first process if it has ended. The others are killed then."""
        if (status := process.poll()) is not None:
            self.kill(1)
        return status

    def kill(self, status: int) -> None:
        win32job.TerminateJobObject(self._handle, status)


def keep_job_open(name: str) -> None:
    """Hold the `JobObject` of this process until it ends, so that it can stop cleanly after its parent has ended."""
    with contextlib.suppress(pywintypes.error):  # it has none
        win32job.OpenJobObject(win32job.JOB_OBJECT_QUERY, False, name).Detach()


def read_pipe(descriptor: int, most: int) -> bytes | None:
    """At most ``most`` bytes from a pipe, without waiting: None if nothing has arrived, and no bytes at its end."""
    try:
        _, count, _ = win32pipe.PeekNamedPipe(msvcrt.get_osfhandle(descriptor), 0)
    except pywintypes.error:  # all writers have closed it
        return b""
    return os.read(descriptor, min(count, most)) if count else None


def create_private(path: str) -> int:
    """Create a file that other users cannot open. Returns a descriptor to read and write it. Raises ``OSError``."""
    security = pywintypes.SECURITY_ATTRIBUTES()
    security.bInheritHandle = False
    security.SECURITY_DESCRIPTOR = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
        OWNER_ONLY, win32security.SDDL_REVISION_1
    )
    access = win32con.GENERIC_READ | win32con.GENERIC_WRITE
    sharing = win32con.FILE_SHARE_READ | win32con.FILE_SHARE_WRITE  # as with `open`; the access list keeps it private
    try:
        handle = win32file.CreateFile(path, access, sharing, security, win32con.CREATE_NEW, 0, None)
    except pywintypes.error as error:
        raise OSError(0, error.strerror, path, error.winerror) from None
    return msvcrt.open_osfhandle(handle.Detach(), os.O_NOINHERIT)


def open_movable(path: str, flags: int) -> int:
    """An ``opener`` for a file that another process may rename while it is open, as it may on other systems."""
    access = win32con.GENERIC_WRITE | (win32con.GENERIC_READ if flags & os.O_RDWR else 0)
    sharing = win32con.FILE_SHARE_READ | win32con.FILE_SHARE_WRITE | win32con.FILE_SHARE_DELETE
    creation = {
        os.O_CREAT | os.O_EXCL: win32con.CREATE_NEW,
        os.O_CREAT | os.O_TRUNC: win32con.CREATE_ALWAYS,
        os.O_CREAT: win32con.OPEN_ALWAYS,
    }.get(flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC), win32con.OPEN_EXISTING)
    try:
        handle = win32file.CreateFile(os.fsdecode(path), access, sharing, None, creation, 0, None)
    except pywintypes.error as error:
        raise OSError(0, error.strerror, path, error.winerror) from None
    return msvcrt.open_osfhandle(handle.Detach(), os.O_NOINHERIT | flags & os.O_APPEND)
