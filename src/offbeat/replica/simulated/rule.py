"""Lets the one optimizer of a script take the steps of many simulated workers.

Each worker needs its own optimizer state, such as momentum. `OptimizerStates` keeps these in main memory, and swaps
them into the optimizer. With it, `SimulatedRule` makes the optimizer a pure update rule, as the simulator requires.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...core.descent import count
from ..optim.user_rule import UserRule, rule_state
from .optimizer_states import OptimizerStates, WorkerOptimizerState


class SimulatedRuleState(NamedTuple):
    """The optimizer's part of a simulated worker's state.

    Unlike a `UserRuleState`, it includes the optimizer's whole state.
    """

    step: Tensor  # steps taken, 0-dim
    rates: Tensor  # sum of their learning rates, 0-dim
    saved: WorkerOptimizerState  # after the worker's last step
    is_reset: bool = False  # whether its slots were emptied since
    loaded: tuple[Tensor, ...] = ()  # averaged slots [d] that have replaced its own since


class TakenStep(NamedTuple):
    """A step that the optimizer has taken in the model, which is passed to a simulated worker in place of a gradient.

    The worker may apply it only later, when the model and the optimizer have gone on to other workers.
    """

    before: Tensor  # the parameters [d]
    after: Tensor
    lr: float
    saved: WorkerOptimizerState


@dataclass
class _Memo:
    """The first state and the last step of a `SimulatedRule`, so that workers with the same inputs can share them."""

    first: SimulatedRuleState | None = None
    arguments: tuple[Any, ...] = ()  # of a step with a gradient
    result: Any = None


@dataclass(frozen=True, eq=False)
class SimulatedRule(UserRule):
    """A `UserRule` that is pure: it loads the state that it is given into the optimizer, and saves the new one.

    Workers that step from the same state with the same gradient, as those of all-reduce do, share one result.
    """

    states: OptimizerStates = field(kw_only=True)
    memo: _Memo = field(default_factory=_Memo, kw_only=True)

    def init(self, x: Tensor) -> Any:
        self.memo.first = self.memo.first or SimulatedRuleState(count(x), count(x), self.states.start)
        return self.memo.first

    def taken(self) -> TakenStep:
        """The step that the optimizer has just taken in the model."""
        return TakenStep(self.flat.held, self.flat.read(), self.present_rate(), self.states.save())

    def step(self, state: Any, x: Tensor, g: Any) -> tuple[Any, Tensor]:
        if self.direct:
            if not isinstance(g, TakenStep):
                raise RuntimeError(self.changed_gradient(state))
            has_moved = x is not g.before and not torch.equal(x, g.before)  # by a visit
            return _after(state, g), x + (g.after - g.before) if has_moved else g.after
        memo = self.memo
        if [*map(id, memo.arguments)] != [id(state), id(x), id(g)]:
            self._activate(state)
            self.flat.hold(x)
            self.take_with(g)
            taken = self.taken()
            memo.arguments, memo.result = (state, x, g), (_after(state, taken), taken.after)
        return memo.result[0], memo.result[1]

    def follow(self, w: Any) -> None:
        self._activate(rule_state(w, SimulatedRuleState))

    def slots(self, state: Any) -> tuple[Tensor, ...]:
        if not state.loaded:
            self._activate(state)
        return super().slots(state)

    def restart(self, state: Any) -> Any:
        return state._replace(is_reset=True, loaded=())

    def _activate(self, state: SimulatedRuleState) -> None:
        """Give the optimizer a worker's ``state``."""
        self.states.load(state.saved)
        if state.is_reset:
            self.optimizer.state.clear()
        self._load(state.loaded)
        if state.is_reset or state.loaded:
            self.states.note_change()


def _after(state: SimulatedRuleState, step: TakenStep) -> SimulatedRuleState:
    return SimulatedRuleState(state.step + 1, state.rates + step.lr, step.saved)
