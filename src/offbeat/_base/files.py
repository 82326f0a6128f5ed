"""Writes files atomically, so that a crash or a power cut leaves either the old file or the whole new one.

It also creates files that other users cannot read, and on Windows waits for files that another program has open.
"""

import os
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

PATIENCE = 10.0
"""Seconds to wait for a file that another program has open. Windows neither replaces nor deletes such a file, and virus
scanners and indexers open each new one."""
BRIEF_PATIENCE = 1.0
"""The same for a file that need not be durable, such as a status."""
IN_USE = (5, 32, 33, 1224)
"""The errors of Windows for it: access is denied, sharing or a lock is violated, or a part is mapped."""


@contextmanager
def whole_file(path: Path, durable: bool = True, private: bool = False) -> Iterator[BinaryIO]:
    """Open a temporary file for writing, and rename it to ``path`` at the end of the ``with`` block.

    After an error nothing is left of the new file, and an earlier file at ``path`` is unchanged.

    Args:
        path: The final name of the file.
        durable: Whether to wait until the file is on the disk, so that it survives a power cut.
        private: Whether to keep other users from reading it.
    """
    part = path.with_name(f"{path.name}.part")
    try:
        remove(part)  # an earlier one would keep its permissions
        with open(part, "xb", opener=create_private if private else None) as file:
            yield file
            if durable:
                file.flush()
                flush_to_disk(file.fileno())
        replace(part, path, PATIENCE if durable else BRIEF_PATIENCE)
    except BaseException:
        with suppress(OSError):
            part.unlink()
        raise
    if durable:
        sync(path.parent)  # the new name is in the folder


def replace_text(path: Path, text: str, private: bool = False) -> None:
    """Write a `whole_file` of text, without waiting for the disk."""
    with whole_file(path, durable=False, private=private) as file:
        file.write(text.encode())


def state_folder() -> Path:
    """Where offbeat keeps what belongs to this user, and to no single run. Raises ``RuntimeError`` without a home."""
    state = os.environ.get("LOCALAPPDATA" if sys.platform == "win32" else "XDG_STATE_HOME")
    return Path(state or Path.home() / ".local" / "state", "offbeat")


def private_temporary_folder(purpose: str) -> Path:
    """A folder among the temporary files that only this user can use. Raises ``OSError`` if someone else has made it."""
    user = "own" if sys.platform == "win32" else os.geteuid()  # Windows has temporary files for each user
    (folder := Path(tempfile.gettempdir(), f"offbeat-{purpose}-{user}")).mkdir(0o700, exist_ok=True)
    found = folder.lstat()
    if sys.platform != "win32" and (found.st_uid != user or found.st_mode & 0o077 or not stat.S_ISDIR(found.st_mode)):
        raise PermissionError(f"{folder} is not private")
    return folder


def append_privately(path: Path, buffering: int = -1) -> BinaryIO:
    """Open a file to append to. If it is new, other users cannot read it."""
    with suppress(FileExistsError):
        os.close(create_private(os.fspath(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    return open(path, "ab", buffering)


def replace(source: Path, target: Path, patience: float = PATIENCE) -> None:
    """As ``os.replace``, but waits ``patience`` seconds for another program that has one of the files open."""
    _patiently(partial(os.replace, source, target), target, patience)


def remove(path: Path) -> None:
    """Delete a file if it exists. Waits as `replace` does."""
    _patiently(partial(path.unlink, missing_ok=True), path, PATIENCE)


def sync(path: Path) -> None:
    """Make a file, or the names in a folder, survive a power cut. Raises ``OSError``."""
    is_windows = sys.platform == "win32"
    if is_windows and path.is_dir():  # it cannot be opened, and NTFS keeps a journal of names
        return
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        flush_to_disk(descriptor)
    finally:
        os.close(descriptor)


def flush_to_disk(descriptor: int) -> None:
    """As ``os.fsync``, which on macOS leaves the data in the drive's cache. Raises ``OSError``."""
    if sys.platform == "darwin":
        import fcntl

        with suppress(OSError):  # some file systems do not know it, such as those of other machines
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    os.fsync(descriptor)


def _patiently(change: Callable[[], None], path: Path, patience: float) -> None:
    until, pause = time.perf_counter() + patience, 0.005
    while True:
        try:
            return change()
        except OSError as error:
            if getattr(error, "winerror", None) not in IN_USE:
                raise
            if time.perf_counter() >= until:
                why = f"{path} is read-only, or another program has had it open for {patience:g} s; close that program"
                raise PermissionError(error.errno, why) from None
        time.sleep(pause)
        pause = min(2 * pause, 0.2)


def create_private(name: str, flags: int) -> int:
    """An ``opener`` for a new file that other users cannot read."""
    if sys.platform == "win32":
        from . import windows

        return windows.create_private(os.fspath(name))
    return os.open(name, flags, 0o600)
