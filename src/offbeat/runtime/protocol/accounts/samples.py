"""Compares the content of the workers' data sets by a sample, since equal indices need not be equal examples.

A worker reads the same few examples twice, and sums up each of their parts, such as image and label, in numbers. What
differs between its two readings is random, as by augmentation, and sets the tolerance of the comparison.

Data may change from pass to pass. So if a newcomer's differ from those of an earlier pass, the host asks the other workers
for a sample of their present data. The newcomer is refused if theirs have not changed, or differ in the same pass.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from .minibatches import MAIN, PassKey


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
    """The samples that a host has seen, of the last ``kept`` passes that had one. ``name_of`` names a worker."""

    def __init__(self, kept: int, name_of: Callable[[int], str]) -> None:
        self._name_of = name_of
        self._seen: deque[Seen] = deque(maxlen=kept)
        self._senders: set[tuple[int, int]] = set()  # workers, each with a series of which it has sent a sample
        self._doubted: dict[int, tuple[Seen, Seen]] = {}  # by newcomer: its sample, and the earlier one that differs
        self._refusals: dict[int, str] = {}  # by worker, until it has left
        self._refused: dict[int, tuple[Sample, str]] = {}  # the same with its sample, in case it is restarted
        self._odd: set[int] = set()  # workers whose data have differed in a pass; no other is compared with theirs

    def compare(self, worker: int, series: int, number: int, length: int | None, sample: Sample) -> str:
        """Compare a worker's data for a pass with those that the run has seen. Returns a warning, or an empty text.

        Raises ``ValueError`` if it is certain that they differ: in all parts, from another worker's in the same pass.
        If these are the main worker's data, that other worker gets the `refusal`.
        """
        new = Seen(worker, series, number, length, sample)
        if (refused := self._refused.get(worker)) is not None and not any(differences(sample, refused[0]) or [True]):
            raise ValueError(refused[1])
        if self.wants(worker) and self._decide(new):
            return ""
        alike = [seen for seen in self._seen if (seen.series, seen.length) == (series, length)]
        is_newcomer = (worker, series) not in self._senders
        joins_later = is_newcomer and len(alike) == 1 and PassKey(series, number).is_in_epoch
        self._senders.add((worker, series))
        first = next((seen for seen in alike if seen.number == number or joins_later), None)
        if first is None:
            if worker not in self._odd:
                self._seen.append(new)
            return ""
        if not any(differing := differences(sample, first.sample)):
            return ""
        if worker and first.worker != worker and first.number == number:
            self._odd.add(worker)
        if all(differing) and first.worker != worker:
            if self._overrules(new, first):
                self._seen[self._seen.index(first)] = new
                self._refuse(first, new)
                return ""
            if first.number == number:
                raise ValueError(self._text(new, first))
            self._doubted[worker] = new, first
        return self._text(new, first)

    def _overrules(self, new: Seen, first: Seen) -> bool:
        """Whether the main worker has come second to a pass. What a snapshot has of the data stays."""
        is_recent = (first.worker, first.series) in self._senders
        return new.worker == MAIN and new.number == first.number and is_recent

    def _refuse(self, wrong: Seen, right: Seen) -> None:
        text = self._text(wrong, right)
        self._refusals[wrong.worker] = text
        self._refused[wrong.worker] = wrong.sample, text

    def wants(self, worker: int) -> bool:
        """Whether a sample of this worker's present data could decide about a newcomer."""
        return bool(self._doubted) and worker not in self._doubted and any(w == worker for w, _ in self._senders)

    def is_pending(self, worker: int, present: Iterable[int]) -> bool:
        """Whether a newcomer's data are in doubt, and one of the ``present`` workers can decide about them."""
        return worker in self._doubted and any(map(self.wants, present))

    def _decide(self, witness: Seen) -> bool:
        """Judge the newcomers with data of the kind of ``witness``. Returns whether there were any."""
        kind = witness.series, witness.length
        judged = [pair for pair in self._doubted.values() if (pair[0].series, pair[0].length) == kind]
        for new, first in judged:
            del self._doubted[new.worker]
            is_constant = witness.number >= new.number and not any(differences(witness.sample, first.sample))
            differing = differences(new.sample, witness.sample)
            if (is_constant or witness.number == new.number) and differing and all(differing):
                self._refuse(new, witness)
            elif witness.number < new.number:  # it has yet to come to that pass
                self._doubted[new.worker] = new, first
        return bool(judged)

    def refusal(self, worker: int) -> str:
        """Why a worker that has been training must stop; empty if it need not."""
        return self._refusals.get(worker, "")

    def forget(self, worker: int) -> None:
        """Drop what is pending about a worker that leaves. Its next process is a newcomer again."""
        self._odd.discard(worker)
        if self._doubted.pop(worker, None) or self._refusals.pop(worker, ""):
            self._senders = {sender for sender in self._senders if sender[0] != worker}

    def state(self) -> list[Any]:
        """For a snapshot."""
        return [
            [*seen[:-1], [[part, tolerance, list(numbers)] for part, tolerance, numbers in seen.sample]]
            for seen in self._seen
        ]

    def load(self, state: Iterable[Any]) -> None:
        """Take the samples in a `state`."""
        for worker, series, number, length, sample in state:
            self._seen.append(Seen(worker, series, number, length, [Column(*column) for column in sample]))

    def _text(self, new: Seen, first: Seen) -> str:
        where = "before it restarted" if first.worker == new.worker else f"at {self._name_of(first.worker)}"
        return (
            f"shard: the data of pass {new.number} differ: the same indices give other examples at this worker than "
            f"{where}, so some are used twice and others never. All workers need the same data in the same order: sort "
            "the names of files, and set a seed before data are drawn or split. If each worker has its own data, iterate "
            "over them without shard"
        )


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
