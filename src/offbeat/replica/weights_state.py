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

This module also detects what a script does to its model besides `Replica.step`: steps of other optimizers
(`StepMonitor`), and new parameters.
"""

import contextlib
import math
import operator
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ..core.method import Method, only_sends_gradients
from ..model.layout import local
from ..model.parameters import BlockParameters, Parameters, has_finite_gradients
from ..model.vitals import Witness
from ..runtime.worker.driver import Driver
from ..tensors.model_state import Values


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


class StepMonitor:
    """Detects steps of ``torch.optim`` optimizers on any of ``tensors``, except those inside of `ignored`.

    A step without a gradient changes nothing, and is not counted. Gradients that are not finite are hidden from
    such a step, because they would ruin the model and the optimizer's state.
    """

    def __init__(self, tensors: Sequence[Tensor], owner: int = 0) -> None:
        """``owner`` is the ``id`` of the replica, which is an optimizer too."""
        self._ids, self.owner = {id(p) for p in tensors}, owner
        self._has_dropped = False  # see `take_dropped`
        self.seen: Optimizer | None = None
        """An optimizer that has stepped since the last `take`."""
        self._hidden: list[tuple[Tensor, Tensor | None]] = []  # parameters, each with its gradient
        self._ignoring = False
        _register(self)

    @contextlib.contextmanager
    def ignored(self) -> Iterator[None]:
        """Steps inside of ``with`` are the replica's own."""
        self._ignoring = True
        try:
            yield
        finally:
            self._ignoring = False

    def take(self) -> Optimizer | None:
        """An optimizer that has stepped since the last call."""
        seen, self.seen = self.seen, None
        return seen

    def take_dropped(self) -> bool:
        """Whether gradients that were not finite were hidden since the last call."""
        has_dropped, self._has_dropped = self._has_dropped, False
        return has_dropped

    def close(self) -> None:
        """Leave all later steps alone."""
        with _monitors_lock:
            assert _monitors is not None
            _monitors.discard(self)

    def before_step(self, optimizer: Optimizer) -> None:
        """Handle a step of ``optimizer`` that begins. Called for each optimizer of the process, as is `after_step`."""
        if hasattr(optimizer, "found_inf"):  # a scaler lets a fused optimizer skip the step by itself
            return
        if (stepped := self._stepped_by(optimizer)) and not has_finite_gradients(stepped):
            self._has_dropped, self._hidden = True, [(p, p.grad) for p in stepped]
            for p in stepped:
                p.grad = None

    def after_step(self, optimizer: Optimizer) -> None:
        """Handle a step of ``optimizer`` that has ended."""
        if self.seen is None and self._stepped_by(optimizer):
            self.seen = optimizer
        if self._hidden and any(p is self._hidden[0][0] for group in optimizer.param_groups for p in group["params"]):
            for p, gradient in self._hidden:  # a CUDA graph keeps writing into them
                p.grad = gradient
            self._hidden = []

    def _stepped_by(self, optimizer: Optimizer) -> list[Tensor]:
        """The tensors that a step of ``optimizer`` changes, unless it is the replica's own."""
        if self._ignoring or id(optimizer) == self.owner:
            return []
        params = (p for group in optimizer.param_groups for p in group["params"])
        return [p for p in params if id(p) in self._ids and p.grad is not None]


_monitors: weakref.WeakSet[StepMonitor] | None = None  # None until the first replica
_monitors_lock = threading.RLock()  # the garbage collector may close a replica while it is held


def _register(monitor: StepMonitor) -> None:
    global _monitors
    with _monitors_lock:
        if _monitors is None:
            _monitors = weakref.WeakSet()
            register_optimizer_step_pre_hook(partial(_tell_monitors, StepMonitor.before_step))
            register_optimizer_step_post_hook(partial(_tell_monitors, StepMonitor.after_step))
        _monitors.add(monitor)


def _tell_monitors(handle: Callable[[StepMonitor, Optimizer], None], optimizer: Optimizer, *_: Any) -> None:
    with _monitors_lock:
        monitors = tuple(_monitors or ())
    for monitor in monitors:
        handle(monitor, optimizer)


class ParameterGuard:
    """Checks that the trainable parameters of ``module`` are still the ``chosen`` ones: no others are trained."""

    def __init__(self, module: nn.Module, chosen: Sequence[Tensor]) -> None:
        self._module, self._chosen = module, {id(p) for p in chosen}
        self._record()

    def _record(self) -> None:
        self._tables: list[dict[str, Any]] = [t for m in self._module.modules() for t in (m._parameters, m._modules)]
        self._entries = self._present()
        self._frozen = [p for p in self._module.parameters() if id(p) not in self._chosen]

    def _present(self) -> list[Any]:
        """The parameters and submodules in the tables now."""
        return [value for table in self._tables if table for value in table.values()]

    def check(self) -> None:
        """Raise ``RuntimeError`` if a trainable parameter was not chosen, or a chosen one is gone."""
        present = self._present()
        is_same = len(present) == len(self._entries) and all(map(operator.is_, present, self._entries))
        if is_same and not any(p.requires_grad for p in self._frozen):
            return  # fast, because this runs at each step: no walk over the module
        named = dict(self._module.named_parameters())
        kind = type(self._module).__name__
        if strange := [name for name, p in named.items() if p.requires_grad and id(p) not in self._chosen]:
            raise RuntimeError(
                f"{kind} has trainable parameters that were missing or frozen when the training began "
                f"({', '.join(strange)}), and would not be trained. Add or replace parameters before that, and "
                "load states without assign=True. To unfreeze some later, freeze them only after the training has begun: "
                "inside of the loop over accelerator.epochs, in a Trainer's on_train_begin, in Lightning's "
                "on_train_start, or after you make a Replica"
            )
        if gone := len(self._chosen - {id(p) for p in named.values()}):
            raise RuntimeError(
                f"{gone} parameters that {kind} had when the training began are no longer in it: change the module "
                "before that, or before you make a Replica"
            )
        self._record()


def cannot_follow(names: list[str], method: Method) -> str:
    """The error when the script has changed the parameters ``names`` and ``method`` cannot use that."""
    more = f" (and {len(names) - 1} more)" if len(names) > 1 else ""
    return (
        f"parameter {names[0]}{more} was changed by something other than this replica, and {type(method).__name__} "
        "cannot accept that, because the run owns the weights. Load or initialise weights before you create the "
        "Replica, and do not step other optimizers. To clip, prune or project weights after each step, use a method "
        "that updates the model on the workers, such as LocalSGD(period=1)"
    )
