"""The machines of a run with an invitation: whether they have started the same program, and their workers' numbers."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from .fields import Short

NAME = r"[\w.-]{1,64}"
"""What the name of a machine looks like."""
MAX_WORKERS = 1024
"""The most workers of one machine."""


class Program(NamedTuple):
    """What a machine starts."""

    version: Short  # of offbeat, with a digest of its source
    script: Short  # the name of the file or module
    digest: Short  # of its text
    arguments: Sequence[Short]

    def differences(self, run: Program, where: str, own: Collection[str] = ()) -> list[str]:
        """How this differs from the program of the ``run``, which the machine ``where`` has, each with its cure.

        The flags ``own`` may differ. They are named without their dashes.
        """
        found = []
        if self.version != run.version:
            found.append(f"offbeat is {self.version} here and {run.version} at {where}: install the same version")
        if self.digest != run.digest:
            found.append(
                f"{self.script} has different content here than {run.script} at {where}: copy the script from there"
            )
        ours, theirs = _options(self.arguments), _options(run.arguments)
        for flag in {**theirs, **ours}:
            if ours.get(flag) != theirs.get(flag) and (not flag or flag.lstrip("-") not in own):
                here, there = (
                    " ".join(each.get(flag) or [f"no {flag or 'first arguments'}"]) for each in (ours, theirs)
                )
                cure = f", or join with --may-differ {flag.lstrip('-')} if it is meant to differ" if flag else ""
                found.append(f"the script gets {here} here and {there} at {where}: pass the same{cure}")
        return found


def _options(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Each flag with its words: itself and its values. Words before the first flag are under ``""``."""
    options: dict[str, list[str]] = {}
    flag = ""
    for word in arguments:
        words = [word]
        if re.match(r"--?[^\W\d]", word):
            flag, *_ = words = word.split("=", 1)
        options.setdefault(flag, []).extend(words)
    return options


@dataclass
class Seat:
    """The place of a machine in a run. It is kept for the machine when that leaves."""

    name: str
    workers: range  # their numbers
    is_checked: bool = False  # whether this host has compared its program, so that its workers may join
    seen: float | None = None  # when it last asked for news; None: it has left, or has not come yet
    round_trip: float = 0.0  # seconds


@dataclass
class Seats:
    """The seats of a run, by name."""

    seats: dict[str, Seat] = field(default_factory=dict)

    def take(self, name: str, workers: int, occupied: Collection[str], used: Collection[int]) -> Seat:
        """The seat for a machine with ``workers`` workers: its earlier one, or a new one.

        If another machine has the ``name``, and its seat is ``occupied`` or of another size, a number is appended. A new
        seat has no worker's number that the run has ``used``.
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

    def admits(self, worker: int | None) -> bool:
        """Whether a worker with this number may join."""
        return any(seat.is_checked and worker in seat.workers for seat in self.seats.values())

    def content(self) -> dict[str, tuple[int, int]]:
        """The first number and the number of workers of each machine."""
        return {name: (seat.workers.start, len(seat.workers)) for name, seat in self.seats.items()}

    def restore(self, content: dict[str, tuple[int, int]]) -> None:
        """Add the seats of an earlier `content`, except those whose name or numbers are taken now."""
        for name, (first, workers) in content.items():
            if name not in self.seats and all(seat.workers.stop <= first for seat in self.seats.values()):
                self.seats[name] = Seat(name, range(first, first + workers))
