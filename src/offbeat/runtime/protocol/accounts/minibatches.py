"""How workers and their host name passes over the data, and the minibatches in them. `leases` has the rules."""

from collections.abc import Iterable
from typing import NamedTuple

from ..fields import Count

MAIN = 0
"""The number of the main worker."""
NEAR = 16
"""Steps of the run that may pass between two of the main worker's, in the ordinary course of a run."""
EPOCHS = 0
"""The series of the first pass in each epoch. Series 1, 2, ... are its later passes."""
COUNTED = -1
"""The series of passes outside of epochs. A worker numbers them in the order in which it opens them."""
UNOPENED = "unopened"
"""The `Opening.order` of a pass that is owed, and that no worker has opened."""


class PassKey(NamedTuple):
    """The name of a pass. Its series says which kind of pass it is."""

    series: int
    number: int  # the epoch, if it is in one

    @property
    def is_in_epoch(self) -> bool:
        return self.series >= EPOCHS

    @property
    def is_first_of_epoch(self) -> bool:
        return self.series == EPOCHS

    @property
    def is_later_in_epoch(self) -> bool:
        """Such a pass is usually an evaluation, which one worker may do alone."""
        return self.series > EPOCHS

    @property
    def is_counted(self) -> bool:
        """Whether it is a script's pass outside of epochs."""
        return self.series == COUNTED

    @property
    def has_positions(self) -> bool:
        """Whether its minibatches move the run's position on."""
        return not self.is_later_in_epoch

    @property
    def following(self) -> PassKey:
        """The next pass of its series."""
        return PassKey(self.series, self.number + 1)

    def is_beyond(self, other: PassKey) -> bool:
        """Whether a script that has come to this pass has left the ``other`` one behind."""
        return self.is_in_epoch == other.is_in_epoch and self.number > other.number


class RunRound(NamedTuple):
    """The last messages of the workers that take part."""

    workers: Count = 0
    minibatches: Count = 0  # of all together


class Opening(NamedTuple):
    """What a worker reports about a pass that it opens."""

    series: int
    number: int
    length: int | None  # minibatches; None: unknown until the end
    order: str  # the kind of data, and a digest of the beginning of its order
    limit: Count | None = None  # minibatches after which the training ends, if that is within this pass
    first: Count = 0  # minibatches of earlier passes
    is_whole_run: bool = False  # whether its script expects no other pass for training

    @property
    def key(self) -> PassKey:
        return PassKey(self.series, self.number)


TASK = Opening(-2, 0, None, "a task")
"""The pass of all workers of a task. A task has no data to divide, so its minibatches are only counted."""


class Lease(NamedTuple):
    """One minibatch for one worker."""

    series: int
    number: int
    minibatch: int  # the index of the minibatch in the pass

    @property
    def key(self) -> PassKey:
        return PassKey(self.series, self.number)

    def __str__(self) -> str:
        where = f"pass {self.number}" if self.key.is_counted else f"epoch {self.number}"
        if self.key.is_later_in_epoch:
            where += f", pass {self.series} within it"
        return f"minibatch {self.minibatch} of {where}"


def remedy(leases: Iterable[Lease]) -> str:
    """Advice for the case that something computed from these minibatches is not finite."""
    named = [str(lease) for lease in leases if lease.key != TASK.key]
    rate = "lower the learning rate or lengthen the warm-up"
    if not named:
        return f"{rate}, or look for values that are not finite in the data"
    more = f" and {len(named) - 8} more" if len(named) > 8 else ""
    return f"look for values that are not finite in the data of {', '.join(named[:8])}{more}, or {rate}"
