"""The planner of releases that timed only whole exchanges, and tried other codes for a round. Their traces need it.

A replay plans each round again from the recorded times. So this module must compute what those releases computed, and
shares no constant with `core/pacing.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

from torch import Tensor

from ..core.pacing import Choice, Fixed, Plan, Rung, Turn, smoothed
from ..core.timetable import WIDTH, Arrival, Row, Timetable

DELAY_COST, OVERLAP_DELAY, OVERLAP_ROUNDS, FEW_OTHERS = 0.008, 2.0, 2.5, 0.25
ALONE_COST, ALONE_SECONDS, ALONE_DENSE = 0.01, 300.0, 5.0
TRIAL_SECONDS, TRIAL_SHARE = 1.0, 0.02
SLACK, STALE, QUEUE, COARSER = 0.15, 0.4, 2.5, 1.01
RUNGS = 5


class EarlierTimetable(Timetable):
    """A `Timetable` whose rows end with `_Pace.exchange` and `_Pace.blocked`. Its field `minibatches` has the time of
    the next trial, and `bytes` the rung of the rounds that are no trial."""

    __slots__ = ()

    @classmethod
    def of(cls, first: Timetable) -> Timetable:
        """The timetable that takes the place of the ``first`` one of a run."""
        return cls(*first)._replace(bytes=first.rung)

    @property
    def best_rung(self) -> Tensor:
        return self.bytes

    def with_rung(self, rung: int) -> Timetable:
        return self._replace(bytes=self.now.new_tensor(rung), rung=self.now.new_tensor(rung))

    def overlap(self, row: Row, guess: int) -> int:
        if not (row.is_planned and self.worth):
            return guess
        return math.ceil(max(row.exchange / row.step, 1)) if self.overlaps else 0

    @staticmethod
    def _is_timed(numbers: Sequence[float]) -> bool:
        return True

    def _timed(self, row: Row, times: list[float], message: Arrival) -> list[float]:
        if (rung := message.rung) is None:
            return times
        exchange = float(self.now) - message.replied - message.fresh
        if message.computed > message.fresh:
            exchange = max(exchange - row.step / 2, exchange / 4)
            if not message.is_hurried:
                times[RUNGS + rung] = smoothed(times[RUNGS + rung], message.waited)
        times[rung] = smoothed(times[rung], exchange)
        return times

    def _planned(
        self,
        places: Sequence[int],
        rungs: Sequence[Rung],
        fixed: Fixed,
        is_exact: bool,
        position: float,
        crowding: float,
    ) -> tuple[Plan, bool, Timetable]:
        now, new = float(self.now), self
        rows = [(self.row(k), self.roster[k, WIDTH:].tolist()) for k in places]
        paces = [_Pace(row.step, times[:RUNGS], times[RUNGS:], bool(row.is_near)) for row, times in rows]
        planner = _Planner(paces, rungs, now - float(self.changed), fixed)
        rung = best = planner.best_rung(int(self.best_rung) if self.far or fixed.keeps_rung else 0, is_exact)
        if now >= self.minibatches and (rung := planner.trial(best, now)) != best:
            new = new._replace(minibatches=2 * self.now)
        plan = planner.plan(rung)._replace(worth=planner.plan(best).worth)
        return plan, planner.is_measured, new._replace(bytes=self.now.new_tensor(best))


class _Pace(NamedTuple):
    step: float
    exchange: Sequence[float]  # for each rung; 0: not measured
    blocked: Sequence[float]
    is_near: bool


class _Costs(NamedTuple):
    step: float
    exchange: float
    blocked: float


def _estimate(measured: Sequence[float], rungs: Sequence[Rung], rung: int) -> float:
    known = sorted((k for k, seconds in enumerate(measured) if seconds), key=lambda k: abs(k - rung))
    if not known or known[0] == rung:
        return measured[rung]
    near, scaled = known[0], measured[known[0]] * rungs[rung].bytes / rungs[known[0]].bytes
    if len(known) == 1 or rung < min(known):
        return scaled
    slope = (measured[known[1]] - measured[near]) / (rungs[known[1]].bytes - rungs[near].bytes)
    on_line = measured[near] + slope * (rungs[rung].bytes - rungs[near].bytes)
    return sorted((scaled, on_line, measured[near]))[1]


class _Planner(NamedTuple):
    paces: Sequence[_Pace]
    rungs: Sequence[Rung]
    settled: float
    fixed: Fixed = Fixed()

    @property
    def is_measured(self) -> bool:
        return any(any(pace.exchange) for pace in self.paces)

    @property
    def knows_link(self) -> bool:
        return any(any(pace.exchange) for pace in self.paces if not pace.is_near)

    def best_rung(self, present: int, is_exact: bool) -> int:
        if self.fixed.keeps_rung or not self.knows_link:
            return present
        if is_exact and len(self.paces) == 1 and self._exchanges(0)[0] <= ALONE_DENSE:
            return 0
        worths = [self._rough(rung).worth / COARSER**rung for rung in range(len(self.rungs))]
        return worths.index(max(worths))

    def trial(self, best: int, age: float) -> int:
        if self.fixed.keeps_rung or not self.knows_link:
            return best

        def seconds(rung: int) -> float:  # a worker on the host's machine says nothing about the links
            return median_low(s for s, pace in zip(self._exchanges(rung), self.paces, strict=True) if not pace.is_near)

        most = seconds(best) + TRIAL_SECONDS + TRIAL_SHARE * age
        return next(rung for rung in range(best + 1) if seconds(rung) <= most)

    def plan(self, rung: int) -> Plan:
        if not self.is_measured and self.fixed.seconds is None:
            costs = self._costs(rung, False)
            return self._evaluate(rung, False, costs, 1.9 * min(costs).step)._replace(worth=0.0)
        rough = self._rough(rung)
        costs, lengths = self._costs(rung, rough.choice.overlaps), {rough.seconds}
        if self.fixed.seconds is None and not rough.choice.overlaps:
            by_speed = sorted(costs)
            for cost in by_speed[:: math.ceil(len(by_speed) / 8)]:
                steps = math.floor((rough.seconds - cost.exchange) / cost.step)
                lengths |= {cost.exchange + max(1, steps + more) * cost.step for more in (0, 1)}
        plans = [self._evaluate(rung, rough.choice.overlaps, costs, seconds) for seconds in sorted(lengths)]
        return max(plans, key=lambda plan: plan.worth)

    def _rough(self, rung: int) -> Plan:
        plans = []
        for overlaps in (False, True) if self.fixed.overlap is None else (self.fixed.overlap,):
            costs = self._costs(rung, overlaps)
            step, exchange, _ = fastest = min(costs, key=lambda cost: cost.step + cost.exchange / 100)
            if not overlaps or exchange >= step or self.fixed.overlap:
                seconds = self.fixed.seconds or self._length(overlaps, costs, fastest)
                plans.append(self._evaluate(rung, overlaps, costs, seconds, whole=False))
        return max(plans, key=lambda plan: plan.worth)

    def _length(self, overlaps: bool, costs: Sequence[_Costs], fastest: _Costs) -> float:
        step, exchange, blocked = fastest
        others = sum(step / cost.step for cost in costs) - 1
        steps = math.sqrt(blocked / step / (DELAY_COST * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step, OVERLAP_ROUNDS * exchange * overlaps)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.settled / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(self, rung: int, overlaps: bool, costs: Sequence[_Costs], seconds: float, whole: bool = True) -> Plan:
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
        return Plan(Choice(rung, overlaps), seconds, size, useful * step / seconds / needed, turns)

    def _exchanges(self, rung: int) -> list[float]:
        seconds = [_estimate(pace.exchange, self.rungs, rung) for pace in self.paces]
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _costs(self, rung: int, overlaps: bool) -> list[_Costs]:
        return [
            _Costs(pace.step, exchange, min(exchange, pace.blocked[rung] or exchange / 4) if overlaps else exchange)
            for pace, exchange in zip(self.paces, self._exchanges(rung), strict=True)
        ]
