"""Saves and restores the small parts of a script's state, so that it can continue after a restart.

`KeptObjects` stores the objects of `Replica.register_for_checkpointing` as notes of the run. The rest of this module
copies what the checkpoints of shared steps have besides weights and optimizer: random generators, buffers and the
schedule.
"""

import base64
import copy
import hashlib
import io
import pickle
from collections.abc import Collection, Iterator, Mapping, MutableMapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map, tree_map_with_path

from ..kernels.devices import read_even_if_full
from ..runtime.protocol.accounts.notes import EPOCH_EDITS, MAX_NOTE, OBJECT, EpochEdits, Note
from .data.learning_rates import RunLRs
from .data.orders import generators_of
from .data.passes import Passes
from .data.schedulers import Schedulers
from .optim.inspection import SETTINGS
from .script_objects import excerpt

SMALL = 1 << 18
"""The most bytes of a buffer that is copied. The host restores larger ones, if they have changed."""
COUNTERS = "['last_epoch']", "['_step_count']", "['_last_lr']"
"""The entries of a scheduler that are never settings of the script, even if they have not changed yet."""


def generator_states(devices: Collection[torch.device]) -> dict[str, Any]:
    """Return the states of the global random generators, and of torch's generators on these ``devices``."""
    states = {name: source.text() for name, source in generators_of().items()}
    return states | {str(device): module.get_rng_state(device) for device, module in _modules_of(devices)}


def load_generator_states(states: dict[str, Any], devices: Collection[torch.device]) -> None:
    for name, source in generators_of().items():
        if name in states:
            source.load(states[name])
    for device, module in _modules_of(devices):
        if str(device) in states:  # the run may have moved to another kind of card
            module.set_rng_state(states[str(device)], device)


def _modules_of(devices: Collection[torch.device]) -> Iterator[tuple[torch.device, Any]]:
    modules = ((device, getattr(torch, device.type, None)) for device in devices if device.type != "cpu")
    return ((device, module) for device, module in modules if hasattr(module, "get_rng_state"))


def small_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return copies of the model's small buffers, which a forward pass may change, as it does running statistics."""
    buffers = ((name, t) for name, t in model.named_buffers() if type(t) is Tensor and t.layout is torch.strided)
    small = {name: t.detach() for name, t in buffers if t.nbytes <= SMALL and not t.is_meta}
    return read_even_if_full(lambda fetch: {name: fetch(t).clone() for name, t in small.items()})


def load_buffers(saved: dict[str, Tensor], model: nn.Module) -> None:
    for name, t in model.named_buffers():
        if name in saved and (saved[name].shape, saved[name].dtype) == (t.shape, t.dtype):
            t.detach().copy_(saved[name])


class ScheduleState:
    """Saves and restores the numbers in the script's parameter groups and learning rate schedulers.

    Numbers that training has changed are restored. The others are the script's settings. If the user has changed one of
    those, nothing is restored: the schedulers then go to the run's position by their new settings.
    """

    def __init__(self, run_lrs: RunLRs, schedulers: Schedulers) -> None:
        self._run_lrs = run_lrs
        self._schedulers = schedulers
        self._first: dict[str, Any] | None = None  # the numbers at the first `state_dict`, or after loading one
        self._changing = set[str]()

    def state_dict(self) -> dict[str, Any]:
        numbers = _numbers_of(self._tree())
        self._first = self._first or numbers
        self._changing.update(path for path, number in numbers.items() if self._first.get(path) != number)
        return {"numbers": numbers, "changing": sorted(self._changing)}

    def load_state_dict(self, state: dict[str, Any], may_lag: bool) -> None:
        """``may_lag``: the script may not have stepped its schedulers for the last step before that ``state``."""
        tree, saved = self._tree(), state["numbers"]
        present, changing = _numbers_of(tree), set(state["changing"])
        lrs = {f"[0][{k}]['lr']" for k, group in enumerate(tree[0]) if "initial_lr" in group}
        settings = (path for path in saved.keys() - changing - lrs if not any(name in path for name in COUNTERS))
        if any(present.get(path, saved[path]) != saved[path] for path in settings):
            return
        if may_lag and any(present.get(path, 0) > saved[path] for path in saved if path.endswith(COUNTERS[0])):
            return

        def restored(path: Any, value: Any) -> Any:
            number = saved.get(keystr(path), value)
            return value.fill_(number) if isinstance(value, Tensor) and number is not value else number

        groups, states = tree_map_with_path(restored, tree)
        with self._run_lrs.scheduling():
            for scheduler, own in zip(self._stateful, states, strict=True):
                scheduler.load_state_dict(own)
            for group, own in zip(self._run_lrs.groups(), groups, strict=True):
                group.update(own)
        self._first, self._changing = saved, changing

    @property
    def _stateful(self) -> list[Any]:
        return [each for each in self._schedulers.all if hasattr(each, "load_state_dict")]

    def _tree(self) -> tuple[list[dict[str, Any]], list[Any]]:
        keys = sorted(SETTINGS - {"params", "param_names"})
        groups = [{key: group[key] for key in keys if key in group} for group in self._run_lrs.groups()]
        return groups, [scheduler.state_dict() for scheduler in self._stateful]


def _numbers_of(tree: Any) -> dict[str, Any]:
    """The numbers in a ``tree``, by their paths."""
    leaves = ((path, x.item() if getattr(x, "ndim", 1) == 0 else x) for path, x in tree_leaves_with_path(tree))
    return {keystr(path): value for path, value in leaves if type(value) in (int, float, bool)}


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
        self.passes.numbering.expect_objects()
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
        if before and self.passes.host.is_joined:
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
                self.passes.host.warn_host(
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
