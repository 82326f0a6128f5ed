"""Plans a round of `AddedMoves` from measured times: its length, its compression, and whether steps overlap exchanges.

Each plan has a *worth*, its expected speed-up: the steps that it gets done, relative to the fastest worker alone, times
how useful these steps are for training. With long rounds or overlap, workers learn later what the others have learned.
The cost of this delay is assumed to be proportional to the minibatches that the others process meanwhile, and the cost
of lossy compression to the number of other workers.
`docs/decisions/automatic.md` has the reasons for the constants.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

DELAY_COST = 0.008
"""The fraction of extra minibatches that a run needs, per minibatch that others process during a worker's delay."""
OVERLAP_DELAY = 2.0
"""The delay that a step during an exchange adds, in steps."""
OVERLAP_ROUNDS = 2.5
"""The minimum length of a round with overlap, in exchanges. Momentum that is a whole round late causes oscillation."""
FEW_OTHERS = 0.25
"""Rounds are planned as if the other workers did at least this fraction of the fastest worker's work. That keeps rounds
short enough for a worker that joins."""
ALONE_COST, ALONE_SECONDS, ALONE_DENSE = 0.01, 300.0, 5.0
"""If the others do less than `FEW_OTHERS`, rounds grow until exchanges take only `ALONE_COST` of the time, or until
they last `ALONE_SECONDS`. A single worker sends its model uncompressed if that takes at most `ALONE_DENSE` seconds."""
TRIAL_SECONDS, TRIAL_SHARE = 1.0, 0.02
"""Weaker compression is tried for a round if that costs at most `TRIAL_SECONDS` plus `TRIAL_SHARE` of the run so far."""
SLACK, STALE = 0.15, 0.4
"""A step is planned if it overruns the round by at most the fraction `SLACK`. Steps that arrive in a later round count
with the weight `STALE`."""
QUEUE = 2.5
"""The last worker in the queue at the host needs at most this multiple of the usual time for an exchange."""
COARSER = 1.01
"""The factor by which each stronger compression level must raise the worth in order to be chosen."""


class Rung(NamedTuple):
    """A compression level that a plan can choose. The first is uncompressed, and each later one has fewer bytes."""

    bytes: int  # of a message
    cost: float  # the fraction of extra minibatches that its errors cost, per additional worker


class Pace(NamedTuple):
    """The measured times of a worker, in seconds. Sequences have one number for each rung; 0: not measured."""

    step: float
    exchange: Sequence[float]  # to receive a reply and to deliver a message
    blocked: Sequence[float]  # the part of that in which it could not compute, although it overlapped
    is_near: bool = False  # whether it shares memory with the server


class Fixed(NamedTuple):
    """The parts of a plan that a user has chosen."""

    seconds: float | None = None
    overlap: bool | None = None
    keeps_rung: bool = False


class Plan(NamedTuple):
    """A round."""

    rung: int
    overlaps: bool
    seconds: float
    size: float  # the steps of all workers, divided by those of the worker that takes the most
    worth: float  # the expected speed-up over the fastest worker alone; 0: not known yet
    turns: Sequence[Turn]  # of each worker


class Turn(NamedTuple):
    """A worker's part of a round. It ends in a later round if these seconds and steps do not fit into this one."""

    exchange: float  # seconds
    steps: int  # after its reply
    work: float  # steps in a round on average, also those during the exchange


class _Costs(NamedTuple):
    """A worker's seconds with one rung, with or without overlap."""

    step: float
    exchange: float
    blocked: float


def smoothed(usual: float, measured: float) -> float:
    """Update the ``usual`` time with a measurement. A single long one, such as a step that compiles, counts little."""
    measured = max(measured, 1e-9)
    return measured if not usual or measured < usual / 2 else usual + 0.3 * (min(measured, 3 * usual) - usual)


def estimate(measured: Sequence[float], rungs: Sequence[Rung], rung: int) -> float:
    """The seconds of an exchange with ``rung``: as ``measured``, or estimated from the two nearest measured rungs.

    With only one measurement, or for weaker compression than any that was measured, the nearest measurement is scaled
    by the bytes. That is the worst case for weaker compression. Without any measurement the result is 0.
    """
    known = sorted((k for k, seconds in enumerate(measured) if seconds), key=lambda k: abs(k - rung))
    if not known or known[0] == rung:
        return measured[rung]
    near, scaled = known[0], measured[known[0]] * rungs[rung].bytes / rungs[known[0]].bytes
    if len(known) == 1 or rung < min(known):
        return scaled
    slope = (measured[known[1]] - measured[near]) / (rungs[known[1]].bytes - rungs[near].bytes)
    on_line = measured[near] + slope * (rungs[rung].bytes - rungs[near].bytes)
    return sorted((scaled, on_line, measured[near]))[1]


class Planner(NamedTuple):
    """Plans rounds for workers with these ``paces``. The set of workers has not changed for ``settled`` seconds."""

    paces: Sequence[Pace]
    rungs: Sequence[Rung]
    settled: float
    fixed: Fixed = Fixed()

    @property
    def is_measured(self) -> bool:
        """Whether an exchange has been timed."""
        return any(any(pace.exchange) for pace in self.paces)

    @property
    def knows_link(self) -> bool:
        """Whether an exchange over a link has been timed."""
        return any(any(pace.exchange) for pace in self.paces if not pace.is_near)

    def best_rung(self, present: int, is_exact: bool) -> int:
        """The rung with the highest worth, for a run that now uses ``present``. ``is_exact`` means that the run has had
        only one worker, so that with uncompressed messages it ends with exactly that worker's model."""
        if self.fixed.keeps_rung or not self.knows_link:
            return present
        if is_exact and len(self.paces) == 1 and self._exchanges(0)[0] <= ALONE_DENSE:
            return 0
        worths = [self._rough(rung).worth / COARSER**rung for rung in range(len(self.rungs))]
        return worths.index(max(worths))

    def trial(self, best: int, age: float) -> int:
        """The least compressed rung that a run of ``age`` seconds can afford to try instead of its ``best`` one.

        Only a trial shows whether the time of an exchange is due to its bytes, or to latency and encoding.
        """
        if self.fixed.keeps_rung or not self.knows_link:
            return best

        def seconds(rung: int) -> float:  # a worker on the host's machine says nothing about the links
            return median_low(s for s, pace in zip(self._exchanges(rung), self.paces, strict=True) if not pace.is_near)

        most = seconds(best) + TRIAL_SECONDS + TRIAL_SHARE * age
        return next(rung for rung in range(best + 1) if seconds(rung) <= most)

    def plan(self, rung: int) -> Plan:
        """The best round with ``rung``. Its length suits the workers' steps, so that they end together."""
        if not self.is_measured and self.fixed.seconds is None:
            costs = self._costs(rung, False)
            return self._evaluate(rung, False, costs, 1.9 * min(costs).step)._replace(worth=0.0)
        rough = self._rough(rung)
        costs, lengths = self._costs(rung, rough.overlaps), {rough.seconds}
        if self.fixed.seconds is None and not rough.overlaps:
            by_speed = sorted(costs)
            for cost in by_speed[:: math.ceil(len(by_speed) / 8)]:
                steps = math.floor((rough.seconds - cost.exchange) / cost.step)
                lengths |= {cost.exchange + max(1, steps + more) * cost.step for more in (0, 1)}
        plans = [self._evaluate(rung, rough.overlaps, costs, seconds) for seconds in sorted(lengths)]
        return max(plans, key=lambda plan: plan.worth)

    def _rough(self, rung: int) -> Plan:
        """The better plan with or without overlap, as if workers could take parts of steps."""
        plans = []
        for overlaps in (False, True) if self.fixed.overlap is None else (self.fixed.overlap,):
            costs = self._costs(rung, overlaps)
            step, exchange, _ = fastest = min(costs, key=lambda cost: cost.step + cost.exchange / 100)
            if not overlaps or exchange >= step or self.fixed.overlap:
                seconds = self.fixed.seconds or self._length(overlaps, costs, fastest)
                plans.append(self._evaluate(rung, overlaps, costs, seconds, whole=False))
        return max(plans, key=lambda plan: plan.worth)

    def _length(self, overlaps: bool, costs: Sequence[_Costs], fastest: _Costs) -> float:
        """The seconds of a round at which a longer one would lose as much by its delay as it saves in exchanges."""
        step, exchange, blocked = fastest
        others = sum(step / cost.step for cost in costs) - 1
        steps = math.sqrt(blocked / step / (DELAY_COST * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step, OVERLAP_ROUNDS * exchange * overlaps)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.settled / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(self, rung: int, overlaps: bool, costs: Sequence[_Costs], seconds: float, whole: bool = True) -> Plan:
        """The plan for a round that lasts ``seconds``. Unless ``whole``, fractions of steps count as work."""
        fitting = [max(0, math.floor((seconds - cost.exchange) / cost.step + SLACK)) for cost in costs]
        if whole and any(fitting):  # the round ends with its last message
            last = max(cost.exchange + n * cost.step for cost, n in zip(costs, fitting, strict=True) if n)
            seconds = max(seconds, last) if overlaps else last
        turns, useful = [], 0.0
        for (step, exchange, blocked), n in zip(costs, fitting, strict=True):
            if is_in_time := n > 0 or (not whole and exchange < seconds):
                turns.append(Turn(exchange, n, n if whole and not overlaps else (seconds - blocked) / step))
            else:
                steps = max(1, math.floor(seconds / step / 2))
                turns.append(Turn(exchange, steps, steps / math.ceil((exchange + steps * step) / seconds)))
            useful += turns[-1].work * (1.0 if is_in_time else STALE)
        most, step = max(turn.work for turn in turns), min(cost.step for cost in costs)
        size = sum(turn.work for turn in turns) / most
        overlapped = median_low(cost.exchange - cost.blocked for cost in costs) / step
        delay = most + OVERLAP_DELAY * overlapped
        others = max(size - 1, FEW_OTHERS / max(1.0, self.settled / seconds))
        needed = (1 + DELAY_COST * others * delay) * (1 + self.rungs[rung].cost * max(size - 1, FEW_OTHERS))
        return Plan(rung, overlaps, seconds, size, useful * step / seconds / needed, turns)

    def _exchanges(self, rung: int) -> list[float]:
        """The seconds of each worker's exchange.

        Workers queue at the host's link in a changing order. So every worker is given the longest time that is not far
        above the median. Only a worker whose own link is slow is given more.
        """
        seconds = [estimate(pace.exchange, self.rungs, rung) for pace in self.paces]
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _costs(self, rung: int, overlaps: bool) -> list[_Costs]:
        return [
            _Costs(pace.step, exchange, min(exchange, pace.blocked[rung] or exchange / 4) if overlaps else exchange)
            for pace, exchange in zip(self.paces, self._exchanges(rung), strict=True)
        ]
