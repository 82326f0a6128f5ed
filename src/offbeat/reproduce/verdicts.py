"""Decides from the runs of several seeds whether a claim holds, by confidence intervals for ratios of their metrics."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev
from typing import Any, Final, Literal, NamedTuple, Self

from .._base.json import number

Verdict = Literal["holds", "does not hold here", "undecided"]
HOLDS: Final = "holds"
FAILS: Final = "does not hold here"
UNDECIDED: Final = "undecided"

SEEDS = 3
"""The fewest seeds that can decide a claim."""
STUDENT = (2.920, 2.353, 2.132, 2.015, 1.943, 1.895, 1.860, 1.833)
"""The 95 % quantile of Student's t for 3, 4, ... seeds. More seeds use the last one, which is cautious."""


class Criterion(NamedTuple):
    """The statement that ``one / other`` is below ``bound``. Each has a positive value for each seed.

    A value that is not finite is a *miss*: a collapse, or a goal that was never reached. It is worse than any number,
    and gives no ratio.
    """

    what: str
    one: Sequence[float]
    other: Sequence[float]
    bound: float = 1.0

    @property
    def verdict(self) -> Verdict:
        """Decided if the ratio's `interval` lies on one side of the bound. With misses, all seeds must agree."""
        if len(self.one) < SEEDS:
            return UNDECIDED
        if self._has_misses:
            found = {self._of_seed(a, b) for a, b in zip(self.one, self.other, strict=True)}
            return found.pop() if len(found) == 1 else UNDECIDED
        low, _, high = self.interval()
        if high < self.bound:
            return HOLDS
        return FAILS if low >= self.bound else UNDECIDED

    def interval(self) -> tuple[float, float, float]:
        """The geometric mean of the seeds' ratios, between the ends of its 90 % confidence interval."""
        logs = [math.log(a / b) for a, b in zip(self.one, self.other, strict=True)]
        error = STUDENT[min(len(logs) - SEEDS, len(STUDENT) - 1)] * stdev(logs) / math.sqrt(len(logs))
        mean = fmean(logs)
        return math.exp(mean - error), math.exp(mean), math.exp(mean + error)

    def measured(self) -> str:
        """What the runs have shown."""
        if len(self.one) < SEEDS:
            return f"needs {SEEDS} seeds"
        if self._has_misses:
            return f"no ratio: {_misses(self.one)} against {_misses(self.other)} misses in {len(self.one)} seeds"
        low, mean, high = self.interval()
        return f"{mean:.3f} ({low:.3f} to {high:.3f})"

    @property
    def _has_misses(self) -> bool:
        return _misses([*self.one, *self.other]) > 0

    def _of_seed(self, one: float, other: float) -> Verdict:
        if not math.isfinite(other):
            return HOLDS if math.isfinite(one) else UNDECIDED
        return HOLDS if one < self.bound * other else FAILS


class Claim(NamedTuple):
    """A claim of a paper. It holds if all its criteria do, and does not hold here if one of them does not."""

    text: str
    criteria: Sequence[Criterion]
    doubt: str = ""
    """Why the runs cannot decide it, whatever the criteria say."""

    @property
    def verdict(self) -> Verdict:
        found = {criterion.verdict for criterion in self.criteria}
        if self.doubt:
            return UNDECIDED
        if FAILS in found:
            return FAILS
        return HOLDS if found == {HOLDS} else UNDECIDED

    def record(self) -> dict[str, Any]:
        """All that the verdict follows from, for a JSON file. A miss is null there."""
        return self._asdict() | {"criteria": [criterion._asdict() for criterion in self.criteria]}

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> Self:
        """The claim with this `record`, as it was read from a JSON file."""
        criteria = [
            Criterion(each["what"], list(map(number, each["one"])), list(map(number, each["other"])), each["bound"])
            for each in record["criteria"]
        ]
        return cls(record["text"], criteria, record["doubt"])


def verdict_table(claims: Sequence[Claim]) -> list[list[str]]:
    """A line for each criterion, with the titles first. The first line of a claim has its verdict."""
    lines = [["claim", "verdict", "criterion", "measured"]]
    for claim in claims:
        first = [claim.text, f"{claim.verdict}: {claim.doubt}" if claim.doubt else claim.verdict]
        for criterion in claim.criteria:
            lines.append([*first, f"{criterion.what} < {criterion.bound:g}", criterion.measured()])
            first = ["", ""]
    return lines


def _misses(values: Sequence[float]) -> int:
    return sum(not math.isfinite(value) for value in values)
