"""The user's own ``torch.optim`` optimizer as the descent rule by which a method takes its local steps."""

import contextlib
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from ...core.descent import Rule, Tempo, count
from ...core.lr import local_rule, with_rule
from ...core.method import Method, ServerMethod
from ...core.server import ParameterServer
from ...core.tree import leaves
from ...core.values import signature_of
from ...kernels import pages
from ...kernels.vector import dense, is_large
from ...model.layout import local
from ...model.optimizer import require_parameters
from ...model.parameters import Parameters
from ..weights_state import StepMonitor
from .inspection import CombinedOptimizer, is_torchs

IN_MODEL = torch.empty(0)
"""Stands for a gradient that stays in the model: see `UserRule.direct`."""


class UserRuleState(NamedTuple):
    """A `UserRule`'s part of a worker's state. Momentum and the like stay in the optimizer, except after an average."""

    step: Tensor  # steps taken, 0-dim
    rates: Tensor  # sum of their learning rates, 0-dim
    resets: Tensor  # how often the slots were emptied, 0-dim
    loaded: tuple[Tensor, ...]  # averaged slots [d] that the optimizer is to continue with; (): its own


@dataclass
class RuleCache:
    """What a `UserRule` remembers between steps. It belongs to the optimizer, not to the state of a worker."""

    resets: Tensor = field(default_factory=lambda: torch.zeros(()))
    """`UserRuleState.resets` at the last `UserRule.follow`."""
    loaded: tuple[Tensor, ...] = ()
    """`UserRuleState.loaded` at the last `UserRule.follow`."""
    lr: float = math.nan
    """The learning rate of the last step."""
    increments: tuple[Tensor, ...] = ()
    """What a step at that learning rate adds to ``step`` and ``rates``, both 0-dim."""
    names: list[str] | None = None
    """`UserRule._names`, once it was called."""
    absent: Sequence[int] = ()
    """The parameters for which no worker has a gradient in the next step of all-reduce."""
    clips: dict[Hashable, Callable[[], object]] = field(default_factory=dict)
    """What a library does to the gradients before that step: see `integrations.trainers.steps_on_mean`."""


@dataclass(frozen=True, eq=False)
class UserRule(Rule):
    """Steps with a ``torch.optim`` optimizer over the parameters of the model. The learning rate is that of its first
    group.

    With `direct`, the optimizer steps in the model itself (`take`), outside of the method's handlers. `step` then only
    reads how far the model has moved since it held the state's parameters, and moves the state as far. That includes
    steps that the script has taken by itself, and anything else that it did to the weights.

    Averages and resets act on the entries of the optimizer's state that have the shape of their parameter, such as
    momentum. Other entries, such as Adam's step count, are kept by an average, and cleared by a reset.
    """

    lr: Any = 1.0
    """Unused: the optimizer has its own."""
    optimizer: Any = None
    """A ``torch.optim`` optimizer, a `CombinedOptimizer`, or an object with ``param_groups``, ``state``, ``step``."""
    flat: Any = None
    """The `Parameters` of the model."""
    monitor: Any = None
    """The `StepMonitor` of the model, which is to ignore the optimizer's steps here."""
    direct: bool = False
    """Whether the method passes gradients to its rule unchanged and uses them for nothing else. They then stay in the
    model, as ``backward()`` has made them, and the method gets `IN_MODEL` instead."""
    in_place: bool = False
    """See `Method.in_place`."""
    needs_closure: bool = False
    """Whether the optimizer computes the loss itself, as LBFGS does."""
    cache: RuleCache = field(default_factory=RuleCache)

    @property
    def adaptive(self) -> bool:
        return self.optimizer is not None and "eps" in self.optimizer.param_groups[0]

    def at_tempo(self, tempo: Tempo) -> Self:
        return self  # an `Adjustment` applies it to the optimizer

    def rounded(self, x: Tensor) -> Tensor:
        weights: Tensor = x if self.flat is None else self.flat.rounded(x)
        return weights

    def init(self, x: Tensor) -> UserRuleState:
        return UserRuleState(count(x), count(x), count(x), ())

    def take(self, closure: Callable[[], Any] | None = None) -> Any:
        """Let the optimizer step on the model's gradients. Returns what its ``step`` does."""
        if closure is None and self.needs_closure:
            raise RuntimeError(
                f"{type(self.optimizer).__name__} evaluates the loss itself: pass a closure that clears the "
                "gradients, computes the loss, calls backward and returns the loss, as in replica.step(closure)"
            )
        with self.monitor.ignored():
            return self.optimizer.step() if closure is None else self.optimizer.step(closure)

    def take_with(self, g: Tensor) -> None:
        """`take` with the gradient ``g`` [d], which the method has made, as all-reduce makes a mean."""
        cache = self.cache
        hidden = {self.flat.tensors[k]: self.flat.tensors[k].grad for k in cache.absent}
        self.flat.put_gradient(g)
        for p in hidden:
            p.grad = None
        clips, cache.clips, cache.absent = cache.clips, {}, ()
        for clip in clips.values():
            clip()
        for one in self._optimizers():
            if isinstance(one, torch.optim.SparseAdam):  # it steps the rows that any worker has looked up
                for p in (p for group in one.param_groups for p in group["params"] if p.grad is not None):
                    p.grad = p.grad.to_sparse(1)
        self.take()
        for p, gradient in hidden.items() if self.flat.keeps_gradients else ():  # a CUDA graph keeps writing into them
            p.grad = gradient

    def step(self, state: UserRuleState, x: Tensor, g: Tensor) -> tuple[UserRuleState, Tensor]:
        cache, flat = self.cache, self.flat
        if self.direct:
            if g is not IN_MODEL and not g.numel():
                raise RuntimeError(self.changed_gradient(state))
            before = flat.held
            moved = flat.read()
            if x is not before and not torch.equal(x, before):  # a visit has changed the state meanwhile
                moved = x + (moved - before)
        else:
            flat.release(x, self.in_place)
            self.take_with(g)
            moved = flat.read()
        if (lr := self.present_lr()) != cache.lr:  # making new tensors at each step would cost more than adding them
            cache.lr, cache.increments = lr, (count(x) + 1, count(x) + lr)
        one, increment = cache.increments
        return UserRuleState(state.step + one, state.rates + increment, state.resets, ()), moved

    def present_lr(self) -> float:
        """The script's learning rate, or 1 if it has none: methods only compare the learning rates of steps with each
        other."""
        given = self.optimizer.param_groups[0].get("lr")
        return 1.0 if given is None else float(given)

    def changed_gradient(self, state: Any) -> str:
        """The error for a method that has turned out not to pass its gradient on."""
        return (
            f"the method changes the gradient of step {int(state.step)}, which {type(self.optimizer).__name__} "
            "has used already, because the method has passed the first one on as it was: let its `local` "
            "compute a new gradient in each step, or leave out optimizer="
        )

    def follow(self, w: Any) -> None:
        """Apply the averages and resets that the worker state ``w`` has had to the optimizer as well."""
        cache, state = self.cache, rule_state(w, UserRuleState)
        if state.resets is not cache.resets:  # comparing the numbers would wait for the GPU
            if int(state.resets) != int(cache.resets):
                self.optimizer.state.clear()
                if is_large(len(self.flat.held)):
                    pages.trim_heap()
            cache.resets = state.resets
        if state.loaded is not cache.loaded:
            self._load(state.loaded)
            cache.loaded = state.loaded

    def slots(self, state: UserRuleState) -> tuple[Tensor, ...]:
        """A vector [d] for each of `_names`, the same at all workers; 0 for parameters without such an entry."""
        return state.loaded or tuple(
            self.flat.joined([self._entry(p, name) for p in self._parameters()]) for name in self._names()
        )

    def slot_count(self) -> int:
        """How many vectors the optimizer's state will have at most. One that cannot be tried is taken for an Adam."""
        counts = [0]
        for one in self._optimizers():
            for group in filter(lambda group: group["params"], one.param_groups):
                p = min(group["params"], key=Tensor.numel)
                counts.append(len([*_shaped_entries(p, _first_state(one, group, p))]) if is_torchs(one) else 2)
        return max(counts)

    def with_slots(self, state: UserRuleState, slots: tuple[Tensor, ...]) -> UserRuleState:
        return state._replace(loaded=tuple(slots))

    def restart(self, state: UserRuleState) -> UserRuleState:
        return state._replace(resets=state.resets + 1, loaded=())

    def _optimizers(self) -> Sequence[Any]:
        return self.optimizer.optimizers if isinstance(self.optimizer, CombinedOptimizer) else (self.optimizer,)

    def _parameters(self) -> list[Tensor]:
        """The model's parameters in the optimizer's order, with frozen ones, so that messages keep their length."""
        ours = set(self.flat.tensors)
        return [p for group in self.optimizer.param_groups for p in group["params"] if p in ours]

    def _value(self, p: Tensor, name: str) -> Tensor | None:
        """The entry ``name`` of a parameter's state in the optimizer, or None."""
        return dict(_shaped_entries(p, self.optimizer.state.get(p, {}))).get(name)

    def _entry(self, p: Tensor, name: str) -> Tensor:
        value = self._value(p, name)
        return torch.zeros(()).expand(local(p).numel()) if value is None else local(value)

    def _load(self, slots: tuple[Tensor, ...]) -> None:
        """Copy averaged slots into the entries that the optimizer's state has."""
        parameters = self._parameters()
        sizes = [local(p).numel() for p in parameters]
        for whole, name in zip(slots, self._names() if slots else (), strict=True):
            for p, part in zip(parameters, torch.split(whole, sizes), strict=True):
                value = self._value(p, name)
                if value is not None:
                    local(value).copy_(dense(part).view(local(value).shape))

    def _names(self) -> list[str]:
        """The entries with the shape of their parameter that any parameter has in the optimizer's state, sorted by
        name.

        For a parameter that has no state yet, because it got no gradient, a first step is tried on a copy. So the names
        depend on the optimizer only, not on which minibatches a worker has seen, and workers agree on them.
        """
        if self.cache.names is None:
            found: set[str] = set()
            ours = set(self.flat.tensors)
            for optimizer in self._optimizers():
                for group in optimizer.param_groups:
                    for p in filter(ours.__contains__, group["params"]):
                        state = optimizer.state.get(p) or _first_state(optimizer, group, p)
                        found.update(name for name, _ in _shaped_entries(p, state))
            self.cache.names = sorted(found)
        return self.cache.names


def _shaped_entries(p: Tensor, state: dict[str, Any]) -> Iterator[tuple[str, Tensor]]:
    """The entries of a parameter's state that have its shape. A step count is none, even for a 0-dim parameter."""
    for name, value in state.items():
        if isinstance(value, Tensor) and value.shape == p.shape and value.layout is torch.strided and name != "step":
            yield name, value


def _first_state(optimizer: Any, group: dict[str, Any], p: Tensor) -> dict[str, Any]:
    """The state after a first gradient of 0 for a parameter like ``p``; empty if such a step fails."""
    kind = type(optimizer)
    if not is_torchs(optimizer):  # a step of other optimizers may have side effects
        return {}
    twin = object.__new__(kind)
    twin.__dict__.update(optimizer.__dict__, state=defaultdict(dict))
    twin.__dict__.update({name: OrderedDict() for name in vars(twin) if name.endswith("_hooks")})
    for layout in (torch.strided, torch.sparse_coo):
        q = torch.zeros_like(p, requires_grad=True)
        q.grad = torch.zeros_like(q) if layout is torch.strided else torch.zeros_like(q).to_sparse()
        twin.param_groups = [{**group, "params": [q]}]
        with contextlib.suppress(RuntimeError, TypeError):  # it takes sparse gradients only, or needs a closure
            kind.step(twin)  # not twin.step, which a scheduler has wrapped
            return dict(twin.state[q])
        twin.state.clear()
    return {}


def _needs_closure(optimizer: Any) -> bool:
    """Whether ``step`` has a required argument, as that of LBFGS has."""
    if isinstance(optimizer, CombinedOptimizer):
        return any(map(_needs_closure, optimizer.optimizers))
    _, *rest = signature_of(type(optimizer).step).parameters.values()
    return any(p.default is p.empty and p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD) for p in rest)


def has_lrs(optimizer: Any) -> bool:
    """Whether each group has a learning rate. One that finds its own, as Adafactor of transformers does, has None."""
    return all(group.get("lr") is not None for group in optimizer.param_groups)


def rule_state[S](w: Any, kind: type[S]) -> S:
    """The part of a worker's state that belongs to its `UserRule`, whose states are of this ``kind``."""
    if isinstance(w, kind):
        return w
    found = (rule_state(part, kind) for part in w if isinstance(part, tuple) and part)
    return next(filter(None, found), None)  # type: ignore[return-value]


def takes_rule(method: Method) -> bool:
    """Whether the workers of ``method`` take local steps, by a rule that can be replaced."""
    return local_rule(method) is not None or with_rule(method, UserRule()) is not None


def with_user_optimizer(
    method: Method,
    optimizer: Any,
    flat: Parameters,
    monitor: StepMonitor,
    later: Sequence[Tensor] = (),
    make_rule: Callable[..., UserRule] = UserRule,
) -> tuple[Method, UserRule]:
    """``method`` with ``optimizer`` as the rule of its local steps, and that rule.

    The method `takes_rule`. Raises ``ValueError`` if the optimizer has other parameters than the model, apart from
    those that it gets ``later``.
    """
    lacking = set(later).difference(p for group in optimizer.param_groups for p in group["params"])
    require_parameters(optimizer, [p for p in flat.tensors if p not in lacking])
    method = with_rule(method, UserRule()) or method  # it may be another one: see `Method.for_rule`
    rule = make_rule(
        optimizer=optimizer,
        flat=flat,
        monitor=monitor,
        direct=_passes_gradient(method) if method.passes_gradient is None else method.passes_gradient,
        in_place=method.in_place,
        needs_closure=_needs_closure(optimizer),
    )
    if rule.needs_closure and not rule.direct:
        raise ValueError(
            f"{type(optimizer).__name__} evaluates the loss several times in a step, and {type(method).__name__} "
            "averages one gradient before each: use a method whose workers take the steps, such as "
            "LocalSGD(period=1)"
        )
    changed = with_rule(method, rule)
    assert changed is not None
    return changed, rule


@dataclass(frozen=True, eq=False)
class _Probe(UserRule):
    """Records the gradients that it gets."""

    gradients: list[Tensor] = field(default_factory=list)

    def step(self, state: UserRuleState, x: Tensor, g: Tensor) -> tuple[UserRuleState, Tensor]:
        self.gradients.append(g)
        return state, x


def _passes_gradient(method: Method) -> bool:
    """`Method.passes_gradient` for a method that does not declare it. One step on one number shows
    it, and `UserRule.step` checks the later ones."""
    probe, x, g = _Probe(), torch.zeros(1), torch.ones(1)
    probed = with_rule(method, probe)
    assert probed is not None
    start = ParameterServer.start(probed.for_probe(1), x).join(0) if isinstance(probed, ServerMethod) else x
    w = probed.local(probed.init(start), g)
    return [given is g for given in probe.gradients] == [True] and not any(t is g for t in leaves(w))
