"""Finds the momentum among the settings of any optimizer, by the usual keys of its parameter groups.

The automatic mode shortens a momentum. That leaves the length of a step as it is if the momentum averages gradients, or
if the step is normalized, as in Muon. If it sums them, as in SGD, the learning rate has to make up for it.
"""

import operator
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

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
