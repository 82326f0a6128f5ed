"""Finds out whether a ``GradScaler`` has unscaled the gradients of a step, and unscales them if it has not.

A scaler records by optimizer whether it has unscaled the gradients. The script may have named its own optimizer in
``unscale_`` and the replica in ``step``, so only the scaler knows. It passes itself to a ``step`` that has the argument
``grad_scaler``. Other scalers set the attributes ``grad_scale`` and ``found_inf``, as for a fused optimizer.
"""

import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import OptState
from torch.optim import Optimizer

from ...model.layout import local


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
