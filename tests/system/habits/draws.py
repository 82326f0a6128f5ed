"""The modes of a run, and the script that a seed stands for."""

from dataclasses import dataclass, field
from random import Random
from typing import Any

from .habits import (
    HABITS,
    WAYS,
    ActsAtOwnCount,
    BfloatModel,
    CarriesState,
    CarriesStateWithinSteps,
    ClearsAtDocuments,
    ClearsUnlessItFollows,
    FollowsGradient,
    Habit,
)

UNEQUAL = "must match the size of tensor"
"""Words of the error of a script that carries state from a part into a batch of another size."""
SECOND = 0.25
"""The virtual seconds of a micro-batch."""


@dataclass(frozen=True)
class Mode:
    name: str
    tolerance: float = 1e-4
    """For the distance of the weights, relative to the way that they have come, and for each logged number."""
    options: dict[str, Any] = field(default_factory=dict)
    """Fields of the rendezvous."""
    works_ahead: bool = False
    optimizer_seconds: float = 0.0


EXACT = Mode("exact")
LOCKSTEP = Mode("lockstep", options={"ahead": "never"})
AHEAD = Mode("ahead", 0.03, works_ahead=True, optimizer_seconds=2 * SECOND)  # with which working ahead pays
CUT = Mode("cut")
NEED_SEVERAL = CarriesStateWithinSteps, ClearsUnlessItFollows, ActsAtOwnCount, FollowsGradient
"""Habits of steps with several micro-batches."""
RESUME = Mode("resume", options={"ahead": "never"})
PATHS = [(way, mode) for way in WAYS for mode in (EXACT, LOCKSTEP, AHEAD, RESUME)] + [(way, CUT) for way in WAYS]


@dataclass(frozen=True)
class Draw:
    """A script with some ``habits``, and how it is run."""

    way: str
    mode: Mode
    habits: tuple[type[Habit], ...]
    micro_batches: int = 4
    """Of a step, unless its only one is cut."""
    guests: int = 1
    delay: float = 0.0
    """Seconds after which the guests start."""
    event: str = "kill"
    """What ends the main worker's first process before a resume: a method of `Restarts`."""

    @property
    def accumulate(self) -> int:
        return 1 if self.mode is CUT else self.micro_batches

    @property
    def fails_on_parts(self) -> bool:
        return self.mode is CUT and any(issubclass(habit, CarriesState) for habit in self.habits)

    @property
    def is_rare(self) -> bool:
        """See `Habit.is_rare`. What happens at every few micro-batches is rare if a step has only one."""
        return any(habit.is_rare or (self.mode is CUT and habit is ClearsAtDocuments) for habit in self.habits)

    @property
    def steps(self) -> int:
        """A run that works ahead needs time to begin with that, and to return to it. A rare habit needs several audits."""
        if self.is_rare:
            return 240
        return 80 if self.mode.works_ahead or self.mode is CUT else 32

    def __str__(self) -> str:
        event = f" after {self.event}" if self.mode is RESUME else ""
        guests = f"{self.guests} guests{' (late)' if self.delay else ''}"
        habits = ", ".join(habit.__name__ for habit in self.habits)
        return f"{self.way}, {self.mode.name}{event}, {self.accumulate} micro-batches, {guests}: {habits}"


def fits(habit: type[Habit], way: str, mode: Mode) -> bool:
    if mode is RESUME and habit.has_state:
        return False
    if mode is CUT and habit in NEED_SEVERAL:
        return False
    if mode.works_ahead and habit is BfloatModel:  # its rounding may pass for a gap
        return False
    return way in habit.ways


def draw(seed: int) -> Draw:
    rng = Random(seed)
    way, mode = PATHS[seed % len(PATHS)]
    picked = rng.sample([habit for habit in HABITS if fits(habit, way, mode)], rng.randint(2, 5))
    kept = {habit.kind or habit: habit for habit in picked}.values()
    return Draw(
        way,
        mode,
        tuple(habit for habit in HABITS if habit in kept),
        micro_batches=rng.choice([4, 4, 6]),
        guests=rng.choice([1, 1, 2]),
        delay=rng.choice([0, 0, 0, 6 * SECOND]),
        event=rng.choice(["kill", "stop", "cut_power"]),
    )
