"""Loads a state into an optimizer, without changing the settings that its script has given it."""

import copy
import warnings
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from .naming import unwrapped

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
