"""Finds a fast split of a step's micro-batches among the workers, and says how much of its share a helper gets at once.

A plan is made from measured speeds, and from the *size* of each micro-batch, such as its number of tokens. It is only a
forecast. So each micro-batch is dealt as late as possible, and the dealer plans again whenever it knows more.

A job therefore begins with only a *portion* of its helper's planned share, and stays *open* if more may follow. When
the helper begins a portion, it sends a *claim*. The dealer plans again, and answers with the next portion, or closes
the job. A portion lasts about as long as such an answer takes: it is one micro-batch on a good link, and the whole
share on a congested one.

A job only grows, so a helper never waits for an answer. If none has come when it has computed all that it knows of, it
ends the job. Its report names the micro-batches in its gradient, and the rest are dealt again.
"""

import math
from collections.abc import Iterator, Mapping, Sequence, Set
from operator import itemgetter
from statistics import fmean
from typing import NamedTuple

from ..runtime.protocol.accounts.jobs import JobExtent

MAIN = 0
"""The number of the main worker, which runs the optimizer."""
SEARCHED, STARTS = 12, 2
"""With up to `SEARCHED` micro-batches, a local search improves the best `STARTS` greedy splits. With more, there is
little to gain."""
FORWARD, BACKWARD = 1 / 3, 2 / 3
"""The usual fractions of a micro-batch's time that its forward and its backward pass take."""
URGENCY = 0.3
"""In `split_ahead`, the cost of a second by which the step gets longer, relative to a second in which all workers are
idle. Without it, helpers would work up to the last moment, and each small delay would stall the main worker."""
Shares = dict[int, list[int]]
"""The indices of the micro-batches that each worker computes, by the worker's number."""


class WorkerSpeed(NamedTuple):
    """A model of how long a worker takes for its share of a step.

    Every worker computes. A helper must also receive the weight delta and send its gradient, which partly overlaps with
    its first forward pass and its last backward pass. Times are in seconds, and count from the moment at which the main
    worker begins the step.
    """

    pace: float
    """The computing time for each unit of size."""
    floor: float = 0.0
    """The least time for a micro-batch of any size, since a GPU cannot launch its kernels faster."""
    delay: float = 0.0
    """The time that a job takes besides computing and the two messages, as for latency."""
    down: float = 0.0
    """The transfer time of the weight delta, if this helper had the host's link to itself."""
    up: float = 0.0
    """The transfer time of the gradient, likewise."""
    forward: float = 0.0
    """The fraction of the first micro-batch during which the weight delta may still be arriving."""
    backward: float = 0.0
    """The fraction of the last micro-batch during which the gradient is already being sent."""
    pieces: int = 1
    """The number of pieces in a message. Computing never hides a weight delta's first piece, or a gradient's last."""
    head_start: float = 0.0
    """How long before the job the weight delta is sent."""
    limit: float = math.inf
    """The worker can compute only micro-batches that are smaller than this."""
    start: float = 0.0
    """When the worker can begin another micro-batch. It is negative for an early job."""
    held: float = 0.0
    """The size of the last micro-batch that the worker has already got, which ends at `start`; 0 if it has none."""
    spread: float = 0.0
    """How much its computing times vary, as a fraction of them."""

    def computing(self, size: float) -> float:
        """Return the computing time of a micro-batch of this ``size``."""
        return max(self.floor, size * self.pace)

    def deviation(self, size: float) -> float:
        """Return the seconds by which that time typically varies."""
        return self.spread * self.computing(size)

    def exchange(self, first: float, last: float, helpers: int) -> float:
        """Return the time of a job that is not spent computing: the wait until `start`, the delay, and the part of both
        transfers that computing does not hide.

        Args:
            first: The size of the job's first micro-batch.
            last: The size of its last one.
            helpers: How many helpers share the host's link.
        """
        down = helpers * self.down
        waits = max(down / self.pieces, down - self.forward * self.computing(first)) - self.head_start
        return self.start + self.delay + max(0.0, waits) + self.sending(last, helpers)

    def sending(self, last: float, helpers: int) -> float:
        """Return the time that the gradient still needs after the end of the last micro-batch, whose size is ``last``,
        if this many ``helpers`` share the link."""
        up = helpers * self.up
        return max(up / self.pieces, up - self.backward * self.computing(last))

    def seconds(self, sizes: Sequence[float], helpers: int) -> float:
        """Return the time at which the main worker has this worker's gradient for micro-batches of these ``sizes``, in
        this order, if this many ``helpers`` share the link. It is inf if one exceeds the `limit`."""
        if not sizes:
            return self.start + self.delay + self.sending(self.held, helpers) if self.held else 0.0
        if max(sizes) >= self.limit:
            return math.inf
        return sum(map(self.computing, sizes)) + self.exchange(sizes[0], sizes[-1], helpers)

    def starting_at(self, start: float, held: float = 0.0) -> WorkerSpeed:
        """Return the speed of this worker if it already has its weights, and can begin another micro-batch at the time
        ``start``. ``held`` is the size of the one that it computes until then."""
        return self._replace(start=start, held=held, head_start=math.inf)


class Split(NamedTuple):
    """A plan for one step: who computes which micro-batches, and when the gradient will be complete."""

    shares: Shares
    """Has each micro-batch once, in the order in which its worker computes them. Idle helpers are left out."""
    seconds: float
    """When the main worker is expected to have all gradients."""


def split(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int] = frozenset()) -> Split:
    """Divide micro-batches among the workers so that the step ends as soon as possible.

    A helper gets none if the step is no shorter with it. The main worker gets at least one unless it has already had
    one, because its script needs a loss of its own.

    Args:
        sizes: The size of each micro-batch, by index.
        speeds: The speed of each worker, by number. The main worker must be among them.
        kept: The indices that the main worker must get.
    """
    mean = sum(sizes.values()) / len(sizes)
    busy = [worker for worker, speed in speeds.items() if worker == MAIN or speed.held]
    idle = sorted(speeds.keys() - busy, key=lambda worker: (speeds[worker].seconds([mean], 1), worker))
    idle = idle[: len(sizes) if speeds[MAIN].held else len(sizes) - 1]
    crews = ([*busy, *idle[:count]] for count in range(len(idle) + 1))
    firsts = (_longest_first(sizes, {worker: speeds[worker] for worker in crew}, kept) for crew in crews)
    best = sorted((timed(shares, sizes, speeds) for shares in firsts), key=lambda each: each.seconds)
    if len(sizes) > SEARCHED:
        return best[0]
    nothing: Shares = {worker: [] for worker in (*busy, *idle)}
    return min((_improved(nothing | each.shares, sizes, speeds, kept) for each in best[:STARTS]), key=_rank)


def split_ahead(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int] = frozenset()) -> Split:
    """Like `split`, for helpers that work ahead. Their ``speeds`` must say when each is free: see
    `WorkerSpeed.starting_at`.

    The shortest step is not the best one here, because a helper that is done early goes on with the next step. So this
    plan wastes the least time: it makes all workers ready for their next share as soon as possible, and gives the
    faster ones more weight.
    """
    mean, helpers = sum(sizes.values()) / len(sizes), speeds.keys() - {MAIN}
    throughputs = {worker: 1 / speed.computing(mean) for worker, speed in speeds.items()}

    def ready(helper: int, share: Sequence[int]) -> float:
        """Return when a helper can begin its next job. That comes when this step begins, and needs a weight delta."""
        speed = speeds[helper]
        return max(speed.start + sum(speed.computing(sizes[index]) for index in share), len(helpers) * speed.down)

    def cost(shares: Shares) -> tuple[float, list[float]]:
        ends = [end for end, _ in _ends(shares, sizes, speeds)]
        weighted = throughputs[MAIN] * ends[0] + sum(
            throughputs[helper] * ready(helper, shares[helper]) for helper in helpers
        )
        return round(weighted / sum(throughputs.values()) + URGENCY * ends[0], 9), ends  # rounding must not break a tie

    idle: Shares = {worker: [] for worker in speeds}
    shares = idle | _longest_first(sizes, speeds, kept)
    least = cost(shares)
    while len(sizes) <= SEARCHED:
        changes = _changes(shares, _ends(shares, sizes, speeds), sizes, kept)
        costs = ((cost(each), each) for each in changes if _is_allowed(each, speeds, kept))
        new, best = min(costs, key=itemgetter(0), default=(least, shares))
        if new >= least:
            break
        least, shares = new, best
    return timed(shares, sizes, speeds)


def seconds_in_lockstep(steps: Sequence[Sequence[float]], speeds: Mapping[int, WorkerSpeed]) -> float:
    """Predict the mean time until a step's gradient is complete, without working ahead. Each of the ``steps`` lists the
    sizes of its micro-batches.

    No plan can make up for a delay in a worker's last micro-batch. If times vary, a step therefore waits for the latest
    of several workers. For n normally distributed times, that is up to sqrt(2 ln n) standard deviations late.
    """
    total = 0.0
    for sizes in steps:
        shares, seconds = split(dict(enumerate(sizes)), speeds)
        deviation = fmean(speeds[w].deviation(sizes[share[-1]]) for w, share in shares.items())
        total += seconds + deviation * math.sqrt(2 * math.log(len(shares)))
    return total / len(steps)


def seconds_ahead(
    steps: Sequence[Sequence[float]], speeds: Mapping[int, WorkerSpeed], between: float, keeps_last: bool
) -> float:
    """Predict the mean time of a step if helpers work ahead, by planning a few steps in a row.

    Args:
        steps: Typical steps, each as the sizes of its micro-batches.
        speeds: The speed of each worker.
        between: The seconds that the main worker needs between two steps.
        keeps_last: Whether the main worker must compute each step's last micro-batch.
    """
    helpers = {worker: speed for worker, speed in speeds.items() if worker != MAIN}
    free, begins = dict.fromkeys(helpers, 0.0), [0.0, 0.0]
    rounds = [*steps[-2:], *steps] if len(steps) > 2 else [*steps[-1:]] * 6
    for sizes in rounds:
        starts = {w: max(free[w], begins[-2] + len(helpers) * speed.down) for w, speed in helpers.items()}
        early = {worker: speed.starting_at(starts[worker] - begins[-1]) for worker, speed in helpers.items()}
        kept = {len(sizes) - 1} if keeps_last else set()
        plan = split_ahead(dict(enumerate(sizes)), {**speeds, **early}, kept)
        links = [0.0]
        for worker in plan.shares.keys() - {MAIN}:
            speed = helpers[worker]
            free[worker] = starts[worker] + sum(speed.computing(sizes[index]) for index in plan.shares[worker])
            links.append(max(len(helpers) * speed.down, (len(plan.shares) - 1) * speed.up))
        begins.append(begins[-1] + max(plan.seconds + between, *links))
    return (begins[-1] - begins[3]) / (len(rounds) - 2)


def timed(shares: Shares, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> Split:
    """Put each of the ``shares`` into its best order, and return them with the time that the step then takes."""
    ordered = {worker: _ordered(worker, share, sizes) for worker, share in shares.items()}
    busy = {worker: share for worker, share in ordered.items() if share or worker == MAIN}
    return Split(busy, _ends(ordered, sizes, speeds)[0][0])


def _rank(each: Split) -> tuple[float, int]:
    """The sort key of a split: the faster one is better, and of two equally fast ones that with fewer workers."""
    return each.seconds, len(each.shares)


def _ordered(worker: int, share: Sequence[int], sizes: Mapping[int, float]) -> list[int]:
    """Sort a worker's ``share``. A helper ends with its largest micro-batch and begins with the second largest, since
    these two hide its messages."""
    if worker == MAIN or not share:
        return sorted(share)
    largest, *rest = sorted(share, key=lambda index: (-sizes[index], index))
    are_equal = all(sizes[index] == sizes[largest] for index in rest)
    return sorted(share) if are_equal else [*rest, largest]


def _ends(shares: Shares, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> list[tuple[float, int]]:
    """Return the finishing time and the number of each worker, the latest first."""
    helpers = sum(bool(share or speeds[worker].held) for worker, share in shares.items() if worker != MAIN)
    ends = ((speeds[w].seconds([sizes[index] for index in share], helpers), w) for w, share in shares.items())
    return sorted(ends, reverse=True)


def _longest_first(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int]) -> Shares:
    """Split greedily: give each micro-batch, from the largest on, to the worker that would finish it first."""
    shares: Shares = {worker: [] for worker in speeds}
    order, mean = sorted(sizes, key=lambda index: (index not in kept, -sizes[index])), sum(sizes.values()) / len(sizes)
    ends = {worker: speed.exchange(mean, mean, len(speeds) - 1) for worker, speed in speeds.items()}
    for index in order:
        is_free = index not in kept and (shares[MAIN] or speeds[MAIN].held or index != order[-1])
        takers = [each for each in speeds if sizes[index] < speeds[each].limit] if is_free else [MAIN]
        end, worker = min((ends[each] + speeds[each].computing(sizes[index]), each) for each in takers)
        ends[worker] = end
        shares[worker].append(index)
    return shares


def _is_allowed(shares: Shares, speeds: Mapping[int, WorkerSpeed], kept: Set[int]) -> bool:
    """Whether the main worker has at least one micro-batch in these ``shares``, and all that it must keep."""
    return bool(shares[MAIN] or speeds[MAIN].held) and kept <= set(shares[MAIN])


def _improved(shares: Shares, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int]) -> Split:
    """Improve a split by local search: relieve the worker that finishes last, for as long as that helps."""
    ends = _ends(shares, sizes, speeds)
    while True:
        for changed in _changes(shares, ends, sizes, kept):
            if not _is_allowed(changed, speeds, kept):
                continue
            new = _ends(changed, sizes, speeds)
            if [end for end, _ in new] < [end for end, _ in ends]:
                shares, ends = changed, new
                break
        else:
            return timed(shares, sizes, speeds)


def _changes(
    shares: Shares, ends: Sequence[tuple[float, int]], sizes: Mapping[int, float], kept: Set[int]
) -> Iterator[Shares]:
    """Yield the neighbours of a split, for a local search.

    In each, the worker that finishes last by these ``ends`` swaps its whole share with another worker, gives one
    micro-batch away, or swaps one. Of micro-batches with equal sizes, only one is tried.
    """
    last = next(worker for _, worker in ends if shares[worker])
    others = sorted(shares.keys() - {last})
    free = {worker: {sizes[k]: k for k in reversed(share) if k not in kept} for worker, share in shares.items()}
    for other in others:
        if shares[other]:
            yield shares | {last: _ordered(last, shares[other], sizes), other: _ordered(other, shares[last], sizes)}
    for size, given in free[last].items():
        rest = [index for index in shares[last] if index != given]
        for other in others:
            for back in ([], *([index] for each, index in free[other].items() if each != size)):
                own, theirs = rest + back, [given, *(index for index in shares[other] if index not in back)]
                yield shares | {last: _ordered(last, own, sizes), other: _ordered(other, theirs, sizes)}


SHORTEST_PORTION = 0.05
"""The least seconds that a portion lasts. With shorter portions, the claims would cost more than they gain."""


def portion(
    share: Sequence[float], speed: WorkerSpeed, answer_time: float, senders: int, needs_notice: bool
) -> tuple[int, bool]:
    """Decide how much of its planned share a helper gets now. The rest waits for its next claim.

    The helper must have the answer to that claim before it runs out of work, and before its gradient has to start
    leaving.

    Args:
        share: The sizes of the micro-batches that the plan gives the helper.
        speed: The helper's speed.
        answer_time: The seconds from a claim to its answer.
        senders: How many helpers send their gradients at the same time.
        needs_notice: Whether the helper must have the answer even before it begins its last micro-batch.

    Returns:
        The number of micro-batches, and whether the job stays open.
    """
    due = max(answer_time, SHORTEST_PORTION)
    lead = speed.computing(speed.held) if needs_notice and speed.held else 0.0
    for count, size in enumerate(share, 1):
        seconds = speed.computing(size)
        sending = min(speed.backward * seconds, senders * speed.up) if count == len(share) else 0.0
        if lead + (0.0 if needs_notice else seconds - sending) >= due:
            return count, True
        lead += seconds
    return len(share), False


class JobCourse:
    """Tracks a growing job at its helper: it says when to send a claim, and where the job ends.

    Args:
        extent: The micro-batches with which the job begins.
        needs_notice: Whether the script is told before each micro-batch if that is its last. A later answer cannot
            change this, so the helper claims one micro-batch sooner.
    """

    def __init__(self, extent: JobExtent, needs_notice: bool = False) -> None:
        self.extent = extent
        self._needs_notice = needs_notice
        self._claims_at: int | None = 0  # a closed job claims too, which times the link

    def extend(self, extent: JobExtent) -> None:
        """Take the dealer's answer to a claim. One that is out of date, or comes after the job was closed, changes
        nothing."""
        known = len(self.extent.indices)
        if self.extent.is_open:
            self.extent = self.extent.merged(extent)
        if self.extent.is_open and len(self.extent.indices) > known:
            self._claims_at = known - 1 if self._needs_notice else known

    def begin(self, place: int) -> bool:
        """Record that the helper begins the micro-batch at this ``place`` in the job. Returns whether to send a claim
        now."""
        if self._needs_notice and not self.has_more(place):
            self.extent = self.extent._replace(is_open=False)
        claims = self._claims_at is not None and place >= self._claims_at
        if claims:
            self._claims_at = None
        return claims

    def has_more(self, place: int) -> bool:
        """Whether another micro-batch is sure to follow the one at this ``place``."""
        return place + 1 < len(self.extent.indices)

    def is_last(self, place: int) -> bool:
        """Whether no micro-batch can follow the one at this ``place``, so that the gradient may be sent."""
        return not (self.extent.is_open or self.has_more(place))
