"""Defines `Overlay`, which gives a process private versions of the files that it changes."""

import contextlib
import errno
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

CACHES = (
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TORCH_HOME",
    "OFFBEAT_DATA",
    "OFFBEAT_ORDERS",
)
"""The variables that name folders in which all processes are meant to share their downloads and results."""
MOST_NOTED = 10_000
"""The most paths in `Overlay.inputs` and in `Overlay.outputs`."""
ORPHAN_AGE = 600.0
"""Seconds after which a process's own version of a file is deleted if the folder of that file is gone."""


def located(path: str) -> str:
    """The one spelling of ``path`` that an overlay knows. A link at its end is not followed."""
    folder, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(folder), name)


def shared_places() -> list[str]:
    """The beginnings of the paths of caches, devices and installed packages."""
    home, temporary = os.path.expanduser("~"), os.path.realpath(tempfile.gettempdir())
    folders = [os.environ.get(name, "") for name in CACHES] + ["/dev", "/proc", "/sys", os.path.join(sys.prefix, "lib")]
    folders += [os.path.join(home, *each.split("/")) for each in (".cache", ".config", ".triton", "Library/Caches")]
    places = [os.path.join(os.path.realpath(folder), "") for folder in folders if folder]
    places += [os.path.join(temporary, name) for name in ("torchinductor_", "offbeat-kernels-")]
    return [place for place in places if not os.path.join(os.getcwd(), "").startswith(place)]


class Overlay:
    """Maps each path to the file that a process uses: its own version if it has changed it, else the real one.

    The process changes no real file, except locks, temporary files and files in `shared` places. A subclass may allow
    more by overriding `_permit`. Folders are always the real ones.

    All paths that the methods take must be normalised by `located`. The methods call the file system directly, so the
    caller must make sure that those calls are not redirected to the overlay again.

    Args:
        folder: Where the process's own versions are kept, under their full paths.
        shared: The prefixes of paths that are never redirected. The default is `shared_places`.
    """

    def __init__(self, folder: Path, shared: list[str] | None = None) -> None:
        self.folder = folder
        self.shared = shared_places() if shared is None else shared
        """The beginnings of paths that are used as they are."""
        self.temporary: set[str] = set()
        """The files and folders that the process has made for itself alone. They are used as they are too."""
        self.inputs: set[str] = set()
        """The absolute paths that the process has opened to read."""
        self.outputs: set[str] = set()
        """Those that it has opened to write."""
        self._versions: dict[str, str] = {}  # one that does not exist stands for a deleted file
        self._names: set[str] = set()  # the last parts of all paths that `visible` may change
        self._tidied = time.time()
        self._sharing = 0  # open blocks of `in_place`

    @contextlib.contextmanager
    def in_place(self) -> Iterator[None]:
        """A block in which the process changes the real files, as when it prepares data for others."""
        self._sharing += 1
        try:
            yield
        finally:
            self._sharing -= 1

    def locate(self, text: str, follows: bool = False) -> str:
        """The `located` path. An overlay that has links of its own ``follows`` one at its end, if it is asked to."""
        return located(text)

    def may_change(self, path: str) -> bool:
        """False if `visible` is sure to return ``path``, which need not be `located`. It is fast."""
        return os.path.basename(path) in self._names

    def visible(self, path: str) -> str:
        """The file that the process gets if it reads ``path``."""
        return self._versions.get(path, path)

    def versions_in(self, folder: str) -> dict[str, str]:
        """The process's versions of the entries of a ``folder``, by name."""
        own = list(self._versions.items())
        return {os.path.basename(path): version for path, version in own if os.path.dirname(path) == folder}

    @property
    def has_versions(self) -> bool:
        return bool(self._versions)

    @contextlib.contextmanager
    def writing(self, path: str, mode: str) -> Iterator[str]:
        """Yields the file to open in place of ``path``. ``mode`` is the first letter of that of ``open``: r is for r+."""
        if self._sharing:
            self._versions.pop(path, None)
        if path not in self._versions:
            is_special = os.path.exists(path) and not os.path.isfile(path) and not os.path.islink(path)
            is_refused = os.path.lexists(path) if mode == "x" else mode == "r" and not os.path.exists(path)
            if self._is_shared(path) or is_special or is_refused or not os.path.isdir(os.path.dirname(path)):
                yield path
                return
            with self._permit(path, mode) as is_permitted:
                if is_permitted:
                    yield path
                    return
            if path not in self._versions:
                version = self._add_version(path)
                if mode in "ar":
                    with contextlib.suppress(FileNotFoundError):
                        shutil.copyfile(path, version)
        os.makedirs(os.path.dirname(self._versions[path]), exist_ok=True)
        yield self._versions[path]

    def try_release(self, path: str) -> bool:
        """Prepare for the deletion of ``path``. Returns whether the process may delete the real file or folder."""
        is_own = path not in self._versions and self._is_shared(path)
        self.temporary.discard(path)
        return is_own

    def remove(self, path: str) -> None:
        """As ``os.remove``."""
        if os.path.isdir(path) and not os.path.islink(path):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        with self._taking(path) as (source, is_own):
            if is_own:
                os.remove(source)
            else:
                os.lstat(source)

    def rename(self, source: str, target: str, really: Callable[[], None]) -> None:
        """As ``os.replace``. ``really`` renames the real file, exactly as the process has asked."""
        if self._is_shared(source) and self._is_shared(target) and self._versions.keys().isdisjoint((source, target)):
            really()
        elif source != target:
            self._move(source, target)

    def _move(self, source: str, target: str) -> None:
        """A folder is moved file by file, since other processes may have files in it too."""
        if os.path.isdir(source) and not os.path.islink(source):
            self._versions.pop(target, None)
            os.makedirs(target, exist_ok=True)
            for name in self.entries(source):
                self._move(os.path.join(source, name), os.path.join(target, name))
            self.remove_folder(source)
            return
        with self._taking(source) as (old, is_own):
            os.lstat(old)
            with self.writing(target, "w") as new:
                if is_own:
                    move(old, new)
                else:
                    shutil.copyfile(old, new, follow_symlinks=False)

    def entries(self, folder: str) -> list[str]:
        """As ``os.listdir``."""
        own = self.versions_in(folder)
        return [
            name for name in dict.fromkeys([*os.listdir(folder), *own]) if name not in own or os.path.lexists(own[name])
        ]

    def remove_folder(self, path: str) -> None:
        """As ``os.rmdir``. The folder stays for other processes if it has files of theirs."""
        if self.entries(path) or not os.listdir(path):
            os.rmdir(path)
        else:
            self._add_version(path)

    def remove_tree(self, path: str) -> None:
        """As ``shutil.rmtree``."""
        for entry in [os.path.join(path, name) for name in self.entries(path)]:
            with contextlib.suppress(FileNotFoundError):  # another process is deleting it too
                (self.remove_tree if os.path.isdir(entry) and not os.path.islink(entry) else self.remove)(entry)
        with contextlib.suppress(OSError):  # or it is writing there
            self.remove_folder(path)

    def restore_folder(self, path: str) -> bool:
        """Show a folder again that `remove_folder` has only hidden. Returns whether there is one."""
        return os.path.isdir(path) and self._versions.pop(path, None) is not None

    @contextlib.contextmanager
    def _permit(self, path: str, mode: str) -> Iterator[bool]:
        """Yields whether the real file may be changed, which then happens inside the block. The mode d deletes it."""
        yield False

    @contextlib.contextmanager
    def _taking(self, path: str) -> Iterator[tuple[str, bool]]:
        """A block after which the process no longer sees ``path``. Yields the file, and whether the block may remove it."""
        if path not in self._versions:
            with contextlib.nullcontext(True) if self._is_shared(path) else self._permit(path, "d") as is_permitted:
                if is_permitted:
                    yield path, True
                    self.temporary.discard(path)
                    return
        if path in self._versions:
            yield self._versions[path], True
        else:
            yield path, False
            self._add_version(path)

    def _is_shared(self, path: str) -> bool:
        if self._sharing or path.endswith(".lock") or path.startswith(tuple(self.shared)):
            return True
        return not self.temporary.isdisjoint(map(str, (Path(path), *Path(path).parents)))

    def _version_of(self, path: str) -> str:
        drive, rest = os.path.splitdrive(path)
        return os.path.join(self.folder, drive.strip("\\/:?"), rest.lstrip("\\/"))

    def _add_version(self, path: str) -> str:
        """Let the process see its own version of ``path``, which does not exist yet."""
        self._drop_orphans()
        self._versions[path] = version = self._version_of(path)
        self._names.add(os.path.basename(path))
        if os.path.isdir(version):
            shutil.rmtree(version)
        elif os.path.lexists(version):  # of an earlier process
            os.remove(version)
        os.makedirs(os.path.dirname(version), exist_ok=True)
        return version

    def _drop_orphans(self) -> None:
        """Another process deletes its old checkpoints, and this one's versions of them would fill the disk."""
        if time.time() < self._tidied + ORPHAN_AGE:
            return
        self._tidied = time.time()
        for path, version in list(self._versions.items()):
            if not os.path.isdir(os.path.dirname(path)):
                with contextlib.suppress(OSError):
                    if time.time() - os.lstat(version).st_mtime > ORPHAN_AGE:
                        os.remove(self._versions.pop(path))


def move(source: str, target: str) -> None:
    """As ``os.replace``, also from one disk to another."""
    try:
        os.replace(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        shutil.copy2(source, target, follow_symlinks=False)
        os.remove(source)
