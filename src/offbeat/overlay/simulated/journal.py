"""How a command and the processes of its simulated run tell each other about files.

The command passes a `RunSetup` to the processes, and they write what they do into a `Journal`. All have the same
version of offbeat, and the command deletes the journal at the end, so it is not a stored format.
"""

import contextlib
import json
import os
import sys
from collections import defaultdict
from enum import StrEnum, auto
from typing import NamedTuple, Self

from ..._base.json import dumps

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
