"""The minibatches of one pass over the data that are not used yet. `leases` has the rules for all passes of a run."""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterator
from dataclasses import dataclass, field


@dataclass
class Pass:
    """An unfinished pass."""

    length: int | None  # as in `Opening`
    order: str
    end: float = math.inf  # its number of minibatches; below `length` if a sampler yields fewer
    next: int = 0  # the first minibatch that was never leased
    returned: list[int] = field(default_factory=list)  # a heap of minibatches
    retries: list[int] = field(default_factory=list)  # minibatches that failed once, and are to be leased again
    failed: set[int] = field(default_factory=set)  # all minibatches that failed once
    served: set[int] = field(default_factory=set)  # workers that have had minibatches of it
    leased: int = 0  # its leases that workers hold
    drained: bool = False  # whether a worker has completed it: the rest is for workers at later passes, too
    limit: float = math.inf  # as in `Opening`. It is not saved, because a resumed run may train for longer.
    first: int = 0  # as in `Opening`
    lanes: int = 0  # as in `Opening`
    streamed: dict[tuple[int, int], int] = field(default_factory=dict)  # see `Grant.streamed`
    is_restored: bool = False  # whether it is from a snapshot, and no worker has opened it since

    def __post_init__(self) -> None:
        if self.length is not None:
            self.end = min(self.end, self.length)

    @property
    def new(self) -> float:
        """How many minibatches before the `limit` were never leased."""
        return max(0, min(self.end, self.limit) - self.next)

    @property
    def settled(self) -> bool:
        """Whether no minibatch before the `limit` is left, and none is leased."""
        return not (self.new or self.returned or self.retries or self.leased)

    @property
    def over(self) -> bool:
        """Whether no minibatch is left, and none is leased."""
        return self.settled and self.next >= self.end

    def advance_lane(self, worker: int, items: int) -> None:
        """Record that a worker needs none of the first ``items`` of this stream any longer."""
        lane = worker % self.lanes, self.lanes
        self.streamed[lane] = max(items, self.streamed.get(lane, 0))

    def has_lane_of(self, worker: int) -> bool:
        """Whether a worker has begun this stream."""
        return any(lane == worker % lanes for lane, lanes in self.streamed)

    def draw(self, worker: int, count: int, reserved: int) -> Iterator[int]:
        """Yield up to ``count`` minibatches. The worker's first one may be reserved for another worker. After it, the
        last ``reserved`` ones are left, not counting those that failed."""
        for _ in range(count):
            if len(self.returned) + self.new > (reserved if worker in self.served else 0):
                if self.returned:
                    index = heapq.heappop(self.returned)
                else:
                    index, self.next = self.next, self.next + 1
            elif self.retries:  # last, so that other workers may retry them, at other parameters
                index = self.retries.pop(0)
            else:
                return
            self.leased += 1
            self.served.add(worker)
            yield index
