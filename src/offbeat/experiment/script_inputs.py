"""`Inputs`: the code and the files that the runs of a comparison have read, to tell whether they are still the same."""

import contextlib
import hashlib
import json
import os
import stat
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, Self

from .._base.files import replace_text
from .._base.json import dumps
from ..overlay.simulated.journal import Fact

INPUTS = ".inputs.json"
"""Only the user can read it, since a path may be the value of an argument."""
KINDS = Fact.READ, Fact.IMPORTED, Fact.READ_ALL, Fact.LISTED, Fact.TESTED
SMALL, BUDGET = 1 << 24, 1 << 28
"""The most bytes of a file that gets a digest, and of all such files. Others count as changed if their times are."""


class Input(NamedTuple):
    """The fingerprint of a file or folder that a run has read."""

    stamp: str  # changes with any edit, and is cheap
    digest: str = ""  # of the content; if it is the same, the stamp does not matter


class Inputs:
    """The fingerprints of everything that the runs of a comparison have read, stored in its ``folder``.

    A comparison that an earlier release has written has no such record.
    """

    def __init__(self, folder: Path, entries: dict[tuple[str, str], Input]) -> None:
        self._folder, self._entries = Path(os.path.realpath(folder)), entries

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Raises ``ValueError`` if the record is damaged."""
        try:
            rows = json.loads((folder / INPUTS).read_text("utf-8"))
            return cls(folder, {(kind, path): Input(stamp, digest) for kind, path, stamp, digest in rows})
        except FileNotFoundError:
            return cls(folder, {})
        except (ValueError, TypeError) as error:
            raise ValueError(f"{folder / INPUTS} is damaged ({error}): name another folder with --out") from None

    def changed(self) -> str:
        """The first path at which a run would now find something else; empty if there is none."""
        for (kind, path), known in self._entries.items():
            if self._stamp(kind, path) != known.stamp and not (known.digest and _digest(path) == known.digest):
                return path
        return ""

    def add(self, facts: Mapping[Fact, set[str]], began: float) -> str:
        """Record the ``facts`` of a run that ``began`` at this time of the file system.

        If the run may have read another version of something than is recorded, returns its path, and records nothing.
        """
        new, budget, cells = {}, BUDGET, os.path.join(self._folder, "")
        for kind in KINDS:
            for path in sorted(facts.get(kind, ())):
                name = _relative(path)
                if os.path.join(path, "").startswith(cells) and kind is not Fact.READ:
                    continue
                known = self._entries.get((kind, name))
                is_same = known is not None and known.stamp == self._stamp(kind, name)
                if not is_same and kind is not Fact.TESTED and self._was_edited(kind, path, began):
                    return name
                if known is None:
                    is_small = kind in (Fact.READ, Fact.IMPORTED) and (size := _size(path)) <= min(SMALL, budget)
                    budget -= size if is_small else 0
                    new[str(kind), name] = Input(self._stamp(kind, name), _digest(path) if is_small else "")
        if not (changed := self.changed()):
            self._entries |= new
            rows = [[*key, *entry] for key, entry in self._entries.items()]
            replace_text(self._folder / INPUTS, dumps(rows), private=True)
        return changed

    def _stamp(self, kind: str, path: str) -> str:
        try:
            found = os.stat(path)
            if kind == Fact.LISTED:
                return _hashed(sorted(entry.name for entry in self._listing(path)))
            if kind == Fact.READ_ALL:
                return _hashed(sorted(f"{it.name} {_times(it.stat())}" for it in self._listing(path) if it.is_file()))
            return _times(found) if kind != Fact.TESTED and stat.S_ISREG(found.st_mode) else "exists"
        except OSError, ValueError:
            return "is missing"

    def _was_edited(self, kind: str, path: str, began: float) -> bool:
        with contextlib.suppress(OSError, ValueError):
            files = [entry.path for entry in self._listing(path)] if kind == Fact.READ_ALL else [path]
            found = [os.stat(file) for file in files if os.path.isfile(file)]
            return any(began < moment <= time.time() for each in found for moment in (each.st_mtime, each.st_ctime))
        return False

    def _listing(self, folder: str) -> Iterator[os.DirEntry[str]]:
        """The entries of a ``folder``, without those that running the script or offbeat adds to it."""
        real = Path(os.path.realpath(folder))
        own = self._folder.relative_to(real).parts[:1] if self._folder.is_relative_to(real) else ()
        with os.scandir(folder) as entries:
            yield from (entry for entry in entries if entry.name not in ("__pycache__", *own))


def _relative(path: str) -> str:
    """So that the working folder may be moved."""
    home = os.path.realpath(os.getcwd())
    return os.curdir if path == home else path.removeprefix(os.path.join(home, ""))


def _times(found: os.stat_result) -> str:
    return f"{found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


def _hashed(lines: list[str]) -> str:
    return hashlib.sha256(os.fsencode("\0".join(lines))).hexdigest()[:32]


def _size(path: str) -> int:
    return os.path.getsize(path) if os.path.isfile(path) else 0


def _digest(path: str) -> str:
    if os.path.isfile(path):  # a pipe would block
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:32]
    return ""
