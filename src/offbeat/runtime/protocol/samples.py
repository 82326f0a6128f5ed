"""Compares the content of the workers' data sets by a sample, since equal indices need not be equal examples.

A worker reads the same few examples twice, and sums up each of their parts, such as image and label, in numbers. What
differs between its two readings is random, as by augmentation, and sets the tolerance of the comparison.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple


class Column(NamedTuple):
    """One number for each example of a sample."""

    part: int  # of an example, which the number is about
    tolerance: float  # by which a number may differ at another worker; below 0: the numbers are random
    numbers: Sequence[float]


Sample = Sequence[Column]


class Seen(NamedTuple):
    """The sample of the first worker that has sent one for a pass."""

    worker: int
    series: int
    number: int
    length: int | None
    sample: Sample


class Samples:
    """The samples that a host has seen, of the last ``kept`` passes that had one."""

    def __init__(self, kept: int) -> None:
        self._seen: deque[Seen] = deque(maxlen=kept)
        self._senders: set[tuple[int, int]] = set()  # workers, each with a series of which it has sent a sample

    def compare(self, worker: int, series: int, number: int, length: int | None, sample: Sample) -> str:
        """Compare a worker's data for a pass with those that the run has seen. Returns a warning, or an empty text.

        Raises ``ValueError`` if it is certain that they differ: in all parts, from another worker's in the same pass.
        """
        alike = [seen for seen in self._seen if (seen.series, seen.length) == (series, length)]
        joins_later = len(alike) == 1 and series >= 0 and (worker, series) not in self._senders
        self._senders.add((worker, series))
        first = next((seen for seen in alike if seen.number == number or joins_later), None)
        if first is None:
            self._seen.append(Seen(worker, series, number, length, sample))
            return ""
        if not any(differing := differences(sample, first.sample)):
            return ""
        where = "before it restarted" if first.worker == worker else f"at worker {first.worker}"
        text = (
            f"shard: the data of pass {number} differ: the same indices give other examples at this worker than "
            f"{where}, so some are used twice and others never. All workers need the same data in the same order: sort "
            "the names of files, and set a seed before data are drawn or split. If each worker has its own data, iterate "
            "over them without shard"
        )
        if all(differing) and first.worker != worker and first.number == number:
            raise ValueError(text)
        return text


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
