"""What a run has done: the minibatches that are in its model, and the totals of its workers."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, NamedTuple

import msgspec

from ..fields import Count, Short


class Rest(NamedTuple):
    """What is left of an unfinished pass, as a script's own checkpoint stores it. The fields are as in `SavedPass`."""

    number: Count
    length: Count | None
    order: Short
    first: Count
    next: Count
    left: Sequence[Count]  # the minibatches before `next` that are not in the model
    origin: Annotated[str, msgspec.Meta(max_length=1 << 18)] = ""  # see `Origins`; empty: it is listed from the seed


class Done(NamedTuple):
    """Which minibatches of one series of passes are in the run's model. A script's own checkpoint stores this."""

    series: int
    passes: Count  # all before this number are done, except for the `rests`
    length: Count  # of each; 0: unknown
    rests: Sequence[Rest]
    number: Count = 0  # of the pass in which the script continues

    @property
    def oldest(self) -> int:
        """The number of the first pass that is not done."""
        return min((rest.number for rest in self.rests), default=self.passes)

    @property
    def minibatches(self) -> int:
        """How many minibatches are done, if their `length` is known."""
        return self.passes * self.length + self.extent[1]

    @property
    def extent(self) -> tuple[int, int]:
        """A sort key that grows as the run goes on, by which a checkpoint is compared with the run."""
        return self.passes, -sum((rest.length or rest.next) - rest.next + len(rest.left) for rest in self.rests)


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
