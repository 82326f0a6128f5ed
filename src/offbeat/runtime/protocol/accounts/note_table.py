"""All `notes` of a run: the key, type, writer and lifetime of each. Without a lifetime, it lasts as long as the run.

Snapshots have the keys and the spellings, so neither may change. A test lists them.
"""

from typing import Any

from . import note_values as v
from .jobs import Fingerprint
from .notes import Lifetime, Note, Spelling, Writer

# the declarations of all notes

# the run

SHARING: Note[int | v.Unshared] = Note(
    "sharing of steps", int | v.Unshared, Writer.HOST, Lifetime.LAUNCH, Spelling.PLAIN
)
"""The number of micro-batches in a step that the workers share, or `Unshared` if the run takes whole steps."""
HAS_SHARED = Note("the run has shared its steps", bool, Writer.HOST, Lifetime.FOLDER)
"""For a resumed run that has had several workers: True if they began with shared steps, False if with whole steps."""
FORCED_SHARING = Note("forced sharing of steps", bool, Writer.HOST, Lifetime.LAUNCH)
"""Whether the user has asked for shared steps, by ``--share-steps always``."""
WISHES = Note("wishes for shared steps", v.SharingWishes, Writer.MAIN, Lifetime.FOLDER)
FINDINGS = Note("findings of shared steps", v.Findings, Writer.MAIN, Lifetime.FOLDER)
MAX_STEPS = Note("steps of the run", int, Writer.MAIN, Lifetime.LAUNCH)
"""The step at which the main worker's script ends the training."""
EPOCH_RANGE = Note("epochs of the run", v.EpochRange, Writer.MAIN, Lifetime.LAUNCH)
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
LOADED = Note("loaded by the first process", v.LoadMarks, Writer.MAIN)
"""What the main worker's first process had loaded before its first pass: see `guesses.own_progress`."""

# optimizers and schedulers

START_SETTINGS = Note("settings at the start", v.Settings, Writer.MAIN, Lifetime.LAUNCH)
UNREGISTERED_LRS = Note("rates of an unregistered scheduler", v.PassLRs, Writer.ANY)
SCHEDULER_UNIT: Note[int | v.Per] = Note("scheduler {}", int | v.Per, Writer.ANY, spelling=Spelling.PLAIN)
"""By scheduler: the minibatches for which it takes a step."""
SCHEDULER_PASSES = Note("passes of scheduler {}", v.PassSchedule, Writer.ANY, spelling=Spelling.WORDS)

# states that `KeptObjects` has saved with torch, in base64

OBJECT = Note("object {}", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""By their order: see `Replica.register_for_checkpointing`."""
EPOCH_EDITS = Note("edits of objects in an epoch", v.EpochEdits, Writer.MAIN)
"""What the script has changed in them between the start of the present epoch and its first pass."""
INTERVALS = Note("intervals", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""How far `Replica.every` has come."""

# Hugging Face's Trainer

TRAINER_START = Note("start of the trainer", v.TrainerStart, Writer.MAIN)
TRAINER_PROGRESS = Note("checkpoints of the trainer", v.TrainerProgress, Writer.MAIN)
TRAINER_FOLDERS = Note("output folders of the trainer", list[str], Writer.MAIN)
"""The last ones into which it has saved. A program may choose a new one at each start."""
EARLIER_CHECKPOINTS = Note("time of the checkpoints before the run", int, Writer.MAIN)
"""Only releases whose checkpoints have no `IDENTITY` have written it. Those of their run are the newer ones."""
EARLIER_WORK = Note("tokens and operations before the run", v.TrainerWork, Writer.MAIN)
BEST_CHECKPOINT = Note("best checkpoint", dict[str, int | float | str | None], Writer.MAIN)
"""The fields of the final `TrainerState` that describe it."""

# accelerate and Lightning

PLACE = Note("place of the loaded checkpoint", dict[str, Any], Writer.MAIN)
"""The `Replica.data_state` at which the main worker's script has begun; empty without a checkpoint."""
RHYTHM = Note("rhythm of the script's epochs", v.Rhythm, Writer.ANY)
CALLBACKS = Note("callbacks", str, Writer.MAIN, spelling=Spelling.PLAIN)
"""A `CallbackStates.dump`."""

TABLE: list[Note[Any]] = [note for note in globals().copy().values() if isinstance(note, Note)]
