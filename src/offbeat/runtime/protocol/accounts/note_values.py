"""The types of the values in the `note_table`.

Snapshots have the names of a dataclass's fields, and the order of a tuple's.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict


class Unshared(StrEnum):
    """The value of the note `SHARING` in a run whose workers do not share their steps."""

    WHOLE = "whole"  # the run takes whole steps


@dataclass(frozen=True)
class SharingWishes:
    """What the user has last passed to ``--share-steps`` and ``--ahead``; None: the flag was not given."""

    share_steps: Literal["auto", "always", "never"] | None = None
    ahead: Literal["auto", "always", "never"] | None = None


@dataclass
class Findings:
    """What the audits and checks of shared steps have found, with the texts that the terminal has shown."""

    of_script: str = ""  # no helper may help
    barred: dict[str, str] = field(default_factory=dict)  # by worker: it has affected steps, and never helps again
    doubted: list[int] = field(default_factory=list)  # workers that have not, and may help after a restart
    sound_steps: int | None = None  # until the run has gone back: the steps that it may keep
    uncut_until: int = 0
    """The steps before which no batch is cut, since the main worker's script has failed there in a run with cuts."""


class Per(StrEnum):
    """What a step of a scheduler stands for, unless that is a number of minibatches."""

    PASS = "pass"
    CALL = "call"


class PassSchedule(NamedTuple):
    """When a scheduler that is stepped between passes is due: its step k comes after ``origin + k * stride`` passes."""

    origin: int = 0
    stride: int = 1


class EpochRange(NamedTuple):
    """The bounds of a loop over epochs, as in ``range``."""

    start: int
    stop: int


class EpochEdits(NamedTuple):
    """What a script has changed in its registered objects at the start of an epoch."""

    epoch: int
    digests: dict[str, str]  # of the new values, by their object and their key in its state


class LoadMarks(NamedTuple):
    """Signs of what a script has loaded before its first pass. Each is higher if it has loaded a checkpoint too."""

    writes: int  # the fewest that any parameter has had
    optimizer_steps: int


class PassLRs(NamedTuple):
    """The learning rates at the beginning of a pass, as a scheduler that offbeat does not know has set them."""

    number: int
    lrs: list[float | None]  # of each group, at the beginning of that pass


Settings = TypedDict(
    "Settings",
    {
        "pass": int,
        "optimizer": str,
        "rates": list[float | None],
        "initial rates": list[float | None],
        "groups": list[dict[str, Any]],
        "positions": list[int],
        "lengths": NotRequired[dict[str, int]],
    },
)
"""The settings of an optimizer and of its schedulers, before the first minibatch."""


class TrainerWork(NamedTuple):
    """The tokens and floating-point operations that a Trainer has counted."""

    tokens: int | float
    operations: int | float


@dataclass
class TrainerStart:
    """Where a Trainer's run has begun: at step 0, or at the checkpoint that worker 0 was given."""

    step: int = 0
    epoch: int = 0
    skipped: int = 0  # the step up to which all data are skipped
    data: dict[str, Any] | None = None  # a `Replica.data_state`
    digest: str = ""


@dataclass
class Best:
    """The best evaluation of the run, and the checkpoint that the trainer names for it."""

    metric: float | None = None
    step: int | None = None
    path: str = ""  # as the trainer names it
    digest: str = ""
    place: str = ""  # the absolute path and the machine, for the user


@dataclass
class TrainerProgress:
    """What the Trainer of worker 0 knew after its last evaluation or checkpoint."""

    step: int = 0
    best: Best = field(default_factory=Best)
    callbacks: dict[str, Any] = field(default_factory=dict)  # as `TrainerState.stateful_callbacks`


@dataclass
class Rhythm:
    """How many passes and steps an epoch of a script has, so that a restarted script can skip to the run's epoch."""

    epoch: int = 0
    number: int = 0  # of the first pass in that epoch
    first: int = 0  # the run's steps before it
    passes: int = 0  # in each epoch; 0: unknown
    steps: int = 0
