"""Cuts the batch of a step that has too few micro-batches for its workers, and weighs the parts so that they add up.

**Where to cut.** The examples of all micro-batches are laid out in one row, and each worker gets a stretch of it that
suits its speed. So a step has at most one cut for each helper. The `Dealer` then deals the *parts* as if they were
micro-batches. The `Cutter` in `script` decides whether a step is cut at all.

**What a part counts.** A script's loss may be a sum, a mean over the examples, or a mean over some of their tokens, and
so may each number that it records. Each of these possibilities is a *rule*, which gives each part a weight. Nothing is
guessed: in an audit, a helper computes a micro-batch both whole and in parts, and `Weighing` keeps only the rules that
reproduce the whole. If none does, as for a loss that compares examples, the batch cannot be cut.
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
    """Describes a micro-batch to the planner of cuts. One that cannot be cut is described as a single example."""

    size: float
    """The size of the whole micro-batch, as the dealer counts it."""
    rows: Sequence[int] = (0,)
    """The indices of its examples, the shortest first."""
    lengths: Sequence[float] = (1.0,)
    """The length of each of those, as a fraction of the padded length."""

    def size_of(self, start: int, stop: int) -> float:
        """Return the size of the part with the examples ``rows[start:stop]``, padded only to the longest of them."""
        if stop - start == len(self.rows):
            return self.size
        return self.size * self.lengths[stop - 1] * (stop - start) / len(self.rows)

    def cut(self, micro_batch: int, start: int, stop: int) -> Cut:
        """Return that part as a `Cut` of the ``micro_batch`` with this index."""
        if stop - start == len(self.rows):
            return Cut(micro_batch)
        rows = sorted(self.rows[start:stop])
        return Cut(micro_batch, rows, len(rows) / len(self.rows), trims=self.lengths[stop - 1] < 1)


class CutPlan(NamedTuple):
    """A plan for cutting one step."""

    cuts: list[Cut]
    """The step's parts and its uncut micro-batches. Those that are meant for the main worker come last."""
    sizes: list[float]
    """The size of each of them."""
    seconds: float
    """When the main worker is expected to have all gradients."""


def plan_cuts(shapes: Sequence[BatchShape], speeds: Mapping[int, WorkerSpeed], least: int) -> CutPlan:
    """Return the cuts with which a step ends soonest.

    Args:
        shapes: The step's micro-batches.
        speeds: The speed of each worker that may get a part, and of the main worker.
        least: The fewest examples that a part may have.
    """
    row, total = _ExampleRow(shapes, least), sum(shape.size for shape in shapes)
    helpers = sorted(speeds.keys() - {MAIN}, key=lambda worker: speeds[worker].seconds([total / len(speeds)], 1))
    best = row.plan([], speeds[MAIN])
    for count in range(1, len(helpers) + 1):
        plan = row.plan([speeds[worker] for worker in helpers[:count]], speeds[MAIN])
        if WORTH_A_HELPER * plan.seconds < best.seconds:
            best = plan
    return best


class _ExampleRow:
    """The examples of all micro-batches of a step in one row, to be divided into a stretch for each worker. A *place*
    is a position in that row, counted in examples."""

    def __init__(self, shapes: Sequence[BatchShape], least: int) -> None:
        self._shapes = shapes
        self._least = least
        self._starts = [0, *accumulate(len(shape.rows) for shape in shapes)]

    def plan(self, helpers: Sequence[WorkerSpeed], main: WorkerSpeed) -> CutPlan:
        """Plan the cuts for these ``helpers`` by bisection. Each helper in turn gets all that it can do by a deadline,
        and the search finds the deadline by which the main worker can do the rest."""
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
        """Return the places at which a helper's stretch may end if it begins at ``start``. They make no part too small,
        and leave something for the main worker."""
        stops = []
        for first, last in pairwise(self._starts):
            if last > start:
                stops += [*range(max(first, start) + self._least, last - self._least + 1), last]
        return stops[:-1]

    def _parts(self, start: int, stop: int) -> list[tuple[int, int, int]]:
        """Return the parts of a stretch, each as the index of its micro-batch and its start and stop within that."""
        spans = enumerate(pairwise(self._starts))
        return [(k, max(a, start) - a, min(b, stop) - a) for k, (a, b) in spans if a < stop and b > start]

    def _seconds(self, speed: WorkerSpeed, helpers: int, start: int, stop: int) -> float:
        """Return the time that a worker needs for a stretch, if this many ``helpers`` share the link."""
        return speed.seconds([self._shapes[k].size_of(a, b) for k, a, b in self._parts(start, stop)], helpers)
