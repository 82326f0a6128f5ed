"""Small objects of a script that are kept with the run, as its notes: `Replica.register_for_checkpointing`.

Only the main worker writes them, so that they are those of one script. Each worker reads them once, when it registers
them.

A worker that begins in the middle of an epoch gets states that have the changes at the top of that epoch, such as a
halved loss weight. Its script then makes these again. So the main worker notes their outcome, and the latecomer undoes
what differs.
"""

import base64
import copy
import hashlib
import io
import pickle
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map, tree_map_with_path

from ..runtime.protocol.accounts.note_table import EPOCH_EDITS, OBJECT
from ..runtime.protocol.accounts.note_values import EpochEdits
from ..runtime.protocol.accounts.notes import MAX_NOTE, Note
from .data.passes import Passes
from .excerpt import excerpt

INTERVAL = 1.0
"""Within a pass, the least seconds between two looks at the objects."""
MOST = 32
"""How many objects a script may register. The run needs the other notes for itself."""


class KeptObjects:
    """Stores a script's small objects as notes of the run, for `Replica.register_for_checkpointing`.

    Only the main worker writes them, so that they all come from one script. Each worker reads them once, when it
    registers them.

    A worker that begins in the middle of an epoch gets states that include the changes at the top of that epoch, such
    as a halved loss weight. Its script then makes these again. So the main worker notes their outcome, and the
    latecomer undoes what differs.
    """

    def __init__(self, passes: Passes) -> None:
        self.passes = passes
        self._objects: dict[Note[str], Any] = {}
        self._texts: dict[Note[str], str] = {}  # as the run has them
        self._registered = 0
        self._due = 0.0
        self._at_epoch_start: dict[str, str] | None = None  # the `_digests`, until the first pass of the epoch
        self._has_begun = False  # whether a pass has
        passes.before_pass.append(self._before_pass)

    def register(self, kept: Any) -> None:
        """Keep an object of the script."""
        if not (
            isinstance(kept, MutableMapping) or all(hasattr(kept, name) for name in ("state_dict", "load_state_dict"))
        ):
            raise ValueError(
                f"register_for_checkpointing: {excerpt(kept)} cannot be restored in place: pass an "
                "object with state_dict and load_state_dict, or a dictionary of numbers, text and tensors"
            )
        if self._registered == MOST:
            raise ValueError(f"register_for_checkpointing: a run keeps {MOST} objects: put values into one dictionary")
        self._registered += 1
        self.passes.expect_objects()
        self.add(OBJECT.of(self._registered), kept)

    def add(self, note: Note[str], kept: Any) -> None:
        """Keep an object in a ``note``, and give it the state that the run has for it."""
        text = _text_of(kept)  # also alone, so that a script shows its fault before it is launched
        if self.passes.alone or self.passes.worker.left:
            return
        if saved := self.passes.notes.read(note):
            _load(kept, _state_in(saved))
            text = saved
        self._objects[note] = kept
        self._texts[note] = text

    def begin_epoch(self) -> None:
        """Call this before the script's code for an epoch of `Replica.epochs`."""
        if self._is_writing or not self._has_begun:
            self._at_epoch_start = self._digests()

    def _before_pass(self, number: int) -> None:
        before, self._at_epoch_start = self._at_epoch_start, None
        if before and self.passes.has_host:
            noted = None if self._has_begun else self.passes.notes.read(EPOCH_EDITS)
            if noted is not None and noted.epoch == number:
                self._undo_repeated(noted.digests)
            else:
                edits = {name: digest for name, digest in self._digests().items() if before.get(name) != digest}
                if self.passes.ranks.any(bool(edits)):
                    self.passes.notes.write(EPOCH_EDITS, EpochEdits(number, edits))
        self._has_begun = True
        self.save()

    def _undo_repeated(self, edits: Mapping[str, str]) -> None:
        """Take the run's values where this script's ``edits`` of the epoch had another outcome than the first time. A
        counter that it has only reset stays so."""
        own = self._digests()
        for note, kept in self._own_objects():
            saved = self.passes.notes.read(note)
            repeated = {}
            for key, value in (_state_in(saved) if saved else {}).items():
                name = _name_of(note, key)
                if name in edits and edits[name] != own.get(name):
                    repeated[key] = value
            if repeated:
                _load(kept, {**_state_of(kept), **repeated})

    def _own_objects(self) -> list[tuple[Note[str], Any]]:
        """Return the objects that the script has registered, if their states are dictionaries."""
        notes = [OBJECT.of(number + 1) for number in range(self._registered)]
        objects = [(note, self._objects[note]) for note in notes if note in self._objects]
        return [(note, kept) for note, kept in objects if isinstance(_state_of(kept), Mapping)]

    def _digests(self) -> dict[str, str]:
        """A digest of each entry in the states of the script's objects."""
        return {
            _name_of(note, key): _digest_of(value)
            for note, kept in self._own_objects()
            for key, value in _state_of(kept).items()
        }

    def hurry(self) -> None:
        """Let the next step `save`."""
        self._due = 0.0

    def after_step(self) -> None:
        if self._is_writing and self.passes.ranks.any(self.passes.worker.now() >= self._due):
            self.save()

    def states(self) -> dict[Note[str], Any]:
        """Copies of the present states, for a later `save`. One that cannot be copied is left out."""
        states = {}
        for note, kept in self._objects.items():
            with suppress(TypeError, RuntimeError, copy.Error):
                states[note] = copy.deepcopy(_state_of(kept))
        return states

    def save(self, states: Mapping[Note[str], Any] | None = None) -> None:
        """Give the run the states that have changed, or else earlier `states`. Of one that no longer fits, the run
        keeps the last that did."""
        self._due = self.passes.worker.now() + INTERVAL
        for note, kept in self._objects.items() if self._is_writing else ():
            try:
                text = _text_of(kept, self._texts[note], (states or {}).get(note))
            except ValueError as error:  # a restart would restore the object, and fail again
                self.passes.warn_host(
                    note.key, f"{error}. Until then, the run keeps its last state that could be saved"
                )
                text = self._texts[note]
            if self.passes.ranks.any(text != self._texts[note]):
                self.passes.notes.write(note, text)
                self._texts[note] = text

    @property
    def _is_writing(self) -> bool:
        return bool(self._objects) and not (self.passes.worker.terms.worker or self.passes.worker.left)


def _state_of(kept: Any) -> Any:
    return kept.state_dict() if hasattr(kept, "state_dict") else dict(kept)


def _load(kept: Any, state: Any) -> None:
    state = _placed_like(state, _state_of(kept))
    if hasattr(kept, "load_state_dict"):
        kept.load_state_dict(state)
    else:
        kept.update(state)


def _name_of(note: Note[str], key: object) -> str:
    return f"{note.key}: {key!r}"


def _digest_of(value: Any) -> str:
    """A digest of a value in a state, which is the same on all devices."""
    leaves = [
        (keystr(path), leaf.tolist() if isinstance(leaf, torch.Tensor) else _plain(leaf))
        for path, leaf in tree_leaves_with_path(value)
    ]
    return hashlib.sha256(repr(leaves).encode(errors="replace")).hexdigest()[:16]


def _placed_like(state: Any, present: Any) -> Any:
    """The ``state``, with each tensor on the device of the one that it replaces in the ``present`` state."""
    devices = {path: t.device for path, t in tree_leaves_with_path(present) if isinstance(t, torch.Tensor)}
    return tree_map_with_path(
        lambda path, t: t.to(devices[path]) if isinstance(t, torch.Tensor) and path in devices else t, state
    )


def _text_of(kept: Any, known: str = "", state: Any = None) -> str:
    """Serialize the state of an object, or its earlier ``state``.

    Raises ``ValueError`` if it is too large, or if reading it would have to run code.

    ``known`` is a text that has been read before.
    """
    state = _state_of(kept) if state is None else state
    file = io.BytesIO()
    try:
        torch.save(tree_map(_plain, state), file)
        text = base64.b64encode(file.getvalue()).decode()
        if len(text) < MAX_NOTE - 100:
            if text != known:
                _state_in(text)
            return text
        problem = f"has {file.tell():,} bytes, and may have {MAX_NOTE * 3 // 4:,}: save it to a file of your own"
    except pickle.PickleError, AttributeError, TypeError:
        problem = "has other things than numbers, text, tensors, and lists and dictionaries of them: convert these"
    raise ValueError(f"register_for_checkpointing: the state of the {type(kept).__name__} {problem}")


def _state_in(text: str) -> Any:
    return torch.load(io.BytesIO(base64.b64decode(text)), "cpu", weights_only=True)


def _plain(value: Any) -> Any:
    """A number of numpy as one of Python."""
    return value.item() if type(value).__module__ == "numpy" and getattr(value, "ndim", 1) == 0 else value
