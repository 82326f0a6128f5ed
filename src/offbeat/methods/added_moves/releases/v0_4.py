"""How release 0.4.0 has run. Its traces lack their plans, so a replay must make them again, bit for bit.

It timed only whole exchanges, and tried other codecs for a round. It flushed nothing, and dropped the model of a lone
worker that arrived after its round. This module never changes, and shares no constant with `plan.py`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import NamedTuple

from ..codecs import DENSE, Price
from ..gain import Gain
from ..messages import Move, UnpackedMove
from ..plan import Choice, Pinned, Plan, Seconds, Turn
from ..server import ClockedServerState, Member
from ..times import smoothed
from ..timetable import Arrival, RoundPlan, Row, Situation, Timetable

DELAY_COST, OVERLAP_DELAY, OVERLAP_ROUNDS, FEW_OTHERS = 0.008, 2.0, 2.5, 0.25
ALONE_COST, ALONE_SECONDS, ALONE_DENSE = 0.01, 300.0, 5.0
TRIAL_SECONDS, TRIAL_SHARE = 1.0, 0.02
SLACK, STALE, QUEUE, COARSER = 0.15, 0.4, 2.5, 1.01
UNTIMED = (0.0,) * 5


@dataclass(frozen=True)
class TrialTimetable(Timetable):
    """A timetable that knows each worker's times for each codec that was tried."""

    best: int = DENSE  # the codec of the rounds that are no trial
    next_trial: float = 0.0
    exchanges: Mapping[int, tuple[float, ...]] = field(default_factory=dict)  # by place: `_TrialPace.exchange`
    blocked: Mapping[int, tuple[float, ...]] = field(default_factory=dict)  # by place: `_TrialPace.blocked`

    def joined(self, is_near: bool, expects_guests: bool) -> tuple[Timetable, int]:
        new, place = Timetable.joined(
            replace(self, round=self.round._replace(codec=self.best)), is_near, expects_guests
        )
        assert isinstance(new, TrialTimetable)
        is_reset = new.round.codec != self.best or not (self.fixed.keeps_codec or new.far)
        new = replace(new, best=new.round.codec) if is_reset else replace(new, round=self.round)
        return replace(
            new, exchanges={**self.exchanges, place: UNTIMED}, blocked={**self.blocked, place: UNTIMED}
        ), place

    def _overlap(self, row: Row, guess: int) -> int:
        if not (row.is_planned and self.round.speedup):
            return guess
        return math.ceil(max(row.exchange / row.pace.step, 1)) if self.round.overlaps else 0

    def arrived(self, place: int, message: Arrival) -> tuple[Timetable, bool]:
        new, waits = super().arrived(place, message)
        assert isinstance(new, TrialTimetable)
        report, codec = message.report, message.codec
        if not report.steps or codec is None:
            return new, waits
        exchanges, blocked = list(self.exchanges[place]), list(self.blocked[place])
        exchange = self.now - message.replied - report.fresh_seconds
        if report.computed > report.fresh_seconds:
            exchange = max(exchange - new.rows[place].pace.step / 2, exchange / 4)
            if not report.is_hurried:
                blocked[codec] = smoothed(blocked[codec], report.waited)
        exchanges[codec] = smoothed(exchanges[codec], exchange)
        new = replace(new, exchanges={**self.exchanges, place: tuple(exchanges)})
        return replace(new, blocked={**self.blocked, place: tuple(blocked)}), waits

    def _first_patience(self, elapsed: float) -> float:
        return elapsed / 3

    def _is_timed(self, row: Row) -> bool:
        return True

    def next_round(self, situation: Situation) -> Timetable:
        new = super().next_round(situation)
        assert isinstance(new, TrialTimetable)
        if not new.round.turns:
            return new
        best = self._best(situation)
        return replace(new, best=best, next_trial=2 * self.now if new.round.codec != best else self.next_trial)

    def decide(self, situation: Situation) -> RoundPlan:
        if not (places := self.expected()):
            return RoundPlan(self.round.codec)
        planner, best = self._trial_planner(), self._best(situation)
        plan = planner.plan(planner.trial(best, self.now) if self.now >= self.next_trial else best)
        size, c = plan.size, max(0.0, situation.feedback.agreement)
        total = max(1.0, size * min(1.0, (1 + 0.2 * (1 - c)) / (1 + (size - 1) * c)))
        rate = max(min(total, 1.5), total**0.25)
        numbers = plan.seconds, size, planner.plan(best).speedup, self.patience(plan, planner.is_measured)
        turns = dict(zip(places, plan.turns, strict=True))
        return RoundPlan(*plan.choice, *numbers, gain=Gain(total, rate, size, 1 - rate / total), turns=turns)

    def _trial_planner(self) -> _TrialPlanner:
        rows = {place: self.rows[place].pace for place in self.expected()}
        paces = [_TrialPace(pace.step, self.exchanges[k], self.blocked[k], pace.is_near) for k, pace in rows.items()]
        return _TrialPlanner(paces, self.prices, self.stable_seconds(len(paces)), self.fixed)

    def _best(self, situation: Situation) -> int:
        present = self.best if self.far or self.fixed.keeps_codec else DENSE
        return self._trial_planner().best_codec(present, not situation.feedback.compared)


class TrialHub(ClockedServerState):
    """A server with a `TrialTimetable`."""

    __slots__ = ()

    def without(self, own: Member) -> ClockedServerState:
        return self._replace(timetable=self.timetable.left(own.place))

    def _as_move(self, own: Member, msg: Move | UnpackedMove) -> tuple[ClockedServerState, UnpackedMove]:
        is_late = own.orders.version < self.timetable.version
        if not (msg.report.is_model and (is_late or self.timetable.is_alone)):
            return self, msg.unpacked(self.x)
        replaced, nothing = self._replaced(msg)
        return self if is_late else replaced, nothing

    def ended(self) -> ClockedServerState:
        return ClockedServerState.ended(
            self._replace(was_own=self.timetable.is_alone and self.timetable.messages == 1)
        ).coasting()

    def _must_flush(self) -> bool:
        return False

    def _is_flush_cheap(self) -> bool:
        return False


class _TrialPace(NamedTuple):
    step: float
    exchange: Sequence[float]  # for each codec; 0: not measured
    blocked: Sequence[float]
    is_near: bool


def _estimate(measured: Sequence[float], prices: Sequence[Price], codec: int) -> float:
    known = sorted((k for k, seconds in enumerate(measured) if seconds), key=lambda k: abs(k - codec))
    if not known or known[0] == codec:
        return measured[codec]
    near, scaled = known[0], measured[known[0]] * prices[codec].bytes / prices[known[0]].bytes
    if len(known) == 1 or codec < min(known):
        return scaled
    slope = (measured[known[1]] - measured[near]) / (prices[known[1]].bytes - prices[near].bytes)
    on_line = measured[near] + slope * (prices[codec].bytes - prices[near].bytes)
    return sorted((scaled, on_line, measured[near]))[1]


class _TrialPlanner(NamedTuple):
    paces: Sequence[_TrialPace]
    prices: Sequence[Price]
    stable_seconds: float
    fixed: Pinned = Pinned()

    @property
    def is_measured(self) -> bool:
        return any(any(pace.exchange) for pace in self.paces)

    @property
    def knows_link(self) -> bool:
        return any(any(pace.exchange) for pace in self.paces if not pace.is_near)

    def best_codec(self, present: int, is_exact: bool) -> int:
        if self.fixed.keeps_codec or not self.knows_link:
            return present
        if is_exact and len(self.paces) == 1 and self._exchanges(0)[0] <= ALONE_DENSE:
            return 0
        speedups = [self._rough(codec).speedup / COARSER**codec for codec in range(len(self.prices))]
        return speedups.index(max(speedups))

    def trial(self, best: int, age: float) -> int:
        if self.fixed.keeps_codec or not self.knows_link:
            return best

        def seconds(codec: int) -> float:  # a worker on the host's machine says nothing about the links
            return median_low(s for s, pace in zip(self._exchanges(codec), self.paces, strict=True) if not pace.is_near)

        most = seconds(best) + TRIAL_SECONDS + TRIAL_SHARE * age
        return next(codec for codec in range(best + 1) if seconds(codec) <= most)

    def plan(self, codec: int) -> Plan:
        if not self.is_measured and self.fixed.seconds is None:
            costs = self._costs(codec, False)
            return self._evaluate(codec, False, costs, 1.9 * min(costs).step)._replace(speedup=0.0)
        rough = self._rough(codec)
        costs, lengths = self._costs(codec, rough.choice.overlaps), {rough.seconds}
        if self.fixed.seconds is None and not rough.choice.overlaps:
            by_speed = sorted(costs)
            for cost in by_speed[:: math.ceil(len(by_speed) / 8)]:
                steps = math.floor((rough.seconds - cost.exchange) / cost.step)
                lengths |= {cost.exchange + max(1, steps + more) * cost.step for more in (0, 1)}
        plans = [self._evaluate(codec, rough.choice.overlaps, costs, seconds) for seconds in sorted(lengths)]
        return max(plans, key=lambda plan: plan.speedup)

    def _rough(self, codec: int) -> Plan:
        plans = []
        for overlaps in (False, True) if self.fixed.overlap is None else (self.fixed.overlap,):
            costs = self._costs(codec, overlaps)
            step, exchange, _ = fastest = min(costs, key=lambda cost: cost.step + cost.exchange / 100)
            if not overlaps or exchange >= step or self.fixed.overlap:
                seconds = self.fixed.seconds or self._length(overlaps, costs, fastest)
                plans.append(self._evaluate(codec, overlaps, costs, seconds, whole=False))
        return max(plans, key=lambda plan: plan.speedup)

    def _length(self, overlaps: bool, costs: Sequence[Seconds], fastest: Seconds) -> float:
        step, exchange, blocked = fastest
        others = sum(step / cost.step for cost in costs) - 1
        steps = math.sqrt(blocked / step / (DELAY_COST * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step, OVERLAP_ROUNDS * exchange * overlaps)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.stable_seconds / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(
        self, codec: int, overlaps: bool, costs: Sequence[Seconds], seconds: float, whole: bool = True
    ) -> Plan:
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
        others = max(size - 1, FEW_OTHERS / max(1.0, self.stable_seconds / seconds))
        needed = (1 + DELAY_COST * others * delay) * (1 + self.prices[codec].error * max(size - 1, FEW_OTHERS))
        return Plan(Choice(codec, overlaps), seconds, size, useful * step / seconds / needed, turns)

    def _exchanges(self, codec: int) -> list[float]:
        seconds = [_estimate(pace.exchange, self.prices, codec) for pace in self.paces]
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _costs(self, codec: int, overlaps: bool) -> list[Seconds]:
        return [
            Seconds(pace.step, exchange, min(exchange, pace.blocked[codec] or exchange / 4) if overlaps else exchange)
            for pace, exchange in zip(self.paces, self._exchanges(codec), strict=True)
        ]
