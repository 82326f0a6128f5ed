"""Notes: small values that the host keeps for the workers, such as the best checkpoint so far.

A worker that joins late or is restarted reads from them what it must know about the training. They travel and are
stored as texts. `Notes` is the host's store.

The last part of this file declares every `Note`: its key, type, writer and lifetime. Without a lifetime, a note lasts
as long as the run. Snapshots have the keys, the spellings, the names of a dataclass's fields and the order of a tuple's
fields, so none of these may change. A test lists them.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, is_dataclass, replace
from enum import Enum, StrEnum, auto
from types import UnionType
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict, cast

import msgspec

from ...._base.json import dumps_note
from .jobs import Fingerprint

MAX_NOTES = 64
"""How many notes a run keeps."""
MAX_NOTE = 1 << 18
"""The most characters in the key and the text of one."""


class Writer(Enum):
    """Who may set a note: the host, the main worker, or any worker."""

    HOST = auto()
    MAIN = auto()  # worker 0
    ANY = auto()  # worker


class Lifetime(Enum):
    """How long a note lasts."""

    RUN = auto()  # through resumes and takeovers; it goes back with the run to a checkpoint
    FOLDER = auto()  # likewise, but it never goes back
    LAUNCH = auto()  # until all scripts are started again, perhaps with other settings


class Spelling(Enum):
    """How the value of a note is written as a text."""

    JSON = auto()
    PLAIN = auto()  # a text or a number as it is
    WORDS = auto()  # the fields of a tuple, with spaces between them


@dataclass(frozen=True)
class Note[T]:
    """Declares a note, and converts its value to and from a text. A ``key`` with ``{}`` is a family: see `of`."""

    key: str
    kind: type[T] | UnionType
    writer: Writer
    lifetime: Lifetime = Lifetime.RUN
    spelling: Spelling = Spelling.JSON

    def of(self, member: int | str) -> Note[T]:
        """One note of this family."""
        return replace(self, key=self.key.format(member))

    def text(self, value: T) -> str:
        if self.spelling is Spelling.JSON:
            return dumps_note(value, _plain)
        if self.spelling is Spelling.WORDS:
            return " ".join(map(str, cast(Iterable[object], value)))
        return str(value)

    def value(self, text: str) -> T | None:
        """The reverse of `text`; None if that is empty.

        Raises ``ValueError``: another machine may have written anything.
        """
        try:
            return cast(T, msgspec.convert(self._parsed(text), self.kind)) if text else None
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            problem = f"{self.key}: {str(error)[:200]}"
            raise ValueError(
                f"the run has a note that offbeat has not written ({problem}): start another run"
            ) from None

    def _parsed(self, text: str) -> object:
        if self.spelling is Spelling.JSON:
            return json.loads(text)
        if self.spelling is Spelling.WORDS:
            return [int(word) for word in text.split()]
        is_number = self.kind is not str and text.isdecimal()
        return int(text) if is_number else text


def _plain(value: Any) -> object:
    """What JSON has in the place of a dataclass, or of a number of numpy or torch."""
    return asdict(cast(Any, value)) if is_dataclass(value) else float(value)


class Notes:
    """The host's store of a run's notes, as texts by their keys. Snapshots include it."""

    def __init__(self, table: Iterable[Note[Any]]) -> None:
        self.texts: dict[str, str] = {}  # by key
        self._table = {note.key: note for note in table}

    def read(self, key: str) -> str:
        """The text of a note; empty if there is none."""
        return self.texts.get(key, "")

    def write(self, key: str, text: str, keeps_earlier: bool = False) -> str:
        """Set a note for a worker, unless it has a text and ``keeps_earlier``. Returns a warning if it is not kept."""
        if key in self._table and self._table[key].writer is Writer.HOST:
            return f"the note {key!r} is not kept: only the host sets it"
        if keeps_earlier and key in self.texts:
            return ""
        if len(key) + len(text) > MAX_NOTE or len(self.texts.keys() | {key}) > MAX_NOTES:
            most = f"a run keeps {MAX_NOTES} notes of {MAX_NOTE:,} characters"
            return f"the note {key[:100]!r} is not kept for restarted workers: {most}"
        self.texts[key] = text
        return ""

    def value[T](self, note: Note[T]) -> T | None:
        return note.value(self.read(note.key))

    def set[T](self, note: Note[T], value: T) -> None:
        """Set one of the host's own notes."""
        self.texts[note.key] = note.text(value)

    def end_launch(self) -> None:
        """Drop the notes with `Lifetime.LAUNCH`."""
        for key, note in self._table.items():
            if note.lifetime is Lifetime.LAUNCH:
                self.texts.pop(key, None)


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


# the declarations of all notes

# the run

SHARING: Note[int | Unshared] = Note("sharing of steps", int | Unshared, Writer.HOST, Lifetime.LAUNCH, Spelling.PLAIN)
"""The number of micro-batches in a step that the workers share, or `Unshared` if the run takes whole steps."""
HAS_SHARED = Note("the run has shared its steps", bool, Writer.HOST, Lifetime.FOLDER)
"""For a resumed run that has had several workers: True if they began with shared steps, False if with whole steps."""
FORCED_SHARING = Note("forced sharing of steps", bool, Writer.HOST, Lifetime.LAUNCH)
"""Whether the user has asked for shared steps, by ``--share-steps always``."""
WISHES = Note("wishes for shared steps", SharingWishes, Writer.MAIN, Lifetime.FOLDER)
FINDINGS = Note("findings of shared steps", Findings, Writer.MAIN, Lifetime.FOLDER)
MAX_STEPS = Note("steps of the run", int, Writer.MAIN, Lifetime.LAUNCH)
"""The step at which the main worker's script ends the training."""
EPOCH_RANGE = Note("epochs of the run", EpochRange, Writer.MAIN, Lifetime.LAUNCH)
"""The range of the main worker's first loop over epochs."""
MAIN_EPOCH = Note("epoch of worker 0", int, Writer.MAIN)
"""The first epoch that the main worker has not completed."""
LACKING = Note("what the result lacks", list[str], Writer.HOST)
"""See `Tell.is_lacking`."""
OUTPUT = Note("output folder", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""The folder in which the main worker's program saves its own files."""
IDENTITY = Note("identity of the run", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""A random text that marks the checkpoints of libraries."""

# the data

MINIBATCH_SIZE = Note("minibatch of {} examples", int, Writer.ANY)
"""By the size of a data set: the examples in a minibatch that the run leases."""
STEP_SIZE = Note("first step of {} examples", int, Writer.MAIN)
"""By the size of a data set: the examples in a step that has the weight 1."""
SENDS_DATA = Note("jobs carry their micro-batches", bool, Writer.MAIN)
"""False after ``--local-data``, and in a run that a release without such jobs has begun."""
DRAWN_DATA = Note("fingerprints of drawn data", list[Fingerprint], Writer.ANY)
"""See `Replica.steps`."""
LOADED = Note("loaded by the first process", LoadMarks, Writer.MAIN)
"""What the main worker's first process had loaded before its first pass: see `replica.data.guesses`."""

# optimizers and schedulers

START_SETTINGS = Note("settings at the start", Settings, Writer.MAIN, Lifetime.LAUNCH)
UNREGISTERED_LRS = Note("rates of an unregistered scheduler", PassLRs, Writer.ANY)
SCHEDULER_UNIT: Note[int | Per] = Note("scheduler {}", int | Per, Writer.ANY, spelling=Spelling.PLAIN)
"""By scheduler: the minibatches for which it takes a step."""
SCHEDULER_PASSES = Note("passes of scheduler {}", PassSchedule, Writer.ANY, spelling=Spelling.WORDS)

# states that `KeptObjects` has saved with torch, in base64

OBJECT = Note("object {}", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""By their order: see `Replica.register_for_checkpointing`."""
EPOCH_EDITS = Note("edits of objects in an epoch", EpochEdits, Writer.MAIN)
"""What the script has changed in them between the start of the present epoch and its first pass."""
INTERVALS = Note("intervals", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""How far `Replica.every` has come."""

# Hugging Face's Trainer

TRAINER_START = Note("start of the trainer", TrainerStart, Writer.MAIN)
TRAINER_PROGRESS = Note("checkpoints of the trainer", TrainerProgress, Writer.MAIN)
TRAINER_FOLDERS = Note("output folders of the trainer", list[str], Writer.MAIN)
"""The last ones into which it has saved. A program may choose a new one at each start."""
EARLIER_CHECKPOINTS = Note("time of the checkpoints before the run", int, Writer.MAIN)
"""Only releases whose checkpoints have no `IDENTITY` have written it. Those of their run are the newer ones."""
EARLIER_WORK = Note("tokens and operations before the run", TrainerWork, Writer.MAIN)
BEST_CHECKPOINT = Note("best checkpoint", dict[str, int | float | str | None], Writer.MAIN)
"""The fields of the final `TrainerState` that describe it."""

# accelerate and Lightning

PLACE = Note("place of the loaded checkpoint", dict[str, Any], Writer.MAIN)
"""The `Replica.data_state` at which the main worker's script has begun; empty without a checkpoint."""
RHYTHM = Note("rhythm of the script's epochs", Rhythm, Writer.ANY)
CALLBACKS = Note("callbacks", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""A `CallbackStates.dump`."""

TABLE: list[Note[Any]] = [note for note in globals().copy().values() if isinstance(note, Note)]
