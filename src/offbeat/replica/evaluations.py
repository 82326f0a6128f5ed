"""Detects when a simulated script, or one for DDP, evaluates or saves its model, and loads the global model for that.

Otherwise the script's model holds the parameters of the worker whose step is due. These calls load the global model:

- ``eval()``, and a forward pass that is made without gradients or in evaluation mode;
- ``state_dict``, ``load_state_dict``, ``torch.save``, a copy or a pickle of a module, and a move to another device or
  dtype;
- the end of a loader, in a script that has no passes over `Replica.shard`.

``train()``, a forward pass that trains, or the step itself brings the worker's parameters back. Calls within a step are
that worker's own, unless they are made both without gradients and in evaluation mode.

The calls are patched, because hooks could not do this: compiled code ignores those that are added later, and cannot
contain one that loads weights.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from .. import patches
from .data.passes import Passes

_watches: weakref.WeakSet[EvaluationWatch] = weakref.WeakSet()
_replaced: list[patches.Replaced] = []
_patching = threading.Lock()  # another thread closes the watch of a replica that was dropped


class EvaluationWatch:
    """Switches one replica's model between the worker's parameters and the global model, as the script uses it.

    It works until `close`. Only calls in the thread that takes the steps count.
    """

    def __init__(self, passes: Passes) -> None:
        self._passes, self._sync = passes, passes.model
        self._ids = {id(p) for p in self._sync.flat.tensors}
        self._is_ours = WeakIdKeyDictionary()  # by module: whether it has any of the run's parameters
        self._trains_in_eval: Any = WeakIdKeyDictionary()  # by module: whether its last step was in evaluation mode
        self._called: dict[int, nn.Module] = {}  # with gradients, since the last step
        self._thread = threading.get_ident()
        self._is_busy = False  # inside of the model, of a step, or of this object
        self._has_graph = False  # whether this step has begun, by a forward pass that trains
        self._is_announced = False  # see `expect`
        self._showing = 0  # the `ModelSync.showings` after this object has last loaded the run's model
        self._is_thorough = False  # of that showing: see `_show`
        self._seen_at: dict[str, tuple[int, bool]] = {}  # by kind of call: its last step, and whether it is a habit
        with _patching:
            _watches.add(self)
            if not _replaced:
                _replaced.extend(each for patch in patches.EVALUATIONS for each in patches.replace(patch, _watched))

    def close(self) -> None:
        with _patching:
            _watches.discard(self)
            while _replaced and not _watches:
                _replaced.pop().undo()

    def expect(self) -> None:
        """Record that the script has been told of a step at which it evaluates, as by `Replica.every`."""
        self._is_announced = True

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """A step of the replica, which begins at the worker's parameters."""
        self.withdraw()
        try:
            with self._busy():
                yield
        finally:
            self._thread, self._has_graph, self._is_announced = threading.get_ident(), False, False
            while self._called:
                _, module = self._called.popitem()
                self._trains_in_eval[module] = not module.training

    def withdraw(self) -> None:
        """Load the worker's parameters, if it is this object that has replaced them."""
        if self._is_showing:
            with self._busy(), torch.inference_mode(False):
                self._sync.show_own()
            torch.clear_autocast_cache()

    # what the script calls

    def call(self, own: Callable[..., Any], module: nn.Module, *args: Any, **options: Any) -> Any:
        """A forward pass."""
        is_in_function = not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())  # a checkpoint
        if not (torch.is_grad_enabled() or is_in_function):
            if not module.training:
                self._show("evaluation")
            elif not self._is_in_step:
                self._show(None)  # in training mode, batch norm does not use its running statistics
        elif module.training or self._is_in_step or self._trains_in_eval.get(module):
            self.withdraw()
            self._has_graph, self._called[id(module)] = True, module
        else:
            self._show("evaluation")
            self._called[id(module)] = module
        with self._busy():
            return own(module, *args, **options)

    def before_mode(self, is_training: bool) -> None:
        if not is_training:
            if not (self._is_in_step or any(self._trains_in_eval.values())):
                self._show(None)
        elif self._is_showing and not self._is_edited():  # else the script may go on to save what it has loaded
            self.withdraw()

    def before_backward(self) -> None:
        if self._has_graph:
            self.withdraw()

    def before_access(self) -> None:
        self._show("access")

    def before_save(self) -> None:
        self._show("save")

    def after_loader(self) -> None:
        if not (self._has_graph or self._has_passes):
            self._show("loader")

    def is_concerned(self, module: nn.Module | None) -> bool:
        """Whether a call that is made now is the script's, and one of the run's model if it has a ``module``."""
        if self._is_busy or threading.get_ident() != self._thread or self._passes.guard.forked:
            return False
        if module is not None and module not in self._is_ours:
            self._is_ours[module] = not self._ids.isdisjoint(map(id, module.parameters()))
        return (module is None or self._is_ours[module]) and not self._sync.worker.left

    # showing

    @property
    def _has_passes(self) -> bool:
        return self._passes.guard.unfinished is not None

    @property
    def _is_in_step(self) -> bool:
        has_minibatch = bool(self._passes.running) and self._passes.cursor.is_before_step
        return self._has_graph or (has_minibatch and not self._is_announced)

    @property
    def _is_showing(self) -> bool:
        return self._sync.holds_global_model and self._sync.showings == self._showing and not self._sync.worker.left

    def _show(self, kind: str | None) -> None:
        """Load the run's model. For a ``kind`` of call, do it thoroughly, as at the end of a pass: batch norm is
        computed again, and without passes the rounds of whole steps end. A call that is made at each step, as for a
        moving average, gets only the parameters. Otherwise it would take far longer than the step, and change the
        method."""
        sync = self._sync
        is_thorough = kind is not None and not self._is_habit(kind)
        if not sync.writer.has_stepped or (
            sync.holds_global_model and not (self._is_showing and is_thorough > self._is_thorough)
        ):
            return
        if self._is_edited() and (sync.holds_global_model or not sync.last_values.expects_edit):
            return  # the script means the weights that it has set
        with self._busy(), torch.inference_mode(False):
            has_buffers = is_thorough and not self._has_graph
            self._load(has_buffers and not self._has_passes, has_buffers)
        self._showing, self._is_thorough = sync.showings, is_thorough
        torch.clear_autocast_cache()

    def _load(self, ends_rounds: bool, has_buffers: bool) -> None:
        self._sync.show_global_model(ends_pass=ends_rounds, has_buffers=has_buffers)

    def _is_habit(self, kind: str) -> bool:
        step = self._passes.guard.steps
        last, is_habit = self._seen_at.get(kind, (-2, False))
        self._seen_at[kind] = step, is_habit if last == step else last == step - 1
        return self._seen_at[kind][1]

    def _is_edited(self) -> bool:
        try:
            return bool(self._sync.flat.touched())
        except RuntimeError:  # the script has moved or cast its model
            return True

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        before, self._is_busy = self._is_busy, True
        try:
            yield
        finally:
            self._is_busy = before

    def within(self, own: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Make a call that goes through all parts of a module, which then need no look."""
        with self._busy():
            return own(*args, **options)


def _watch_of(module: nn.Module | None = None) -> EvaluationWatch | None:
    for watch in _watches:
        if watch.is_concerned(module):
            return watch
    return None


def _watched(name: str, own: Callable[..., Any]) -> Callable[..., Any]:
    """What replaces the attribute ``name`` in one of `patches.EVALUATIONS`."""

    def forward(module: nn.Module, /, *args: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling() or (watch := _watch_of(module)) is None:
            return own(module, *args, **options)
        return watch.call(own, module, *args, **options)

    def train(module: nn.Module, mode: bool = True) -> Any:
        if torch.compiler.is_compiling() or (watch := _watch_of(module)) is None:
            return own(module, mode)
        watch.before_mode(mode)
        return watch.within(own, module, mode)

    def access(module: nn.Module, /, *args: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling() or (watch := _watch_of(module)) is None:
            return own(module, *args, **options)
        watch.before_access()
        return watch.within(own, module, *args, **options)

    def function(*args: Any, **options: Any) -> Any:
        if not torch.compiler.is_compiling() and (watch := _watch_of()) is not None:
            (watch.before_save if name == "save" else watch.before_backward)()
        return own(*args, **options)

    def next_batch(iterator: Any) -> Any:
        try:
            return own(iterator)
        except StopIteration:
            pass
        if (watch := _watch_of()) is not None:
            watch.after_loader()
        raise StopIteration

    special = {"__call__": forward, "train": train, "__next__": next_batch, "save": function, "backward": function}
    return functools.wraps(own)(special.get(name, access))
