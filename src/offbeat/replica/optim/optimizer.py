"""Puts the optimizer of a script, or only its learning rate, into the method of the run.

`OptimizerBinding` does that. The functions of this module write the messages that tell the user which optimizer and
which settings are then in force, and what to change if the script and the method do not fit.

Under all-reduce, `Lockstep` keeps the optimizers of all peers equal, so that their models do not drift apart. Each
peer's scheduler follows the place of its own minibatch in the data, so their learning rates differ a little in every
step. All take the step with the mean. A common step count would not do, because a script may set its learning rate in
any way.
"""

import contextlib
import io
import math
import pickle
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import fields
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from ..._base.log import WORKER
from ...auto.choice import Automatic
from ...core.adaptation import OptimizerKind, adapted
from ...core.clocked import ClockedMethod
from ...core.descent import Rule, Settings, Tempo, form_difference, with_settings
from ...core.lr import Dial, dial_of, local_rule, lr_of, parts_of, with_lr
from ...core.method import Method
from ...core.schedule import Schedule
from ...core.server_optimizer import ServerOptimizer, server_rule, with_server_rule
from ...core.values import brief
from ...kernels.vector import Vector, dense
from ...model.layout import local
from ...model.optimizer import rule_of, settings_of, with_fused_rule
from ...model.parameters import Parameters
from ...runtime.worker.driver import Terms
from ...runtime.worker.reports import NO_REMARKS
from ..weights_state import StepMonitor
from .inspection import CombinedOptimizer, Setting, counting_entries, is_torchs, layout_of, load_state, name_of
from .mixed_precision import MasterWeights
from .user_rule import UserRule, has_lrs, takes_rule, with_user_optimizer

BEGUN_WITHOUT = "the run has begun without the settings of this optimizer: leave it out, or start a new run"
NOTHING_TO_ADAPT = (
    "--adapt changes the script's optimizer, and {} steps by settings of its own here: leave out --adapt, and tune those, "
    "or try --gain"
)
NO_LR_TO_SCALE = (
    "--gain {:g}: {} has no constant learning rate that it could multiply. Multiply the method's schedule itself, or pass "
    "an optimizer to the Replica"
)


class OptionalOptimizer:
    """Wraps an optimizer that the method may replace. If it fits the method, it is used like any other.

    This is for scripts that always make an optimizer, as those of a Trainer do, and that may use any method. A method
    that does not fit takes only the learning rate: ``DanaZero()`` then has the learning rate and the schedule of the
    script's ``SGD(lr=0.1)``, and a momentum of its own. A method that was given a learning rate must have the same one.
    Any other optimizer than plain SGD is replaced only by a user's own method.

    ``later`` are parameters of the model that the optimizers may get during the run.
    """

    def __init__(self, *optimizers: Optimizer, later: Sequence[Tensor] = ()) -> None:
        self.later = later
        self.optimizer: Any = optimizers[0] if len(optimizers) == 1 else CombinedOptimizer(optimizers)

    def explain_unused(self, method: Method, reason: str) -> str:
        """The message that ``method`` uses only the learning rate, for a ``reason``.

        Raises ``ValueError`` if that cannot be intended.
        """
        kind, name = type(method).__name__, type(self.optimizer).__name__
        if isinstance(self.optimizer, CombinedOptimizer):
            raise ValueError(
                f"{kind} takes one step on the gradient of the whole model, and this script has "
                f"{len(self.optimizer.optimizers)} optimizers: use a method whose workers take the steps, such as "
                "LocalSGD"
            )
        if not has_lrs(self.optimizer):
            raise ValueError(
                f"{kind} takes the steps at the learning rate of {name}, which has lr = None: set it to a number, or "
                "use a method whose workers take the steps, such as LocalSGD"
            )
        inner = parts_of(method)[-1]
        group, own, default = self.optimizer.param_groups[0], lr_of(method), lr_of(type(inner)())
        lr = float(group.get("initial_lr", group["lr"]))
        if not isinstance(own, Schedule) and own not in (default, lr):
            raise ValueError(
                f"{kind} has the learning rate {own:g}, and {name} has {lr:g}: leave out the method's, which "
                "then uses the optimizer's, or make them equal"
            )
        is_plain = type(self.optimizer) is torch.optim.SGD and not any(
            group.get(key) for group in self.optimizer.param_groups for key in ("momentum", "weight_decay", "maximize")
        )
        is_users = not type(inner).__module__.startswith("offbeat.")  # such a method is meant to replace it
        if not (is_plain or is_users or reason == BEGUN_WITHOUT):
            raise ValueError(reason)
        return (
            f"{kind} takes the steps: it uses the learning rate of {name} ({lr:g}), and none of its other settings; "
            f"{reason}"
        )


class OptimizerBinding:
    """Puts the script's optimizer into the run's method. It is called with that method each time the worker joins.

    If the method's workers take the steps, the optimizer becomes their rule. If its server takes them, the server gets
    the optimizer's settings with each gradient. Without an optimizer, the method gets the learning rate that the script
    sets.
    """

    def __init__(
        self,
        optimizer: Any,
        flat: Parameters,
        monitor: StepMonitor,
        is_automatic: bool = False,
        adapts: bool | None = None,
    ) -> None:
        """``optimizer`` is None, an `OptionalOptimizer`, or as for `UserRule`."""
        self.optional = optimizer if isinstance(optimizer, OptionalOptimizer) else None
        self.given: Any = optimizer if self.optional is None else self.optional.optimizer
        """The script's optimizer, used or not, which provides the replica's groups and state; or None."""
        self.later = () if self.optional is None else self.optional.later
        self.flat, self.monitor = flat, monitor
        self.rule: UserRule | None = None
        """The optimizer as the rule of the current method, if it takes the steps."""
        self.served: Rule | None = None
        """The optimizer as the rule of the current method, if the server steps by its settings."""
        self.lr = math.nan
        """The learning rate that the script has set, or else the method's at its first step; nan: it has none."""
        self.numbers = NO_REMARKS
        """The learning rate or the settings that the script has set for the next gradient: see `read_numbers`."""
        self._is_automatic, self._text = is_automatic, ""  # the ``repr`` of the last method
        self.masters = [MasterWeights(one) for one in self.all_given if not is_torchs(one)]
        """Made before the worker joins, when they still equal the model."""
        self.dial: Dial | None = None  # None: the method has no learning rate, or a schedule
        self.gain, self.adapts, self.tempo = 1.0, adapts, Tempo()
        """What the user has asked for (see `RunConfig.adaptation`), and how all steps of the run therefore differ from
        the script's."""
        self.absent: list[int] = []
        """The parameters without a gradient, if the method has got the last one as a vector."""
        self.make_rule: Callable[..., UserRule] = UserRule

    def as_text(self) -> str:
        """See `Hello.optimizer`."""
        with contextlib.suppress(ValueError):  # the method may not need its settings
            return repr(rule_of(self.given, self.flat.tensors))
        return "" if self.given is None else "None"

    def clear_state(self) -> None:
        """Empty the optimizer's state, such as its momentum, which would spoil a good model again."""
        if self.given is not None:
            self.given.state.clear()

    def __call__(self, method: Method) -> Method:
        if self._is_automatic and self._text not in ("", repr(method)):
            self.clear_state()  # the run has gone back, and it belongs to a model that has collapsed
        self.rule, self.served, self._text = None, None, repr(method)
        if self.given is not None:
            if takes_rule(method):
                parts = self.given, self.flat, self.monitor, self.later, self.make_rule
                method, self.rule = with_user_optimizer(method, *parts)
                return method
            try:
                self.served = self._served_by(method)
                return method
            except ValueError as error:
                if self.optional is None:
                    raise
                if math.isnan(self.lr):
                    WORKER.warning(self.optional.explain_unused(method, str(error)))
        if math.isnan(self.lr) and (lr := lr_of(method)) is not None:
            self.lr = float(lr(0)) if isinstance(lr, Schedule) else float(lr)
            self.dial = dial_of(method)
        return with_fused_rule(method if self.dial is None else with_lr(method, self.dial), self.flat)

    def _served_by(self, method: Method) -> Rule:
        """The rule by which the server of ``method`` steps. Raises ``ValueError`` unless it is the optimizer's."""
        rule, runs = rule_of(self.given, self.flat.tensors), server_rule(method)
        if runs is None or form_difference(rule, runs):
            with_server_rule(method, rule)  # says why they do not fit, if they do not
            raise ValueError(BEGUN_WITHOUT)
        return runs

    @property
    def kind(self) -> OptimizerKind:
        """That of the script's optimizer, if it takes the steps."""
        if (rule := self.rule or self.served) is not None and rule.adaptive:
            return "adaptive"
        return "momentum" if any(group.get("momentum") for group in self.given.param_groups) else "plain"

    def read_tempo(self, terms: Terms, workers: int, step: float = math.inf) -> None:
        """Update `tempo` for a ``step`` of a run with these ``terms`` and ``workers``. Raises ``ValueError`` if
        it cannot be adapted."""
        method, wishes = terms.method, {self.adapts, terms.adapts}
        self.gain, self.adapts = terms.gain, True if True in wishes else False if False in wishes else None
        self.tempo = Tempo(self.gain)
        if self.adapts is False or workers == 1 or method.combines is None:
            return
        is_scripts = self.rule is not None or self.served is not None
        if self.adapts and not is_scripts:
            raise ValueError(NOTHING_TO_ADAPT.format(method.name))
        # Several optimizers may be rivals, and a method with a gain of its own has been tuned.
        if self.adapts or (is_scripts and len(self.all_given) == 1 and getattr(method, "gain", 1) == 1):
            self.tempo = self.tempo.times(adapted(method, workers, self.kind, step, is_full=bool(self.adapts)))

    def read_numbers(self, groups: list[dict[str, Any]], method: Method) -> None:
        """Update `numbers` from the replica's ``groups``, unless the script's optimizer steps.

        Raises ``ValueError`` if the run's ``method`` cannot use them.
        """
        tempo = self.tempo
        if self.served is not None:
            self.given._opt_called = True  # else a scheduler warns that the optimizer has not stepped
            settings = [list(row) for row in self.settings_at_tempo()]
            if settings != self.numbers.settings:
                with_settings(self.served, settings)  # here an error reaches the script
                self.numbers = self.numbers._replace(lr=settings[0][0], settings=settings)
        elif self.rule is None:
            is_set = self._set_lr(groups, method)
            if is_set or (tempo.lr_factor != 1 and self.numbers.lr is None):
                if self.dial is None:
                    raise ValueError(NO_LR_TO_SCALE.format(tempo.lr_factor, type(method).__name__))
                self.dial.value = lr = self.lr * tempo.lr_factor
                is_own = not is_set or "initial_lr" in groups[0]  # a scheduler adds this key
                self.numbers = self.numbers._replace(lr=lr, scheduled=self.given is None and is_own)

    def settings_at_tempo(self) -> list[Settings]:
        """Those of each group of the script's optimizer, as a server is to use them."""
        return [row.at_tempo(self.tempo, self.kind == "adaptive") for row in settings_of(self.given)]

    def _set_lr(self, groups: list[dict[str, Any]], method: Method) -> bool:
        """Use the learning rate of ``groups`` from the next gradient on; returns whether it has changed.

        Raises ``ValueError`` if ``method`` cannot use it.
        """
        lr = float(groups[0]["lr"])
        if len(groups) > 1 and len(lrs := sorted({float(group["lr"]) for group in groups})) > 1:
            raise ValueError(
                f"{type(method).__name__} steps all parameters at one learning rate, and the groups of param_groups "
                f"have {lrs}: give them the same one, or use a method whose workers take the steps, such as LocalSGD"
            )
        if lr == self.lr:
            return False
        if math.isnan(self.lr):
            if math.isnan(lr) and "initial_lr" not in groups[0]:  # a scheduler adds this key
                return False
            raise ValueError(
                f"lr = {lr:g} in param_groups: {type(method).__name__} has no field `lr` that a script or its scheduler "
                "could set; name its learning rate `lr`, or do not set it in the script"
            )
        if self.dial is None:
            raise ValueError(
                f"lr = {lr:g} in param_groups: the learning rate of {type(method).__name__} follows its own schedule; "
                "give the method a constant lr, or do not set it in the script"
            )
        if not 0 <= lr < math.inf:
            raise ValueError(f"lr = {lr} in param_groups: must be a finite number, at least 0")
        self.lr = lr
        return True

    @property
    def optimizer(self) -> Any:
        """The script's optimizer if it takes the steps; else None."""
        return None if self.rule is None else self.given

    @property
    def all_given(self) -> tuple[Any, ...]:
        """The script's optimizers, used or not."""
        if isinstance(self.given, CombinedOptimizer):
            return self.given.optimizers
        return () if self.given is None else (self.given,)

    @property
    def optimizers(self) -> tuple[Any, ...]:
        """Those of the script's optimizers that take steps."""
        return () if self.rule is None else self.all_given

    @property
    def custom(self) -> bool:
        """Whether the optimizer is an object of the script's own, whose ``step`` may call other optimizers."""
        return self.optimizer is not None and not isinstance(self.optimizer, Optimizer | CombinedOptimizer)

    @property
    def direct(self) -> UserRule | None:
        """The rule if it steps in the model itself: see `UserRule.direct`."""
        return self.rule if self.rule is not None and self.rule.direct else None


def stepped_beside(stepped: Optimizer, given: Any, method: Method) -> str:
    """The error when the script has called the ``step`` of an optimizer; ``given`` is that of the replica, or None."""
    name = type(stepped).__name__
    if stepped is given or (isinstance(given, CombinedOptimizer) and stepped in given.optimizers):
        cure = (
            "replica.step() calls it: leave optimizer.step() out, or call replica.exchange() after it in place of "
            "replica.step()"
        )
    elif given is not None:
        cure = (
            f"the replica steps with the {type(given).__name__} that it was given: make one optimizer of both, and "
            "leave this step out"
        )
    elif not takes_rule(method):
        cure = f"{type(method).__name__} takes the steps: leave optimizer.step() out"
    else:
        cure = (
            f"{type(method).__name__} steps by a rule of its own: pass optimizer=... to Replica, and leave "
            "optimizer.step() out"
        )
    return f"{name}.step() was called in addition to replica.step(), so each gradient would be applied twice; {cure}"


def needs_gradients(method: Method, given: bool) -> str:
    """The error when a method cannot continue from steps of the script's own; ``given`` if it has an optimizer."""
    kind = type(method).__name__
    if given:
        return (
            f"{kind} averages gradients, not models, so it needs step(): to take the steps yourself, use "
            "LocalSGD(period=1)"
        )
    if not takes_rule(method):
        return (
            f"{kind} takes the steps, so it needs the gradients through step(): to take them yourself, use a method "
            "such as LocalSGD"
        )
    return f"{kind} steps by a rule of its own here: to take the steps yourself, create the Replica with optimizer=..."


SETTINGS = "lr", "momentum", "nesterov", "betas", "eps", "weight_decay"
UNASKED = ". That adapts it to the number of workers, which --no-adapt turns off"
NO_EFFECT = "--adapt has no effect: {} has its own way to make up for the number of workers"


def dropped_setting(named: Method, binding: OptimizerBinding, typed: Collection[str]) -> str:
    """A message if the user has given the method a setting that the script's optimizer replaces with another value.

    ``typed`` are the settings on the command line, which count even if they have their default values.
    """
    if binding.rule is None and binding.served is None:
        return ""
    group, optimizer = binding.given.param_groups[0], type(binding.given).__name__
    theirs = {name: group.get("initial_lr", group.get("lr")) if name == "lr" else group.get(name) for name in SETTINGS}
    for name, value in _chosen_settings(named, typed):
        if name == "rule":
            if value not in {kind.__name__ for kind in type(binding.given).__mro__}:
                return (
                    f"{named.name} is given the rule {value}, and the script's {optimizer} takes its place: leave out the "
                    "method's rule, and choose the optimizer in the script"
                )
        elif not _is_equal(value, theirs[name]):
            has = "no such setting" if theirs[name] is None else repr(theirs[name])
            cure = "use --gain" if name == "lr" else "make them equal"
            return (
                f"{named.name} has {name} = {value!r}, and the script's {optimizer}, which takes its place, has {has}: "
                f"remove the method's setting, and set it in the script or {cure}"
            )
    return ""


def _chosen_settings(method: Method, typed: Collection[str]) -> Iterator[tuple[str, Any]]:
    """The settings of the method's own optimizer that are not its defaults, or are ``typed``."""
    rule = local_rule(method) or server_rule(method)
    if rule is None:  # `with_server_rule` has compared those that are not the defaults
        inner = parts_of(method)[-1]
        yield from ((name, getattr(inner, name)) for name in typed if name != "eps" and hasattr(inner, name))
        return
    given = (f.default for part in parts_of(method) for f in fields(part) if isinstance(f.default, Rule | Method))
    defaults = [each if isinstance(each, Rule) else local_rule(each) for each in given]
    default = rule if rule in defaults else next((each for each in defaults if type(each) is type(rule)), None)
    if default is None and hasattr(rule, "weight_decay"):  # a `Grouped` has no settings of its own to compare
        yield "rule", type(rule).__name__
    for f in fields(rule) if hasattr(rule, "weight_decay") else ():
        if f.name in SETTINGS and (f.name in typed or getattr(rule, f.name) != getattr(default, f.name, f.default)):
            yield f.name, getattr(rule, f.name)


def _is_equal(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, tuple):
        return isinstance(theirs, tuple | list) and len(ours) == len(theirs) and all(map(_is_equal, ours, theirs))
    return isinstance(ours, int | float) and theirs is not None and math.isclose(ours, float(theirs), rel_tol=1e-6)


def in_force(method: Method, binding: OptimizerBinding) -> str:
    """Which optimizer takes the steps of a named ``method``; empty if that is not worth a line."""
    tempo = binding.tempo
    if tempo == Tempo() and isinstance(method, Automatic | ClockedMethod):
        return ""
    if binding.rule is None and binding.served is None:
        rule = local_rule(method) or server_rule(method)
        text = f"{_inner(method).name} takes the steps" if rule is None else f"the optimizer is {brief(rule)}"
    else:
        text = f"the optimizer is the script's {name_of(binding.given)}"
    changes = []
    if tempo.lr_factor != 1:
        limit = "up to " * (tempo.lr_factor > binding.gain)  # after a ramp
        lr = f" ({own * tempo.lr_factor:.3g})" if (own := _initial_lr(binding)) else ""
        changes.append(f"{limit}{tempo.lr_factor:.3g} times the learning rate{lr}")
    if tempo.size != 1:
        changes.append(f"its momentum to the power of {tempo.size:g}")
    is_unasked = changes and binding.adapts is None and tempo != Tempo(binding.gain)
    return text + (f", with {' and '.join(changes)}" if changes else "") + UNASKED * bool(is_unasked)


def _initial_lr(binding: OptimizerBinding) -> float | None:
    """The learning rate that the script has given its optimizer's first group, before any schedule."""
    if binding.rule is None and binding.served is None:
        return None
    group = binding.given.param_groups[0]
    lr = group.get("max_lr", group.get("initial_lr", group.get("lr")))
    return None if lr is None else float(lr)


def caveat(method: Method) -> str:
    """How the ``method`` differs from its paper with the script's optimizer; empty if it does not."""
    return method.method.caveat(method.rule) if isinstance(method, ServerOptimizer) else ""


def outlook(method: Method, binding: OptimizerBinding, workers: int | None) -> str:
    """A message if ``--adapt`` changes nothing for these ``workers``. None: several, whose number is not known yet."""
    is_idle = binding.adapts and workers != 1 and method.combines is None
    return NO_EFFECT.format(method.name) if is_idle and not (binding.rule is None and binding.served is None) else ""


def _inner(method: Method) -> Method:
    """The method by the name that its user knows."""
    return method.method if isinstance(method, ServerOptimizer) else method


SCHEDULED = tuple(map(Setting.named, ("lr", "momentum", "betas[0]", "betas[1]", "weight_decay")))
"""The settings that schedules change."""
PIECES, BITS = 4, 14
"""The number of terms in which a setting travels, and their bits. Then float32 has the exact mean of equal settings,
for up to 1,024 peers."""


class OptimizerLockstep:
    """Implements `Lockstep` for the script's optimizers: averages their settings, and copies their state to newcomers.

    If ``binding`` has no optimizer, only the learning rate that the script sets is averaged.
    """

    def __init__(self, binding: OptimizerBinding) -> None:
        self._binding = binding
        self._places = [
            (number, setting)
            for number, group in enumerate(getattr(binding.given, "param_groups", ()))
            for setting in SCHEDULED
            if isinstance(setting.read(group), int | float | Tensor)
        ]
        self._adopted: Tensor | None = None  # until the next step, before which the script may load an old checkpoint
        self._own: list[float] = []  # the settings that were sent last
        self._undo: list[Callable[[], object]] = []

    def state(self) -> Tensor:
        if self._adopted is not None:
            return self._adopted
        file = io.BytesIO()
        try:
            states = [
                tree_map_only(Tensor, lambda t: local(t).cpu(), one.state_dict()) for one in self._binding.optimizers
            ]
            torch.save((layout_of(self._binding.optimizers), states), file)
        except (AttributeError, TypeError, pickle.PickleError) as error:
            _warn("sent to a new worker or the host", error)
            return torch.empty(0, dtype=torch.uint8)
        return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)

    def adopt(self, state: Tensor | None) -> None:
        self._binding.clear_state()
        self._adopted = state if state is not None and len(state) else None

    def begin_step(self) -> None:
        if self._adopted is None:
            return
        file = io.BytesIO(bytes(len(self._adopted)))
        torch.frombuffer(file.getbuffer(), dtype=torch.uint8).copy_(dense(self._adopted))
        self._adopted = None
        try:
            layout, states = torch.load(file, "cpu", weights_only=True)
        except pickle.UnpicklingError as error:
            _warn("taken from another worker", error)
            return
        if layout != layout_of(self._binding.optimizers):
            WORKER.warning(
                "the run's optimizer has another class or other groups than this script's: its state begins anew"
            )
            return
        for optimizer, state in zip(self._binding.optimizers, states, strict=True):
            _shard(optimizer, state)
            load_state(optimizer, state, [counting_entries(group) for group in optimizer.param_groups])

    def settings(self, like: Tensor) -> Tensor:
        binding = self._binding
        if binding.rule is None:
            self._own = [0.0 if binding.dial is None else binding.lr * binding.tempo.lr_factor]
        else:
            groups = binding.given.param_groups
            self._own = [float(setting.read(groups[number])) for number, setting in self._places]
        rows = [_pieces(value) for value in (*self._own, *binding.tempo)]
        if binding.rule is not None:  # whether each parameter has a gradient
            absent, count = set(binding.absent), len(binding.flat.tensors)
            rows += [[float(k + i not in absent) for i in range(PIECES)] for k in range(0, count, PIECES)]
        return torch.tensor(rows, dtype=like.dtype, device="cpu" if isinstance(like, Vector) else like.device)

    def agree(self, mean: Tensor) -> None:
        binding = self._binding
        rows, end = mean.tolist(), len(self._own) + len(binding.tempo)
        *values, lr_factor, size = map(math.fsum, rows[:end])
        if not all(map(partial(math.isclose, rel_tol=1e-12), (lr_factor, size), binding.tempo)):
            binding.tempo = Tempo(lr_factor, size)  # they may count different numbers of workers
        if binding.rule is not None:
            binding.rule.cache.absent = [k for k, share in enumerate(chain(*rows[end:])) if not share]
            groups = binding.given.param_groups
            for (number, setting), own, value in zip(self._places, self._own, values, strict=False):
                if value != own:
                    self._set(groups[number], setting, value)
        elif binding.dial is not None:
            binding.dial.value = values[0]

    def end_step(self) -> None:
        while self._undo:
            self._undo.pop()()

    def _set(self, group: dict[str, Any], setting: Setting, value: float) -> None:
        own = setting.read(group)
        if isinstance(own, Tensor):  # a compiled step refers to this tensor
            self._undo.append(partial(own.detach().copy_, own.detach().clone()))
            own.detach().fill_(value)
        else:
            self._undo.append(partial(group.__setitem__, setting.key, group[setting.key]))
            group[setting.key] = setting.entry(group, value)


def _pieces(value: float) -> list[float]:
    """`PIECES` numbers of `BITS` bits whose sum is ``value``."""
    pieces = []
    for _ in range(PIECES):
        mantissa, exponent = math.frexp(value)
        pieces.append(math.ldexp(round(mantissa * 2**BITS, 0), exponent - BITS))
        value -= pieces[-1]
    return pieces


def _shard(optimizer: Any, saved: dict[str, Any]) -> None:
    """Turn the entries of a ``state_dict`` that have the shape of a parameter's local part into sharded tensors again."""
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    for number, p in enumerate(parameters):
        entries = saved.get("state", {}).get(number, {}) if local(p) is not p else {}
        for name, value in entries.items():
            if isinstance(value, Tensor) and value.dim() and value.shape == local(p).shape:
                entries[name] = torch.empty_like(p, dtype=value.dtype)
                local(entries[name]).copy_(value)


def _warn(what: str, error: Exception) -> None:
    WORKER.warning(
        f"the optimizer's state cannot be {what} ({type(error).__name__}), so the models of all-reduce may drift apart: "
        "give it a state_dict() of tensors and numbers, or use LocalSGD(period=1)"
    )
