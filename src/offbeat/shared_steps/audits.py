"""What an *audit* compares, and what a difference points to. `auditor` decides when there is one, and what follows.

In an audited step, the main worker computes every micro-batch in the script's own order, as it would alone. Meanwhile each
helper computes a job of several of them in the reverse order, so that none follows the one that it follows alone. Both give
each micro-batch the same seed, and make a short *sketch* of its gradient before any compression. So a difference shows
whatever depends on the machine, on the order or on earlier gradients, whichever habit of the script is behind it.

To tell these apart, a helper is compared with itself. Its job then has *preludes*: lists of micro-batches that it computes
first, each list from an empty gradient.

A micro-batch may also be computed in *parts*, whose gradients must add up to that of the whole. A helper with a smaller card
does so with each one, and is compared with the main worker. For a batch that is to be cut, a helper computes both: see
`weighing`.
"""

import math
from collections.abc import Iterable
from enum import Enum, auto
from itertools import combinations, pairwise

from ..core.tiles import Bits
from ..runtime.protocol.accounts.jobs import AuditResult

ROUNDING, REORDERED, COARSE = 1e-4, 0.01, 0.05
"""The relative distance that rounding explains with exact weights: in float32 on alike CPUs, on such CPUs with other threads
or another autocast, and if `AuditResult.is_coarse`. Only ``--exact`` holds a helper to the first."""
CODED, UNLIKE = 0.1, 0.25
"""The same with quantized weights, and on another `AuditResult.platform`."""
CODED_PARTS, COARSE_PARTS = 0.05, 0.15
"""And for a helper with smaller micro-batches. ``benchmarks/audits.py`` measures what rounding explains."""
REPEATS, CLOSER = 4, 1.2
"""The preludes of one micro-batch in a thorough audit. With carried state, each is `CLOSER` times as near to the last."""
NOISY = 1 / 3
"""The share of a distance from the main worker from which a helper's own noise explains it."""


def thorough_preludes(indices: Iterable[int]) -> list[list[int]]:
    """Those for a job with these ``indices``: one of them again and again, and then all in the script's order."""
    ordered = sorted(indices)
    return [*[ordered[:1]] * REPEATS, ordered]


class DifferenceCause(Enum):
    """What a thorough audit makes of a difference."""

    MACHINE = auto()  # the helper agrees with itself
    ORDER = auto()  # a micro-batch depends on those before it
    GRADIENT = auto()  # but only on the gradient that they have left
    NOISE = auto()  # each pass gives another gradient


def limit_of(own: AuditResult, theirs: AuditResult, bits: Bits, parts: int, is_exact: bool) -> float:
    """The distance that rounding explains, if the helper has had the weights with these ``bits``, and computes each
    micro-batch in this many ``parts``. It depends on no earlier audit."""
    is_coarse, is_dense = own.is_coarse or theirs.is_coarse, bits is Bits.DENSE
    if parts > 1:
        return COARSE_PARTS if is_coarse else REORDERED if is_dense else CODED_PARTS
    if own.platform != theirs.platform:
        return UNLIKE
    if not is_dense:
        return CODED
    return COARSE if is_coarse else ROUNDING if is_exact and own.threads == theirs.threads else REORDERED


def are_comparable(own: AuditResult, theirs: AuditResult) -> bool:
    """Whether a helper's job has a gradient, and both workers have a finite one for each of its passes."""
    pairs = ((own.runs[-1].get(index, ()), sketch) for run in theirs.runs for index, sketch in run.items())
    return any(theirs.runs[-1:]) and all(len(a) == len(b) > 0 and math.isfinite(sum(a) + sum(b)) for a, b in pairs)


class AuditComparison:
    """Compares a helper's result, ``theirs``, with the main worker's ``own``, and with itself. See also
    `are_comparable`. Distances are relative to the main worker's gradient, or to the ``least`` length."""

    def __init__(self, own: AuditResult, theirs: AuditResult, limit: float, least: float) -> None:
        self._right, self._runs, self._least = own.runs[-1], theirs.runs, least
        self._rounding = COARSE if theirs.is_coarse else ROUNDING
        passes = [(index, sketch) for run in theirs.runs for index, sketch in run.items()]
        self.distance, index, self.wrong = max((self._apart(k, each, self._right[k]), k, each) for k, each in passes)
        """The largest one from the main worker, and the helper's sketch that has it."""
        self.right = self._right[index]
        spread = max((self._apart(k, a, b) for (k, a), (j, b) in combinations(passes, 2) if k == j), default=0.0)
        self.excess = max(self.distance / limit, spread / self._rounding)
        """By which factor the results are further apart than rounding explains. Up to 1, the audit is passed."""

    def _apart(self, index: int, one: list[float], other: list[float]) -> float:
        return math.dist(one, other) / max(math.hypot(*self._right[index]), self._least)

    def cause(self) -> DifferenceCause | None:
        """That of a difference; None unless the helper has got through its `thorough_preludes`."""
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
