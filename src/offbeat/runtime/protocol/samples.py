"""Compares the content of the workers' data sets by a sample, since equal indices need not be equal examples.

A worker reads the same few examples twice, and sums up each of their parts, such as image and label, in numbers. What
differs between its two readings is random, as by augmentation, and sets the tolerance of the comparison.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Column(NamedTuple):
    """One number for each example of a sample."""

    part: int  # of an example, which the number is about
    tolerance: float  # by which a number may differ at another worker; below 0: the numbers are random
    numbers: Sequence[float]


Sample = Sequence[Column]


def differences(ours: Sample, theirs: Sample) -> list[bool]:
    """Whether it differs, for each part that can be compared. A part that is the same in all examples shows nothing."""
    if [(column.part, len(column.numbers)) for column in ours] != [(c.part, len(c.numbers)) for c in theirs]:
        return []
    parts: dict[int, bool] = {}
    for a, b in zip(ours, theirs, strict=True):
        tolerance = max(a.tolerance, b.tolerance)
        if min(a.tolerance, b.tolerance) >= 0 and a.numbers:
            count = sum(abs(x - y) > tolerance for x, y in zip(a.numbers, b.numbers, strict=True))
            differs = count >= min(2, len(a.numbers))  # a rare augmentation may hit both readings of one example
            if differs or max(a.numbers) - min(a.numbers) > tolerance:
                parts[a.part] = differs or parts.get(a.part, False)
    return list(parts.values())
