"""How workers and their host name passes over the data, and the minibatches in them. `leases` has the rules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ..fields import Count

Key = tuple[int, int]
"""The series and the number of a pass. Series 0, 1, ... are the passes within an epoch, and the number is the epoch."""
COUNTED = -1
"""The series of passes outside of epochs. A worker numbers them in the order in which it opens them."""
UNOPENED = "unopened"
"""The `Opening.order` of a pass that is owed, and that no worker has opened."""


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
    partitions: Count = 0  # of a stream; 0: its minibatches are leased
    is_whole_run: bool = False  # whether its script expects no other pass for training

    @property
    def key(self) -> Key:
        return self.series, self.number


TASK = Opening(-2, 0, None, "a task")
"""The pass of all workers of a task. A task has no data to divide, so its minibatches are only counted."""


class Lease(NamedTuple):
    """One minibatch for one worker."""

    series: int
    number: int
    minibatch: int  # the index of the minibatch in the pass

    @property
    def key(self) -> Key:
        return self.series, self.number

    def __str__(self) -> str:
        where = f"pass {self.number}" if self.series == COUNTED else f"epoch {self.number}"
        return f"minibatch {self.minibatch} of {where}" + (f", pass {self.series} within it" if self.series > 0 else "")


def remedy(leases: Iterable[Lease]) -> str:
    """Advice for the case that something computed from these minibatches is not finite."""
    named = [str(lease) for lease in leases if lease.key != TASK.key]
    rate = "lower the learning rate or lengthen the warm-up"
    if not named:
        return f"{rate}, or look for values that are not finite in the data"
    more = f" and {len(named) - 8} more" if len(named) > 8 else ""
    return f"look for values that are not finite in the data of {', '.join(named[:8])}{more}, or {rate}"
