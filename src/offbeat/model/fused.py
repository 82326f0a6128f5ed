"""A method's own `SGD`, `Adam` or `AdamW` as torch's fused kernels, for a model on an accelerator."""

from dataclasses import dataclass, field, replace
from typing import Any, Self

import torch
from torch import Tensor
from torch.utils._foreach_utils import _get_fused_kernels_supported_devices

from ..core.descent import SGD, Adam, AdamW, Rule, Tempo
from ..core.method import Method
from ..core.rates import local_rule, with_rule
from ..core.schedule import rate
from ..kernels.devices import gathered, ranges
from ..kernels.home import Home
from ..kernels.vector import Vector, pieces
from .block_parameters import BlockParameters
from .parameters import Parameters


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
