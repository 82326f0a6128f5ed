"""`Weighing`: what the parts of a cut micro-batch count, so that they add up to the whole.

A script's loss may be a sum, a mean over the examples, or a mean over some of their tokens, and so may each number that it
records. Each of these is a *rule*, which gives each part a weight. Nothing is guessed: in an audit, a helper computes a
micro-batch whole and in parts, and only the rules that give the whole remain. If none does, as for a loss that compares
examples, the batch cannot be cut.
"""

import math
from collections.abc import Mapping, Sequence

from ..runtime.protocol.accounts.jobs import Cut, PassResult

SUM, EXAMPLES = "sum", "examples"
"""The rules that each micro-batch has. `Examples.counts` adds those for its tokens."""
GRADIENT = ""
"""Stands for the gradient among the names of records."""
TIE = 1e-6
"""Rules whose results differ by less than this fraction count as equally good."""
NOISIER, FINEST = 10.0, 1e-5
"""Rounding may change a record by `NOISIER` times as much as it has changed the gradient, and by `FINEST` in any case. A
function of a mean, such as a perplexity, is nearly a mean too, so the limit must be tight."""
Weights = Mapping[str, Sequence[float]]
"""By rule: the weight of each part of one micro-batch."""


def weights_of(counts: Mapping[str, Sequence[int]], cuts: Sequence[Cut]) -> Weights:
    """Those of a micro-batch's ``cuts``. For each rule about tokens, ``counts`` has the number of them in each example."""
    weights = {SUM: [1.0] * len(cuts), EXAMPLES: [cut.fraction for cut in cuts]}
    for rule, numbers in counts.items():
        weights[rule] = [sum(numbers[row] for row in cut.rows) / max(1, sum(numbers)) for cut in cuts]
    return weights


def distances_of(weights: Weights, passes: Sequence[PassResult], least: float) -> dict[str, dict[str, float]]:
    """How far each rule is from the whole, for the gradient and for each record. The first of an audit's ``passes`` is that
    of the whole micro-batch. Distances are relative to its length, or for the gradient to the ``least`` one."""
    whole, *parts = ({GRADIENT: each.sketch, **each.records} for each in passes)
    found: dict[str, dict[str, float]] = {}
    for name in set(whole).union(*parts):
        right, values = whole.get(name, []), [part.get(name, []) for part in parts]
        found[name] = {}
        if all(len(each) == len(right) for each in values):
            norm = max(math.hypot(*right), least if name == GRADIENT else max(math.hypot(*each) for each in values))
            for rule, factors in weights.items():
                found[name][rule] = math.dist(_added(values, factors), right) / max(norm, 1e-30)
    return found


class Weighing:
    """Remembers which rules have held in all audits so far, for the gradient and for each record.

    Several rules may be equally good, as when the audited texts had equal lengths. A result is then given only if they all
    agree on it.
    """

    def __init__(self) -> None:
        self._distances: dict[str, dict[str, float]] = {}  # by name and rule, summed over the audits

    @property
    def rules(self) -> set[str]:
        """Those that are in use."""
        return {rule for name in self._distances for rule in self._best(name)}

    def add(self, distances: Mapping[str, Mapping[str, float]], limit: float) -> dict[str, float]:
        """Add the `distances_of` an audit, in which rounding may have changed the gradient by this ``limit``. Returns the
        least distance of each name for which no rule remains. If there is any, all audits are forgotten."""
        failed = {}
        of_records = min(limit, max(FINEST, NOISIER * min(distances[GRADIENT].values(), default=0.0)))
        for name, new in distances.items():
            old, most = self._distances.get(name) or dict.fromkeys(new, 0.0), limit if name == GRADIENT else of_records
            shared = {rule: new[rule] for rule in old.keys() & new.keys() if not math.isnan(new[rule])}
            self._distances[name] = {rule: old[rule] + each for rule, each in shared.items() if each <= most}
            if not self._distances[name]:
                failed[name] = min(shared.values(), default=math.inf)
        if failed:
            self._distances.clear()
        return failed

    def _best(self, name: str) -> list[str]:
        distances = self._distances.get(name, {})
        return [rule for rule, each in distances.items() if each <= min(distances.values()) + TIE]

    def for_gradient(self, weights: Weights) -> Sequence[float] | None:
        """The factors for the gradients of the parts that have these ``weights``; None if they are not certain."""
        return _agreed([weights[rule] for rule in self._best(GRADIENT) if rule in weights])

    def whole(self, name: str, values: Sequence[Sequence[float]], weights: Weights) -> Sequence[float] | None:
        """What a micro-batch would have recorded as ``name``, if its parts have recorded these ``values``. None: that is not
        certain."""
        if len(set(map(len, values))) > 1:
            return None
        return _agreed([_added(values, weights[rule]) for rule in self._best(name) if rule in weights])


def _added(values: Sequence[Sequence[float]], factors: Sequence[float]) -> list[float]:
    return [math.sumprod(numbers, factors) for numbers in zip(*values, strict=True)]


def _agreed(results: Sequence[Sequence[float]]) -> Sequence[float] | None:
    differ = any(math.dist(each, results[0]) > TIE * math.hypot(*each) for each in results)
    return None if differ or not results else results[0]
