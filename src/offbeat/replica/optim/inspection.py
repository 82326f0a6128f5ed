"""Reads and handles any optimizer by the conventions of ``torch.optim``, including those of other libraries.

`name_of` describes one for people, `momentum_of` finds its momentum among its settings, and `load_state` restores its
state without touching the script's settings. A `CombinedOptimizer` makes several optimizers look like one.
"""

import copy
import operator
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ...core.values import signature_of


class CombinedOptimizer:
    """Makes several optimizers of one model, such as those of the two modules of a GAN, look like a single one.

    Each has some of the parameters. A step is one step of each, in their order.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = tuple(optimizers)
        self.state = CombinedState(self.optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def step(self) -> None:
        for optimizer in self.optimizers:
            optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        return {"optimizers": [optimizer.state_dict() for optimizer in self.optimizers]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for optimizer, state in zip(self.optimizers, state_dict["optimizers"], strict=True):
            optimizer.load_state_dict(state)


class CombinedState(Mapping[Tensor, Any]):
    """The ``state`` of a `CombinedOptimizer`: a view of the states of its optimizers, by parameter."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.optimizers = optimizers

    def __getitem__(self, p: Tensor) -> Any:
        for optimizer in self.optimizers:
            if p in optimizer.state:  # a defaultdict: indexing it would add an entry
                return optimizer.state[p]
        raise KeyError(p)

    def __iter__(self) -> Iterator[Tensor]:
        return chain.from_iterable(optimizer.state for optimizer in self.optimizers)

    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self.optimizers)

    def clear(self) -> None:
        for optimizer in self.optimizers:
            optimizer.state.clear()


IMPLEMENTATION = ("foreach", "fused", "capturable", "differentiable")
"""Settings that choose how a step is computed, and not what it is."""
WRAPPERS = ("AcceleratedOptimizer", "LightningOptimizer", "_FabricOptimizer")
"""Classes of other libraries that pass each step on to their ``optimizer``."""
LONGEST = 300
"""Characters of a name."""


def name_of(optimizer: Any) -> str:
    """A short name for people, such as ``AdamW(lr=0.001, weight_decay=0.1)``; empty for None.

    It has the class, the learning rate, and the settings that are not the defaults. A setting in which groups differ
    has each value, as in ``lr=0.1 or 0.01``.
    """
    if optimizer is None:
        return ""
    parts = optimizer.optimizers if isinstance(optimizer, CombinedOptimizer) else (optimizer,)
    name = " + ".join(map(_name, parts))
    return name if len(name) <= LONGEST else f"{name[: LONGEST - 3]}..."


def is_torchs(optimizer: Any) -> bool:
    """Whether the class of ``optimizer`` is one of ``torch.optim``, whose steps change only its parameters and its
    state."""
    return type(optimizer).__module__.split(".")[:2] == ["torch", "optim"]


def unwrapped(optimizer: Any) -> Any:
    """The optimizer inside of one of the `WRAPPERS`, or else itself."""
    return optimizer.optimizer if any(cls.__name__ in WRAPPERS for cls in type(optimizer).__mro__) else optimizer


def _name(optimizer: Any) -> str:
    optimizer = unwrapped(optimizer)
    try:
        defaults = {name: p.default for name, p in signature_of(type(optimizer)).parameters.items()}
    except TypeError, ValueError:  # a compiled class
        defaults = {}
    settings = []
    for name, default in ({"lr": None} | defaults).items():
        # a scheduler has set `lr` already, to 0 if it begins with a warm-up
        key = "initial_lr" if name == "lr" else name
        values = (group.get(key, group.get(name)) for group in getattr(optimizer, "param_groups", ()))
        texts = [text for text in dict.fromkeys(map(_text, values)) if text]
        if texts and name not in ("params", *IMPLEMENTATION) and (name == "lr" or texts != [_text(default)]):
            settings.append(f"{name}={' or '.join(texts if len(texts) <= 3 else [texts[0], '...', texts[-1]])}")
    return f"{type(optimizer).__name__}({', '.join(settings)})"


def _text(value: Any) -> str:
    """A setting as text; empty unless it is made of numbers or of a word."""
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, tuple | list):
        return f"({', '.join(parts)})" if all(parts := list(map(_text, value))) else ""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return repr(float(f"{value:.6g}")) if isinstance(value, float) and value else str(int(value))
    return repr(value) if isinstance(value, bool | str) else ""


DECLARATION = "offbeat_momentum"
"""The attribute by which an optimizer names its momentum, such as ``{"mu": "sum"}`` or ``{"betas[1]": "average"}``."""
MEANINGS = ("sum", "average")
OF_SUMS, OF_MUON = ("dampening", "centered"), ("ns_steps", "ns_coefficients", "backend_steps")
"""Keys that show what ``momentum`` means: those of SGD, LARS and RMSprop, and those of Muon."""
IN_BETAS = {"momentum": {"betas[0]": "sum"}, "lars": {"betas[0]": "sum"}, "rmsprop": {}, "adagrad": {}}
"""bitsandbytes stores all decays as ``betas``. These are the exceptions, by its ``optimizer_name``."""
NO_MOMENTUM = re.compile(r"(.*_)?(lr|weight_decay|alpha|rho|beta_?2|b2)(_.*)?")
"""Keys that may have a number just below 1, although they are no momentum."""


class Setting(NamedTuple):
    """Names one number in a parameter group: an entry such as ``momentum``, or a part of one, such as ``betas[0]``."""

    key: str
    index: int | None = None  # type: ignore[assignment]

    @classmethod
    def named(cls, name: str) -> Setting:
        """The setting with a name like ``momentum`` or ``betas[0]``."""
        match = re.fullmatch(r"(.+)\[(\d+)\]", name)
        return cls(match[1], int(match[2])) if match else cls(name)

    def read(self, group: Mapping[str, Any]) -> Any:
        """Its value; None if the ``group`` has none."""
        value = group.get(self.key)
        if self.index is None:
            return value
        return value[self.index] if isinstance(value, tuple | list) and self.index < len(value) else None

    def entry(self, group: Mapping[str, Any], value: Any) -> Any:
        """What the ``group`` must have under `key` for the setting to have this ``value``."""
        if self.index is None:
            return value
        return tuple(value if k == self.index else own for k, own in enumerate(group[self.key]))


class Momentum(NamedTuple):
    """Which settings of a parameter group are a momentum, and how they act.

    The automatic mode shortens a momentum. That leaves the size of a step as it is if the momentum averages gradients,
    or if the step is normalized, as in Muon. If it sums them, as in SGD, the learning rate has to make up for it.
    """

    averages: tuple[Setting, ...] = ()
    """Decays that can be shortened at the same learning rate."""
    sums: tuple[Setting, ...] = ()
    """Decays beta that make a step 1 / (1 - beta) times as large."""
    unsure: str = ""
    """The key of a decay among the `averages` that may be a sum. If it is, steps become shorter than they could be."""
    unknown: str = ""
    """A key that may be a momentum, and is left as it is."""


def momentum_of(optimizer: Any, group: Mapping[str, Any]) -> Momentum:
    """Find the momentum of a ``group`` of any ``optimizer``, by its `DECLARATION` or else by the usual keys.

    Raises ``ValueError`` if the declaration is invalid.
    """
    declared = getattr(optimizer, DECLARATION, None)
    if declared is not None:
        _check(optimizer, declared)
        return _of_meanings(declared, group)
    if "train_mode" in group:  # schedule-free: its momentum is a place between two models, and has no memory
        return Momentum()
    if (exception := IN_BETAS.get(getattr(optimizer, "optimizer_name", ""))) is not None:
        return _of_meanings(exception, group)
    meanings = dict.fromkeys(("beta1", "beta_1", "b1"), "average")
    is_lion = not group.get("eps") and "rho" not in group  # without a second moment, the second beta is the memory
    meanings["betas[1]" if is_lion else "betas[0]"] = "average"
    is_muon = any(key in group for key in OF_MUON)
    is_sum = not is_muon and any(key in group for key in OF_SUMS)
    found = _of_meanings(meanings | {"momentum": "sum" if is_sum else "average"}, group)
    if Setting("momentum") in found.averages and not (is_muon or "beta2_cap" in group):  # timm's Adafactor averages
        return found._replace(unsure="momentum")
    if found.averages or found.sums:
        return found
    suspects = (key for key, value in group.items() if _is_decay(value, 0.5) and not NO_MOMENTUM.fullmatch(key))
    return Momentum(unknown=next(suspects, ""))


class KnownMomenta:
    """Caches `momentum_of` for the groups of ``optimizer``, until a setting other than ``lr`` is replaced."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._found: dict[int, tuple[list[Any], Momentum]] = {}  # by the group's number, with what it was found from

    def of(self, number: int) -> Momentum:
        """The momentum of the group with this ``number``."""
        group = self._optimizer.param_groups[number]
        settings = [getattr(self._optimizer, DECLARATION, None), *group, *(group[key] for key in group if key != "lr")]
        known, momentum = self._found.get(number, ([], Momentum()))
        if len(known) != len(settings) or not all(map(operator.is_, known, settings)):
            self._found[number] = settings, (momentum := momentum_of(self._optimizer, group))
        return momentum


def _of_meanings(meanings: Mapping[str, str], group: Mapping[str, Any]) -> Momentum:
    """The momentum with those of the settings in ``meanings`` that are in use in the ``group``."""
    used = {setting: meaning for name, meaning in meanings.items() if _is_used(setting := Setting.named(name), group)}
    sums, averages = (tuple(setting for setting in used if used[setting] == meaning) for meaning in MEANINGS)
    return Momentum(averages, sums)


def _is_used(setting: Setting, group: Mapping[str, Any]) -> bool:
    value = setting.read(group)
    return _is_decay(float(value) if isinstance(value, Tensor) and value.numel() == 1 else value)


def _is_decay(value: Any, above: float = 0.0) -> bool:
    return isinstance(value, float) and above < value < 1


def _check(optimizer: Any, declared: Any) -> None:
    what = f"{type(optimizer).__name__}.{DECLARATION} = {declared!r}"
    if not isinstance(declared, Mapping) or not all(isinstance(k, str) and v in MEANINGS for k, v in declared.items()):
        raise ValueError(
            f'{what}: must map each key of a momentum to "sum" or "average", as in {{"momentum": "sum"}}; '
            "use {} for an optimizer without momentum"
        )
    for name in declared:
        values = [Setting.named(name).read(group) for group in optimizer.param_groups]
        if not any(isinstance(value, int | float | Tensor) for value in values):
            keys = ", ".join(sorted({key for group in optimizer.param_groups for key in group} - {"params"}))
            raise ValueError(
                f"{what}: no parameter group has a number {name!r}: name one of {keys}, with an index as in "
                '"betas[0]" if it has several numbers'
            )


SETTINGS = {"params", "param_names", "lr", "initial_lr", "momentum", "betas", "weight_decay"}
"""Entries of a parameter group that belong to the script, even if they change: its schedulers set them."""
SCALARS = {"step", "mu_product", "eta", "mu"}
"""The entries of a state in torch's optimizers whose dtype is not that of their parameter."""


def counting_entries(group: dict[str, Any]) -> dict[str, Any]:
    """The entries of a parameter group in which an optimizer may count, as Prodigy does."""
    return {key: copy.deepcopy(value) for key, value in group.items() if key not in SETTINGS}


def layout_of(optimizers: Iterable[Any]) -> list[Any]:
    """What a saved state must have in common with the ``optimizers`` that load it."""
    return [
        (type(one).__name__, [[tuple(p.shape) for p in group["params"]] for group in one.param_groups])
        for one in optimizers
    ]


def copies_when_loading(optimizer: Any) -> bool:
    """Whether its ``load_state_dict`` makes a deep copy of the state, and moves that to the parameters' devices."""
    return any(kind.__module__.startswith("bitsandbytes.") for kind in type(unwrapped(optimizer)).__mro__)


def load_state(optimizer: Any, saved: dict[str, Any], first_groups: list[dict[str, Any]]) -> None:
    """Load a ``saved`` state into an optimizer, without changing the settings that its script has given it.

    Unlike with ``load_state_dict``, the parameter groups stay the script's. Of their entries, only those are restored
    that had changed since they were the ``first_groups``.
    """
    groups = optimizer.param_groups
    own = [dict(group) for group in groups]
    # these two decide the device on which torch puts the step counts, and the script may have a GPU now
    kernels = [{key: group[key] for key in ("fused", "capturable") if key in group} for group in groups]
    if len(saved.get("param_groups", ())) == len(groups):
        saved = saved | {"param_groups": [a | b for a, b in zip(saved["param_groups"], kernels, strict=True)]}
    with warnings.catch_warnings():  # the dtypes are seen to below
        warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts", FutureWarning)
        optimizer.load_state_dict(saved)
    for group, before, loaded, first in zip(groups, own, optimizer.param_groups, first_groups, strict=True):
        counted = {key: value for key, value in counting_entries(loaded).items() if repr(value) != repr(first.get(key))}
        group.update(before | counted)
    optimizer.param_groups = groups
    parameters = [p for group in groups for p in group["params"]]
    # torch casts all entries to the dtype of their parameter. Its own optimizers need that, if the dtype has changed.
    is_of_torch = type(unwrapped(optimizer)).__module__.startswith("torch.optim.")
    for number, state in saved.get("state", {}).items():
        for key, value in state.items() if isinstance(number, int) and isinstance(state, dict) else ():
            loaded = optimizer.state[parameters[number]].get(key)
            is_cast = isinstance(value, Tensor) and isinstance(loaded, Tensor) and loaded.dtype != value.dtype
            if is_cast and (key in SCALARS or not is_of_torch):
                optimizer.state[parameters[number]][key] = value.to(loaded.device)
