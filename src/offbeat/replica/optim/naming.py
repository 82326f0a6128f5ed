"""Reads and handles any optimizer by the conventions of ``torch.optim``, including those of other libraries.

`name_of` describes one for people, `momentum_of` finds its momentum among its settings, and `load_state` restores its
state without touching the script's settings. A `CombinedOptimizer` makes several optimizers look like one.
"""

from typing import Any

from torch import Tensor

from ...core.signatures import signature_of
from .combined import CombinedOptimizer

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
