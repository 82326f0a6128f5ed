"""`Weighing`: what the parts of a cut micro-batch count, so that they add up to the whole.

A script's loss may be a sum, a mean over the examples, or a mean over some of their tokens, and so may each number that
it records. Each of these is a *rule*, which gives each part a weight. Nothing is guessed: in an audit, a helper
computes a micro-batch whole and in parts, and only the rules that give the whole remain. If none does, as for a loss
that compares examples, the batch cannot be cut.
"""

import math
from collections.abc import Mapping, Sequence

from ..runtime.protocol.accounts.jobs import Cut, PassResult

SUM, EXAMPLES = "sum", "examples"
"""The two rules that apply to any micro-batch: a sum, and a mean over the examples. `Examples.counts` adds the means
over tokens."""
GRADIENT = ""
"""The name under which the gradient is listed among the script's records."""
TIE = 1e-6
"""Rules whose results differ by less than this fraction count as equally good."""
NOISIER, FINEST = 10.0, 1e-5
"""Rounding may change a record by `NOISIER` times as much as it has changed the gradient, and by `FINEST` in any case.
A function of a mean, such as a perplexity, is nearly a mean too, so the limit must be tight."""
Weights = Mapping[str, Sequence[float]]
"""For each rule, the weight of each part of one micro-batch."""


def weights_of(counts: Mapping[str, Sequence[int]], cuts: Sequence[Cut]) -> Weights:
    """Return the weights that each rule gives to the ``cuts`` of one micro-batch. For each rule about tokens,
    ``counts`` has the number of such tokens in each example."""
    weights = {SUM: [1.0] * len(cuts), EXAMPLES: [cut.fraction for cut in cuts]}
    for rule, numbers in counts.items():
        weights[rule] = [sum(numbers[row] for row in cut.rows) / max(1, sum(numbers)) for cut in cuts]
    return weights


def distances_of(weights: Weights, passes: Sequence[PassResult], least: float) -> dict[str, dict[str, float]]:
    """Measure how well each rule reproduces a whole micro-batch from its parts.

    Args:
        weights: The weights of the parts.
        passes: An audit's results: first that of the whole, and then those of the parts.
        least: A lower bound for the norm by which the gradient's distance is divided.

    Returns:
        The relative distance from the whole, by the name of the record or `GRADIENT`, and then by rule.
    """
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
    """Remembers which rules have reproduced the whole in all audits so far, for the gradient and for each record.

    Several rules may be equally good, as when the audited texts had equal lengths. It then gives a result only if all
    of them agree on it.
    """

    def __init__(self) -> None:
        self._distances: dict[str, dict[str, float]] = {}  # by name and rule, summed over the audits

    @property
    def rules(self) -> set[str]:
        """The rules that are among the best for the gradient or for any record."""
        return {rule for name in self._distances for rule in self._best(name)}

    def add(self, distances: Mapping[str, Mapping[str, float]], limit: float) -> dict[str, float]:
        """Add an audit, and drop the rules that have failed in it.

        Args:
            distances: The audit's `distances_of`.
            limit: The relative distance by which rounding may have changed the gradient.

        Returns:
            The least distance for each name that has no rule left. If there is such a name, all audits are forgotten.
        """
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
        """Return the rules with the least distance for a ``name``."""
        distances = self._distances.get(name, {})
        return [rule for rule, each in distances.items() if each <= min(distances.values()) + TIE]

    def for_gradient(self, weights: Weights) -> Sequence[float] | None:
        """Return the factor for the gradient of each part, given the parts' ``weights``. None if the audits leave that
        open."""
        return _agreed([weights[rule] for rule in self._best(GRADIENT) if rule in weights])

    def whole(self, name: str, values: Sequence[Sequence[float]], weights: Weights) -> Sequence[float] | None:
        """Return what a whole micro-batch would have recorded as ``name``, from the ``values`` that its parts have
        recorded. None if the audits leave that open."""
        if len(set(map(len, values))) > 1:
            return None
        return _agreed([_added(values, weights[rule]) for rule in self._best(name) if rule in weights])


def _added(values: Sequence[Sequence[float]], factors: Sequence[float]) -> list[float]:
    """Return the weighted sum of several lists of ``values``, element by element."""
    return [math.sumprod(numbers, factors) for numbers in zip(*values, strict=True)]


def _agreed(results: Sequence[Sequence[float]]) -> Sequence[float] | None:
    """Return the first of the ``results`` if there is one and all are nearly equal, and otherwise None."""
    differ = any(math.dist(each, results[0]) > TIE * math.hypot(*each) for each in results)
    return None if differ or not results else results[0]
