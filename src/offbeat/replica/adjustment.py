"""Changes an optimizer's learning rate and momentum for one step at a time, so that the script keeps its own.

There are three reasons for that. A method may scale them (`Tempo`). A step with few examples counts less. And an
adaptive optimizer that starts without state in the middle of a run needs a warm-up: Adam's first steps change each
weight by the full learning rate, however small its gradient is, which causes a spike in the loss of a trained model. So
does an optimizer whose state was restored from long ago.
"""

import math
import sys
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from ..core.descent import Tempo
from .data.learning_rates import Group
from .data.passes import Passes
from .optim.inspection import DECLARATION, KnownMomenta, Momentum, Setting

MIN_AGE, MAX_STEPS = 10, 100
"""The warm-up lasts as many steps as a worker has taken so far, up to `MAX_STEPS`. There is none before `MIN_AGE`."""
STALE = 1000
"""Steps of the run after which a restored state needs a warm-up too. That is about as far as Adam remembers."""
LR = Setting("lr")


class Adjustment:
    """Adjusts one optimizer inside `applied`, and through hooks also in the steps that the script takes itself.

    The script's closure and its own hooks run with its own settings, and may change them.

    A setting that is a tensor is changed in place, because a compiled step or a CUDA graph refers to that tensor.
    A compiled step is compiled again for each new number in its settings. So it gets its learning rate as a tensor,
    and a momentum that has only a few values.
    """

    def __init__(
        self,
        optimizer: Any,
        passes: Passes,
        steps_alone: Callable[[], bool],
        restored: int | None = None,
        run_tempo: Callable[[], Tempo] = Tempo,
    ) -> None:
        """Register the hooks. Raises ``ValueError`` if the optimizer declares its momentum wrongly.

        Args:
            optimizer: One of the script's optimizers.
            passes: The worker's progress over the data.
            steps_alone: Returns whether the optimizer gets this worker's own gradients, and not a mean of several.
            restored: The run's step at which the optimizer's state was saved, if it has such a state.
            run_tempo: Returns the scaling that the user has asked for.
        """
        self.optimizer, self.passes, self.steps_alone = optimizer, passes, steps_alone
        self._restored, self._run_tempo = restored, run_tempo
        self._warm_ups: dict[Hashable, Iterator[float]] = {}  # by incarnation: the factors of its next steps' lrs
        self._undo: list[Callable[[], object]] = []  # each brings back one of the script's settings
        self._present = Tempo()  # of the step
        self._depth = 0  # the step of a subclass calls that of its base
        self._is_applied = self._is_compiled = self._has_warned = False
        self._lr_tensors: dict[int, Tensor] = {}  # for a compiled step, by the number of the group
        self._momenta = KnownMomenta(optimizer)
        found = [self._momenta.of(number) for number in range(len(optimizer.param_groups))]
        self._keeps_momentum = any(momentum.unknown for momentum in found)
        self._hooks = []
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):
            enter, leave = _not_compiled(self._enter), _not_compiled(self._exit)
            self._hooks = [
                optimizer.register_step_pre_hook(partial(self._pre_hook, enter)),
                optimizer.register_step_post_hook(partial(self._hook, leave)),
            ]
        self.order_hooks()

    def order_hooks(self) -> None:
        """Let the hooks that the script has registered so far run outside of those that change the settings."""
        if self._hooks:
            before, after = self._hooks
            self.optimizer._optimizer_step_pre_hooks.move_to_end(before.id)
            self.optimizer._optimizer_step_post_hooks.move_to_end(after.id, last=False)

    def _has_other_hooks(self) -> bool:
        """Whether a step calls hooks of the script. One in each table is offbeat's."""
        if not self._hooks:
            return False
        own = self.optimizer._optimizer_step_pre_hooks, self.optimizer._optimizer_step_post_hooks
        return any(len(table) > 1 for table in (*own, _global_optimizer_pre_hooks, _global_optimizer_post_hooks))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Inside of ``with``, the optimizer takes its next step with the changed settings.

        They end even if the step raises.
        """
        self._restore()
        try:
            if self._has_other_hooks():
                self.order_hooks()
            else:
                self._enter()
                self._is_applied = True
            yield
        finally:
            self._restore()

    def shielded(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """``closure``, during which the optimizer has the script's settings."""

        def evaluate() -> Any:
            if not self._undo:
                return closure()
            self._take_back()
            loss = closure()
            self._change()
            return loss

        return evaluate

    def close(self) -> None:
        """Leave the optimizer as it was."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _pre_hook(self, enter: Callable[[], None], _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Returns the arguments of the step, if it has a closure. The first is the optimizer."""
        self._hook(enter)
        if callable(kwargs.get("closure")):
            return args, kwargs | {"closure": self.shielded(kwargs["closure"])}
        if len(args) == 2 and callable(args[1]):
            return (args[0], self.shielded(args[1])), kwargs
        return None

    def _hook(self, action: Callable[[], None], *_: Any) -> None:
        """The compiler traces this as a part of the step, so it reads nothing that changes between steps."""
        if torch.compiler.is_compiling():
            self._is_compiled = True
        if not self._is_applied:
            action()

    def _enter(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._present = self._tempo()
            self._change()

    def _change(self) -> None:
        """Turn the script's settings into those of the present step."""
        if (tempo := self._present) == Tempo():
            return
        if self._is_compiled:
            tempo = tempo._replace(size=2.0 ** round(math.log2(tempo.size)))
        groups = self.optimizer.param_groups
        changes = [self._settings(k, tempo) for k in range(len(groups))]  # first, as groups may share a tensor
        written: dict[int, float | Tensor] = {}
        for number, (group, settings) in enumerate(zip(groups, changes, strict=True)):
            for setting, value in settings.items():
                self._set(number, group, setting, value, written)

    def _set(
        self, number: int, group: Group, setting: Setting, value: float | Tensor, written: dict[int, float | Tensor]
    ) -> None:
        """Change a setting of the group ``number``. ``written`` has the values of this step's tensors, by their id."""
        own = setting.read(group)
        if isinstance(own, Tensor):
            if id(own) not in written:
                written[id(own)] = value
                self._undo.append(partial(own.detach().copy_, own.detach().clone()))
                own.detach().copy_(torch.as_tensor(value, dtype=own.dtype))
                return
            if value == written[id(own)]:
                return
            value = torch.as_tensor(value, dtype=own.dtype, device=own.device)
        elif setting == LR and self._is_compiled:
            if number not in self._lr_tensors:
                self._lr_tensors[number] = torch.zeros((), dtype=torch.float64, device="cpu")
            value = value if _refuses_tensor(group) else self._lr_tensors[number].fill_(value)
        self._undo.append(partial(group.__setitem__, setting.key, group[setting.key]))
        group[setting.key] = setting.entry(group, value)

    def _exit(self) -> None:
        self._depth -= 1
        if self._depth <= 0:
            self._restore()

    def _restore(self) -> None:
        self._take_back()
        self._depth = 0
        self._is_applied = False

    def _take_back(self) -> None:
        while self._undo:
            self._undo.pop()()

    def _tempo(self) -> Tempo:
        """The tempo of the step which begins now."""
        worker, optimizer = self.passes.worker, self.optimizer
        is_adaptive = "eps" in getattr(optimizer, "defaults", ())
        if worker.incarnation not in self._warm_ups:  # a rollback empties the state
            steps = self._warm_up_steps() if is_adaptive else 0
            self._warm_ups[worker.incarnation] = (step / steps for step in range(1, steps))
        tempo = worker.tempo(self._keeps_momentum).times(self._run_tempo())
        if (weight := self.passes.weight) != 1 and self.steps_alone():  # the linear rule, or for Adam the square root
            tempo = tempo._replace(lr_factor=tempo.lr_factor * (weight**0.5 if is_adaptive else weight))
        return tempo._replace(lr_factor=tempo.lr_factor * next(self._warm_ups[worker.incarnation], 1.0))

    def _warm_up_steps(self) -> int:
        """The steps over which the learning rate of an adaptive optimizer rises, in an incarnation that begins now."""
        passes, worker = self.passes, self.passes.worker
        restored, self._restored = self._restored, None
        is_stale = restored is not None and passes.cursor.position > restored + STALE
        if (passes.alone and not worker.is_simulated) or (not is_stale and any(self.optimizer.state.values())):
            return 0
        if (age := max(worker.terms.step, passes.cursor.position // max(1, worker.size))) < MIN_AGE:
            return 0
        state, steps = "an old state" if is_stale else "no state yet", min(age, MAX_STEPS)
        worker.log.info(f"{type(self.optimizer).__name__} has {state}: it warms up for {steps} steps")
        return steps

    def _settings(self, number: int, tempo: Tempo) -> dict[Setting, Any]:
        """The settings of the group ``number`` that differ at this ``tempo``."""
        group = self.optimizer.param_groups[number]
        momentum = Momentum() if tempo.size == 1 else self._momenta.of(number)
        self._warn_of(momentum)
        factor, lr = tempo.lr_factor, group.get("lr")
        if self._is_compiled and _refuses_tensor(group):
            factor = 4.0 ** round(math.log(factor, 4))
        shortened = momentum.averages if lr is None else momentum.averages + momentum.sums
        settings: dict[Setting, Any] = {each: tempo.momentum(float(each.read(group))) for each in shortened}
        for each in momentum.sums:
            factor = tempo._replace(lr_factor=factor).sgd_lr_factor(float(each.read(group)))
        return settings if lr is None else settings | {LR: lr * factor}

    def _warn_of(self, momentum: Momentum) -> None:
        """Say once that the meaning of a key is not known, and what that costs."""
        if self._has_warned or not (key := momentum.unsure or momentum.unknown):
            return
        self._has_warned, name = True, type(self.optimizer).__name__
        if momentum.unsure:
            doubt = "adds up gradients, so it is treated as an average, which is safe but slow if it is a sum"
        else:
            doubt = "is a momentum, so it stays as it is, and the gain stays at 2 or less"
        self.passes.worker.log.warning(
            f"the automatic mode cannot tell whether {key!r} of {name} {doubt}. To declare it, set optimizer.{DECLARATION} to "
            f'{{"{key}": "sum"}} if it lengthens the steps as in SGD, to {{"{key}": "average"}} if it does not, as in '
            "Adam and Muon, or to {} if it is no momentum"
        )


def _refuses_tensor(group: Group) -> bool:
    """Whether torch's optimizers may raise an error if this group's learning rate is a tensor."""
    return bool(group.get("foreach")) and not group.get("capturable")


def _not_compiled(function: Callable[[], None]) -> Callable[[], None]:
    """``function``, hidden from torch's compiler. An optimizer of torch has loaded that; loading it takes seconds."""
    return torch.compiler.disable(function) if "torch._dynamo" in sys.modules else function  # type: ignore[no-untyped-call]
