"""Converts between torch's optimizers and descent rules, which work on a model as one vector.

`rule_of` makes the rule with the settings of a ``torch.optim`` optimizer, and `scheduled` adds those of its scheduler.
In the other direction, `FusedRule` takes the steps of a rule with torch's fused kernels, for a model on an accelerator.
"""

import warnings
from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Self

import torch
from torch import Tensor
from torch.utils._foreach_utils import _get_fused_kernels_supported_devices

from ..core.descent import SGD, Adam, AdamW, Grouped, Rule, Settings, Tempo
from ..core.lr import local_rule, with_rule
from ..core.method import Method
from ..core.problem import Shapes
from ..core.schedule import Table, rate
from ..kernels.devices import gathered, ranges
from ..kernels.home import Home
from ..kernels.vector import Vector, pieces
from .layout import local
from .parameters import BlockParameters, Parameters

UNSUPPORTED = ("dampening", "amsgrad", "maximize")
"""Options of a group that no rule has."""
ANY = "a method whose workers step with any optimizer, such as LocalSGD or DiLoCo"


def settings_of(optimizer: Any, lr_key: str = "lr") -> list[Settings]:
    """Read the current hyper-parameters of each group of a ``torch.optim.SGD``, ``Adam`` or ``AdamW``.

    The learning rate is taken from ``lr_key`` if the group has that key, and else from "lr".
    """
    rows = []
    for group in optimizer.param_groups:
        moments = (*group["betas"], group["eps"]) if "betas" in group else (group["momentum"], 0.0, 0.0)
        rows.append(Settings(*map(float, (group.get(lr_key, group["lr"]), *moments, group["weight_decay"]))))
    return rows


def rule_of(optimizer: Any, parameters: Sequence[Tensor]) -> Rule:
    """The rule with the settings that ``optimizer`` had before any scheduler, for a vector of these ``parameters``.

    Raises ``ValueError`` if no rule has its equations, or if it has other parameters.
    """
    if several := getattr(optimizer, "optimizers", ()):
        raise ValueError(
            f"the script has {len(several)} optimizers, and a server takes the settings of one: take {ANY}"
        )
    if type(optimizer) not in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW):
        name = type(optimizer).__name__
        raise ValueError(
            f"{name} is not supported, since a server takes only the settings of SGD, Adam and AdamW: take {ANY}"
        )
    kinds = [_kind(optimizer, group) for group in optimizer.param_groups]
    rules = tuple(row.put_into(kind) for row, kind in zip(settings_of(optimizer, "initial_lr"), kinds, strict=True))
    require_parameters(optimizer, parameters)
    if len(rules) == 1:
        return rules[0]
    group_of = {p: k for k, group in enumerate(optimizer.param_groups) for p in group["params"]}
    runs = groupby(parameters, group_of.__getitem__)
    return Grouped(groups=rules, spans=tuple((sum(local(p).numel() for p in run), k) for k, run in runs))


def _kind(optimizer: Any, group: dict[str, Any]) -> SGD | Adam:
    """A rule of the same type as a parameter group, with arbitrary hyper-parameters."""
    if key := next((key for key in UNSUPPORTED if group.get(key)), None):
        raise ValueError(f"{key} = {group[key]!r}: a server has no such setting; leave it out, or take {ANY}")
    if "betas" not in group:
        return SGD(momentum=0.9, nesterov=group["nesterov"])
    return AdamW() if group.get("decoupled_weight_decay", type(optimizer) is torch.optim.AdamW) else Adam()


def require_parameters(optimizer: Any, parameters: Sequence[Tensor]) -> None:
    """Raise ``ValueError`` unless the trainable parameters of ``optimizer`` are ``parameters``, each once."""
    ours = set(parameters)
    given = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad or p in ours]
    theirs = set(given)
    if len(theirs) < len(given):
        raise ValueError(f"{len(given) - len(theirs)} parameters are in several optimizers: put each into one")
    if ours != theirs:
        raise ValueError(
            f"the optimizer has {len(theirs)} trainable parameters, of which {len(ours & theirs)} are the model's "
            f"{len(ours)}: create it from model.parameters()"
        )


def in_order(optimizer: Any, shapes: Shapes) -> list[Tensor]:
    """The trainable parameters of ``optimizer``, in the order of another model that has tensors of these ``shapes``.

    They are found by name if the optimizer has names, else by shape. Raises ``ValueError`` if the group is ambiguous.
    """
    found: defaultdict[object, list[tuple[Tensor, int]]] = defaultdict(list)
    for k, group in enumerate(optimizer.param_groups):
        for p, key in zip(group["params"], group.get("param_names") or [p.shape for p in group["params"]], strict=True):
            found[key] += [(p, k)] * p.requires_grad
    if not shapes:
        return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
    parameters = []
    for name, shape in shapes.items():
        candidates = found[name] or found[tuple(shape)]
        if not candidates:
            raise ValueError(
                f"the optimizer has no parameter for {name} {tuple(shape)}: create it from the problem's model"
            )
        if len({k for _, k in candidates}) > 1:
            raise ValueError(
                f"several groups of the optimizer have a parameter with the shape of {name}: give it pairs of name and "
                "parameter, as model.named_parameters() yields them"
            )
        parameters.append(candidates.pop()[0])
    return parameters


def scheduled(rule: Rule, scheduler: Any, steps: Sequence[int]) -> Rule:
    """``rule`` with the learning rates that a torch scheduler sets at each of ``steps``, which are ascending.

    The scheduler stays as it is. Raises ``ValueError`` if it changes other settings than the learning rates.
    """
    shared = {id(p): p for group in scheduler.optimizer.param_groups for p in group["params"]}
    scheduler = deepcopy(scheduler, shared)
    optimizer, taken, table = scheduler.optimizer, 0, []
    for step in steps:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # that the optimizer takes no steps
            for _ in range(step - taken):
                scheduler.step()
        taken = step
        table.append(settings_of(optimizer))
    if any(now[1:] != first[1:] for row in table for now, first in zip(row, table[0], strict=True)):
        raise ValueError(
            f"{type(scheduler).__name__} changes more than the learning rate, and a simulation follows only that: "
            "give it cycle_momentum=False"
        )
    lrs = [Table(tuple(settings.lr for settings in column)) for column in zip(*table, strict=True)]
    if not isinstance(rule, Grouped):
        return replace(rule, lr=lrs[0])
    return replace(rule, groups=tuple(replace(group, lr=lr) for group, lr in zip(rule.groups, lrs, strict=True)))


def can_fuse(rule: Rule | None, flat: Parameters) -> bool:
    """Whether torch has a kernel for ``rule`` on an accelerator that has all of the parameters ``flat``."""
    device, *others = {p.device for p in flat.tensors}
    has_kernels = device.type != "cpu" and device.type in _get_fused_kernels_supported_devices()
    return type(rule) in (SGD, Adam, AdamW) and has_kernels and not others


def with_fused_rule(method: Method, flat: Parameters) -> Method:
    """``method`` with a `FusedRule` in place of the rule of its local steps, if that `can_fuse`."""
    rule = local_rule(method)
    if rule is None or not isinstance(flat, BlockParameters) or not can_fuse(rule, flat):
        return method
    return with_rule(method, FusedRule(rule.lr, rule, flat, method.in_place)) or method


@dataclass(frozen=True, eq=False)
class FusedRule(Rule):
    """Takes the steps of ``rule`` (up to rounding) directly in the model's tensors, with one fused kernel per piece.

    Its states are those of ``rule``, so workers with and without a GPU can exchange them. Their slots borrow the memory
    of tensors on the device. As with a script's optimizer, a step overwrites the slots of the state that it was given.
    """

    rule: Any
    """An `SGD`, `Adam` or `AdamW`."""
    flat: BlockParameters
    in_place: bool
    """See `Method.in_place`."""
    homes: list[Home] = field(default_factory=list)
    """The memory of the slots on the device, allocated at the first step."""

    @property
    def adaptive(self) -> bool:
        return isinstance(self.rule, Adam)

    def init(self, x: Tensor) -> Any:
        return self.rule.init(x)

    def at_tempo(self, tempo: Tempo) -> Self:
        return replace(self, rule=self.rule.at_tempo(tempo))

    def restart(self, state: Any) -> Any:
        return self.rule.restart(state)

    def step(self, state: Any, x: Tensor, g: Tensor) -> tuple[Any, Tensor]:
        point, lr = self.flat.exact_home(), rate(self.rule.lr, state.step)
        slots = self.slots(state) if self.adaptive or self.rule.momentum else ()
        self.homes.extend(point.empty_like() for _ in slots[len(self.homes) :])
        homes = self.homes[: len(slots)]
        _take_over(point, x, self.in_place)
        for home, slot in zip(homes, slots, strict=True):
            _take_over(home, slot, True)
        state = state._replace(step=state.step + 1, rates=state.rates + lr)
        if self.adaptive:
            state = state._replace(age=state.age + 1)
        gradients = pieces(Vector.of(g), point.device)
        for k, (start, stop) in enumerate(ranges(point.size)):
            piece = gathered(point.parts(start, stop), point.dtype, point.device)
            self._kernel(state, float(lr), piece, next(gradients), [home.tensor(k) for home in homes])
            point.scatter(start, piece)
        return self.with_slots(state, tuple(map(_resident, homes))) if slots else state, point.lend()

    def _kernel(self, state: Any, lr: float, x: Tensor, g: Tensor, slots: list[Tensor]) -> None:
        """Update one piece of the parameters and of each slot, all [n], in place. ``state`` is the new state."""
        rule = self.rule
        options = {"lr": lr, "weight_decay": rule.weight_decay, "maximize": False}
        if isinstance(rule, SGD):
            options |= {"momentum": rule.momentum, "nesterov": rule.nesterov}
            torch._fused_sgd_([x], [g], slots, dampening=0.0, is_first_step=False, **options)
        else:
            kernel = torch._fused_adamw_ if isinstance(rule, AdamW) else torch._fused_adam_
            age = torch.full((), float(state.age), dtype=torch.float32, device=x.device)
            options |= {"beta1": rule.betas[0], "beta2": rule.betas[1], "eps": rule.eps}
            kernel([x], [g], slots[:1], slots[1:], [], [age], amsgrad=False, **options)


def _take_over(home: Home, x: Tensor, may_change: bool) -> None:
    """Write ``x`` [d] into ``home`` and end all loans. With ``may_change``, a resident ``x`` is not copied first."""
    home.write(Vector.of(x), move=may_change and home.holds(x))
    home.abandon()


def _resident(home: Home) -> Vector:
    """A new resident vector of ``home``. It is marked as computed, so that `evaluate` leaves it on the device."""
    vector = home.lend()
    home.write(vector, move=True)
    vector.depth = 0
    return vector
