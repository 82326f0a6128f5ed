"""Intercepts the calls by which any PyTorch script trains, and passes them to an `UnchangedTraining`.

PyTorch's hooks report new modules. Its hooks for optimizers cannot replace a step, so ``step`` itself is patched.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import (
    register_module_module_registration_hook,
    register_module_parameter_registration_hook,
)
from torch.optim import Optimizer

from .. import patches
from .._base import porting

if TYPE_CHECKING:
    from ..runtime.rendezvous import Rendezvous
    from .training import UnchangedTraining

Call = Callable[..., Any]
BY_HAND = "it changes its weights without an optimizer, so offbeat cannot tell its steps: use one of torch.optim"
HAND_STEPS = 3
"""A script is refused once a weight has changed so often between calls of ``backward``, while it has no optimizer."""


class Interception:
    """Simulates the steps of the modules and optimizers that are made from now on, until `close`.

    It closes itself if the script turns out to be ported: if it makes a replica, or ``is_ported`` says so at its first
    step.
    """

    def __init__(self, is_ported: Callable[[], bool] = porting.is_ported, rendezvous: Rendezvous | None = None) -> None:
        self._is_ported, self._rendezvous = functools.cache(is_ported), rendezvous
        self._modules = weakref.WeakValueDictionary[int, nn.Module]()  # by id, like the next
        self._optimizers = weakref.WeakValueDictionary[int, Optimizer]()
        self._training: UnchangedTraining | None = None
        self._losses: list[Tensor] = []  # before there is one
        self._values: tuple[Tensor | None, list[Tensor]] = None, []  # see `_refuse_steps_by_hand`
        self._calls = 0  # of steps by the script
        self._is_stepping = self._is_closed = False  # the replica steps the optimizer too, as a subclass steps its base
        self._steps: dict[type[Optimizer], Call] = {}  # as they were
        self._hooks = [
            register_module_module_registration_hook(self._note_module),
            register_module_parameter_registration_hook(self._note_module),
        ]
        makers = {
            "_patch_step_function": self._with_step,
            "__setstate__": self._with_copy,
            "backward": self._with_loss,
            "step": self._with_scaler,
            "scale": self._with_scale,
        }
        self._replaced = [
            each
            for patch in patches.TRAINING
            for each in patches.replace(patch, lambda name, own: functools.wraps(own)(makers[name](own)))
        ]
        porting.before_replica.append(self._before_replica)

    def close(self) -> None:
        """End the simulation, if it has begun, and leave all later calls alone."""
        if self._is_closed:
            return
        self._is_closed = True
        if self._training is not None:
            self._training.leave()
        porting.before_replica.remove(self._before_replica)
        for kind, step in self._steps.items():
            kind.step = step  # type: ignore[method-assign]
        for replaced in self._replaced:
            replaced.undo()
        for hook in self._hooks:
            hook.remove()

    def _before_replica(self) -> None:
        if not self._is_stepping:
            self.close()

    # modules and optimizers

    def _note_module(self, module: nn.Module, *_: Any) -> None:
        if self._training is None and not torch.compiler.is_compiling():
            self._modules[id(module)] = module

    def _with_copy(self, own: Call) -> Call:
        def set_state(module: nn.Module, state: Any) -> None:
            own(module, state)
            self._note_module(module)

        return set_state

    def _with_step(self, own: Call) -> Call:
        """``own`` prepares the step of an optimizer's class, whenever an optimizer is made, copied or loaded."""

        def prepare(optimizer: Optimizer) -> None:
            own(optimizer)
            if not (self._is_stepping or self._is_closed):
                self._optimizers.setdefault(id(optimizer), optimizer)
                if (kind := type(optimizer)) not in self._steps:
                    self._steps[kind] = kind.step
                    kind.step = self._intercepted(kind.step)  # type: ignore[method-assign]

        return prepare

    # steps

    def _intercepted(self, own: Call) -> Call:
        take: Call = torch.compiler.disable(self._step)  # type: ignore[no-untyped-call]

        @functools.wraps(own)
        def step(optimizer: Optimizer, /, *args: Any, **options: Any) -> Any:
            if self._is_stepping or self._is_closed:
                return own(optimizer, *args, **options)
            return take(own, optimizer, *args, **options)

        return step

    def _step(self, own: Call, optimizer: Optimizer, /, *args: Any, **options: Any) -> Any:
        self._calls += 1
        with self._stepping(optimizer) as training:
            return (own if training is None else training.step)(optimizer, *args, **options)

    @contextlib.contextmanager
    def _stepping(self, optimizer: Optimizer) -> Iterator[UnchangedTraining | None]:
        """A step of the script's ``optimizer``. Yields None if that is no step of the run."""
        if not self._is_in_run(optimizer):
            yield None
            return
        self._is_stepping = True
        try:
            if self._training is None:
                self._training = self._begin(optimizer)
                for loss in self._losses:
                    self._training.add_loss(loss)
            yield self._training
        finally:
            self._is_stepping = False

    def _is_in_run(self, optimizer: Optimizer) -> bool:
        if self._training is None and self._is_ported():
            self.close()
        return not self._is_closed

    def _begin(self, first: Optimizer) -> UnchangedTraining:
        from .training import ScriptReplica, UnchangedTraining  # a ported script has no use for them

        join = functools.partial(ScriptReplica, rendezvous=self._rendezvous)
        return UnchangedTraining(first, [*self._optimizers.values()], [*self._modules.values()], join)

    def _with_scaler(self, own: Call) -> Call:
        def step(scaler: torch.GradScaler, optimizer: Optimizer, *args: Any, **options: Any) -> Any:
            if self._is_closed or self._is_stepping or not scaler.is_enabled() or id(optimizer) not in self._optimizers:
                return own(scaler, optimizer, *args, **options)
            calls = self._calls
            with _unfused(optimizer):
                result = own(scaler, optimizer, *args, **options)
            if calls == self._calls:
                with self._stepping(optimizer) as training:
                    if training is not None:
                        training.skip(optimizer)
            return result

        return step

    # losses

    def _with_scale(self, own: Call) -> Call:
        def scale(scaler: torch.GradScaler, outputs: Any) -> Any:
            scaled = own(scaler, outputs)
            if isinstance(scaled, Tensor) and scaled is not outputs:
                vars(scaled)["_offbeat_unscaled"] = outputs.detach()
            return scaled

        return scale

    def _with_loss(self, own: Call) -> Call:
        def backward(tensors: Any, *args: Any, **options: Any) -> None:
            own(tensors, *args, **options)
            if not (self._is_closed or torch.compiler.is_compiling()) and isinstance(tensors, Tensor):
                self._note_loss(tensors)

        return backward

    def _note_loss(self, root: Tensor) -> None:
        if root.numel() != 1 or torch._C._current_graph_task_id() >= 0:  # a checkpoint has a backward pass of its own
            return
        loss = vars(root).get("_offbeat_unscaled", root).detach().reshape(())
        if self._training is not None:
            self._training.add_loss(loss)
        elif self._optimizers:
            self._losses.append(loss)
        else:
            self._refuse_steps_by_hand(root)

    def _refuse_steps_by_hand(self, loss: Tensor) -> None:
        """Follow a few numbers of one tensor on which the ``loss`` depends."""
        node: Any = loss.grad_fn
        while node is not None and not hasattr(node, "variable"):
            node = next((source for source, _ in reversed(node.next_functions) if source is not None), None)
        if node is None:
            return
        leaf, now = node.variable, node.variable.detach().flatten()[:1024].to("cpu", copy=True)
        earlier = self._values[1] if self._values[0] is leaf else []
        self._values = leaf, [*(each for each in earlier if not torch.equal(each, now)), now][-HAND_STEPS - 1 :]
        if len(self._values[1]) > HAND_STEPS and not self._is_ported():
            raise ValueError(BY_HAND)


@contextlib.contextmanager
def _unfused(optimizer: Optimizer) -> Iterator[None]:
    """Inside of ``with``, a scaler unscales the gradients and skips the step itself, also for a fused optimizer."""
    was_fused = getattr(optimizer, "_step_supports_amp_scaling", False)
    vars(optimizer)["_step_supports_amp_scaling"] = False
    try:
        yield
    finally:
        vars(optimizer)["_step_supports_amp_scaling"] = was_fused
