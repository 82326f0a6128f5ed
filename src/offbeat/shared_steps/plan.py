"""Plans a shared step, or the rest of one, from measured times. A micro-batch has a *size*, such as its number of tokens.

A plan is a forecast. The dealer acts only on its beginning, and plans again when it knows more: see `claims`.
"""

import math
from collections.abc import Iterator, Mapping, Sequence, Set
from operator import itemgetter
from statistics import fmean
from typing import NamedTuple

MAIN = 0
"""The number of the worker that takes the steps."""
SEARCHED, STARTS = 12, 2
"""Up to `SEARCHED` micro-batches, the best `STARTS` splits are improved by trying changes. With more, there is little to gain."""
FORWARD, BACKWARD = 1 / 3, 2 / 3
"""The usual shares of a micro-batch's two passes."""
URGENCY = 0.3
"""In a plan for a step ahead, what a second of that step counts beside one for which all workers are idle. Without it, helpers
would work up to the last moment, and each small delay would stall the main worker."""
Shares = dict[int, list[int]]
"""The indices of each worker's micro-batches."""


class WorkerSpeed(NamedTuple):
    """Predicts how long a worker takes for its part of a step: it computes, and a helper also receives the weight delta and sends its
    gradient. Times are seconds, and count from the moment at which the main worker begins the step."""

    pace: float  # for each unit of size
    floor: float = 0.0  # for a micro-batch of any size: a GPU cannot launch its kernels faster
    delay: float = 0.0  # besides computing and the two messages
    down: float = 0.0  # of its weight delta, if that had the host's link to itself
    up: float = 0.0  # likewise of its gradient
    forward: float = 0.0  # the share of its first micro-batch during which its weight delta may still arrive
    backward: float = 0.0  # the share of its last one during which its gradient leaves
    pieces: int = 1  # in a message. The first of a weight delta and the last of a gradient are never hidden.
    head_start: float = 0.0  # of its weight delta before its job
    limit: float = math.inf  # it can compute only smaller sizes
    start: float = 0.0  # when it can begin a further micro-batch; negative for an early job
    held: float = 0.0  # the size of the last one that it has got already, which ends at `start`; 0: it has none
    spread: float = 0.0  # by which its times vary, as a fraction of them

    def computing(self, size: float) -> float:
        return max(self.floor, size * self.pace)

    def deviation(self, size: float) -> float:
        return self.spread * self.computing(size)

    def exchange(self, first: float, last: float, helpers: int) -> float:
        """The time that its ``first`` and its ``last`` micro-batch, by their sizes, do not hide, if this number of
        ``helpers`` use the host's link."""
        down = helpers * self.down
        waits = max(down / self.pieces, down - self.forward * self.computing(first)) - self.head_start
        return self.start + self.delay + max(0.0, waits) + self.sending(last, helpers)

    def sending(self, last: float, helpers: int) -> float:
        """The part of that for its gradient."""
        up = helpers * self.up
        return max(up / self.pieces, up - self.backward * self.computing(last))

    def seconds(self, sizes: Sequence[float], helpers: int) -> float:
        """Until the main worker has its gradient for micro-batches of these ``sizes``, in this order."""
        if not sizes:
            return self.start + self.delay + self.sending(self.held, helpers) if self.held else 0.0
        if max(sizes) >= self.limit:
            return math.inf
        return sum(map(self.computing, sizes)) + self.exchange(sizes[0], sizes[-1], helpers)

    def starting_at(self, start: float, held: float = 0.0) -> WorkerSpeed:
        """For a worker that has its weights, and can begin a micro-batch at this ``start``, after the one that is ``held``."""
        return self._replace(start=start, held=held, head_start=math.inf)


class Split(NamedTuple):
    """A plan for one step. Its ``shares`` have each micro-batch once, in the order in which its worker computes them, and
    leave out idle helpers. All gradients are expected after these ``seconds``."""

    shares: Shares
    seconds: float


def split(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int] = frozenset()) -> Split:
    """Divide micro-batches with these ``sizes``, by index. A helper gets none if the step is no shorter with it.

    The main worker gets one unless it has had one, because its script needs a loss of its own. It also gets the ``kept``
    indices.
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
    """`split` for helpers that go on with the next step, and are `WorkerSpeed.starting_at` their own times.

    The shortest step is not the best one here, because a helper that is done early goes on with the next. So the plan
    wastes the least time: it makes all workers ready for their next share as soon as possible, and the faster ones count more.
    """
    mean, helpers = sum(sizes.values()) / len(sizes), speeds.keys() - {MAIN}
    throughputs = {worker: 1 / speed.computing(mean) for worker, speed in speeds.items()}

    def ready(helper: int, share: Sequence[int]) -> float:
        """Its next job comes when this step begins, and needs the weight delta."""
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
    """The mean time until a step's gradient is complete, if each of the ``steps`` has the sizes of its micro-batches.

    Nothing can make up for a worker's last micro-batch. If times vary, a step therefore waits for the latest of several,
    which for n normal ones is up to sqrt(2 ln n) standard deviations late.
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
    """The mean time of a step if helpers work ahead, and the ``steps`` repeat. Each has the sizes of its micro-batches, and
    the main worker needs the seconds ``between`` two of them."""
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
    """The split with these ``shares``."""
    ordered = {worker: _ordered(worker, share, sizes) for worker, share in shares.items()}
    busy = {worker: share for worker, share in ordered.items() if share or worker == MAIN}
    return Split(busy, _ends(ordered, sizes, speeds)[0][0])


def _rank(each: Split) -> tuple[float, int]:
    return each.seconds, len(each.shares)


def _ordered(worker: int, share: Sequence[int], sizes: Mapping[int, float]) -> list[int]:
    """A helper ends with its largest micro-batch, and begins with the next one, since these two hide its messages."""
    if worker == MAIN or not share:
        return sorted(share)
    largest, *rest = sorted(share, key=lambda index: (-sizes[index], index))
    are_equal = all(sizes[index] == sizes[largest] for index in rest)
    return sorted(share) if are_equal else [*rest, largest]


def _ends(shares: Shares, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> list[tuple[float, int]]:
    """When each worker is done, with its number, the last one first."""
    helpers = sum(bool(share or speeds[worker].held) for worker, share in shares.items() if worker != MAIN)
    ends = ((speeds[w].seconds([sizes[index] for index in share], helpers), w) for w, share in shares.items())
    return sorted(ends, reverse=True)


def _longest_first(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int]) -> Shares:
    """Give each micro-batch, from the largest on, to the worker that would be done with it first."""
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
    return bool(shares[MAIN] or speeds[MAIN].held) and kept <= set(shares[MAIN])


def _improved(shares: Shares, sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed], kept: Set[int]) -> Split:
    """Relieve the worker that is done last, for as long as that helps."""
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
    """The shares after the last worker that has one, by these ``ends``, has swapped it, or has given a micro-batch away or
    swapped that. Of equally large ones it tries only one."""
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
