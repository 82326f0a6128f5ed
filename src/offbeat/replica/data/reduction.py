"""The two places at which a worker waits for others after a pass: the sums of `Replica.reduce`, and barriers.

A sum that a script adds up in a variable has each micro-batch as often as it was computed. An audit of shared steps
computes some twice, and nothing can take those out of the variable, so the run is refused. Numbers that the script
records go into `StepTotals`, which have each micro-batch once.
"""

import math
from collections.abc import Mapping
from numbers import Integral
from typing import Any, Literal

import torch
from torch import Tensor

from ...runtime.protocol.accounts.minibatches import COUNTED, PassKey
from ...runtime.protocol.accounts.requests import AddPart, PassBarrier
from ...runtime.protocol.accounts.sums import LIMIT, MAX_NUMBERS, Part, Whole
from ...runtime.worker.lease_book import Share
from ..per_worker import is_meant
from ..script_objects import excerpt
from .passes import Passes

Reduction = Literal["sum", "mean"]
PAUSE, LONGEST_PAUSE = 0.01, 0.25
"""Seconds between two requests for the parts that are missing: at first, and at most."""
PATIENCE, REMINDER = 3600.0, 60.0
"""Seconds for which a worker waits for the others' parts, and between two lines in its log."""
IN_ROUNDS = 1.0
"""`PATIENCE` under a method whose rounds need each worker: the others may be waiting for this one's next step."""
AUDITED = (
    "the sum that its script passes to reduce would be too high, because audits of shared steps compute some micro-batches "
    'twice. Record the numbers in the loop, as in {0}.record(correct=number), and get their sum as {1}.reduce("correct")'
)


def reduce(
    passes: Passes, value: Any, reduction: Reduction, name: str, wait: float | None, callers: tuple[str, str]
) -> Tensor | float:
    """See `Replica.reduce`. The ``callers`` are the script's names for what records and what reduces."""
    if isinstance(value, str):
        _checked(0.0, reduction, wait)
        if reduction != "sum" or passes.totals is None:
            raise ValueError(f"reduce: value = {value!r}: records have only a sum, after a pass for training")
        own = {value: torch.tensor([passes.totals.total(value)], dtype=torch.float64)}
        return reduce_steps(passes, own, wait)[value].item()
    numbers, share = _checked(value, reduction, wait), _last_share(passes)
    if not passes.alone:
        numbers = _combined(passes, share, numbers.flatten(), reduction, name, wait, callers).view(numbers.shape)
    if not isinstance(value, Tensor):
        return numbers.item()
    if value.is_floating_point():
        return numbers.to(value.device, value.dtype)
    return numbers.to(value.device, torch.float32 if numbers.is_floating_point() else torch.int64)


def reduce_steps(passes: Passes, values: Mapping[str, Tensor], wait: float | None) -> dict[str, Tensor]:
    """The sums of the ``values`` [n] of float64 that each worker has for the steps that it has taken in the last pass.
    A worker may lack some of them."""
    share, totals = _last_share(passes), passes.totals
    if passes.alone or totals is None:
        return dict(values)
    steps = totals.steps if totals.key == share.key else 0
    share.calls[""] += 1
    count = Part(
        share.key,
        str(share.calls[""]),
        steps,
        share.whole,
        (),
        share.skipped,
        bool(steps and (share.void or share.strays)),
    )
    parts = {}
    for name, value in values.items():
        own = passes.ranks.total(value) if passes.ranks.size > 1 else value
        parts[name] = count._replace(
            label=f"{count.label} of {name[-150:]}", numbers=tuple((own * bool(steps)).tolist())
        )
        passes.host.request(AddPart(parts[name]))
    whole = _gathered(passes, count, wait)  # a worker that has sent its count has sent all its parts
    factor = 1.0 if _is_exact(passes, share, whole, wait) else _factor(share, whole)
    sums = {name: passes.host.request(AddPart(part)).whole.numbers for name, part in parts.items()}
    return {name: factor * torch.tensor(numbers, dtype=torch.float64) for name, numbers in sums.items()}


def _last_share(passes: Passes) -> Share:
    if passes.share is None:
        raise ValueError("reduce: no pass has ended yet: call it after the loop over replica.shard or replica.steps")
    passes.note_sum()
    return passes.share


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
    except TypeError, ValueError, RuntimeError:
        raise ValueError(
            f"reduce: value = {excerpt(value)}: must be a number, or a tensor of at most {MAX_NUMBERS:,} numbers"
        ) from None


def _combined(
    passes: Passes,
    share: Share,
    own: Tensor,
    reduction: Reduction,
    name: str,
    wait: float | None,
    callers: tuple[str, str],
) -> Tensor:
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
    if whole.audited and wait is None:
        passes.host.refuse_partial("sum", AUDITED.format(*callers))
    is_exact = _is_exact(passes, share, whole, wait)
    is_whole = all(isinstance(number, int) for number in whole.numbers)
    total = torch.tensor(whole.numbers, dtype=torch.int64 if is_whole else torch.float64)
    if reduction == "mean":
        return total / (whole.minibatches or math.nan)
    if (is_exact and not whole.audited) or not share.whole:
        return total
    estimate = total.double() * _factor(share, whole)
    return estimate.round().long() if is_whole and whole.minibatches else estimate


def _is_exact(passes: Passes, share: Share, whole: Whole, wait: float | None) -> bool:
    """Whether a sum has each minibatch once.

    If not, the run is incomplete, unless the script has limited its ``wait``.
    """
    once = round(whole.minibatches - whole.audited, 3)
    is_exact = not whole.is_repeated and (once >= share.whole if share.whole else not whole.absent)
    if not is_exact and wait is None and not is_meant("sum"):
        _report_estimate(passes, share, whole)
    return is_exact


def _factor(share: Share, whole: Whole) -> float:
    """Scales a sum to the size of its pass."""
    return share.whole / (whole.minibatches or math.nan) if share.whole else 1.0


def _gathered(passes: Passes, part: Part, wait: float | None) -> Whole:
    """The sum of ``part`` and those of other workers, once no further one can come, or after ``wait`` seconds."""
    if wait is None:
        wait = PATIENCE if may_wait(passes) else IN_ROUNDS
    began, pause, reminder = passes.worker.now(), PAUSE, REMINDER
    while True:
        whole, waited = passes.host.request(AddPart(part)).whole, passes.worker.now() - began
        if passes.ranks.any(not whole.awaited or waited >= wait or passes.guard.terminating()):
            return whole
        if waited >= reminder:
            reminder += REMINDER
            passes.worker.log.info(f"reduce: this worker has waited {waited:.0f} s for {_named(whole.awaited)}")
        passes.worker.sleep(pause)
        pause = min(1.2 * pause, LONGEST_PAUSE)


def may_wait(passes: Passes) -> bool:
    """Whether the other workers get through their minibatches while this one takes no step."""
    return passes.worker.left or passes.worker.may_pause or passes.worker.is_clocked


def await_main(passes: Passes) -> bool:
    """Between two passes, wait until the main worker's script has come to the same barrier, or has gone on or away.
    Returns False if this is another worker, and it cannot wait."""
    worker, share = passes.worker, passes.share
    if not (passes.host.is_joined and worker.terms.has_several):  # nothing that it reads now reaches the result
        return True
    if passes.running or not may_wait(passes):
        return passes.is_main
    request = PassBarrier(PassKey(COUNTED, -1) if share is None else share.key, passes.count_barrier())
    end, pause = worker.now() + PATIENCE, PAUSE
    while passes.host.request(request).is_closed and not passes.guard.terminating():
        if worker.now() > end:
            return False
        with worker.reporter.waiting():
            worker.sleep(pause)
        pause = min(1.2 * pause, LONGEST_PAUSE)
    return True


def _report_estimate(passes: Passes, share: Share, whole: Whole) -> None:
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
    text = f"its sum over pass {share.key.number} is {what}, because {why}"
    passes.host.tell(f'{text}. To accept estimates, call offbeat.per_worker("sum")', is_lacking=passes.is_main)


def _named(workers: Any) -> str:
    return f"worker{'s' if len(workers) > 1 else ''} {', '.join(map(str, workers))}"
