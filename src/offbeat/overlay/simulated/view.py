"""The file system as all processes of one simulated run see it: `RunOverlay`, and the journal behind it.

A command and the processes of its run must tell each other about files. The command passes a `RunSetup` to the
processes, and they write what they do into a `Journal`. All have the same version of offbeat, and the command deletes
the journal at the end, so it is not a stored format.
"""

import contextlib
import errno
import json
import os
import shutil
import stat
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from enum import StrEnum, auto
from pathlib import Path
from typing import NamedTuple, NoReturn, Self

from ..._base.json import dumps
from ..layer import Overlay, move

VARIABLE = "OFFBEAT_RUN_FILES"
"""The environment variable with the `RunSetup`."""
FILES, ELSEWHERE = "files", "elsewhere"
"""The folders for a run's versions of what lies in the working folder, and of all else."""
NOTES = ".overlay"


class RunSetup(NamedTuple):
    """The paths that the overlay of a simulated run needs to know.

    All are absolute and have their links resolved. One that ends in a separator stands for all paths below it.
    """

    folder: str  # the run's own
    home: str  # the command's working folder
    downloads: str  # has what an earlier run has downloaded, laid out as a run's folder; empty: there is none
    shared: list[str]  # are used as they are
    caches: list[str]  # likewise, except for checkpoints
    hidden: list[str]  # the results of other runs
    channels: list[str]  # files to which the run really appends
    begun: str  # a file that exists from the first step on

    def __str__(self) -> str:
        return dumps(list(self))

    @classmethod
    def parse(cls, text: str) -> Self:
        return cls(*json.loads(text))

    @property
    def anchors(self) -> list[str]:
        """The roots of the file system, unless one is the working folder."""
        roots = [os.sep]
        if sys.platform == "win32":
            roots = os.listdrives()
        return [root for root in roots if root != self.home]

    def place(self, root: str, path: str) -> str:
        """Where the folder ``root``, which is that of the run or of the downloads, has its version of ``path``."""
        home = os.path.join(self.home, "")
        if os.path.normcase(path + os.sep).startswith(os.path.normcase(home)):
            return f"{root}{os.sep}{FILES}{os.sep}{path[len(home) :]}".rstrip(os.sep)
        drive, rest = os.path.splitdrive(path)
        return os.path.join(root, ELSEWHERE, drive.strip("\\/:?"), rest.lstrip(os.sep)).rstrip(os.sep)


class Fact(StrEnum):
    """The kind of a note in the `Journal`. A note also has a text, which is usually a path."""

    # all processes follow these
    DELETED = auto()  # the user's version is gone for the run
    RELINKED = auto()  # a link has changed, so that other paths may lead elsewhere
    READ_ALL = auto()  # so many files of this folder are read that they all count
    FETCHED = auto()  # the size of an answer to an HTTP request, before the first step
    # only the command reads these
    READ = auto()
    IMPORTED = auto()  # a module of an installed package
    LOADED = auto()  # a file of tensors, before the first step
    LISTED = auto()
    TESTED = auto()  # whether it exists
    SOUGHT = auto()  # listed, or not found, before the first step: what is there might change how a run begins
    UNPACKED = auto()  # written while a downloaded archive was open
    LATE = auto()  # written after the first step
    REFUSED = auto()  # why the run is stopped
    WITHHELD = auto()  # where something was to be published


FOLLOWED = Fact.DELETED, Fact.RELINKED, Fact.READ_ALL, Fact.FETCHED


class Journal:
    """The append-only notes of a simulated run, in its ``folder``. Any thread of its processes may add to them."""

    def __init__(self, folder: str) -> None:
        self.folder = os.path.join(folder, NOTES)
        self._common, self._position = os.path.join(self.folder, "notes"), 0
        self._noted = set[tuple[Fact, str]]()

    def add(self, fact: Fact, text: str) -> None:
        name = self._common if fact in FOLLOWED else f"{self._common}-{os.getpid()}"
        descriptor = os.open(name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, f"{fact} {dumps(text)}\n".encode())
        finally:
            os.close(descriptor)

    def add_once(self, fact: Fact, text: str) -> bool:
        """Returns whether the note is new to this process."""
        if is_new := (fact, text) not in self._noted:
            self._noted.add((fact, text))
            self.add(fact, text)
        return is_new

    def read_new(self) -> list[tuple[Fact, str]]:
        """The `FOLLOWED` notes since the last call. If there are none, this costs one system call."""
        if os.stat(self._common).st_size == (start := self._position):
            return []
        with open(self._common, "rb") as file:
            file.seek(start)
            content = file.read()
        self._position = start + content.rfind(b"\n") + 1
        return _parsed(content)

    def create(self) -> None:
        """Prepare the notes of a run that is about to start."""
        os.mkdir(self.folder, 0o700)
        with open(self._common, "x", encoding="utf-8"):
            pass

    def all(self) -> defaultdict[Fact, set[str]]:
        """The notes of all processes, once these have ended."""
        facts = defaultdict[Fact, set[str]](set)
        for name in os.listdir(self.folder):
            if name.startswith("notes"):
                with open(os.path.join(self.folder, name), "rb") as file:
                    for fact, text in _parsed(file.read()):
                        facts[fact].add(text)
        return facts

    def signals_of(self, process: int) -> str:
        """The file that gets a byte for each signal that this ``process`` handles."""
        return os.path.join(self.folder, f"signals-{process}")


def _parsed(content: bytes) -> list[tuple[Fact, str]]:
    notes = []
    for line in content.split(b"\n")[:-1]:  # the last one is not complete
        with contextlib.suppress(ValueError):  # the disk was full
            fact, _, text = line.decode().partition(" ")
            notes.append((Fact(fact), json.loads(text)))
    return notes


LARGE = 1 << 28
"""The most bytes of the user's that are copied so that a run can change them."""
CHECKPOINTS = ".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".pkl", ".npz", ".tar", ".tmp"
"""The endings of files that a run keeps to itself also in a cache, once it trains."""
MANY = 32
"""After this many files of one folder, all of its files count as read, and no more are noted."""
MOST_LINKS = 40
"""In a row, as on Linux."""


class RunOverlay(Overlay):
    """The overlay of a simulated run. Unlike a plain `Overlay`, it has folders and links of its own too.

    A file or folder that the run has made is in the run's folder, and hides the user's. What the run has deleted is
    noted in the `Journal`. Nothing is kept only in memory, so every process of the run sees the changes of the others
    at once. The downloads of an earlier run form a third layer, below the user's files.

    A path into the run's own folders stands for the user's path. So the script may pass on ``file.name``, or the
    working directory after it has changed into a folder that only the run has.
    """

    def __init__(self, setup: RunSetup) -> None:
        super().__init__(Path(setup.folder), setup.shared)
        self.setup, self.journal = setup, Journal(setup.folder)
        self.fetched = set[int]()
        """The sizes of what the run has downloaded."""
        self._shared, self._caches = _prefixes(setup.shared), _prefixes(setup.caches)
        self._hidden = _prefixes(setup.hidden)
        roots = [root for root in (setup.folder, setup.downloads) if root]
        self._roots = {os.path.join(root, FILES): setup.home for root in roots}
        self._roots |= {setup.place(root, anchor): anchor for root in roots for anchor in setup.anchors}
        self._folders: dict[str, str] = {}  # as the script has spelled them, and located
        self._reads, self._read_all = Counter[str](), set[str]()
        self._has_begun = False

    @property
    def has_begun(self) -> bool:
        """Whether the script has taken a step."""
        self._has_begun = self._has_begun or os.path.exists(self.setup.begun)
        return self._has_begun

    def refuse(self, reason: str) -> NoReturn:
        """End the run. The command gives the ``reason``, and no score, even if the script goes on."""
        self.journal.add_once(Fact.REFUSED, reason)
        raise SystemExit(2)

    def shown(self, path: str) -> str:
        """A ``path`` for a message."""
        return path.removeprefix(os.path.join(self.setup.home, ""))

    # paths

    def locate(self, text: str, follows: bool = False) -> str:
        self._follow_journal()
        if sys.platform == "win32":  # where ``..`` drops a part of the text, which must then be the user's path
            text = os.path.abspath(text if os.path.isabs(text) else os.path.join(self._folder(os.getcwd(), 0), text))
        folder, name = os.path.split(text if os.path.isabs(text) else os.path.join(os.getcwd(), text))
        return self._entry(self._folder(folder, 0), name, follows, 0)

    def _folder(self, text: str, links: int) -> str:
        if (found := self._folders.get(text)) is None:
            parent, name = os.path.split(text)
            found = text if parent == text else self._entry(self._folder(parent, links), name, True, links)
            if sys.platform == "win32" and os.path.lexists(found):  # for junctions and short names
                found = os.path.realpath(found)
            self._folders[text] = found
        return found

    def _entry(self, folder: str, name: str, follows: bool, links: int) -> str:
        """The path of ``name`` in a located ``folder``, which was reached by so many ``links``."""
        if name in ("", os.curdir, os.pardir):
            return os.path.dirname(folder) if name == os.pardir else folder
        if (path := os.path.join(folder, name)) in self._roots:
            return self._roots[path]
        if not follows or self._is_shared(path) or not os.path.islink(seen := self.visible(path)):
            return path
        if links > MOST_LINKS:
            raise _error(errno.ELOOP, path)
        parent, name = os.path.split(os.path.join(folder, os.readlink(seen).removeprefix("\\\\?\\")))
        return self._entry(self._folder(parent, links + 1), name, True, links + 1)

    def _follow_journal(self) -> None:
        for fact, text in self.journal.read_new():
            if fact is Fact.READ_ALL:
                self._read_all.add(text)
            elif fact is Fact.FETCHED:
                self.fetched.add(int(text))
            else:
                self._hidden += _prefixes([os.path.join(text, "")] if fact is Fact.DELETED else [])
                self._folders = {}

    def _is_shared(self, path: str) -> bool:
        key = os.path.normcase(path + os.sep)
        if key.startswith(self._shared):
            return True
        return key.startswith(self._caches) and not (path.endswith(CHECKPOINTS) and self.has_begun)

    def is_writable(self, real: str) -> bool:
        """Whether the run may change the ``real`` path directly."""
        own = _prefixes([os.path.join(self.folder, name, "") for name in (FILES, ELSEWHERE)])
        return self._is_shared(real) or os.path.normcase(real + os.sep).startswith(own)

    def _version_of(self, path: str) -> str:
        return self.setup.place(self.setup.folder, path)

    def _originals(self, path: str) -> list[str]:
        """Where ``path`` may be if the run has no version of it."""
        if os.path.normcase(path + os.sep).startswith(self._hidden):
            return []
        return [path, self.setup.place(self.setup.downloads, path)] if self.setup.downloads else [path]

    def _original(self, path: str) -> str | None:
        return next(filter(os.path.lexists, self._originals(path)), None)

    # reading

    def visible(self, path: str) -> str:
        if self._is_shared(path):
            return path
        if _exists(own := self._version_of(path)):
            original = self._original(path) if _is_folder(own) else None
            return original if original and _is_folder(original) else own
        places = self._originals(path) or [own]
        return places[-1] if len(places) > 1 and _exists(places[-1]) and not _exists(path) else places[0]

    def entries(self, folder: str) -> list[str]:
        if self._is_shared(folder) or not os.path.isdir(seen := self.visible(folder)):
            return os.listdir(self.visible(folder))
        names = [name for place in self._originals(folder) if os.path.isdir(place) for name in os.listdir(place)]
        if any(prefix.startswith(os.path.normcase(os.path.join(folder, ""))) for prefix in self._hidden):
            names = [name for name in names if self._originals(os.path.join(folder, name))]
        own = self._version_of(folder)
        return list(dict.fromkeys(names + (os.listdir(own) if own == seen or os.path.isdir(own) else [])))

    def is_untouched(self, folder: str) -> bool:
        """Whether the run sees exactly the entries of the real ``folder``."""
        if self._is_shared(folder):
            return True
        key, places = os.path.normcase(os.path.join(folder, "")), [self._version_of(folder), *self._originals(folder)]
        has_others = len(places) == 1 or any(_exists(place) for place in places if place != folder)
        return not has_others and not any(prefix.startswith(key) for prefix in self._hidden)

    def note(self, fact: Fact, path: str, seen: str) -> None:
        """Record that the run has used ``path``, for which it has got the file ``seen``."""
        folder = os.path.dirname(path)
        if self._is_shared(path):
            return
        if not self.has_begun and (fact is Fact.LISTED or not _exists(seen)):
            self.journal.add_once(Fact.SOUGHT, path)
        is_single = fact in (Fact.READ, Fact.TESTED)
        if seen != path or (is_single and folder in self._read_all):
            return
        if self.journal.add_once(fact, path) and is_single and folder != self.setup.home and _exists(seen):
            self._reads[folder] += not path.endswith(".py")
            if self._reads[folder] == MANY:
                self.journal.add(Fact.READ_ALL, folder)

    # changing

    @contextlib.contextmanager
    def writing(self, path: str, mode: str) -> Iterator[str]:
        """The mode c keeps the content, or creates the file."""
        if self._is_shared(path) or (mode == "a" and path in self.setup.channels):
            yield path
            return
        exists = os.path.lexists(seen := self.visible(path))
        if (exists and (mode == "x" or not os.path.isfile(seen))) or (mode == "r" and not exists):
            yield seen  # the call fails, or it opens a pipe
            return
        own = self._prepared(path)
        if exists and mode != "w":
            self._take_over(path, is_read=mode != "a")
        yield own

    def make_folder(self, path: str, mode: int) -> None:
        """As ``os.mkdir``."""
        if os.path.lexists(self.visible(path)):
            raise _error(errno.EEXIST, path)
        os.mkdir(self._prepared(path), mode)

    def try_release(self, path: str) -> bool:
        return self._is_shared(path)

    def remove(self, path: str) -> None:
        if stat.S_ISDIR(os.lstat(self.visible(path)).st_mode):
            raise _error(errno.EISDIR, path)
        self.remove_tree(path)

    def remove_folder(self, path: str) -> None:
        if self.entries(path):
            raise _error(errno.ENOTEMPTY, path)
        self.remove_tree(path)

    def remove_tree(self, path: str) -> None:
        own = self._version_of(path)
        may_have_links = os.path.isdir(own) or os.path.islink(own)
        if _exists(own):
            (shutil.rmtree if _is_folder(own) else os.remove)(own)
        self._vacate(path, may_have_links)

    def rename(self, source: str, target: str, really: Callable[[], None]) -> None:
        kind, there = os.lstat(self.visible(source)).st_mode, self.visible(target)
        if source == target:
            return
        if os.path.lexists(there) and _is_folder(there) != stat.S_ISDIR(kind):
            raise _error(errno.ENOTDIR if stat.S_ISDIR(kind) else errno.EISDIR, target)
        if _is_folder(there):
            (os.rmdir if self._is_shared(target) else self.remove_folder)(target)
        new = self._prepared(target)
        old = source if self._is_shared(source) else self._take_over(source, is_read=True)
        may_have_links = not stat.S_ISREG(kind) or os.path.islink(there)
        (shutil.move if stat.S_ISDIR(kind) else move)(old, new)
        if old != source:
            self._vacate(source, may_have_links)

    def _prepared(self, path: str) -> str:
        """The place at which the run is about to make its version of ``path``."""
        if self._is_shared(path):
            return path
        if not stat.S_ISDIR(os.stat(self.visible(os.path.dirname(path))).st_mode):
            raise _error(errno.ENOTDIR, path)
        if self.has_begun:
            self.journal.add_once(Fact.LATE, path)
        os.makedirs(os.path.dirname(own := self._version_of(path)), exist_ok=True)
        return own

    def _take_over(self, path: str, is_read: bool) -> str:
        """Copy what the run sees of the user's at ``path``, so that it can change it. Returns its version."""
        missing = list(self._users_entries(path))
        if sum(os.lstat(seen).st_size for _, seen in missing) > LARGE:
            self.refuse(
                f"it may change {self.shown(path)}, which is too large to be copied for a run. Open it only for "
                "reading, or write to a new file"
            )
        for each, seen in missing:
            os.makedirs(os.path.dirname(own := self._version_of(each)), exist_ok=True)
            if _is_folder(seen):
                os.makedirs(own, exist_ok=True)
                continue
            if is_read:
                self.note(Fact.READ, each, seen)
            shutil.copy2(seen, part := f"{own}.{os.getpid()}.part", follow_symlinks=False)
            os.remove(part) if _exists(own) else os.replace(part, own)  # another process may have been faster
        return self._version_of(path)

    def _users_entries(self, path: str) -> Iterator[tuple[str, str]]:
        if (seen := self.visible(path)) != self._version_of(path):
            yield path, seen
            for name in self.entries(path) if _is_folder(seen) else ():
                yield from self._users_entries(os.path.join(path, name))

    def _vacate(self, path: str, may_have_links: bool) -> None:
        """The run's version of ``path`` is gone, and the user's must not take its place."""
        if self._original(path):
            self.journal.add(Fact.DELETED, path)
        elif may_have_links:
            self.journal.add(Fact.RELINKED, path)
        self._follow_journal()


def _prefixes(paths: list[str]) -> tuple[str, ...]:
    return tuple(map(os.path.normcase, paths))


def _exists(path: str) -> bool:
    """As ``os.path.lexists``, but faster, since it raises no exception inside."""
    if sys.platform == "win32":
        return os.path.lexists(path)
    return os.access(path, os.F_OK, follow_symlinks=False)


def _is_folder(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
