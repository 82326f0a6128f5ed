"""The names by which workers and their host refer to passes over the data, and to the minibatches in them.

A *pass* is one loop over a loader, which all workers share. Passes of one kind form a *series*, in which they are
numbered. A `Lease` is one minibatch of a pass. The *position* of a minibatch counts the training minibatches of all
passes up to it. `leases` keeps the record of who holds which, and `allocation` has the rules.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from ..fields import Count, Short

MAIN = 0
"""The number of the main worker."""
NEAR = 16
"""How many steps the run may take between two steps of the main worker, without that worker counting as left behind."""
EPOCHS = 0
"""The series of the first pass in each epoch. Series 1, 2, ... have the second, third, ... pass of each epoch."""
COUNTED = -1
"""The series of passes outside of epochs. A worker numbers them in the order in which it opens them."""
UNOPENED = "unopened"
"""The `Opening.order` of a pass that is owed, and that no worker has opened."""


class PassKey(NamedTuple):
    """The name of a pass, which is the same at all workers: its series, and its number in that series."""

    series: int
    number: int  # the epoch, if it is in one

    @property
    def is_in_epoch(self) -> bool:
        """Whether the pass belongs to an epoch that the script or its Trainer has named."""
        return self.series >= EPOCHS

    @property
    def is_first_of_epoch(self) -> bool:
        """Whether it is the first pass of its epoch, which is usually the one for training."""
        return self.series == EPOCHS

    @property
    def is_later_in_epoch(self) -> bool:
        """Whether it follows another pass of its epoch. It is then usually an evaluation, which one worker may do."""
        return self.series > EPOCHS

    @property
    def is_counted(self) -> bool:
        """Whether it is a script's pass outside of epochs, which is numbered by counting such passes."""
        return self.series == COUNTED

    @property
    def has_positions(self) -> bool:
        """Whether its minibatches count as steps of the run. Those of the later passes of an epoch do not."""
        return not self.is_later_in_epoch

    @property
    def following(self) -> PassKey:
        """The next pass of its series."""
        return PassKey(self.series, self.number + 1)

    def is_beyond(self, other: PassKey) -> bool:
        """Whether a script that has come to this pass has left the ``other`` one behind."""
        return self.is_in_epoch == other.is_in_epoch and self.number > other.number


class RunRound(NamedTuple):
    """The size of the run's last round, from which a worker estimates how far the others may have come."""

    workers: Count = 0  # that take part
    minibatches: Count = 0  # in the last messages of all these together


class Opening(NamedTuple):
    """What a worker reports about a pass when it begins its loop over it. The host compares this among workers."""

    series: int
    number: int
    length: int | None  # minibatches; None: unknown until the end
    order: str  # the kind of data, and a digest of the beginning of its order
    limit: Count | None = None  # minibatches after which the training ends, if that is within this pass
    first: Count = 0  # minibatches of earlier passes
    is_whole_run: bool = False  # whether its script expects no other pass for training

    @property
    def key(self) -> PassKey:
        """The name of the pass."""
        return PassKey(self.series, self.number)


TASK = Opening(-2, 0, None, "a task")
"""The pass of all workers of a task. A task has no data to divide, so its minibatches are only counted."""


class Lease(NamedTuple):
    """One minibatch of a pass, as the host assigns it to one worker."""

    series: int
    number: int
    minibatch: int  # the index of the minibatch in the pass

    @property
    def key(self) -> PassKey:
        """The name of its pass."""
        return PassKey(self.series, self.number)

    def __str__(self) -> str:
        where = f"pass {self.number}" if self.key.is_counted else f"epoch {self.number}"
        if self.key.is_later_in_epoch:
            where += f", pass {self.series} within it"
        return f"minibatch {self.minibatch} of {where}"


def remedy(leases: Iterable[Lease]) -> str:
    """Advice for the case that something computed from these minibatches is not finite."""
    named = [str(lease) for lease in leases if lease.key != TASK.key]
    lower_lr = "lower the learning rate or lengthen the warm-up"
    if not named:
        return f"{lower_lr}, or look for values that are not finite in the data"
    more = f" and {len(named) - 8} more" if len(named) > 8 else ""
    return f"look for values that are not finite in the data of {', '.join(named[:8])}{more}, or {lower_lr}"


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
