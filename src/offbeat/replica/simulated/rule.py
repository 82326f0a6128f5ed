"""Lets the one optimizer of a script take the steps of many simulated workers.

Each worker needs its own optimizer state, such as momentum. `OptimizerStates` keeps these in main memory, and swaps
them into the optimizer. With it, `SimulatedRule` makes the optimizer a pure update rule, as the simulator requires.
"""

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...core.descent import count
from ..optim.inspection import is_torchs
from ..optim.user_rule import UserRule, rule_state

Key = tuple[int, int, str]
"""An entry of a parameter group: the number of its optimizer, that of the group, and its name."""


class _Parked(NamedTuple):
    """The copy of a tensor in main memory, with the device that it came from."""

    value: Tensor
    device: torch.device


@dataclass(eq=False)
class WorkerOptimizerState:
    """One simulated worker's optimizer state. It never changes once a step has been taken, so workers may share it."""

    states: list[dict[Any, Any]]  # the ``state`` of each optimizer, with `_Parked` for its tensors
    counters: dict[Key, Any]  # the entries of groups that steps change
    renewals: tuple[int, ...] = ()  # see `OptimizerStates.renew`: how many each optimizer has had


class OptimizerStates:
    """Saves and loads the state of a script's ``optimizer``, and of the optimizers inside of it.

    That is ``optimizer.state``, and those entries of the groups which its steps change, such as the step count of a
    schedule-free optimizer. The other entries are the script's settings, and hold for all workers.
    """

    def __init__(self, optimizer: Any) -> None:
        self._optimizers = list({id(one): one for one in _optimizers_in(optimizer, set())}.values())
        self._firsts: dict[Key, Any] = {}  # the entries that steps change, as they were before the first such step
        self._before: dict[int, list[dict[str, Any]]] = {}  # the groups of each optimizer that is in a step
        self._unstepped = set(range(len(self._optimizers)))
        self._renewals = [0] * len(self._optimizers)
        self._renewed: dict[int, dict[Any, Any]] = {}  # by optimizer: its state after its last renewal
        self.start = self.present = self.save()
        """The state with which each worker begins; and the one that the optimizer has, unless it has stepped since."""
        for one in filter(lambda one: isinstance(one, Optimizer), self._optimizers):
            one._opt_called = True  # else a scheduler warns, since all-reduce steps only once in several minibatches
        self._hooks = [
            hook
            for number, one in enumerate(self._optimizers)
            if hasattr(one, "_optimizer_step_pre_hooks")
            for hook in (
                one.register_step_pre_hook(_StepHook(self._before_step, number)),
                one.register_step_post_hook(_StepHook(self._after_step, number)),
            )
        ]

    def save(self) -> WorkerOptimizerState:
        """Copy the optimizer's state into main memory."""
        counters = {key: _park(self._group(key)[key[2]]) for key in self._firsts if key[2] in self._group(key)}
        states = [_park(dict(one.state)) for one in self._optimizers]
        self.present = WorkerOptimizerState(states, counters, tuple(self._renewals))
        return self.present

    @torch.no_grad()
    def load(self, saved: WorkerOptimizerState) -> None:
        """Give the optimizer a copy of a state. Its tensors are reused, since a compiled step may refer to them."""
        if saved is self.present:
            return
        # a state may refer to a setting, as that of LBFGS does to an lr that is a tensor
        taken = {id(value) for one in self._optimizers for group in one.param_groups for value in group.values()}
        for number, (optimizer, state) in enumerate(zip(self._optimizers, saved.states, strict=True)):
            is_current = saved.renewals[number] == self._renewals[number]
            restored = _restore(state if is_current else self._renewed[number], optimizer.state, taken)
            optimizer.state.clear()
            optimizer.state.update(restored)
        for key, value in (self._firsts | saved.counters).items():
            group, name = self._group(key), key[2]
            if saved.renewals[key[0]] != self._renewals[key[0]]:
                value = self._firsts[key]
            if value is _ABSENT:
                group.pop(name, None)
            else:
                group[name] = _restore(value, group.get(name), set())
        self.present = saved

    def renew(self, optimizer: Any) -> None:
        """Give each worker the present state of an ``optimizer``, as when the script has created it anew."""
        for number, one in enumerate(self._optimizers):
            if one is optimizer:
                self._renewals[number] += 1
                self._renewed[number] = _park(dict(one.state))

    def note_change(self) -> None:
        """Record that the optimizer's state is none that was saved."""
        self.present = WorkerOptimizerState([], {})

    def close(self) -> None:
        """Remove the hooks. The optimizer keeps the state of one worker."""
        for hook in self._hooks:
            hook.remove()

    def _group(self, key: Key) -> dict[str, Any]:
        group: dict[str, Any] = self._optimizers[key[0]].param_groups[key[1]]
        return group

    def _before_step(self, number: int) -> None:
        optimizer = self._optimizers[number]
        if number in self._unstepped and self.present is self.start:  # the script may have loaded a checkpoint
            self.start.states[number] = _park(dict(optimizer.state))
        self._unstepped.discard(number)
        if not is_torchs(optimizer):
            self._before.setdefault(number, [copy(group) for group in optimizer.param_groups])

    def _after_step(self, number: int) -> None:
        groups = zip(self._before.pop(number, ()), self._optimizers[number].param_groups, strict=False)
        for k, (before, after) in enumerate(groups):
            for name, value in after.items():
                old = before.get(name, _ABSENT)
                is_changed = old is not value and not (isinstance(value, int | float | tuple) and old == value)
                if is_changed and name not in _SETTINGS:
                    self._firsts.setdefault((number, k, name), _park(old))


_ABSENT = object()
_SETTINGS = "params", "lr", "momentum", "betas", "weight_decay"
"""The entries that are the script's, even if a closure sets them during a step."""


class _StepHook:
    """Calls ``act(number)`` around a step, outside of torch's compiler."""

    def __init__(self, act: Any, number: int) -> None:
        self._act, self._number = act, number

    def __call__(self, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            self._act(self._number)


def _optimizers_in(value: Any, seen: set[int]) -> Iterator[Any]:
    """The optimizers that have a state of their own: ``value``, and those among its attributes, as a SAM has one."""
    if id(value) in seen:
        return
    seen.add(id(value))
    if isinstance(value, list | tuple):
        for part in value:
            if isinstance(part, Optimizer):
                yield from _optimizers_in(part, seen)
    elif hasattr(value, "param_groups"):
        if isinstance(state := getattr(value, "state", None), dict) and id(state) not in seen:
            seen.add(id(state))
            yield value
        for part in getattr(value, "__dict__", {}).values():
            yield from _optimizers_in(part, seen)


def _park(value: Any) -> Any:
    """A copy of ``value`` whose tensors are in main memory."""
    if isinstance(value, Tensor):
        return _Parked(value.detach().to("cpu", copy=True), value.device)
    if isinstance(value, dict):
        return {key: _park(part) for key, part in value.items()}
    return type(value)(map(_park, value)) if type(value) in (list, tuple) else value


def _restore(parked: Any, old: Any, taken: set[int]) -> Any:
    """The reverse of `_park`.

    It overwrites the tensors of ``old`` that fit, unless their ids are ``taken``, and adds those.
    """
    if isinstance(parked, _Parked):
        value, device = parked
        fits = isinstance(old, Tensor) and (old.shape, old.dtype, old.device) == (value.shape, value.dtype, device)
        if not (fits and old.layout is value.layout is torch.strided) or id(old) in taken:
            return value.to(device, copy=True)
        taken.add(id(old))
        return old.copy_(value)
    if isinstance(parked, dict):
        olds = old if isinstance(old, dict) else {}
        return {key: _restore(part, olds.get(key), taken) for key, part in parked.items()}
    return type(parked)(_restore(part, None, taken) for part in parked) if type(parked) in (list, tuple) else parked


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
        return TakenStep(self.flat.held, self.flat.read(), self.present_lr(), self.states.save())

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
