"""Sums and means over all workers' shares of a pass: `Replica.reduce`."""

from __future__ import annotations

import math
from numbers import Integral
from typing import Any, Literal

import torch
from torch import Tensor

from ...runtime.protocol.accounts.epoch_sums import LIMIT, MAX_NUMBERS, Part, Whole
from ...runtime.protocol.accounts.requests import AddPart
from ...runtime.worker.lease_book import Share
from ..excerpt import excerpt
from .passes import Passes

Reduction = Literal["sum", "mean"]
PAUSE, LONGEST_PAUSE = 0.01, 0.25
"""Seconds between two requests for the parts that are missing: at first, and at most."""
PATIENCE, REMINDER = 3600.0, 60.0
"""Seconds for which a worker waits for the others' parts, and between two lines in its log."""
IN_ROUNDS = 1.0
"""`PATIENCE` under a method whose rounds need each worker: the others may be waiting for this one's next step."""
AUDITED = (
    "the result of reduce after pass {} is a close estimate, because audits have computed {:.3g} of its {:,g} steps twice. "
    "For an exact sum, add up micro_batches.total at this worker"
)


def reduce(passes: Passes, value: Any, reduction: Reduction, name: str, wait: float | None) -> Tensor | float:
    """See `Replica.reduce`."""
    numbers = _checked(value, reduction, wait)
    if (share := passes.share) is None:
        raise ValueError("reduce: no pass has ended yet: call it after the loop over replica.shard or replica.steps")
    passes.note_sum()
    if not passes.alone:
        numbers = _combined(passes, share, numbers.flatten(), reduction, name, wait).view(numbers.shape)
    if not isinstance(value, Tensor):
        return numbers.item()
    if value.is_floating_point():
        return numbers.to(value.device, value.dtype)
    return numbers.to(value.device, torch.float32 if numbers.is_floating_point() else torch.int64)


def _checked(value: Any, reduction: str, wait: float | None) -> Tensor:
    """``value`` as a tensor on the CPU: int64 for a sum of integers, else float64. Raises ``ValueError`` for an invalid
    argument."""
    if reduction not in ("sum", "mean"):
        raise ValueError(f'reduce: reduction = {reduction!r}: must be "sum" or "mean"')
    if wait is not None and not 0 <= wait < math.inf:
        raise ValueError(f"reduce: wait = {wait!r}: must be a finite number of seconds, at least 0, or None")
    if isinstance(value, Tensor) and value.numel() <= MAX_NUMBERS:
        is_whole = reduction == "sum" and not value.is_floating_point()
        return value.detach().cpu().to(torch.int64 if is_whole else torch.float64)
    if reduction == "sum" and isinstance(value, Integral) and abs(int(value)) < LIMIT:
        return torch.tensor(int(value))
    try:
        return torch.tensor(float(value), dtype=torch.float64)
    except (TypeError, ValueError, RuntimeError):
        raise ValueError(
            f"reduce: value = {excerpt(value)}: must be a number, or a tensor of at most {MAX_NUMBERS:,} numbers"
        ) from None


def _combined(passes: Passes, share: Share, own: Tensor, reduction: Reduction, name: str, wait: float | None) -> Tensor:
    """The result for all workers, of which this rank has the numbers ``own`` [n]."""
    ranks = passes.ranks
    if ranks.size > 1:  # a rank without a minibatch may still have the integer 0
        own = ranks.total(own.double() if ranks.any(own.is_floating_point()) else own)
    covered = share.minibatches and share.minibatches + share.strays
    if not covered and (share.strays or reduction == "mean"):  # it is of other passes, or was divided by 0
        own = torch.zeros_like(own)
    elif reduction == "mean":
        own = own * (covered / ranks.size)
    share.calls[name] += 1
    label = f"{share.calls[name]} {name[:100]}"
    is_doubtful = bool(covered and (share.void or share.strays))
    part = Part(share.key, label, covered, share.whole, tuple(own.tolist()), share.skipped, is_doubtful, share.audited)
    whole = _gathered(passes, part, wait)
    once = round(whole.minibatches - whole.audited, 3)
    is_complete = not whole.is_repeated and (once >= share.whole if share.whole else not whole.absent)
    if not is_complete and wait is None:
        _warn_of_estimate(passes, share, whole)
    elif whole.audited and wait is None and passes.is_main:
        passes.warn_host("audited sum", AUDITED.format(share.key.number, whole.audited, once))
    is_whole = all(isinstance(number, int) for number in whole.numbers)
    total = torch.tensor(whole.numbers, dtype=torch.int64 if is_whole else torch.float64)
    if reduction == "mean":
        return total / (whole.minibatches or math.nan)
    if (is_complete and not whole.audited) or not share.whole:
        return total
    estimate = total.double() * (share.whole / (whole.minibatches or math.nan))
    return estimate.round().long() if is_whole and whole.minibatches else estimate


def _gathered(passes: Passes, part: Part, wait: float | None) -> Whole:
    """The sum of ``part`` and those of other workers, once no further one can come, or after ``wait`` seconds."""
    if wait is None:
        wait = PATIENCE if may_wait(passes) else IN_ROUNDS
    began, pause, reminder = passes.worker.now(), PAUSE, REMINDER
    while True:
        whole, waited = passes.request(AddPart(part)).whole, passes.worker.now() - began
        if passes.ranks.any(not whole.awaited or waited >= wait or passes.guard.terminating()):
            return whole
        if waited >= reminder:
            reminder += REMINDER
            passes.worker.log.info(f"reduce: this worker has waited {waited:.0f} s for {_named(whole.awaited)}")
        passes.worker.sleep(pause)
        pause = min(1.2 * pause, LONGEST_PAUSE)


def may_wait(passes: Passes) -> bool:
    """Whether the other workers get through their minibatches while this one takes no step."""
    return passes.worker.may_pause or passes.worker.is_clocked


def _warn_of_estimate(passes: Passes, share: Share, whole: Whole) -> None:
    if whole.awaited and not may_wait(passes):
        why = f"{passes.worker.terms.method.name} lets no worker wait for {_named(whole.awaited)} between two steps"
    elif workers := whole.awaited or whole.absent:
        why = f"no value has come from {_named(workers)}"
    elif whole.is_repeated:
        why = "some minibatches were computed again, after their first steps were lost or refused"
    else:
        why = "the values of the others were lost in a restart"
    if not share.whole:
        what = f"only that of {whole.minibatches:.0f} minibatches"
    elif round(whole.minibatches) < round(share.whole):
        what = f"an estimate from {whole.minibatches:.0f} of {share.whole:.0f} minibatches"
    else:
        what = "an estimate"
    text = f"the result of reduce after pass {share.key.number} is {what}, because {why}"
    cure = "" if passes.has_plain_epochs else ". Pass wait= to accept estimates without this warning"
    passes.warn_host(f"estimate {share.key}", text + cure)


def _named(workers: Any) -> str:
    return f"worker{'s' if len(workers) > 1 else ''} {', '.join(map(str, workers))}"
