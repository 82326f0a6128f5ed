"""Compares the content of the workers' data sets by a sample, since equal indices need not be equal examples.

A worker reads the same few examples twice, and takes a fingerprint of each of their parts, such as image and label.
What differs between its two readings is random, as by augmentation, and sets the tolerance of the comparison. The
sample also has digests of these examples after seeding, and of as many more as can be read in a second. They show a
single corrected row.

Data may change from pass to pass. So if a newcomer's differ from those of an earlier pass, the host asks the other
workers for a sample of their present data. They count as other data if those have not changed, or differ in the same
pass.

A worker with other data is refused, unless it is a helper: its jobs have the main worker's micro-batches.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from .minibatches import MAIN, PassKey

EXACT, ROUNDED = -1, -2
"""The `Column.part` of the digests: of what must be equal, and of floats and pixels."""
SINGLES = 16
"""How many examples have fingerprints.

Each has a digest of its own too, and further digests are of several examples.
"""
LAST_BITS = 1e-12, 1e-6
"""The relative differences in a sample's numbers that come from the last bits of float32, and not from those of the
sums."""
OTHER_AFTER_RESTART = (
    "this process has prepared other training data than the run has had so far, {}. Some examples would be used twice and "
    "others never, and validation data could be trained on. Restore the files, set a seed before any shuffle or split, "
    "and fix any date in a chat template, or resume with --data-may-differ"
)


class Column(NamedTuple):
    """A column of a `Sample`: one number for each sampled example, or all digests of one kind."""

    part: int  # of an example, which the number is about
    tolerance: float  # by which a number may differ at another worker; below 0: the numbers are random
    numbers: Sequence[float]


Sample = Sequence[Column]


class Seen(NamedTuple):
    """A sample that the host has received, with the worker and the pass that it is from."""

    worker: int
    series: int
    number: int
    length: int | None
    sample: Sample


class Samples:
    """Compares each worker's sample with those that the host has seen, and decides which workers have other data.

    Args:
        kept: Of how many passes the samples are kept.
        name_of: Returns the name of a worker, for messages.
    """

    def __init__(self, kept: int, name_of: Callable[[int], str]) -> None:
        self._name_of = name_of
        self._seen: deque[Seen] = deque(maxlen=kept)
        self._senders: set[tuple[int, int]] = set()  # workers, each with a series of which it has sent a sample
        self._doubted: dict[int, tuple[Seen, Seen]] = {}  # by newcomer: its sample, and the earlier one that differs
        self._refusals: dict[int, str] = {}  # by worker, until it has left
        self._refused: dict[int, tuple[Sample, str]] = {}  # the same with its sample, in case it is restarted
        self._odd: set[int] = set()  # workers whose data have differed in a pass; no other is compared with theirs
        self._helpers: set[int] = set()  # by their last sample
        self.other_helpers: set[int] = set()
        """The helpers with other data."""

    def compare(
        self, worker: int, series: int, number: int, length: int | None, sample: Sample, helps: bool = False
    ) -> str:
        """Compare a worker's data for a pass with those that the run has seen. Returns a warning, or an empty text.

        Raises ``ValueError`` if it is certain that they differ from another worker's in the same pass. If these are the
        main worker's data, that other worker gets the `refusal`. One that ``helps`` joins the `other_helpers` instead.
        """
        new = Seen(worker, series, number, length, sample)
        self._helpers = self._helpers | {worker} if helps else self._helpers - {worker}
        refused = self._refused.get(worker)
        if refused is not None and not helps and differences(sample, refused[0]) and not may_differ(sample, refused[0]):
            raise ValueError(refused[1])
        if self.wants(worker) and self._decide(new):
            return ""
        alike = [seen for seen in self._seen if (seen.series, seen.length) == (series, length)]
        is_newcomer = (worker, series) not in self._senders
        self._senders.add((worker, series))
        first = next((seen for seen in alike if seen.number == number), None)
        if first is None and is_newcomer and PassKey(series, number).is_in_epoch and _are_constant(alike):
            first = alike[-1]
        if first is None:
            self._keep(new, alike)
            return ""
        if not may_differ(sample, first.sample):
            return ""
        if worker and first.worker != worker and first.number == number:
            self._odd.add(worker)
        if first.worker != worker and (self._differ(new, first) or first.worker in self._helpers):
            if self._overrules(new, first):
                self._seen[self._seen.index(first)] = new
                self._refuse(first, new)
                return ""
            if first.number != number:
                self._doubted[worker] = new, first
            elif helps:
                self.other_helpers.add(worker)
            else:
                raise ValueError(self._text(new, first))
        return "" if helps else self._text(new, first)

    def _keep(self, new: Seen, alike: Sequence[Seen]) -> None:
        """Keep the first sample of a pass. Of equal ones in a row, the first and the last are enough."""
        if new.worker in self._odd or new.worker in self.other_helpers:
            return
        if len(alike) > 1 and alike[-1].number < new.number and _are_constant([*alike[-2:], new]):
            self._seen.remove(alike[-1])
        self._seen.append(new)

    def _differ(self, new: Seen, other: Seen) -> bool:
        """Whether to act on a difference. A helper loses little by a false alarm."""
        return (may_differ if new.worker in self._helpers else certainly_differ)(new.sample, other.sample)

    def require_same(self, series: int, number: int, length: int | None, sample: Sample) -> None:
        """Raise ``ValueError`` if a new process of the main worker has other data for a pass than the run has had.

        That needs a sample of the same pass, or several that show constant data. Otherwise the script may make new ones
        for each pass.
        """
        is_in_epoch = PassKey(series, number).is_in_epoch
        earlier = [
            seen
            for seen in self._seen
            if seen.series == series
            and (is_in_epoch or length == seen.length or number == seen.number)
            and (seen.worker == MAIN or (seen.worker, series) not in self._senders)
        ]
        if not _are_constant(earlier) or (len(earlier) == 1 and earlier[0].number != number):
            return
        last = earlier[-1]
        if None not in (length, last.length) and length != last.length:
            raise ValueError(OTHER_AFTER_RESTART.format(f"with {length:,} steps in an epoch for {last.length:,}"))
        if may_differ(sample, last.sample):
            raise ValueError(OTHER_AFTER_RESTART.format("with other examples or in another order"))

    def drop(self, series: int) -> None:
        """Forget the data of a series, because the run goes on with others."""
        self._seen = deque((seen for seen in self._seen if seen.series != series), self._seen.maxlen)

    def _overrules(self, new: Seen, first: Seen) -> bool:
        """Whether the main worker has come second to a pass. What a snapshot has of the data stays."""
        is_recent = (first.worker, first.series) in self._senders
        return new.worker == MAIN and new.number == first.number and is_recent

    def _refuse(self, wrong: Seen, right: Seen) -> None:
        if wrong.worker in self._helpers:
            self.other_helpers.add(wrong.worker)
            return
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
            is_constant = witness.number >= new.number and not may_differ(witness.sample, first.sample)
            if (is_constant or witness.number == new.number) and self._differ(new, witness):
                self._refuse(new, witness)
            elif witness.number < new.number:  # it has yet to come to that pass
                self._doubted[new.worker] = new, first
        return bool(judged)

    def refusal(self, worker: int) -> str:
        """Why a worker that has been training must stop; empty if it need not."""
        return self._refusals.get(worker, "")

    def forget(self, worker: int) -> None:
        """Drop what is pending about a worker that leaves. Its next process is a newcomer again."""
        for workers in self._odd, self._helpers, self.other_helpers:
            workers.discard(worker)
        if self._doubted.pop(worker, None) or self._refusals.pop(worker, ""):
            self._senders = {sender for sender in self._senders if sender[0] != worker}

    def state_dict(self) -> list[Any]:
        """The samples that the host has seen, as a snapshot stores them."""
        return [
            [*seen[:-1], [[part, tolerance, list(numbers)] for part, tolerance, numbers in seen.sample]]
            for seen in self._seen
        ]

    def load_state_dict(self, state: Iterable[Any]) -> None:
        """Take the samples in a `state_dict`."""
        for worker, series, number, length, sample in state:
            self._seen.append(Seen(worker, series, number, length, [Column(*column) for column in sample]))

    def _text(self, new: Seen, first: Seen) -> str:
        where = "before it restarted" if first.worker == new.worker else f"at {self._name_of(first.worker)}"
        return (
            f"the data of pass {new.number} differ: the same indices give other examples at this worker than {where}, so "
            "some are used twice and others never. All workers need the same data in the same order: copy the data files "
            "again, sort the names of files, set a seed before data are drawn or split, and fix any date in a chat template. "
            "If they are meant to differ, set OFFBEAT_MAY_DIFFER=examples"
        )


def _are_constant(samples: Sequence[Seen]) -> bool:
    """Whether there are any, and all are of the same data."""
    return bool(samples) and not any(
        each.length != samples[0].length or may_differ(each.sample, samples[0].sample) for each in samples[1:]
    )


def certainly_differ(ours: Sample, theirs: Sample) -> bool:
    """Whether a digest of what must be equal differs, or any part by more than rounding and augmentation explain."""
    return any(_unequal_digests(ours, theirs, EXACT)) or any(differences(ours, theirs))


def may_differ(ours: Sample, theirs: Sample) -> bool:
    """Whether anything differs. The digests of floats count only if both machines seem to round alike: most single
    examples are equal, and none differs in just its last bits."""
    rounded = _unequal_digests(ours, theirs, ROUNDED)
    singles = rounded[:SINGLES]
    rounds_alike = singles.count(True) <= singles.count(False) and not _differ_in_last_bits(ours, theirs)
    has_other_floats = any(rounded) and rounds_alike
    return has_other_floats or certainly_differ(ours, theirs)


def _differ_in_last_bits(ours: Sample, theirs: Sample) -> bool:
    """Whether any example does. On Windows and on Linux, ``torch.randn`` has other last bits in one number of a
    hundred."""
    for a, b in zip(*([column for column in each if column.part >= 0] for each in (ours, theirs)), strict=False):
        least, most = (bound * max(map(abs, a.numbers), default=0.0) for bound in LAST_BITS)
        if any(least < abs(x - y) < min(most, a.tolerance) for x, y in zip(a.numbers, b.numbers, strict=False)):
            return True
    return False


def _unequal_digests(ours: Sample, theirs: Sample, part: int) -> list[bool]:
    """For each digest that both have. A slower machine has fewer."""
    a, b = (next((column.numbers for column in each if column.part == part), ()) for each in (ours, theirs))
    return [x != y for x, y in zip(a, b, strict=False)]


def differences(ours: Sample, theirs: Sample) -> list[bool]:
    """Whether it differs, for each part that can be compared. A part that is the same in all examples shows nothing."""
    ours, theirs = ([column for column in each if column.part >= 0] for each in (ours, theirs))
    parts: dict[int, bool] = {}
    for a, b in zip(ours, theirs, strict=False):
        tolerance = max(a.tolerance, b.tolerance)
        if min(a.tolerance, b.tolerance) >= 0 and 0 < len(a.numbers) == len(b.numbers):
            count = sum(abs(x - y) > tolerance for x, y in zip(a.numbers, b.numbers, strict=True))
            differs = count >= min(2, len(a.numbers))  # a rare augmentation may hit both readings of one example
            if differs or max(a.numbers) - min(a.numbers) > tolerance:
                parts[a.part] = differs or parts.get(a.part, False)
    return list(parts.values())
