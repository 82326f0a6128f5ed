"""Redirects the file functions of a process, such as ``open`` and ``torch.save``, through an `Overlay`.

An audit hook could only refuse a call, and does not see native code. So the functions themselves are replaced, as the
table in `patches` lists them. Each replacement calls its original with the path that the overlay chooses.
"""

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial, update_wrapper
from types import FunctionType, MethodDescriptorType, MethodType
from typing import Any, Self

from wrapt import register_post_import_hook

from .. import patches
from .layer import MOST_NOTED, Overlay, located

Call = Callable[..., Any]
CAPABILITIES = os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks
"""The sets in which ``shutil`` looks the functions of ``os`` up."""


class _CallState(threading.local):
    """Records for each thread whether it is inside a replaced function, whose own calls are not redirected."""

    is_inside = False  # of a replacement, whose own calls go to the real files


_thread = _CallState()


def is_redirecting() -> bool:
    """Whether this thread is inside a replacement, whose paths the overlay has chosen."""
    return _thread.is_inside


@contextlib.contextmanager
def unredirected(is_inside: bool = True) -> Iterator[None]:
    """A block whose calls go to the real files, as those inside a replacement do."""
    before, _thread.is_inside = _thread.is_inside, is_inside
    try:
        yield
    finally:
        _thread.is_inside = before


class _Replacement:
    """The object that takes the place of a patched function or class, and passes each call to a handler.

    If the original is a built-in function, then like that it does not become a method when a class has it.
    """

    def __init__(self, original: Call, handle: Call, module: str) -> None:
        update_wrapper(self, original, updated=())
        self.__module__, self._original = module, original
        self.handle: Call | None = handle
        """Gets the original and the arguments of a call. None: the replacement is undone, but a module may still have it."""

    def __call__(self, *args: Any, **options: Any) -> Any:
        if _thread.is_inside or self.handle is None:
            return self._original(*args, **options)
        _thread.is_inside = True
        try:
            return self.handle(self._original, *args, **options)
        finally:
            _thread.is_inside = False

    def __get__(self, instance: object, owner: type | None = None) -> Call:
        is_method = instance is not None and isinstance(self._original, FunctionType | MethodDescriptorType)
        return MethodType(self, instance) if is_method else self

    def __instancecheck__(self, instance: object) -> bool:
        return isinstance(self._original, type) and isinstance(instance, self._original)

    def __reduce__(self) -> str:
        return self._original.__qualname__


class RedirectedCalls:
    """Redirects the file functions of this process through ``overlay``, from its creation until `undo`.

    Libraries that the process imports later are patched when they are imported.
    """

    def __init__(self, overlay: Overlay) -> None:
        self.overlay = overlay
        self._replaced: list[patches.Replaced] = []
        self._handlers = self._handler_table()
        self._is_undone = False
        for patch in self._patches():
            register_post_import_hook(partial(self._apply, patch), patch.target.partition(":")[0])

    def _patches(self) -> tuple[patches.Patch, ...]:
        return patches.FILES

    def _handler_table(self) -> dict[str, Call]:
        """By the name of a function: what gets the original and the arguments in its place."""
        return {
            **dict.fromkeys(("open", "bltn_open", "_builtin_open"), self._open),
            **dict.fromkeys(("stat", "lstat", "access", "chmod", "utime"), self._read),
            **dict.fromkeys(("exists", "isfile", "load", "safe_open"), self._read),
            **dict.fromkeys(("save", "serialize_file"), partial(self._write, 1, "w")),
            **dict.fromkeys(("link", "symlink"), partial(self._write, 1, "x")),
            **dict.fromkeys(("remove", "unlink"), partial(self._delete, "remove")),
            **dict.fromkeys(("rename", "replace"), self._rename),
            "truncate": partial(self._write, 0, "r"),
            "os.open": self._open_descriptor,
            "rmdir": partial(self._delete, "remove_folder"),
            "rmtree": self._remove_tree,
            "CopyFile2": self._copy,
            "mkdir": self._make_folder,
            "mkdtemp": self._make_temporary_folder,
            "listdir": self._list,
            "scandir": self._scan,
        }

    @staticmethod
    def redirecting(function: Call) -> Call:
        """``function`` for a handler to call, whose own calls are to go through the overlay."""

        def call(*args: Any, **options: Any) -> Any:
            with unredirected(False):
                return function(*args, **options)

        return call

    def undo(self) -> None:
        self._is_undone = True
        for replaced in reversed(self._replaced):
            replaced.undo()
            replaced.replacement.handle = None

    def _apply(self, patch: patches.Patch, _module: object) -> None:
        def replacement(name: str, original: Call) -> Call:
            handle = self._handlers.get(f"{patch.target}.{name}") or self._handlers[name]
            new = _Replacement(original, handle, patch.target.partition(":")[0])
            for functions in CAPABILITIES:
                if original in functions:
                    functions.add(new)
            return new

        if not self._is_undone:
            self._replaced += patches.replace(patch, replacement)

    def _visible(self, path: Any) -> Any:
        """What to pass on for a ``path`` that is read."""
        text = text_of(path)
        if text is None or not self.overlay.may_change(text):
            return path
        visible = self.overlay.visible(real := located(text))
        return path if visible == real else visible

    @contextlib.contextmanager
    def _writing(self, path: Any, mode: str) -> Iterator[Any]:
        """Yields what to pass on for a ``path`` that is written."""
        if (text := text_of(path)) is None:
            yield path
            return
        _note(self.overlay.outputs, text)
        with self.overlay.writing(real := located(text), mode) as target:
            yield path if target == real else target

    def _read(self, original: Call, *args: Any, **options: Any) -> Any:
        path, call = argument(0, original, args, options)
        return call(self._visible(path) if options.get("dir_fd") is None else path)

    def _write(self, index: int, mode: str, original: Call, *args: Any, **options: Any) -> Any:
        path, call = argument(index, original, args, options)
        if options.get("dst_dir_fd") is not None or options.get("dir_fd") is not None:
            return call(path)
        with self._writing(path, mode) as target:
            return call(target)

    def _copy(self, original: Call, source: str, target: str, *args: Any, **options: Any) -> Any:
        return self._write(1, "w", original, self._visible(source), target, *args, **options)

    def _open(self, original: Call, file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        kind = next((letter for letter in "wax" if letter in mode), "r")
        if kind == "r" and "+" not in mode:
            _note(self.overlay.inputs, text_of(file))
            return original(self._visible(file), mode, *args, **options)
        if options.get("opener") is not None:  # as of ``tempfile``, which calls ``os.open``
            return original(file, mode, *args, **options | {"opener": self.redirecting(options["opener"])})
        with self._writing(file, kind) as target:
            if (
                sys.platform == "win32"
                and len(args) < 6
                and text_of(target)
                and self.overlay.may_change(text_of(target) or "")
            ):
                from .._base.windows import open_movable

                options["opener"] = open_movable
            return original(target, mode, *args, **options)

    def _open_descriptor(self, original: Call, path: Any, flags: int, *args: Any, **options: Any) -> Any:
        """Locks are made in this way, so an existing file is the real one unless the process has its own version."""
        text = text_of(path)
        if text is None or options.get("dir_fd") is not None:
            return original(path, flags, *args, **options)
        if flags & os.O_CREAT and flags & os.O_EXCL:
            descriptor = original(path, flags, *args, **options)
            self.overlay.temporary.add(located(text))
            return descriptor
        if flags & os.O_CREAT and not os.path.lexists(self._visible(path)):
            with self._writing(path, "x") as target:
                return original(target, flags, *args, **options)
        return original(self._visible(path), flags, *args, **options)

    def _delete(self, method: str, original: Call, path: Any, *args: Any, **options: Any) -> None:
        """``method`` is the overlay's."""
        if (real := self._guarded(path, options.get("dir_fd"))) is None:
            original(path, *args, **options)
        else:
            getattr(self.overlay, method)(real)

    def _rename(self, original: Call, src: Any, dst: Any, **options: Any) -> None:
        source, target = text_of(src), text_of(dst)
        if source is None or target is None or any(folder is not None for folder in options.values()):
            original(src, dst, **options)
        else:
            _note(self.overlay.outputs, target)
            self.overlay.rename(self.overlay.locate(source), self.overlay.locate(target), partial(original, src, dst))

    def _remove_tree(self, original: Call, path: Any, *args: Any, **options: Any) -> None:
        seen = self.overlay.visible(self.overlay.locate(text)) if (text := text_of(path)) else path
        if os.path.isdir(seen) and not os.path.islink(seen):
            self._delete("remove_tree", original, path, *args, **options)
        else:  # it reports the error as the caller has asked
            original(seen if os.path.lexists(path) else path, *args, **options)

    def _guarded(self, path: Any, folder: int | None) -> str | None:
        """The `located` path if the overlay decides about its removal; None if the call goes to the real file."""
        if (text := text_of(path)) is None or folder is not None:
            return None
        return None if self.overlay.try_release(real := self.overlay.locate(text)) else real

    def _make_folder(self, original: Call, path: Any, *args: Any, **options: Any) -> None:
        text = text_of(path)
        if text is None or not (self.overlay.may_change(text) and self.overlay.restore_folder(located(text))):
            original(path, *args, **options)

    def _make_temporary_folder(self, original: Call, *args: Any, **options: Any) -> Any:
        folder = original(*args, **options)
        self.overlay.temporary.add(located(os.fsdecode(folder)))
        return folder

    def _list(self, original: Call, path: Any = None) -> Any:
        text = "." if path is None else text_of(path)
        if text is None or not self.overlay.has_versions or isinstance(path, bytes):
            return original(path)
        return self.overlay.entries(os.path.realpath(text))

    def _scan(self, original: Call, path: Any = None) -> Any:
        text = "." if path is None else text_of(path)
        own = self.overlay.versions_in(os.path.realpath(text)) if text and self.overlay.has_versions else {}
        if not own or isinstance(path, bytes):
            return original(path)
        with original(path) as real:
            entries: list[Any] = [entry for entry in real if entry.name not in own]
        return OverlayEntries(
            entries + [OverlayEntry(text or "", name) for name, it in own.items() if os.path.lexists(it)]
        )


class OverlayEntry:
    """An ``os.DirEntry`` for a process's own version of a file. It has the real file's path, and looks it up when asked."""

    def __init__(self, folder: str, name: str) -> None:
        self.name, self.path = name, os.path.join(folder, name)

    def __fspath__(self) -> str:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self.path, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return os.lstat(self.path).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self.path) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self.path) and (follow_symlinks or not self.is_symlink())

    def is_symlink(self) -> bool:
        return os.path.islink(self.path)

    def is_junction(self) -> bool:
        return False


class OverlayEntries:
    """The iterator that the redirected ``os.scandir`` returns. Like the original, it is also a context manager."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    __enter__ = __iter__

    def __exit__(self, *error: object) -> None:
        pass

    close = __exit__


def text_of(path: Any) -> str | None:
    """A path as text; None for a descriptor or an open file."""
    return os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else None


def argument(index: int, original: Call, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, Call]:
    """The path among the arguments of a call, and a function that makes the call with another path."""
    if index < len(args):
        return args[index], lambda path: original(*args[:index], path, *args[index + 1 :], **options)
    name = next((name for name in ("path", "f", "filename", "dst", "source", "where") if name in options), None)
    return options.get(name or ""), lambda path: original(*args, **options | ({name: path} if name else {}))


def _note(paths: set[str], path: str | None) -> None:
    if path is not None and len(paths) < MOST_NOTED:
        with contextlib.suppress(OSError):  # the working directory is gone
            paths.add(os.path.abspath(path))
