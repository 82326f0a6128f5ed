"""Saves and restores the small parts of a script's state, so that it can continue after a restart.

`KeptObjects` stores the objects of `Replica.register_for_checkpointing` as notes of the run. The rest of this module
copies what the checkpoints of shared steps have besides weights and optimizer: random generators, buffers and the
schedule.
"""

from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import keystr, tree_leaves_with_path, tree_map_with_path

from ..core.memory import read_even_if_full
from .data.generators import generators_of
from .data.rates import RunRates
from .data.schedulers import Schedulers
from .optim.state import SETTINGS

SMALL = 1 << 18
"""The most bytes of a buffer that is copied. The host restores larger ones, if they have changed."""
COUNTERS = "['last_epoch']", "['_step_count']", "['_last_lr']"
"""The entries of a scheduler that are never settings of the script, even if they have not changed yet."""


def generator_states(devices: Collection[torch.device]) -> dict[str, Any]:
    """Return the states of the global random generators, and of torch's generators on these ``devices``."""
    states = {name: source.text() for name, source in generators_of().items()}
    return states | {str(device): module.get_rng_state(device) for device, module in _modules_of(devices)}


def load_generator_states(states: dict[str, Any], devices: Collection[torch.device]) -> None:
    for name, source in generators_of().items():
        if name in states:
            source.load(states[name])
    for device, module in _modules_of(devices):
        if str(device) in states:  # the run may have moved to another kind of card
            module.set_rng_state(states[str(device)], device)


def _modules_of(devices: Collection[torch.device]) -> Iterator[tuple[torch.device, Any]]:
    modules = ((device, getattr(torch, device.type, None)) for device in devices if device.type != "cpu")
    return ((device, module) for device, module in modules if hasattr(module, "get_rng_state"))


def small_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return copies of the model's small buffers, which a forward pass may change, as it does running statistics."""
    buffers = ((name, t) for name, t in model.named_buffers() if type(t) is Tensor and t.layout is torch.strided)
    small = {name: t.detach() for name, t in buffers if t.nbytes <= SMALL and not t.is_meta}
    return read_even_if_full(lambda fetch: {name: fetch(t).clone() for name, t in small.items()})


def load_buffers(saved: dict[str, Tensor], model: nn.Module) -> None:
    for name, t in model.named_buffers():
        if name in saved and (saved[name].shape, saved[name].dtype) == (t.shape, t.dtype):
            t.detach().copy_(saved[name])


class ScheduleState:
    """Saves and restores the numbers in the script's parameter groups and learning rate schedulers.

    Numbers that training has changed are restored. The others are the script's settings. If the user has changed one of
    those, nothing is restored: the schedulers then go to the run's position by their new settings.
    """

    def __init__(self, run_lrs: RunRates, schedulers: Schedulers) -> None:
        self._run_lrs = run_lrs
        self._schedulers = schedulers
        self._first: dict[str, Any] | None = None  # the numbers at the first `state_dict`, or after loading one
        self._changing = set[str]()

    def state_dict(self) -> dict[str, Any]:
        numbers = _numbers_of(self._tree())
        self._first = self._first or numbers
        self._changing.update(path for path, number in numbers.items() if self._first.get(path) != number)
        return {"numbers": numbers, "changing": sorted(self._changing)}

    def load_state_dict(self, state: dict[str, Any], may_lag: bool) -> None:
        """``may_lag``: the script may not have stepped its schedulers for the last step before that ``state``."""
        tree, saved = self._tree(), state["numbers"]
        present, changing = _numbers_of(tree), set(state["changing"])
        lrs = {f"[0][{k}]['lr']" for k, group in enumerate(tree[0]) if "initial_lr" in group}
        settings = (path for path in saved.keys() - changing - lrs if not any(name in path for name in COUNTERS))
        if any(present.get(path, saved[path]) != saved[path] for path in settings):
            return
        if may_lag and any(present.get(path, 0) > saved[path] for path in saved if path.endswith(COUNTERS[0])):
            return

        def restored(path: Any, value: Any) -> Any:
            number = saved.get(keystr(path), value)
            return value.fill_(number) if isinstance(value, Tensor) and number is not value else number

        groups, states = tree_map_with_path(restored, tree)
        with self._run_lrs.scheduling():
            for scheduler, own in zip(self._stateful, states, strict=True):
                scheduler.load_state_dict(own)
            for group, own in zip(self._run_lrs.groups(), groups, strict=True):
                group.update(own)
        self._first, self._changing = saved, changing

    @property
    def _stateful(self) -> list[Any]:
        return [each for each in self._schedulers.all if hasattr(each, "load_state_dict")]

    def _tree(self) -> tuple[list[dict[str, Any]], list[Any]]:
        keys = sorted(SETTINGS - {"params", "param_names"})
        groups = [{key: group[key] for key in keys if key in group} for group in self._run_lrs.groups()]
        return groups, [scheduler.state_dict() for scheduler in self._stateful]


def _numbers_of(tree: Any) -> dict[str, Any]:
    """The numbers in a ``tree``, by their paths."""
    leaves = ((path, x.item() if getattr(x, "ndim", 1) == 0 else x) for path, x in tree_leaves_with_path(tree))
    return {keystr(path): value for path, value in leaves if type(value) in (int, float, bool)}
