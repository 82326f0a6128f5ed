"""Totals over all workers, which the host adds up because no single worker sees all minibatches.

`EpochSums` has the sums of `Replica.reduce`, to which each worker sends its `Part` after a pass. `Tallies` has the
running totals of steps, losses and tokens that a Trainer logs.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

from ..fields import Count
from .minibatches import PassKey

MAX_NUMBERS, KEPT = 1 << 16, 256
"""The most numbers in one sum, and the most sums that a host keeps."""
LIMIT = 1 << 63
"""Integers are exact below this size."""


class Part(NamedTuple):
    """One worker's contribution to a sum over a pass."""

    key: PassKey  # of the pass
    label: Annotated[str, Meta(max_length=200)]  # which sum of that pass this is
    minibatches: float  # that it covers
    of: float  # the minibatches of the pass; 0: unknown
    numbers: Annotated[tuple[int | float, ...], Meta(max_length=MAX_NUMBERS)]
    skipped: Count = 0  # of its minibatches, which other workers have got too
    is_doubtful: bool = False  # whether it covers minibatches that are void, or of other passes
    audited: float = 0.0  # of its minibatches, which it has computed only for audits


class Whole(NamedTuple):
    """A sum over a pass, as far as the workers' parts have arrived."""

    minibatches: float  # that it covers
    numbers: tuple[int | float, ...]
    awaited: Sequence[Count]  # workers whose parts may still come
    absent: Sequence[Count]  # workers that were given minibatches of the pass, and have sent no part
    is_repeated: bool = False  # whether it may cover a minibatch twice
    audited: float = 0.0  # those that it covers twice because of audits, which is not meant above


class EpochSums:
    """Collects the workers' parts of the last `KEPT` sums, and works out whose part is still to come."""

    def __init__(self) -> None:
        self._parts: dict[tuple[PassKey, str], dict[int, Part]] = {}
        self._takers: dict[PassKey, set[int]] = {}
        self._latest: dict[int, PassKey] = {}  # the pass of each worker's last part

    def forget(self, worker: int) -> None:
        """Forget how far a worker that has left had come. Its parts stay."""
        self._latest.pop(worker, None)

    def _is_beyond(self, worker: int, key: PassKey) -> bool:
        """Whether a worker sums over a later pass.

        If it has done so since before this host began, only that shows it.
        """
        return self._latest.get(worker, key).is_beyond(key)

    def note_taker(self, key: PassKey, worker: int) -> None:
        """Record that a worker was given minibatches of the pass ``key``.

        A part that it has sent before lacks them, and may have others in their place whose steps were lost.
        """
        if self._is_beyond(worker, key) or self._latest.get(worker) == key:
            for (summed, _), parts in self._parts.items():
                if summed == key and worker in parts:
                    parts[worker] = parts[worker]._replace(is_doubtful=True)
        self._takers.setdefault(key, set()).add(worker)
        if len(self._takers) > KEPT:
            del self._takers[next(iter(self._takers))]

    def add(self, worker: int, part: Part, present: Iterable[int]) -> Whole:
        """Store a worker's ``part``, in the place of any earlier one of that worker, and return the sum so far.

        Args:
            present: The workers that have not gone beyond the pass, so that their parts may still come.

        Raises:
            ValueError: Another worker's part has another count of numbers.
        """
        parts = self._parts.setdefault((part.key, part.label), {})
        for other, theirs in parts.items():
            if other != worker and len(theirs.numbers) != len(part.numbers):
                raise ValueError(
                    f"reduce: this worker passes {len(part.numbers)} numbers, and worker {other} {len(theirs.numbers)}: "
                    "make the same calls in the same order everywhere, or give each a name"
                )
        parts[worker] = part
        self._latest[worker] = part.key
        if len(self._parts) > KEPT:
            del self._parts[next(iter(self._parts))]
        ordered = [parts[w] for w in sorted(parts)]
        sums = map(sum, zip(*(each.numbers for each in ordered), strict=True))
        covered = round(math.fsum(each.minibatches for each in ordered), 4)  # shared steps count in fractions
        absent = self._takers.get(part.key, set()) - parts.keys()
        audited = math.fsum(each.audited for each in ordered)
        once = round(math.fsum(each.minibatches for each in ordered) - audited, 4)
        is_short = once < (part.of or math.inf)
        coming = (w for w in present if not self._is_beyond(w, part.key))
        awaited = [w for w in coming if w in absent or (is_short and w not in parts)]
        has_surplus = once - sum(each.skipped for each in ordered) > (part.of or math.inf)
        numbers = tuple(n if abs(n) < LIMIT else float(n) for n in sums)
        is_repeated = has_surplus or any(each.is_doubtful for each in ordered)
        return Whole(covered, numbers, sorted(awaited), sorted(absent), is_repeated, audited)


class Tally(NamedTuple):
    """Totals over steps, from which a Trainer logs the losses and speeds of the whole run."""

    steps: float = 0.0
    losses: float = 0.0  # the steps that have a finite loss
    loss: float = 0.0  # the sum of these
    tokens: float = 0.0
    operations: float = 0.0

    @classmethod
    def of(cls, losses: Sequence[float], tokens: float = 0.0, operations: float = 0.0) -> Tally:
        """The totals of steps with these ``losses``."""
        finite = [loss for loss in losses if math.isfinite(loss)]
        return cls(len(losses), len(finite), sum(finite), tokens, operations)

    @classmethod
    def total(cls, tallies: Iterable[Tally]) -> Tally:
        return cls(*map(sum, zip(cls(), *tallies, strict=True)))

    def since(self, earlier: Tally) -> Tally:
        """What was added to ``earlier``; less than nothing if the run has gone back to a snapshot."""
        return Tally(*(a - b for a, b in zip(self, earlier, strict=True)))


class Tallies:
    """The host's running `Tally` for each worker of a run."""

    def __init__(self) -> None:
        self._by_worker: dict[int, Tally] = {}

    def add(self, worker: int, tally: Tally) -> None:
        self._by_worker[worker] = Tally.total((self.of(worker), tally))

    def of(self, worker: int) -> Tally:
        return self._by_worker.get(worker, Tally())

    def of_others(self, worker: int) -> Tally:
        """The totals of all workers but this one."""
        return Tally.total(tally for other, tally in self._by_worker.items() if other != worker)

    def state_dict(self) -> dict[int, tuple[float, ...]]:
        """The totals by worker, as a snapshot stores them."""
        return {worker: tuple(tally) for worker, tally in self._by_worker.items()}

    def load_state_dict(self, state: Mapping[int, Sequence[float]]) -> None:
        """Take the totals in a `state_dict`."""
        self._by_worker = {worker: Tally(*tally) for worker, tally in state.items()}
