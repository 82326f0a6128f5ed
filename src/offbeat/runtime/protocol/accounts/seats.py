"""The machines of a run with an invitation.

A guest must start the same `Program` as the first machine, and this module lists the differences. Each machine then has
a `Seat`, which keeps the numbers of its workers for it.
"""

import hashlib
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from ..fields import Short

NAME = r"[\w.-]{1,64}"
"""What the name of a machine looks like."""
MAX_WORKERS = 1024
"""The most workers of one machine."""
MAX_SETTINGS = 256
"""The most settings of one file that are compared one by one. The others count as one."""
MAX_FILES = 2000
"""The most modules and files of settings that are compared."""
LISTED = 8
"""The most files that a refusal names."""

LocalFiles = dict[Short, dict[Short, Short]]
"""By the name of each module or file of settings, the digests of its settings.

The empty name stands for its whole text.
"""


class Option(NamedTuple):
    """A flag of a script with its values. These may be secrets, such as keys, so only digests leave their machine."""

    label: Short  # for messages; empty for the words before the first flag
    name: Short  # the digest of the flag without its dashes
    words: Short  # the digest of the flag and its values


class ProgramDifference(NamedTuple):
    """One way in which a guest's program differs from the run's."""

    what: str
    cure: str

    def __str__(self) -> str:
        return f"{self.what}: {self.cure}"


class Program(NamedTuple):
    """What a machine's launcher starts: the version of offbeat, the script and its arguments, mostly as digests."""

    version: Short  # of offbeat, with a digest of its source
    script: Short  # the name of the file or module
    digest: Short  # of its text
    options: Sequence[Option]

    def differences(
        self, run: Program, where: str, own: Collection[str] = (), here: str = "here"
    ) -> list[ProgramDifference]:
        """How this differs from the program of the ``run``, which the machine ``where`` has.

        The flags ``own`` may differ. They are named without their dashes. ``here`` is the reader's word for this
        machine.
        """
        found = []
        if self.version != run.version:
            what = f"offbeat is {self.version} {here} and {run.version} at {where}"
            found.append(ProgramDifference(what, "install the same version"))
        if self.digest != run.digest:
            what = f"{self.script} has different content {here} than {run.script} at {where}"
            found.append(ProgramDifference(what, "copy the script from there"))
        ours, theirs = ({option.name: option for option in each.options} for each in (self, run))
        allowed = {_digest([flag]) for flag in own if flag}
        for name, (flag, _, _) in {**theirs, **ours}.items():
            if ours.get(name) != theirs.get(name) and name not in allowed and not (flag and flag.lstrip("-") in own):
                if not flag:
                    what = f"other first arguments {here} than"
                elif name in ours and name in theirs:
                    what = f"another value of {flag} {here} than"
                else:
                    what = f"{flag} {here} and not" if name in ours else f"no {flag} {here}, but does"
                cure = f", or {may_differ(flag.lstrip('-'))}" if flag else ""
                found.append(ProgramDifference(f"the script gets {what} at {where}", f"pass the same{cure}"))
        return found


def other_files(ours: LocalFiles, theirs: LocalFiles, where: str, own: Collection[str]) -> list[ProgramDifference]:
    """How a guest's files differ from those at the machine ``where``, apart from the files and settings that are its
    ``own``.

    A file that only one of them uses does not count. Scripts import and read some only at their main worker.
    """
    found = []
    for file in sorted(ours.keys() & theirs.keys() - set(own)):
        keys = sorted(
            key for key in ours[file].keys() | theirs[file].keys() if ours[file].get(key) != theirs[file].get(key)
        )
        if keys := [key for key in keys if not (key and key in own)]:
            names = keys if all(keys) and len(keys) <= LISTED and not any("," in key for key in keys) else [file]
            what = f"{file} differs from that at {where}" + (f" in {', '.join(keys)}" if names is keys else "")
            found.append(ProgramDifference(what, f"copy it from there, or {may_differ(','.join(names))}"))
    return found[:LISTED]


def may_differ(names: str) -> str:
    """How a guest is allowed to differ in what has these ``names``."""
    return f"join with --may-differ {names} if it is meant to differ"


def options_of(arguments: Sequence[str]) -> list[Option]:
    """The options in a script's ``arguments``. A path counts as the same in the spelling of Windows."""
    options: dict[str, list[str]] = {}
    flag = ""
    for word in arguments:
        words = [word]
        if re.match(r"--?[^\W\d]", word):
            flag, *_ = words = word.split("=", 1)
        options.setdefault(flag, []).extend(word.replace("\\", "/").removeprefix("./") for word in words)
    return [Option(_label(flag), _digest([flag.lstrip("-")]), _digest(words)) for flag, words in options.items()]


def _label(flag: str) -> str:
    """The part of a flag that is no secret. After a single dash and a letter, a value may follow without a space."""
    return flag[:100] if flag.startswith("--") or len(flag) <= 4 else f"{flag[:2]}..."


def _digest(words: Sequence[str]) -> str:
    return hashlib.sha256("\0".join(words).encode("utf-8", "surrogateescape")).hexdigest()


@dataclass
class Seat:
    """The place of a machine in a run. It is kept for the machine when that leaves."""

    name: str
    workers: range  # their numbers
    is_checked: bool = False  # whether this host has compared its program, so that its workers may join
    seen: float | None = None  # when it last asked for news; None: it has left, or has not come yet
    round_trip: float = 0.0  # seconds
    own: Collection[str] = ()  # see `Guest.own`
    has_ended: bool = False  # see `Guest.has_ended`


@dataclass
class Seats:
    """The seats of a run's machines, by name. It gives each machine a range of worker numbers that no other has."""

    seats: dict[str, Seat] = field(default_factory=dict)

    def take(self, name: str, workers: int, occupied: Collection[str], used: Collection[int]) -> Seat:
        """The seat for a machine with ``workers`` workers: its earlier one, or a new one.

        If another machine has the ``name``, and its seat is ``occupied`` or of another size, a number is appended. A
        new seat has no worker's number that the run has ``used``.
        """
        for each in (name if k == 1 else f"{name[:58]}-{k}" for k in count(1)):
            seat = self.seats.get(each)
            if seat is None:
                first = max([0, *(other.workers.stop for other in self.seats.values()), *(n + 1 for n in used)])
                seat = self.seats[each] = Seat(each, range(first, first + workers))
            if each not in occupied and len(seat.workers) == workers:
                break
        assert seat is not None
        return seat

    def seat_of(self, worker: int | None) -> Seat | None:
        """The seat by which a worker with this number may join; None if it may not."""
        return next((seat for seat in self.seats.values() if seat.is_checked and worker in seat.workers), None)

    def state_dict(self) -> dict[str, tuple[int, int]]:
        """The first number and the number of workers of each machine."""
        return {name: (seat.workers.start, len(seat.workers)) for name, seat in self.seats.items()}

    def load_state_dict(self, state: dict[str, tuple[int, int]]) -> None:
        """Add the seats of an earlier `state_dict`, except those whose name or numbers are taken now."""
        for name, (first, workers) in state.items():
            if name not in self.seats and all(seat.workers.stop <= first for seat in self.seats.values()):
                self.seats[name] = Seat(name, range(first, first + workers))
