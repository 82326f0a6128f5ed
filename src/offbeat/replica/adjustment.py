"""Changes the settings of a script's optimizer for the duration of a step, so that script and scheduler keep theirs.

A method may ask for a `Tempo`, and a step with few examples has a `Passes.weight`. Also, an adaptive optimizer that
starts without state in the middle of a run needs a warm-up: Adam's first steps change each weight by the full learning
rate, however small its gradient is, which causes a spike in the loss of a trained model. The run does not store optimizer
states, because each worker's is twice the size of the model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import optim

from ..core.clocked import ClockedMethod
from ..core.descent import Tempo
from .data.passes import Passes
from .data.rates import Group

MIN_AGE, MAX_STEPS = 10, 100
"""The warm-up lasts as many steps as a worker has taken so far, up to `MAX_STEPS`. There is none before `MIN_AGE`."""
SUMS, AVERAGES = (optim.SGD, optim.RMSprop), (optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam)
"""Optimizers whose ``momentum`` adds up gradients, and whose ``betas[0]`` averages them. Others keep their momentum,
because these keys may mean something else there."""


class Adjustment:
    """Adjusts one optimizer inside `applied`, and through hooks also in the steps that the script takes itself."""

    def __init__(self, optimizer: Any, passes: Passes, steps_alone: Callable[[], bool]) -> None:
        """``steps_alone`` returns whether the optimizer gets this worker's own gradients, and no mean of several."""
        self.optimizer, self.passes, self.steps_alone = optimizer, passes, steps_alone
        self.warm_up, self.taken = 0, 0  # steps
        self._joins = 0  # those of the worker at its last step
        self._own: list[tuple[Group, Group]] = []  # groups, with the script's values of what is changed
        self._depth = 0  # the step of a subclass calls that of its base
        self._hooks = []
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):
            self._hooks = [optimizer.register_step_pre_hook(self._enter), optimizer.register_step_post_hook(self._exit)]

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Inside of ``with``, the optimizer has the settings of the next step. They end even if the step raises."""
        self._restore()
        self._enter()
        try:
            yield
        finally:
            self._restore()

    def close(self) -> None:
        """Leave the optimizer as it was."""
        self._restore()
        for hook in self._hooks:
            hook.remove()

    def _enter(self, *_: Any) -> None:
        self._depth += 1
        if self._depth == 1 and (tempo := self._tempo()) != Tempo():
            for group in self.optimizer.param_groups:
                changed = self._settings(group, tempo)
                self._own.append((group, {key: group[key] for key in changed}))
                group.update(changed)

    def _exit(self, *_: Any) -> None:
        self._depth -= 1
        if self._depth <= 0:
            self._restore()

    def _restore(self) -> None:
        for group, own in self._own:
            group.update(own)
        self._own, self._depth = [], 0

    def _tempo(self) -> Tempo:
        """The tempo of the step which begins now."""
        worker, optimizer = self.passes.worker, self.optimizer
        is_adaptive = "eps" in getattr(optimizer, "defaults", ())
        has_joined, self._joins = self._joins != worker.joins, worker.joins  # a rollback empties the state
        if has_joined and is_adaptive and not self.passes.alone and not any(optimizer.state.values()):
            age = max(worker.terms.step, self.passes.position // max(1, worker.terms.workers))
            self.warm_up, self.taken = min(age, MAX_STEPS) if age >= MIN_AGE else 0, 0
            if self.warm_up:
                worker.log.info(f"{type(optimizer).__name__} has no state yet: it warms up for {self.warm_up} steps")
        self.taken += 1
        method = worker.node.method
        tempo = method.tempo(worker.node.state) if isinstance(method, ClockedMethod) else Tempo()
        if (weight := self.passes.weight) != 1 and self.steps_alone():  # the linear rule, or for Adam the square root
            tempo = tempo._replace(rate=tempo.rate * (weight**0.5 if is_adaptive else weight))
        return tempo._replace(rate=tempo.rate * self.taken / self.warm_up) if self.taken < self.warm_up else tempo

    def _settings(self, group: Group, tempo: Tempo) -> Group:
        """The entries of a group that differ at this ``tempo``."""
        if group.get("lr") is None:
            return {}
        if isinstance(self.optimizer, SUMS):
            alone = float(group["momentum"])
            return {"lr": group["lr"] * tempo.momentum_rate(alone), "momentum": tempo.momentum(alone)}
        changed = {"lr": group["lr"] * tempo.rate}
        if isinstance(self.optimizer, AVERAGES) and tempo.size != 1:
            first, *others = group["betas"]
            changed["betas"] = (first * 0 + tempo.momentum(float(first)), *others)  # a tensor stays one
        return changed
