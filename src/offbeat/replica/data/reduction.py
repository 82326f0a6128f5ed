"""Sums and means over all workers' shares of a pass: `Replica.reduce`."""

from __future__ import annotations

import math
import time
from typing import Any, Literal

import torch
from torch import Tensor

from ...runtime.protocol.epoch_sums import MAX_NUMBERS, Part
from ...runtime.protocol.leases import LeaseRequest
from ..excerpt import excerpt
from .passes import Passes

Reduction = Literal["sum", "mean"]
PAUSE = 0.01
"""Seconds between two requests for the parts that are missing."""


def reduce(passes: Passes, value: Any, reduction: Reduction, name: str, wait: float) -> Tensor | float:
    """See `Replica.reduce`."""
    numbers = _checked(value, reduction, wait)
    if (share := passes.share) is None:
        raise ValueError("reduce: no pass has ended yet: call it after the loop over replica.shard or replica.steps")
    if not passes.alone:
        ranks = passes.ranks
        own = numbers.flatten() if ranks.size == 1 else ranks.total(numbers.flatten())
        if reduction == "mean":  # a worker without a minibatch may have divided by 0
            own = own * (share.minibatches / ranks.size) if share.minibatches else torch.zeros_like(own)
        share.calls[name] += 1
        part = Part(f"{share.key} {share.calls[name]} {name[:100]}", share.minibatches, tuple(own.tolist()))
        whole = _gathered(passes, part, share.whole, wait)
        covered = whole.minibatches or math.nan
        factor = 1 / covered if reduction == "mean" else max(1.0, share.whole / covered)
        numbers = numbers.new_tensor(whole.numbers).view(numbers.shape) * factor
    if isinstance(value, Tensor):
        return numbers.to(value.device, value.dtype if value.is_floating_point() else torch.float32)
    return float(numbers)


def _checked(value: Any, reduction: str, wait: float) -> Tensor:
    """``value`` as a float64 tensor on the CPU. Raises ``ValueError`` for an invalid argument."""
    if reduction not in ("sum", "mean"):
        raise ValueError(f'reduce: reduction = {reduction!r}: must be "sum" or "mean"')
    if not 0 <= wait < math.inf:
        raise ValueError(f"reduce: wait = {wait!r}: must be a finite number of seconds, at least 0")
    if isinstance(value, Tensor) and value.numel() <= MAX_NUMBERS:
        return value.detach().cpu().double()
    try:
        return torch.tensor(float(value), dtype=torch.float64)
    except (TypeError, ValueError, RuntimeError):
        raise ValueError(
            f"reduce: value = {excerpt(value)}: must be a number, or a tensor of at most {MAX_NUMBERS:,} numbers"
        ) from None


def _gathered(passes: Passes, part: Part, minibatches: float, wait: float) -> Part:
    """The sum of ``part`` and those of other workers, once they cover ``minibatches``, or after ``wait`` seconds."""
    end = time.perf_counter() + wait
    while True:
        whole = passes.request(LeaseRequest(part=part)).whole
        assert whole is not None
        if passes.ranks.any(
            whole.minibatches >= minibatches or time.perf_counter() >= end or passes.guard.terminating()
        ):
            return whole
        time.sleep(PAUSE)
