"""Compares the gradients of an *audit*, and finds the cause of a difference.

An audit checks that a helper gets the gradients that the script would get alone. `auditor` decides when there is one,
and what follows from it.

In an audited step, the main worker computes every micro-batch in the script's own order, as it would alone. Meanwhile
each helper computes several of them in reverse order, so that none comes after its usual predecessor. Both give each
micro-batch the same seed, and reduce its unquantized gradient to a *sketch*: a few random projections, which preserve
distances. A difference then reveals anything that depends on the machine, on the order or on earlier gradients,
whichever habit of the script causes it.

To tell these causes apart, a helper is compared with itself. Its job then has *preludes*: lists of micro-batches that
it computes first, each list starting from a zero gradient.

A micro-batch may also be computed in *parts*, whose gradients must add up to that of the whole. A helper with a smaller
GPU does so with every micro-batch, and is compared with the main worker. Before a batch is cut, a helper computes both
the parts and the whole: see `cuts`.
"""

import math
from collections.abc import Iterable
from enum import Enum, auto
from itertools import combinations, pairwise

from ..core.tiles import Bits
from ..runtime.protocol.accounts.jobs import AuditResult

ROUNDING, REORDERED, COARSE = 1e-4, 0.01, 0.05
"""The relative distances that rounding can explain if the helper has the exact weights. `ROUNDING` is for float32 on
alike CPUs, and only ``--exact`` holds a helper to it. `REORDERED` allows other threads or another autocast on such
CPUs. `COARSE` applies if `AuditResult.is_coarse`."""
CODED, UNLIKE = 0.1, 0.25
"""The distances that are allowed with quantized weights, and between different values of `AuditResult.platform`."""
CODED_PARTS, COARSE_PARTS = 0.05, 0.15
"""The distances that are allowed for a helper with smaller micro-batches: with quantized weights, and with coarse
arithmetic. ``benchmarks/audits.py`` measures what rounding explains."""
REPEATS, CLOSER = 4, 1.2
"""A thorough audit computes one micro-batch `REPEATS` times. State is taken to be carried over if each repetition is at
least `CLOSER` times nearer to the final result than the one before."""
NOISY = 1 / 3
"""Noise explains a helper's distance from the main worker if its own results vary by at least this fraction of that."""


def thorough_preludes(indices: Iterable[int]) -> list[list[int]]:
    """Return the preludes that reveal the cause of a difference in a job with these ``indices``: the first micro-batch
    several times, and then all of them in the script's order."""
    ordered = sorted(indices)
    return [*[ordered[:1]] * REPEATS, ordered]


class DifferenceCause(Enum):
    """Why a helper's gradient differs from the main worker's, as far as a thorough audit can tell."""

    MACHINE = auto()
    """The helper agrees with itself, so something differs between the two workers."""
    ORDER = auto()
    """A micro-batch depends on those that were computed before it."""
    GRADIENT = auto()
    """It depends on them only through the gradient that they have accumulated."""
    NOISE = auto()
    """Each pass gives another gradient, although the seed is the same."""


def limit_of(own: AuditResult, theirs: AuditResult, bits: Bits, parts: int, is_exact: bool) -> float:
    """Return the largest relative distance between two workers' gradients that rounding explains. It does not depend on
    any earlier audit.

    Args:
        own: The main worker's result.
        theirs: The helper's result.
        bits: The codec with which the helper has received the weights.
        parts: In how many smaller micro-batches the helper computes one of the main worker's.
        is_exact: Whether the run has ``--exact``.
    """
    is_coarse, is_dense = own.is_coarse or theirs.is_coarse, bits is Bits.DENSE
    if parts > 1:
        return COARSE_PARTS if is_coarse else REORDERED if is_dense else CODED_PARTS
    if own.platform != theirs.platform:
        return UNLIKE
    if not is_dense:
        return CODED
    return COARSE if is_coarse else ROUNDING if is_exact and own.threads == theirs.threads else REORDERED


def are_comparable(own: AuditResult, theirs: AuditResult) -> bool:
    """Whether an audit can be judged: the helper's job must have a gradient, and both workers must have a finite one
    for each micro-batch that the helper has computed."""
    pairs = ((own.runs[-1].get(index, ()), sketch) for run in theirs.runs for index, sketch in run.items())
    return any(theirs.runs[-1:]) and all(len(a) == len(b) > 0 and math.isfinite(sum(a) + sum(b)) for a, b in pairs)


class AuditComparison:
    """Compares a helper's gradients in an audit with the main worker's, and with each other. The results must satisfy
    `are_comparable`.

    Args:
        own: The main worker's result.
        theirs: The helper's result.
        limit: The relative distance between the two that rounding explains.
        least: Distances are divided by the norm of the main worker's gradient, or by this if that is smaller.
    """

    def __init__(self, own: AuditResult, theirs: AuditResult, limit: float, least: float) -> None:
        self._right, self._runs, self._least = own.runs[-1], theirs.runs, least
        self._rounding = COARSE if theirs.is_coarse else ROUNDING
        passes = [(index, sketch) for run in theirs.runs for index, sketch in run.items()]
        self.distance, index, self.wrong = max((self._apart(k, each, self._right[k]), k, each) for k, each in passes)
        """The largest distance from the main worker, and the helper's sketch that has it."""
        self.right = self._right[index]
        spread = max((self._apart(k, a, b) for (k, a), (j, b) in combinations(passes, 2) if k == j), default=0.0)
        self.excess = max(self.distance / limit, spread / self._rounding)
        """The factor by which the results are further apart than rounding explains. The audit passes if it is at most
        1."""

    def _apart(self, index: int, one: list[float], other: list[float]) -> float:
        """Return the relative distance between two sketches of the micro-batch with this ``index``."""
        return math.dist(one, other) / max(math.hypot(*self._right[index]), self._least)

    def cause(self) -> DifferenceCause | None:
        """Return the cause of the difference, or None unless the helper has completed its `thorough_preludes`."""
        *preludes, reverse = self._runs
        if [*map(list, preludes)] != thorough_preludes(reverse):
            return None
        first = min(reverse)
        repeats = [run[first] for run in preludes]
        apart = [self._apart(first, *pair) for pair in combinations(repeats, 2)]
        if max(apart) > self._rounding:
            # Carried state drifts, settles or recurs from pass to pass. Random results are all about equally far apart.
            to_last = [self._apart(first, each, repeats[-1]) for each in repeats[:-1]]
            if min(apart) <= self._rounding or all(later <= before / CLOSER for before, later in pairwise(to_last)):
                return DifferenceCause.ORDER
            is_explained = max(apart) >= NOISY * self._apart(first, repeats[0], self._right[first])
            return DifferenceCause.NOISE if is_explained else DifferenceCause.MACHINE
        moved = [k for k, each in reverse.items() if self._apart(k, each, preludes[-1][k]) > self._rounding]
        # The first micro-batch was the same after any other, as long as the gradient was empty.
        if first in moved and len(moved) > 1:
            return DifferenceCause.GRADIENT
        return DifferenceCause.ORDER if moved else DifferenceCause.MACHINE
