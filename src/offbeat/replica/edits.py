"""Detects what a script does to its model besides `Replica.step`: steps of other optimizers, and new parameters."""

import contextlib
import operator
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ..core.method import Method
from ..model.parameters import has_finite_gradients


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
