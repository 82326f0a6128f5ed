"""Where to cut a step that has too few micro-batches for its workers.

The examples of all micro-batches are laid out in a row, and each worker gets a stretch of it that suits its speed. So a step
has at most one cut for each helper. The `Dealer` then deals the *parts* as it deals micro-batches. `weighing` says what a part
counts, and `script.cutter` decides whether a step is cut at all.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from ..runtime.protocol.accounts.jobs import Cut
from .plan import MAIN, WorkerSpeed

HALVINGS = 12
"""How often the search for the shortest step halves its interval."""
WORTH_A_HELPER = 1.03
"""The factor by which a further helper must speed a step up to get a part."""


class BatchShape(NamedTuple):
    """What a plan knows of a micro-batch of this ``size``. One that cannot be cut has a single row."""

    size: float
    rows: Sequence[int] = (0,)  # its examples, the shortest first
    lengths: Sequence[float] = (1.0,)  # of those, as fractions of the padded length

    def size_of(self, start: int, stop: int) -> float:
        """The size of the part with these of the `rows`."""
        if stop - start == len(self.rows):
            return self.size
        return self.size * self.lengths[stop - 1] * (stop - start) / len(self.rows)

    def cut(self, micro_batch: int, start: int, stop: int) -> Cut:
        if stop - start == len(self.rows):
            return Cut(micro_batch)
        rows = sorted(self.rows[start:stop])
        return Cut(micro_batch, rows, len(rows) / len(self.rows), trims=self.lengths[stop - 1] < 1)


class CutPlan(NamedTuple):
    """The parts of a step, with their sizes. The main worker's come last. All gradients are expected after ``seconds``."""

    cuts: list[Cut]
    sizes: list[float]
    seconds: float


def plan_cuts(shapes: Sequence[BatchShape], speeds: Mapping[int, WorkerSpeed], least: int) -> CutPlan:
    """The plan for micro-batches with these ``shapes`` that ends soonest. A part has at ``least`` that many examples."""
    row, total = _ExampleRow(shapes, least), sum(shape.size for shape in shapes)
    helpers = sorted(speeds.keys() - {MAIN}, key=lambda worker: speeds[worker].seconds([total / len(speeds)], 1))
    best = row.plan([], speeds[MAIN])
    for count in range(1, len(helpers) + 1):
        plan = row.plan([speeds[worker] for worker in helpers[:count]], speeds[MAIN])
        if WORTH_A_HELPER * plan.seconds < best.seconds:
            best = plan
    return best


class _ExampleRow:
    """The examples of all micro-batches in a row. A *place* is the number of examples before a point of that row."""

    def __init__(self, shapes: Sequence[BatchShape], least: int) -> None:
        self._shapes = shapes
        self._least = least
        self._starts = [0, *accumulate(len(shape.rows) for shape in shapes)]

    def plan(self, helpers: Sequence[WorkerSpeed], main: WorkerSpeed) -> CutPlan:
        """Give each helper in turn all that it can do by a deadline, and find the deadline at which the main worker can do
        the rest."""
        end = self._starts[-1]
        low, high = 0.0, self._seconds(main, 0, 0, end)
        best = high, [0, end]
        for _ in range(HALVINGS if helpers else 0):
            deadline, places, longest = (low + high) / 2, [0], 0.0
            for speed in helpers:
                stops, seconds = self._stops(places[-1]), partial(self._seconds, speed, len(helpers), places[-1])
                if count := bisect_right(stops, deadline, key=seconds):
                    places.append(stops[count - 1])
                    longest = max(longest, seconds(places[-1]))
            rest = self._seconds(main, 0, places[-1], end)
            best = min(best, (max(rest, longest), [*places, end]))
            low, high = (low, deadline) if rest <= deadline else (deadline, high)
        parts = [part for start, stop in pairwise(best[1]) for part in self._parts(start, stop)]
        cuts = [self._shapes[k].cut(k, start, stop) for k, start, stop in parts]
        return CutPlan(cuts, [self._shapes[k].size_of(start, stop) for k, start, stop in parts], best[0])

    def _stops(self, start: int) -> list[int]:
        """The places at which a helper's stretch from ``start`` on may end. They leave something for the main worker."""
        stops = []
        for first, last in pairwise(self._starts):
            if last > start:
                stops += [*range(max(first, start) + self._least, last - self._least + 1), last]
        return stops[:-1]

    def _parts(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """Those of a stretch: each has its micro-batch, and its start and stop in that."""
        spans = enumerate(pairwise(self._starts))
        return [(k, max(a, start) - a, min(b, stop) - a) for k, (a, b) in spans if a < stop and b > start]

    def _seconds(self, speed: WorkerSpeed, helpers: int, start: int, stop: int) -> float:
        return speed.seconds([self._shapes[k].size_of(a, b) for k, a, b in self._parts(start, stop)], helpers)
