"""Keeps the optimizers of all peers equal under all-reduce, so that their models do not drift apart: see `Lockstep`.

Each peer's scheduler follows the place of its own minibatch in the data, so their learning rates differ a little in
every step. All take the step with the mean. A common step count would not do, because a script may set its learning
rate in any way.
"""

import io
import math
import pickle
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..._base.log import WORKER
from ...core.descent import Tempo
from ...kernels.vector import Vector, dense
from ...model.layout import local
from .inspection import Setting, counting_entries, layout_of, load_state
from .optimizer import OptimizerBinding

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
