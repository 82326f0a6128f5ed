"""Redirects the file functions of a simulated run.

A simulated run needs more of them than a real worker: its overlay has folders and links of its own, and no write may
reach the user's files.
"""

import contextlib
import os
import shutil
import sys
import weakref
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any
from urllib.parse import parse_qs, urlsplit

from ... import patches
from ..calls import Call, OverlayEntries, OverlayEntry, RedirectedCalls, argument, text_of
from .view import LARGE, Fact, RunOverlay

ARCHIVES = ".gz", ".tgz", ".tar", ".zip", ".bz2", ".xz", ".zst"
WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""The flags of ``os.open`` that may change a file."""


class RunCalls(RedirectedCalls):
    """Redirects the file functions of this process through a `RunOverlay`, and notes which files the run reads."""

    overlay: RunOverlay

    def __init__(self, overlay: RunOverlay) -> None:
        self._archives = weakref.WeakSet[IO[Any]]()  # that the run has downloaded and opened
        super().__init__(overlay)

    def _patches(self) -> tuple[patches.Patch, ...]:
        return *patches.FILES, *patches.RUN_FILES, *(patches.RUN_FILES_ON_WINDOWS if sys.platform == "win32" else ())

    def _handler_table(self) -> dict[str, Call]:
        handlers: dict[str, Call] = {
            **super()._handler_table(),
            **dict.fromkeys(("stat", "access", "exists", "isfile", "isdir"), partial(self._test, True)),
            **dict.fromkeys(("chdir", "statvfs", "getxattr", "listxattr"), partial(self._test, True)),
            **dict.fromkeys(("lstat", "readlink", "islink", "lexists"), partial(self._test, False)),
            **dict.fromkeys(("chmod", "utime", "chown", "chflags", "setxattr", "removexattr"), self._set_attribute),
            **dict.fromkeys(("load", "safe_open"), self._load),
            **dict.fromkeys(("from_file", "memory_map", "OSFile"), self._map),
            "read_table": self._read,
            "write_table": partial(self._write, 1, "w"),
            "mkfifo": partial(self._write, 0, "x"),
            "makedirs": self._make_folders,
            "link": self._link,
            "symlink": self._symlink,
            "connect": self._connect,
            "xet_get": self._download,
        }
        return {name: partial(_by_path, int(name == "symlink"), handle) for name, handle in handlers.items()}

    # reading

    def _visible(self, path: Any, fact: Fact = Fact.READ, follows: bool = True) -> Any:
        if not (text := text_of(path)) or "\0" in text:
            return path
        seen = self.overlay.visible(real := self.overlay.locate(text, follows))
        self.overlay.note(fact, real, seen)
        return self._spelled(path, seen)

    def _spelled(self, path: Any, seen: str) -> Any:
        """``path`` itself if it is sure to lead to the file ``seen``, so that errors and ``file.name`` have its spelling."""
        text = os.fsdecode(path)
        if seen == (text if os.path.isabs(text) else os.path.join(os.getcwd(), text)):
            return path
        return os.fsencode(seen) if isinstance(path, bytes) else seen

    def _test(self, follows: bool, original: Call, *args: Any, **options: Any) -> Any:
        path, call = argument(0, original, args, options)
        try:
            seen = self._visible(path, Fact.TESTED, follows and options.get("follow_symlinks", True))
        except OSError:  # a loop of links, which the call reports in its own way
            seen = path
        return call(seen)

    def _load(self, original: Call, *args: Any, **options: Any) -> Any:
        path, call = argument(0, original, args, options)
        if (text := text_of(path)) and not self.overlay.has_begun:
            self.overlay.note(Fact.LOADED, real := self.overlay.locate(text, True), self.overlay.visible(real))
        return call(self._visible(path))

    def _map(self, original: Call, *args: Any, **options: Any) -> Any:
        """For a function of native code whose second argument may allow writing."""
        second = args[1] if len(args) > 1 else options.get("shared", options.get("mode"))
        if not second or second in ("r", "rb"):
            return self._read(original, *args, **options)
        return self._write(0, "w" if second in ("w", "wb") else "c", original, *args, **options)

    def _list(self, original: Call, path: Any = None) -> Any:
        """Python lists the folders of its modules, whatever else they hold, so that does not count as reading."""
        if not (text := "." if path is None else text_of(path)):
            return original(path)
        folder = self.overlay.locate(text, True)
        if text not in (*sys.path, os.curdir) or path is None:
            self.overlay.note(Fact.LISTED, folder, self.overlay.visible(folder))
        return [os.fsencode(name) if isinstance(path, bytes) else name for name in self.overlay.entries(folder)]

    def _scan(self, original: Call, path: Any = None) -> Any:
        if not (text := "." if path is None else text_of(path)):
            return original(path)
        folder = self.overlay.locate(text, True)
        self.overlay.note(Fact.LISTED, folder, self.overlay.visible(folder))
        if self.overlay.is_untouched(folder) and os.path.realpath(text) == folder:
            return original(path)
        spelled: Any = os.fsencode if isinstance(path, bytes) else str
        return OverlayEntries([OverlayEntry(spelled(text), spelled(name)) for name in self.overlay.entries(folder)])

    # changing

    @contextlib.contextmanager
    def _writing(self, path: Any, mode: str) -> Iterator[Any]:
        if not (text := text_of(path)):
            yield path
            return
        with self.overlay.writing(real := self.overlay.locate(text, mode != "x"), mode) as target:
            if any(not archive.closed for archive in self._archives):
                self.overlay.journal.add_once(Fact.UNPACKED, real)
            yield self._spelled(path, target)

    def _open(self, original: Call, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        opened = super()._open(original, file, mode, *args, **options)
        is_archive = self.overlay.fetched and mode == "rb" and (text_of(file) or "").endswith(ARCHIVES)
        if is_archive and os.fstat(opened.fileno()).st_size in self.overlay.fetched:
            self._archives.add(opened)
        return opened

    def _open_descriptor(self, original: Call, path: Any, flags: int, *args: Any, **options: Any) -> Any:
        if not flags & WRITES:
            return original(self._visible(path), flags, *args, **options)
        if flags & os.O_CREAT:
            mode = "x" if flags & os.O_EXCL else "w" if flags & os.O_TRUNC else "a" if flags & os.O_APPEND else "c"
        else:
            mode = "r"
        with self._writing(path, mode) as target:
            return original(target, flags, *args, **options)

    def _set_attribute(self, original: Call, *args: Any, **options: Any) -> None:
        """The times and permissions of the user's files stay as they are."""
        path, call = argument(0, original, args, options)
        seen = self._visible(path, Fact.TESTED, options.get("follow_symlinks", True))
        text = text_of(seen)
        if text is None or not os.path.lexists(text) or self.overlay.is_writable(os.path.abspath(text)):
            call(seen)

    def _make_folder(self, original: Call, path: Any, mode: int = 0o777, **options: Any) -> None:
        if text := text_of(path):
            self.overlay.make_folder(self.overlay.locate(text), mode)
        else:
            original(path, mode, **options)

    def _make_folders(self, original: Call, name: Any, mode: int = 0o777, exist_ok: bool = False) -> None:
        """The original would test which folders exist, and so seem to look for earlier results."""
        if not (text := text_of(name)):
            original(name, mode, exist_ok)
            return
        path = Path(self.overlay.locate(text, True))
        for folder in [*reversed(path.parents), path]:
            if not os.path.isdir(self.overlay.visible(str(folder))) or (folder == path and not exist_ok):
                try:
                    self.overlay.make_folder(str(folder), mode if folder == path else 0o777)
                except FileExistsError:  # another process may have been faster
                    if folder == path and not (exist_ok and os.path.isdir(self.overlay.visible(str(path)))):
                        raise

    def _make_temporary_folder(self, original: Call, *args: Any, **options: Any) -> Any:
        return self.redirecting(original)(*args, **options)

    def _link(self, original: Call, src: Any, dst: Any, **options: Any) -> None:
        """A second name for a file of the user's would let the run change it."""
        source = self._visible(src)
        with self._writing(dst, "x") as target:
            if os.path.lexists(target) or self.overlay.is_writable(os.path.realpath(os.fsdecode(source))):
                original(source, target, **options)
            else:
                shutil.copy2(source, target)

    def _symlink(self, original: Call, *args: Any, **options: Any) -> None:
        self._write(1, "x", original, *args, **options)
        self.overlay.journal.add(Fact.RELINKED, "")

    def _download(self, original: Call, *, incomplete_path: Path, **options: Any) -> Any:
        with self._writing(incomplete_path, "c") as target:
            return original(incomplete_path=Path(target), **options)

    def _connect(self, original: Call, database: Any, *args: Any, **options: Any) -> Any:
        """SQLite opens every database for writing. A large one of the user's is data, so the run may only read it."""
        text, query = text_of(database) or "", ""
        if options.get("uri") and text.startswith("file:"):
            from urllib.request import url2pathname

            text, query = url2pathname(text.partition("?")[0], require_scheme=True), urlsplit(text).query
        mode = parse_qs(query).get("mode", [""])[0]
        if text in ("", ":memory:") or mode == "memory":
            return original(database, *args, **options)
        seen = os.path.abspath(self._visible(text))
        if os.path.isfile(seen) and not self.overlay.is_writable(seen) and os.path.getsize(seen) > LARGE:
            query = "mode=ro&immutable=1"
        else:
            if os.path.exists(f"{seen}-wal"):  # it has the last changes
                self._write(0, "c", str, f"{text}-wal")
            seen = os.path.abspath(self._write(0, "c", str, text))
        return original(f"{Path(seen).as_uri()}?{query}", *args, **options | {"uri": True})


def _by_path(index: int, handle: Call, original: Call, *args: Any, **options: Any) -> Any:
    """Call ``handle`` with whole paths in place of those that are relative to the descriptor of a folder."""
    for name, position in (("dir_fd", index), ("src_dir_fd", 0), ("dst_dir_fd", 1)) if options else ():
        if options.get(name) is not None and position < len(args):
            path = os.path.join(_folder_of(options.pop(name)), os.fsdecode(args[position]))
            args = *args[:position], path, *args[position + 1 :]
    return handle(original, *args, **options)


def _folder_of(descriptor: int) -> str:
    if sys.platform == "darwin":
        import fcntl

        return os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0"))
    return os.readlink(f"/proc/self/fd/{descriptor}")
