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

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from ..core.method import only_sends_gradients
from ..model.block_parameters import BlockParameters
from ..model.parameters import Parameters
from ..model.witness import Witness
from ..runtime.worker.driver import Driver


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
