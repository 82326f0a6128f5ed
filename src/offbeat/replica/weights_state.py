"""Tracks what the script's parameters hold, so that a worker only ever sends the result of training.

To save a copy of the model, a worker's state usually *is* the script's own tensors, and its message is whatever differs
between them and the global model. Anything else in those tensors would be sent as training: half of a step, half of a
reply, or a moving average that the script has loaded to evaluate it. So all code that sends, and each way out of a run,
asks `WeightsState` first. Where the answer is in doubt, the worker leaves or joins again as after a crash, and its
round is repeated.

That costs seconds, whereas wrong weights can destroy a run. Two kinds of script therefore repeat their round after any
exception: those that change weights after each step, as by clipping them, and those with a large model whose steps
change too few weights for the `Witness` to see.

Weights that the script has changed count as training only once a step follows, or the pass or the script ends normally.
Until then, the automatic mode neither sends them nor writes to them. It uses the tensors of the script however small
the model is, so that tests with small models run the same code as large ones. `LastValues` collects the changes that
follow the very last step, for the run's result.

One case is not checked. Peers send their model to newcomers and for snapshots whenever a round begins, and with
`AllReduce` and a large model that can happen between two steps.
"""

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

import torch
from torch import Tensor

from ..core.method import only_sends_gradients
from ..model.layout import local
from ..model.parameters import BlockParameters, Parameters
from ..model.vitals import Witness
from ..runtime.worker.driver import Driver
from ..tensors.values import Values


class Contents(Enum):
    """What the script's parameters may hold. Each value is the phrase that messages use for it."""

    TRAINING = "its training"
    GLOBAL_MODEL = "the run's model"
    STEP = "a step that has not ended"
    REPLY = "an exchange that has not ended"
    SCRIPT = "weights that its script may have set"


class WeightsState:
    """Knows the `Contents` of a worker's parameters at any time, also after an exception or an edit by the script."""

    def __init__(self, flat: Parameters, worker: Driver, sends: bool) -> None:
        """Begin with parameters that hold the worker's training.

        Args:
            flat: The script's parameters.
            worker: Their worker.
            sends: Whether the worker has anyone to send to. If not, its steps need not pay for a `Witness`.
        """
        self._flat, self._worker, self._sends = flat, worker, sends
        self.written = Contents.TRAINING
        """What the worker has written last: `Contents.TRAINING` or `Contents.GLOBAL_MODEL`."""
        self.unfinished: Contents | None = None
        """`Contents.STEP` or `Contents.REPLY` while that is under way, and after an exception has ended it."""
        self._has_edits = False  # whether the worker's state has edits of the script that no step has followed
        self._witness = Witness(flat.tensors)
        self._thread = threading.get_ident()  # of the script
        self._step = -1  # the worker's steps at the last `record`

    @property
    def contents(self) -> Contents:
        """What the parameters hold now. Finding that out reads them, and so waits for their device."""
        if self.unfinished is not None:
            return self.unfinished
        return self.written if not self._has_edits and self.is_unchanged() else Contents.SCRIPT

    def is_unchanged(self) -> bool:
        """Whether the parameters are known to still have the values that the worker has written."""
        if not self._flat.is_watched:
            return self._witness.vouches()
        try:
            return not self._flat.touched()
        except RuntimeError:  # the script has moved or cast its model
            return False

    def record(self, written: Contents) -> None:
        """Record that the worker has just written the parameters, so that later changes can be detected."""
        self.written, self._thread = written, threading.get_ident()
        if self._flat.is_watched or not self._sends:
            self._witness.forget()
        else:
            self._witness.look(has_stepped=self._worker.node.step != self._step)
        self._step = self._worker.node.step

    def record_edits(self, are_training: bool) -> None:
        """Record that the worker's state includes edits of the script.

        They ``are_training`` once a step follows them, or the pass of their step has ended. Until then, the script may
        only have borrowed its model, as for an evaluation of other weights.
        """
        self._has_edits = not are_training

    @contextmanager
    def stepping(self) -> Iterator[None]:
        """The context in which the script's optimizer changes the parameters, and the worker counts that step.

        An exception leaves the step `unfinished`, unless the optimizer has clearly not written anything yet.
        """
        self.unfinished = Contents.STEP
        try:
            yield
        except BaseException:
            if self.unfinished is Contents.STEP and self._is_untouched():  # as after an error in a closure
                self.unfinished = None
            raise
        self.unfinished = None

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """The context in which the worker's state and the parameters may not match.

        An exception leaves it `unfinished`.
        """
        with self._worker.lock:
            outer, self.unfinished = self.unfinished, Contents.REPLY
            yield
            self.unfinished = outer

    def obstacle(self, done: bool) -> Contents | None:
        """Return the contents that keep a leaving worker from sending its state, or None if it may send.

        If the script is ``done``, it wants the weights that it has left in its model, so its edits are no obstacle. The
        caller holds the worker's lock.
        """
        if self.unfinished is not None or only_sends_gradients(self._worker.terms.method):
            return self.unfinished
        is_borrowed = not self._flat.has_copy
        if isinstance(self._flat, BlockParameters) and threading.get_ident() != self._thread:
            self._flat.home.recall()  # the script goes on while the state is sent
        if done or not (is_borrowed or self._has_edits):
            return self.unfinished
        return None if (contents := self.contents) is self.written else contents

    def _is_untouched(self) -> bool:
        """Whether there is no sign that the optimizer has begun to write the parameters."""
        if self._flat.is_watched:
            return self.is_unchanged()
        return not (self._witness.is_written or self._witness.sees_change())


WATCHED = 8
"""For how many steps after an edit the script is expected to make another one."""


class LastValues:
    """Collects the weights that a script has set since its last step, so that the run's result can have them.

    No step is known to be the last one. So the edits since each step are collected wherever none may follow: at the end
    of a pass, when the script asks for the global model, and when it leaves. They are exact if the worker has a copy of
    the model to compare with. A large model has none in the middle of a pass, and there a changed tensor counts as set
    in all elements.
    """

    def __init__(self, flat: Parameters, weights_state: WeightsState) -> None:
        self.flat, self._weights_state = flat, weights_state
        self.is_constrained = False
        """Whether the script has been seen to edit its weights between two steps."""
        self.resized = ""
        """The name of a parameter that the script has given another size, so that the result cannot have it."""
        self._expected = 0  # steps after which an edit is still expected
        self._parts: dict[int, Tensor] = {}  # by parameter, on the CPU; NaN where it has set nothing
        self._is_load = False
        self._versions: list[int] = []

    def mark(self) -> None:
        """Record that the worker has just written or read the parameters, so that only later changes are edits."""
        self._versions = [p._version for p in self.flat.tensors]

    def before_step(self, compares: bool) -> None:
        """Find out whether the script has edited its weights since the last step.

        Version counters miss writes to ``.data``. Those are seen only if this ``compares`` the values, which takes
        longer.
        """
        self._expected -= 1
        is_written = self._versions != [p._version for p in self.flat.tensors]
        if is_written or (compares and self.flat.touched()):
            self.note_edit()

    def note_edit(self) -> None:
        """Record that the script has edited its weights between two steps."""
        self.is_constrained = True
        self._expected = WATCHED

    @property
    def expects_edit(self) -> bool:
        """Whether the script has edited its weights lately, so that it is worth reading them all after a step."""
        return self._expected > 0

    def forget(self) -> None:
        """Drop the collected edits, because a step has followed them."""
        self._parts, self._is_load = {}, False

    def collect(self, is_after_pass: bool) -> None:
        """Add the edits since the last `mark`. Call it before the worker reads or writes the parameters.

        An edit that ``is_after_pass`` counts as weights that the script has loaded, even if it also constrains each
        step.
        """
        flat = self.flat
        if not (changed := self._changed()):
            return
        befores = torch.split(flat.held, flat.sizes) if flat.has_copy else None
        for k in changed:
            part = local(flat.tensors[k].detach()).cpu().reshape(-1)
            if len(part) != flat.sizes[k]:
                self.resized = flat.names[k]
                continue
            values = part.to(flat.dtype, copy=True)
            if befores is not None:
                is_same = part == torch.empty_like(part).copy_(befores[k])
                if is_same.all():
                    continue
                values = torch.where(is_same, self._parts.get(k, math.nan), values)
            self._parts[k] = values
            self._is_load |= is_after_pass or not self.is_constrained

    def _changed(self) -> list[int]:
        """Return the indices of the parameters that may have changed since the last `mark`."""
        flat = self.flat
        written = [k for k, p in enumerate(flat.tensors) if p._version != self._versions[k]]
        if not flat.is_watched:  # the script may have loaded other weights, and then its own again
            return [] if written and self._weights_state.is_unchanged() else written
        try:
            names = set(flat.touched())
        except RuntimeError:  # the script has moved or cast its model
            return list(range(len(flat.tensors))) if flat.has_copy else written
        return [k for k, name in enumerate(flat.names) if name in names]

    def take(self) -> Values | None:
        """Return and forget all collected edits. Returns None if the script has set nothing."""
        if not self._parts:
            return None
        unset = torch.full((), math.nan, dtype=self.flat.dtype)
        parts = [self._parts.get(k, unset.expand(size)) for k, size in enumerate(self.flat.sizes)]
        values = Values(self.flat.joined(parts), self._is_load)
        self.forget()
        return values
