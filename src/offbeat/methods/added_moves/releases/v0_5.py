"""How release 0.5.0 has planned. Its traces lack their plans, so a replay must make them again, bit for bit.

This module never changes, and shares no constant with `plan.py`. Later traces have their plans, and need no such module.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median_low
from typing import NamedTuple, cast

from ..codecs import DENSE, TERNARY, Price
from ..gain import Gain, whole_workers
from ..leaving import is_flush_cheap
from ..plan import Choice, Pinned, Plan, Seconds, Turn
from ..server import ClockedServerState
from ..times import Pace
from ..timetable import RoundPlan, Situation, Timetable
from .feedback import FormerFeedback

DELAY_COST, SHORT_RUN, LONG_RUN, OVERLAP_DELAY, OVERLAP_ROUNDS, FEW_OTHERS = 0.008, 3072, 300_000, 2.0, 2.5, 0.25
ALONE_COST, ALONE_SECONDS, ALONE_DENSE = 0.01, 300.0, 5.0
SLACK, STALE, QUEUE, COARSER, MARGIN, DOUBT = 0.15, 0.4, 2.5, 1.01, 1.005, 1.4
EARLY, FIRST_DOUBT, REFINING, HEAVY, CROWDED = 2, 1.15, 1.03, 20_000_000, 0.4


@dataclass(frozen=True)
class ReplayedTimetable(Timetable):
    """A timetable that takes each round from a trace, and plans it as release 0.5.0 did if the trace lacks it."""

    recorded: Mapping[int, RoundPlan] = field(default_factory=dict)  # by version
    whole: float = 0.0  # `whole_workers` at the beginning of the round
    delay: float = 0.0  # the share of the round in which a usual worker trains during its exchange

    @property
    def is_recorded(self) -> bool:
        return self.version in self.recorded

    def next_round(self, situation: Situation) -> ReplayedTimetable:
        new = super().next_round(situation)
        assert isinstance(new, ReplayedTimetable)
        planned = [row for row in new.rows.values() if row.is_planned]
        exchanges = [row.exchange for row in planned] if new.round.overlaps else []
        delay = min(1.0, median_low(exchanges) / new.round.seconds) if exchanges else 0.0
        return replace(new, whole=whole_workers([row.work for row in planned]), delay=delay)

    def _first_patience(self, elapsed: float) -> float:
        return super()._first_patience(elapsed) if self.recorded else elapsed / 3

    def decide(self, situation: Situation) -> RoundPlan:
        if (recorded := self.recorded.get(self.version + 1)) is not None:
            return recorded
        if not (places := self.expected()):
            return RoundPlan(self.round.codec)
        plan, is_measured = self._plan(places, situation)
        turns, patience = dict(zip(places, plan.turns, strict=True)), self.patience(plan, is_measured)
        return RoundPlan(*plan.choice, plan.seconds, plan.size, plan.speedup, patience, turns=turns)

    def _plan(self, places: Sequence[int], situation: Situation) -> tuple[Plan, bool]:
        """The plan for the workers in ``places``, and whether it rests on a timed exchange."""
        paces, stable = [self.rows[place].pace for place in places], self.stable_seconds(len(places))
        is_untimed = any(not row.pace.exchange.timed for row in self.rows.values())
        planner = _Planner(paces, self.prices, stable, self.fixed, self.total, is_untimed, self.crowding)
        may_compress = self.far or self.fixed.keeps_codec or planner.may_compress_nearby
        present = Choice(self.round.codec if may_compress else DENSE, self.round.overlaps)
        choice = planner.choice(present, not situation.feedback.compared)
        return planner.plan(choice, self.total - situation.position), planner.is_measured


class ReplayedHub(ClockedServerState):
    """A server with a `ReplayedTimetable`. In release 0.5.0, the gain could change within a round, and the momentum
    also acted in rounds without steps."""

    __slots__ = ()

    @property
    def _replayed(self) -> ReplayedTimetable:
        assert isinstance(self.timetable, ReplayedTimetable)
        return self.timetable

    @property
    def gain(self) -> Gain:
        timetable, (feedback, _, keeps_momentum) = self._replayed, self.situation
        if timetable.is_recorded:
            return timetable.round.gain
        round, former = timetable.round, cast(FormerFeedback, feedback)
        return former.gain(round.size, round.steps, timetable.whole, keeps_momentum, timetable.delay)

    def ended(self) -> ClockedServerState:
        s = super().ended()
        return s if s.timetable.version in self._replayed.recorded else s.coasting()

    def _is_flush_cheap(self) -> bool:
        timetable = self._replayed
        if timetable.is_recorded:
            return super()._is_flush_cheap()
        return self.is_read or is_flush_cheap(
            timetable.dense_delay(timetable.round.codec), timetable.now - self.flushed
        )


def delay_cost(minibatches: float) -> float:
    return DELAY_COST * math.sqrt(SHORT_RUN / min(max(minibatches, SHORT_RUN), LONG_RUN))


class _Planner(NamedTuple):
    """As `plan.Planner` was in that release."""

    paces: Sequence[Pace]
    prices: Sequence[Price]
    stable_seconds: float
    fixed: Pinned = Pinned()
    minibatches: float = 0.0
    has_untimed: bool = False
    crowding: float = 0.0

    @property
    def is_crowded(self) -> bool:
        return self.crowding > CROWDED and len(self.paces) > 1 and all(pace.is_near for pace in self.paces)

    @property
    def is_measured(self) -> bool:
        return any(pace.exchange.timed for pace in self.paces)

    @property
    def may_compress_nearby(self) -> bool:
        return len(self.paces) > 1 and self.prices[0].bytes >= HEAVY

    def choice(self, present: Choice, is_exact: bool = False) -> Choice:
        plans = [self._rough(choice) for choice in self._choices(present.codec, is_exact)]
        safe = [
            plan
            for plan in plans
            if plan.choice.codec >= min(present.codec, TERNARY) or all(t.exchange < plan.seconds for t in plan.turns)
        ]
        scores = {plan.choice: self._score(plan) for plan in safe or plans}
        if present not in scores:
            return max(scores, key=scores.__getitem__)
        far = [pace for pace in self.paces if not pace.is_near]
        is_steady = max(pace.exchange.timed for pace in far or self.paces) > EARLY
        doubt, refining = (DOUBT, REFINING) if is_steady else (FIRST_DOUBT, MARGIN)
        rivals = [
            choice
            for choice, score in scores.items()
            if score > (refining if 0 < choice.codec < present.codec else MARGIN) * scores[present]
        ]
        for factor in (doubt, 1 / doubt) if rivals else ():
            other = self._replace(paces=[pace._replace(exchange=pace.exchange.slowed(factor)) for pace in self.paces])
            to_beat = MARGIN * other._score(other._rough(present))
            rivals = [choice for choice in rivals if other._score(other._rough(choice)) > to_beat]
        return max(rivals, key=scores.__getitem__, default=present)

    def plan(self, choice: Choice, remaining: float = 0.0) -> Plan:
        if not self.is_measured and self.fixed.seconds is None:
            choice = choice._replace(overlaps=False)
            times = self._times(choice)
            return self._evaluate(choice, times, 1.9 * min(times).step)._replace(speedup=0.0)
        times, rough = self._times(choice), self._rough(choice)
        lengths = {rough.seconds}
        if self.fixed.seconds is None and not choice.overlaps:
            for step, exchange, _ in sorted(times)[:: math.ceil(len(times) / 8)]:
                steps = math.floor((rough.seconds - exchange) / step)
                lengths |= {exchange + max(1, steps + more) * step for more in (0, 1)}
        plan = max(
            (self._evaluate(choice, times, seconds) for seconds in sorted(lengths)), key=lambda each: each.speedup
        )
        if self.fixed.seconds is None and choice.overlaps:
            rounds = remaining / sum(turn.work for turn in plan.turns)
            step, exchange = min(times).step, max(each.exchange for each in times)
            if 1 < rounds < 1 + min(exchange + step, plan.seconds) / plan.seconds:
                last = self._evaluate(choice, times, rounds * plan.seconds + 2 * step)
                return last._replace(speedup=plan.speedup)
        return plan

    def _choices(self, codec: int, is_exact: bool) -> list[Choice]:
        codecs, is_alone = [codec], len(self.paces) == 1
        knows_links = any(pace.exchange.timed for pace in self.paces if not pace.is_near)
        has_no_links = all(pace.is_near for pace in self.paces) and not self.has_untimed
        if not self.fixed.keeps_codec and (knows_links or (has_no_links and self.may_compress_nearby)):
            finest = min(codec, TERNARY) if self.has_untimed else 0
            stays_exact = is_exact and is_alone and self._exchanges(0)[0] <= ALONE_DENSE
            codecs = [finest] if stays_exact else list(range(finest, len(self.prices)))
        if self.fixed.overlap is not None:
            return [Choice(codec, self.fixed.overlap) for codec in codecs]
        may_overlap = self.is_measured and not self.is_crowded
        overlapping = [Choice(codec, True) for codec in codecs if may_overlap and (codec or not is_alone)]
        return [Choice(codec, False) for codec in codecs] + overlapping

    def _score(self, plan: Plan) -> float:
        run = self.minibatches * plan.seconds / sum(turn.work for turn in plan.turns) or math.inf
        return plan.speedup / (1 + median_low(turn.exchange for turn in plan.turns) / run) / COARSER**plan.choice.codec

    def _rough(self, choice: Choice) -> Plan:
        times = self._times(choice)
        fastest, by_link = min(times), sorted(times, key=lambda each: each.exchange)
        awaited = {each._replace(step=fastest.step) for each in (by_link[0], by_link[len(times) // 2], by_link[-1])}
        lengths = {self.fixed.seconds or self._length(choice.overlaps, times, each) for each in awaited}
        plans = (self._evaluate(choice, times, seconds, whole=False) for seconds in sorted(lengths))
        return max(plans, key=lambda plan: plan.speedup)

    def _length(self, overlaps: bool, times: Sequence[Seconds], awaited: Seconds) -> float:
        step, exchange, blocked = awaited
        others = sum(step / each.step for each in times) - 1
        lost = blocked * (1 - self.crowding) if self.is_crowded else blocked
        steps = math.sqrt(lost / step / (delay_cost(self.minibatches) * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step, OVERLAP_ROUNDS * exchange * overlaps)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.stable_seconds / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(self, choice: Choice, times: Sequence[Seconds], seconds: float, whole: bool = True) -> Plan:
        fitting = [max(0, math.floor((seconds - each.exchange) / each.step + SLACK)) for each in times]
        if whole and any(fitting):  # the round ends with its last message
            last = max(each.exchange + n * each.step for each, n in zip(times, fitting, strict=True) if n)
            seconds = max(seconds, last) if choice.overlaps else last
        turns, useful, hidden, fastest = [], 0.0, [], min(times).step
        may_oscillate = choice.overlaps and self.fixed.seconds is None
        for (step, exchange, blocked), n in zip(times, fitting, strict=True):
            if is_in_time := n > 0 or (not whole and exchange + fastest * (1 - SLACK) <= seconds):
                turns.append(Turn(exchange, n, n if whole and not choice.overlaps else (seconds - blocked) / step))
                hidden.append(exchange - blocked)
            else:
                steps = max(1, math.floor(seconds / step / 2))
                turns.append(Turn(exchange, steps, steps / math.ceil((exchange + steps * step) / seconds)))
            is_stale = not is_in_time or (may_oscillate and OVERLAP_ROUNDS * exchange > (1 + SLACK) * seconds)
            useful += turns[-1].work * (STALE if is_stale else 1.0)
        most = max(turn.work for turn in turns)
        size = sum(turn.work for turn in turns) / most
        delay = most + OVERLAP_DELAY * fmean(hidden or [each.exchange - each.blocked for each in times]) / fastest
        others = max(size - 1, FEW_OTHERS / max(1.0, self.stable_seconds / seconds))
        needed = 1 + delay_cost(self.minibatches) * others * delay
        needed *= 1 + self.prices[choice.codec].error * max(size - 1, FEW_OTHERS)
        return Plan(choice, seconds, size, useful * fastest / seconds / needed, turns)

    def _exchanges(self, codec: int) -> list[float]:
        seconds = [pace.exchange.at(self.prices, codec).seconds for pace in self.paces]
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _times(self, choice: Choice) -> list[Seconds]:
        pairs = zip(self.paces, self._exchanges(choice.codec), strict=True)
        if not choice.overlaps:
            return [Seconds(pace.step, exchange, exchange) for pace, exchange in pairs]
        fastest = min(pace.step for pace in self.paces)
        return [
            Seconds(pace.step, max(exchange, fastest, pace.step / 2), min(exchange, pace.exchange.blocked))
            for pace, exchange in pairs
        ]
