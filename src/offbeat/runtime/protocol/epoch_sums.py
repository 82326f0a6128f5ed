"""Numbers that workers have added up over their shares of a pass, for `Replica.reduce`. No worker waits for another."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from .fields import Short

MAX_NUMBERS, KEPT = 1 << 16, 256
"""The most numbers in one sum, and the most sums that a host keeps."""


class Part(NamedTuple):
    """One or several workers' part of a sum."""

    label: Short  # the pass, and which sum of it this is
    minibatches: float  # that it covers
    numbers: Annotated[tuple[float, ...], Meta(max_length=MAX_NUMBERS)]


class EpochSums:
    """The parts of the last `KEPT` sums."""

    def __init__(self) -> None:
        self._parts: dict[str, dict[int, Part]] = {}

    def add(self, worker: int, part: Part) -> Part:
        """The sum of all parts so far, in which this one replaces an earlier one of ``worker``. Raises ``ValueError`` if
        they have different lengths."""
        parts = self._parts.setdefault(part.label, {})
        for other, theirs in parts.items():
            if other != worker and len(theirs.numbers) != len(part.numbers):
                raise ValueError(
                    f"reduce: this worker passes {len(part.numbers)} numbers, and worker {other} {len(theirs.numbers)}: "
                    "make the same calls in the same order everywhere, or give each a name"
                )
        parts[worker] = part
        if len(self._parts) > KEPT:
            del self._parts[next(iter(self._parts))]
        ordered = [parts[w] for w in sorted(parts)]
        numbers = tuple(map(sum, zip(*(each.numbers for each in ordered), strict=True)))
        return Part(part.label, sum(each.minibatches for each in ordered), numbers)
