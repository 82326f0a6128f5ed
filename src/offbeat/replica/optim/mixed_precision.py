"""Supports two tools of mixed-precision training: master weights and gradient scalers.

**Master weights.** Some optimizers keep a copy of the parameters, which they step and then write over the model's.
Their next step would undo whatever the method has written into the model, such as an average. So the masters must move
with the model. They are found by their values. An optimizer that hides them is detected by its steps, and refused.

**Scalers.** The gradients of a step must be unscaled here if the ``GradScaler`` has not done that. A scaler records by
optimizer whether it has unscaled the gradients. The script may have named its own optimizer in ``unscale_`` and the
replica in ``step``, so only the scaler knows. It passes itself to a ``step`` that has the argument ``grad_scaler``.
Other scalers set the attributes ``grad_scale`` and ``found_inf``, as for a fused optimizer.
"""

import re
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import OptState
from torch.optim import Optimizer

from ...kernels.devices import Reading
from ...model.layout import local

Place = tuple[object, ...]
"""The keys that lead to one tensor for each parameter, such as ``("state", "exp_avg")``."""
SEARCHES = (1, 2, 8, 32)
"""The steps after which masters are looked for. A scaler may skip the first ones."""
DEPTH = 5
"""The most keys in a `Place`."""
NAMED = re.compile(r"master(_?(param|weight|copy))?s?$")
"""Keys that identify master weights by name. After a checkpoint is loaded, their values may differ from the model's."""
TRIALS, EVIDENCE = 64, 3
"""The first `TRIALS` changes by the method are checked. If steps undo `EVIDENCE` in a row, the masters are hidden."""
TENSORS, ELEMENTS = 4, 256
"""The size of the sample by which they are watched."""


class MasterWeights:
    """Finds the master weights of one optimizer, if it has any, and updates them when the method changes the model."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer
        self.places = {place for place, is_equal in self._compare().items() if is_equal}
        """Where the masters are."""
        self._refuted = set[Place]()
        self._steps = self._trials = self._undone = 0
        parameters = self._groups()[0]
        self._watched = parameters[:: max(1, len(parameters) // TENSORS)][:TENSORS]
        self._stepped: Reading | None = self._sample()  # the sample after the last step; None once the trials are over
        self._plain = self._stepped, self._stepped  # before and after the last step that no change had preceded
        self._written: Reading | None = None  # the sample after the method has changed the model since

    @torch.no_grad()
    def follow(self) -> None:
        """Move the masters to the model, which the method has changed. They keep their extra precision, unless
        it is more than the rounding of the new weight."""
        for place, p, master in self._candidates():
            if place in self.places or (not self._steps and NAMED.search(str(place[-1]))):
                weights = p.reshape(master.shape).to(master.device)
                if master.dtype == p.dtype:
                    master.copy_(weights)
                else:
                    master.add_(weights.to(master.dtype) - master.to(p.dtype))
                    torch.where(master.to(p.dtype) == weights, master, weights, out=master)
        if self._stepped is not None:
            self._written = self._sample()

    def after_step(self) -> None:
        """Look for masters. Raises ``RuntimeError`` if the steps keep undoing what the method has written."""
        if self._steps + 1 in SEARCHES:
            compared = self._compare()
            self._refuted.update(place for place, is_equal in compared.items() if not is_equal)
            self.places = (self.places | compared.keys()) - self._refuted
        self._steps += 1  # not before: until a search has succeeded, masters are known by their name
        before, written, self._written = self._stepped, self._written, None
        if before is None or self._trials >= TRIALS:
            self._stepped = None
            return
        self._stepped = self._sample()
        if written is None or not (change := _distance(written, before)):
            self._plain = before, self._stepped
            return
        back = _distance(self._stepped, before)
        self._trials += 1
        if 0 < 2 * _distance(*self._plain) < change:  # else a step of its own may go so far
            self._undone = self._undone + 1 if 2 * back < change else 0
        if self._undone >= EVIDENCE or (self._steps == 1 and 10 * back < change):  # it has left the model of the run
            raise RuntimeError(
                f"{type(self.optimizer).__name__} undoes what the run puts into the model: its step writes weights of "
                "its own over the model's, so this worker would learn nothing from the others. Keep master weights in "
                "optimizer.state[p]"
            )

    def _compare(self) -> dict[Place, bool]:
        """Whether each place has the model's weights. Zeros show nothing."""
        equal: dict[Place, bool] = {}
        for place, p, other in self._candidates():
            if equal.get(place, True) and p.any():
                equal[place] = torch.equal(other.reshape(p.shape).to(p.device, p.dtype), p)
        return equal

    def _sample(self) -> Reading:
        return Reading([_beginning(local(p.detach())) for p in self._watched])

    def _groups(self) -> list[list[Tensor]]:
        """The lists of parameters that a list of masters may belong to; the first has all."""
        groups = [list(group["params"]) for group in self.optimizer.param_groups]
        everything = [p for group in groups for p in group]
        trained = [p for p in everything if p.requires_grad]
        return [everything, trained, [p for p in trained if p.element_size() < 4], *groups]

    def _candidates(self) -> Iterator[tuple[Place, Tensor, Tensor]]:
        """This process's part of each parameter, with each tensor of its size that the optimizer has for it."""
        attributes = {"state": self.optimizer.state} | getattr(self.optimizer, "__dict__", {})
        for place, parameter, tensor in _paired(attributes, (), self._groups()):
            p, other = local(parameter.detach()), local(tensor.detach())
            is_like = other.is_floating_point() and other.layout is torch.strided and other.numel() == p.numel() > 0
            if is_like and type(other) is Tensor and other.data_ptr() != p.data_ptr():
                yield place, p, other


def _paired(value: Any, place: Place, groups: list[list[Tensor]]) -> Iterator[tuple[Place, Tensor, Tensor]]:
    """The tensors inside of ``value`` that belong to a parameter: by their key, their order, or as its part of a
    vector."""
    if len(place) > DEPTH:
        return
    if isinstance(value, Tensor):
        for group in groups:
            if value.dim() == 1 and len(value) == sum(sizes := [p.numel() for p in group]):
                yield from ((place, p, part) for p, part in zip(group, torch.split(value, sizes), strict=True))
                return
    elif isinstance(value, Mapping) and all(isinstance(key, Tensor) for key in value):
        ours = set(groups[0])
        for p in filter(ours.__contains__, value):
            entries = value[p].items() if isinstance(value[p], Mapping) else [(None, value[p])]
            for name, tensor in entries:
                if isinstance(tensor, Tensor):
                    yield place if name is None else (*place, name), p, tensor
    elif isinstance(value, Mapping | list | tuple):
        items = dict(value.items() if isinstance(value, Mapping) else enumerate(value))
        sizes = [item.numel() if isinstance(item, Tensor) else -1 for item in items.values()]
        if group := next((group for group in groups if sizes == [p.numel() for p in group]), []):
            yield from ((place, p, tensor) for p, tensor in zip(group, items.values(), strict=True))
        else:
            for key, item in items.items():
                yield from _paired(item, (*place, key), groups)
    elif hasattr(value, "param_groups"):  # an inner optimizer, which steps the masters
        yield from _paired(value.param_groups, place, groups)


def _distance(first: Reading, second: Reading) -> float:
    return float((first.numbers - second.numbers).norm())


def _beginning(t: Tensor) -> Tensor:
    """The first `ELEMENTS` elements, without a copy of the rest."""
    while t.dim() > 1 and t.numel() > ELEMENTS:
        t = t[0]
    return t.reshape(-1)[:ELEMENTS]


class GradientScaling(NamedTuple):
    """Whether the gradients of a step are still scaled, and whether they have overflowed."""

    scale: float | None = None
    """The factor that all of them still have; None: they are not scaled."""
    has_overflowed: bool = False
    """Whether the scaler has found numbers that are not finite, so that the step is to be skipped."""


class ScalerReader:
    """Reads the `GradientScaling` of each step from the script's scaler, and detects gradients unscaled twice."""

    def __init__(self) -> None:
        warnings.filterwarnings("ignore", "GradScaler is going to stop passing itself", FutureWarning)
        self._foreign: list[dict[str, Any]] = []  # the scaler's records of unknown optimizers that it had unscaled

    def read(self, replica: Optimizer, optimizers: Sequence[Any], scaler: Any) -> GradientScaling:
        """The `GradientScaling` of the step of ``replica``, which was given these ``optimizers``. ``scaler`` may be
        None.

        Raises ``RuntimeError`` if the scaler had unscaled the last step's gradients by another optimizer.
        """
        if scaler is None:
            scale = getattr(replica, "grad_scale", None)
            return GradientScaling(
                None if scale is None else float(scale), float(getattr(replica, "found_inf", 0.0)) > 0
            )
        if any(record["stage"] is OptState.UNSCALED for record in self._foreign):  # none of them has stepped since
            raise RuntimeError(
                "scaler.unscale_() was called with an optimizer that is not the replica's and takes no step, so "
                "scaler.step(replica) has unscaled the gradients again: write scaler.unscale_(replica)"
            )
        unscaled = {key: one for key, one in scaler._per_optimizer_states.items() if one["stage"] is OptState.UNSCALED}
        found = [unscaled.pop(id(one))["found_inf_per_device"] for one in (replica, *optimizers) if id(one) in unscaled]
        scale = None
        if not found:
            found, scale = [scaler._check_inf_per_device(replica)], scaler.get_scale()
        elif scaler._per_optimizer_states[id(replica)]["stage"] is OptState.READY:
            for one in optimizers:  # a script may unscale only the optimizer whose gradients it clips
                if scaler._per_optimizer_states[id(one)]["stage"] is OptState.READY:
                    scaler.unscale_(one)
                    found.append(scaler._found_inf_per_device(one))
        self._foreign = [] if scale is None else list(unscaled.values())
        return GradientScaling(scale, any(bool(flag) for flags in found for flag in flags.values()))


@contextmanager
def unscaling(optimizers: Iterable[Any], scale: float | None) -> Iterator[None]:
    """Inside of ``with``, ``optimizers`` step by gradients that are divided by ``scale``.

    A fused optimizer divides by itself, in float32. In float16, small gradients would become 0.
    """
    if scale is None:
        yield
        return
    fused = []
    for optimizer in optimizers:
        if getattr(optimizer, "_step_supports_amp_scaling", False):
            optimizer.grad_scale, optimizer.found_inf = torch.tensor(scale, dtype=torch.float32), torch.zeros(())
            fused.append(optimizer)
        else:
            _divide([p.grad for group in optimizer.param_groups for p in group["params"]], scale)
    try:
        yield
    finally:
        for optimizer in fused:
            del optimizer.grad_scale, optimizer.found_inf


def _divide(gradients: Iterable[Tensor | None], scale: float) -> None:
    """Divide in place. A device needs one launch for each dtype, and would need one for each tensor of a mixed list."""
    groups: defaultdict[object, list[Tensor]] = defaultdict(list)
    for g in (local(g) for g in gradients if g is not None):
        groups[g.device, g.dtype, g.layout].append(g)
    for group in groups.values():
        torch._foreach_div_(group, scale)
