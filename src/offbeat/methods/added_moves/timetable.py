"""The server's rounds: it tracks each worker's times, decides when a round ends, and has the next one planned.

A `Timetable` is immutable: each method returns a new one. Points in time are seconds since the start of the run. A
worker is known by its *place*, the lowest number that was free when it joined.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count
from typing import Any, NamedTuple

from ...core.clocked import Costs
from ...core.units import NO_STEPS, Steps
from .fleet import Candidate, Fleet
from .messages import DENSE, Price, Report
from .plan import Choice, ExchangeTimes, Pace, Pinned, Plan, Planner, Turn, smoothed
from .rule import Feedback, Gain, whole_workers

ABSENT = 4
"""An overdue worker that has missed this number of rounds is left out of plans until its next message."""
STALLED = 10.0
"""Workers stop standing by when all others are overdue by these seconds, and by `ABSENT` rounds."""
INSTANT = 1e-12
"""The seconds that stand for a measured 0, because 0 itself means that nothing was measured."""
ENVELOPES = 1024
"""An upper bound on the bytes of a reply and a message besides their vectors."""
FIRST_OVERLAP = 8
"""The steps that a worker expects to take during an exchange that may take long, until one has been timed."""
FIRST_QUEUE = 10.0
"""The most seconds for which the first round waits for a message that is next in the queue at the host's link."""
SAVED = {name: name for name in ("version", "now", "began", "changed", "total", "crowding")} | {"total": "minibatches"}
"""The fields of a `Timetable` that a snapshot stores, with their keys there."""
NO_COSTS = Costs(0.0, 0.0, 0.0, 0.0)


class Situation(NamedTuple):
    """The state of training, on which the plan of a round depends besides the measured times."""

    feedback: Feedback = Feedback()  # the measured stability, from which the gain follows
    position: Steps = NO_STEPS  # the steps that have reached the server
    keeps_momentum: bool = False  # `Report.keeps_momentum` of the last message with steps


class RoundPlan(NamedTuple):
    """Everything that the server has decided for one round. A trace records it, so that a replay needs no planner."""

    codec: int  # the codec of updates in both directions
    overlaps: bool = False  # whether workers train during their exchanges
    seconds: float = 0.0  # the planned duration
    size: float = 1.0  # the steps of all workers, divided by those of the worker that takes the most
    speedup: float = 0.0  # the expected speed-up over the fastest worker alone; 0: not known yet
    patience: float = 0.0  # the seconds by which the fastest worker's message may be late
    dense_delay: float = 0.0  # the seconds by which a dense exchange would take longer
    gain: Gain = Gain()
    turns: Mapping[int, Turn] = {}  # the part of each worker that takes part, by place
    standby: tuple[int, ...] = ()  # the places of the workers that stand by

    @property
    def work(self) -> float:
        """The number of steps that all workers together are expected to take."""
        return sum(turn.work for turn in self.turns.values()) or 1.0

    @property
    def steps(self) -> float:
        """The number of steps that the fastest worker is expected to take."""
        return self.work / self.size

    def figures(self) -> dict[str, Any]:
        """Convert the plan to values that JSON can store."""
        turns = [[place, *turn] for place, turn in self.turns.items()]
        return self._asdict() | {"gain": list(self.gain), "turns": turns, "standby": list(self.standby)}

    @classmethod
    def of(cls, figures: Mapping[str, Any]) -> RoundPlan:
        """Make a plan from the result of `figures`."""
        turns = {place: Turn(*turn) for place, *turn in figures["turns"]}
        return cls(**figures)._replace(gain=Gain(*figures["gain"]), turns=turns, standby=tuple(figures["standby"]))


class Row(NamedTuple):
    """A timetable's record of one worker: its measured times, its part in the plan, and when its message is due."""

    pace: Pace = Pace()  # its measured times
    costs: Costs = NO_COSTS  # what the engine has measured for its next message
    timed: int = 0  # the number of steps that it has reported
    round: int = 0  # the round in which its last steps have arrived
    is_planned: bool = False  # whether it has a turn in the present round
    is_waiting: bool = False  # whether it has sent its message, and waits for the end of the round
    insists: bool = False  # whether it must not stand by
    since: float | None = None  # when it began to stand by; None: it takes part
    exchange: float = 0.0  # the planned seconds of its exchange; 0: not timed yet
    steps: int = 1  # its planned steps between a reply and its next message
    work: float = 1.0  # its planned steps per round, including those during the exchange
    due: float = 0.0  # when its next message is expected
    deadline: float = 0.0  # until when a round waits for that message

    @property
    def stands_by(self) -> bool:
        """Whether the worker stands by, instead of taking part in rounds."""
        return self.since is not None

    @property
    def is_misjudged(self) -> bool:
        """Whether the worker stands by after only its first step, which compiles and allocates. It may be as fast as
        any."""
        return self.stands_by and self.timed == 1

    def started(self, steps: int, now: float, patience: float) -> Row:
        """Return the row of a worker that gets its reply ``now`` and then takes ``steps``.

        A round will wait for its next message until that is ``patience`` seconds late.
        """
        due = now + self.exchange + steps * self.pace.step
        return self._replace(steps=steps, due=due, deadline=due + patience)

    def on_standby(self, now: float) -> Row:
        """Return the row of a worker that stands by from ``now`` on, unless it does already. No round waits for it."""
        return self._replace(since=now if self.since is None else self.since, steps=1, work=1.0, due=0.0, deadline=0.0)


class Arrival(NamedTuple):
    """What a timetable needs to know of a worker's message."""

    report: Report  # the header of the message
    replied: float  # when its worker got the last reply
    codec: int | None  # the codec of both that reply and this message; None: they differ, or the reply was the first
    is_late: bool  # whether the round in which the worker got that reply has ended


def _with_contention(row: Row, report: Report) -> Pace:
    """Return the pace of ``row``, updated with how much the last exchange has slowed down the steps in ``report``.

    The steps since the last reply overlapped no exchange, so they give the undisturbed time of a step.
    """
    pace = row.pace
    fresh = min(report.fresh_steps, report.steps)
    if fresh and row.timed > report.steps:  # the first message has the first step
        pace = pace._replace(undisturbed=smoothed(pace.undisturbed, report.fresh_seconds / report.fresh_steps))
    processing = pace.processing(row.costs.worker, row.costs.host)
    return pace.after_overlap(report.steps - fresh, report.computed - report.fresh_seconds, processing)


@dataclass(frozen=True)
class Timetable:
    """The timing of a run's rounds. It holds no tensors.

    The server calls `joined` and `left` for workers, `informed` and `arrived` for each message, and `next_round` at the
    time `due`. A round ends when every worker that is expected in it has sent its message or is too late.
    """

    prices: tuple[Price, ...]  # the costs of each codec, by its number
    fixed: Pinned  # what the user has fixed
    first_codec: int  # the codec to use until a link has been timed
    is_large: bool  # whether even a compressed exchange may take long
    round: RoundPlan  # the plan of the present round
    version: int = 0  # rounds that have ended, and so the number of the present one
    rows: Mapping[int, Row] = field(default_factory=dict)  # one for each worker, by place, in ascending order
    now: float = 0.0  # the time of the last call
    began: float = 0.0  # when the present round began
    messages: int = 0  # the number of messages that have arrived in it
    closes: float = 0.0  # when it ends, provided that it has a message
    changed: float = 0.0  # when the number of workers in the plan last changed
    total: Steps = NO_STEPS  # the steps of the whole run; 0: unknown
    earlier: Steps = NO_STEPS  # the steps in the script's checkpoint from which the run has begun
    crowding: float = 0.0  # the last `Costs.crowding` that was known

    # What goes through all rows is computed once, so that a worker that stands by costs next to nothing.

    @cached_property
    def _active(self) -> list[Row]:
        """The rows of the workers that do not stand by."""
        return [row for row in self.rows.values() if row.since is None]

    @cached_property
    def planned(self) -> list[Row]:
        """The rows of the workers that the round is planned with."""
        return [row for row in self.rows.values() if row.is_planned]

    @cached_property
    def far(self) -> int:
        """The number of workers that do not share memory with the server."""
        return sum(not row.pace.is_near for row in self.rows.values())

    @property
    def is_alone(self) -> bool:
        """Whether the run has one worker, and the round was planned for no other."""
        return self.round.size == 1 and len(self.rows) == 1

    @property
    def due(self) -> float:
        """The time at which the round ends, unless a message arrives or a worker leaves before; inf while it has no
        message."""
        return self.closes if self.messages else math.inf

    @property
    def throughput(self) -> float:
        """The planned steps per second of all workers, over those of the fastest one without exchanges; 0: not known
        yet."""
        paces = (row.pace for row in self.planned)
        steps = [min(pace.step, pace.undisturbed or math.inf) for pace in paces]
        return self.round.work / self.round.seconds * min(steps) if steps and self.round.speedup else 0.0

    def longest(self, codec: int) -> ExchangeTimes:
        """Predict the longest exchange with ``codec`` among the workers that take part."""
        known = (row.pace.exchange for row in self._active if row.pace.exchange.seconds)
        return max((exchange.at(self.prices, codec) for exchange in known), default=ExchangeTimes())

    def dense_delay(self, codec: int) -> float:
        """Predict the seconds by which a dense exchange takes longer than one with ``codec``."""
        longest = self.longest(codec)
        return longest.at(self.prices, DENSE).seconds - longest.seconds

    def overlap(self, row: Row) -> int:
        """Return the steps that the worker with this ``row`` should expect during its exchange; 0 if it is to wait."""
        if self.fixed.overlap is False or row.stands_by or (self.is_alone and self.round.codec == DENSE):
            return 0
        return self._overlap(row, FIRST_OVERLAP if self.fixed.overlap or self.is_large else 0)

    def _overlap(self, row: Row, guess: int) -> int:
        """Return `overlap` for a worker that may overlap. ``guess`` applies until its exchange has been timed.

        A worker with a fast link gets enough steps to go on while the round waits for one that is late.
        """
        if not (row.is_planned and self.round.speedup):
            return guess
        step = row.pace.step
        steps = math.ceil(max(row.exchange, self.round.seconds / 6, step) / step) if self.round.overlaps else 0
        return steps if row.exchange else max(steps, guess)

    def stands_by(self, place: int) -> bool:
        """Whether the worker in ``place`` is to stand by now. It is not if all the others have stalled: see
        `STALLED`."""
        if not self.rows[place].stands_by:
            return False
        expected = max([self.began + self.round.seconds, *(row.deadline for row in self._active)])
        return self.now <= expected + max(STALLED, ABSENT * self.round.seconds)

    # workers

    def joined(self, is_near: bool, expects_guests: bool) -> tuple[Timetable, int]:
        """Add a worker. Returns the new timetable and the worker's place.

        Two workers take part at once, and so does the first one on another machine, whose messages time the link. Any
        further one on another machine stands by until a plan calls it.

        Args:
            is_near: Whether the worker shares memory with the server.
            expects_guests: Whether the run has invited other machines, which may join before this worker's first
                message.
        """
        place = next(k for k in count() if k not in self.rows)
        row = Row(Pace(is_near=is_near))
        active = [each.pace for each in self._active]
        is_full = len(active) > 1 and not all(pace.is_near for pace in active)
        new = self._with_row(
            place, row.on_standby(self.now) if is_full and not (is_near or self.fixed.use_all) else row
        )
        # after a dense message it would wait for a dense reply, and hold up the first rounds of the guests
        keeps_codec = self.fixed.keeps_codec or (expects_guests and self.is_large and not self.version)
        if not (new.far or keeps_codec):  # on one machine a codec has to prove its use
            return replace(new, round=new.round._replace(codec=DENSE)), place
        if new.far == 1 and not is_near and new.round.codec == DENSE:  # nothing is known about its link
            return replace(new, round=new.round._replace(codec=self.first_codec)), place
        return new, place

    def left(self, place: int) -> Timetable:
        """Remove a worker. If it was the last one to take part, the fastest of those that stand by takes over."""
        new = replace(self, rows={k: row for k, row in self.rows.items() if k != place})
        if new.rows and all(row.stands_by for row in new.rows.values()):
            heir = min(new.rows, key=lambda k: new.rows[k].pace.step or math.inf)
            new = new._with_row(heir, new.rows[heir]._replace(since=None))
        return new._with_closing() if self.messages else new

    def probed(self, place: int, step: float) -> Timetable:
        """Record that a worker's ``step`` takes so many seconds, unless its steps have been timed already."""
        row = self.rows[place]
        return self._with_row(place, row._replace(pace=row.pace._replace(step=row.pace.step or step)))

    def _with_row(self, place: int, row: Row) -> Timetable:
        """Set the row in ``place``, and keep the rows in ascending order."""
        rows = {**self.rows, place: row}
        is_ascending = place in self.rows or place > max(self.rows, default=-1)
        return replace(self, rows=rows if is_ascending else dict(sorted(rows.items())))

    # messages

    def informed(self, place: int, costs: Costs) -> Timetable:
        """Record the ``costs`` that the engine has measured for the worker's message, which `arrived` gets next."""
        new = self._with_row(place, self.rows[place]._replace(costs=costs._replace(host=max(costs.host, INSTANT))))
        crowding = min(1.0, costs.crowding) or self.crowding
        return replace(new, total=costs.total, earlier=costs.earlier, crowding=crowding)

    def arrived(self, place: int, message: Arrival) -> tuple[Timetable, bool]:
        """Record a worker's message that arrives now, and update the worker's times.

        Returns:
            The new timetable, and whether the worker waits for the end of the round. One that has missed the end of its
            own round continues at once, if a step fits into the rest of this one.
        """
        now = self.now
        row = self.rows[place]
        report = message.report
        if report.steps:  # a worker's first step compiles and allocates, so the next ones replace it
            step = smoothed(row.pace.step if row.timed > 1 else 0.0, report.computed / report.steps)
            row = row._replace(pace=row.pace._replace(step=step), round=self.version, timed=row.timed + report.steps)
            pace = _with_contention(row, report)._replace(exchange=self._exchange_after(row, message))
            row = row._replace(pace=pace, costs=NO_COSTS, insists=report.insists)
        rest = self.began + self.round.seconds - now - row.exchange
        step = row.pace.step
        waits = not (row.is_planned and message.is_late and not report.is_hurried and rest >= step)
        if not waits:
            row = row.started(math.floor(rest / step), now, self.round.seconds / 4)
        new = replace(self._with_row(place, row._replace(is_waiting=waits)), messages=self.messages + 1)
        if not self.round.turns:  # the run begins, and the first messages of others may be just behind this one
            deadline = now + self._first_patience(now - message.replied)
            rows = {k: each if each.stands_by else each._replace(deadline=deadline) for k, each in new.rows.items()}
            new = replace(new, rows=rows)
        return new._with_closing(), waits

    def _first_patience(self, elapsed: float) -> float:
        """Return the seconds for which the first round waits after its first message, which has taken ``elapsed``."""
        queue = min(elapsed, FIRST_QUEUE) if self.far > 1 else 0.0
        return max(elapsed / 3, queue)

    def _exchange_after(self, row: Row, message: Arrival) -> ExchangeTimes:
        """Return the usual exchange times of the worker with this ``row``, updated by a ``message`` with steps."""
        usual = row.pace.exchange
        costs = row.costs
        report = message.report
        codec = self.round.codec if message.codec is None else message.codec
        both_ways = 2 * self.prices[codec].bytes
        sent = max(costs.bytes, 1.0)
        has_idled = row.stands_by or costs.was_held
        if message.codec is not None and not has_idled:
            # a worker that has missed rounds gets all their updates, which it would not if the rounds waited for it
            surplus = costs.wire * max(0.0, 1 - (both_ways + ENVELOPES) / sent)
            seconds = max(self.now - message.replied - report.fresh_seconds - surplus, INSTANT)
            waited = usual.blocked if report.is_hurried else report.waited  # in a hurry it waits on purpose
            blocked = max(waited, INSTANT) if report.computed > report.fresh_seconds else 0.0
            new = ExchangeTimes(seconds, costs.wire - surplus, costs.worker, costs.host, blocked, codec)
            return usual.updated(new, self.prices, row.pace.step)
        if usual.timed or row.pace.is_near:
            return usual
        wire = costs.wire * (both_ways / sent)  # the first message already shows the seconds per byte
        return ExchangeTimes(wire, wire, host=min(costs.host, INSTANT), codec=codec)

    def _with_closing(self) -> Timetable:
        """Set `closes` to the latest deadline of the workers that are due in this round and have not arrived yet."""
        end = self.began + self.round.seconds * (1 + 1e-6) + 1e-9
        deadlines = (row.deadline for row in self.rows.values() if not row.is_waiting and row.due <= end)
        return replace(self, closes=max([self.now, *deadlines]))

    # rounds

    def next_round(self, situation: Situation) -> Timetable:
        """Plan the next round and begin it now. The workers that have waited or stood by, and take part, get new
        deadlines."""
        new = self.decide(situation)
        now = self.now
        standby = tuple(place for place, row in self.rows.items() if row.stands_by)
        paces = {} if new.standby == standby else self._paces(new, situation)
        rows, standing_by = {}, set(new.standby)
        fastest = min((self.rows[place].pace.step for place in new.turns), default=0.0)
        for place, old in self.rows.items():
            if place in standing_by and old.stands_by and not (old.is_waiting or old.is_planned or old.deadline):
                rows[place] = old
                continue
            row = old._replace(is_waiting=False, is_planned=place in new.turns, pace=paces.get(place, old.pace))
            if (turn := new.turns.get(place)) is not None:
                row = row._replace(exchange=turn.exchange, work=turn.work, since=None)
                if old.is_waiting or old.stands_by:
                    # a round loses less without a slower worker, so it waits less for one
                    row = row.started(turn.steps, now, new.patience * fastest / row.pace.step)
                row = row if self._is_timed(row) else row._replace(exchange=0.0)
            rows[place] = row.on_standby(now) if place in standing_by else row
        changed = self.changed if len(new.turns) == len(self.round.turns) else now
        return replace(self, round=new, version=self.version + 1, rows=rows, began=now, messages=0, changed=changed)

    def _is_timed(self, row: Row) -> bool:
        """Whether an exchange of the worker with this ``row`` has been timed."""
        return row.pace.exchange.timed > 0

    def _paces(self, new: RoundPlan, situation: Situation) -> dict[int, Pace]:
        """Predict the paces, by place, for a ``new`` round in which other workers stand by than in this one."""
        fleet = self._fleet(situation)
        places = [place for place in new.turns if place in fleet.candidates]
        return dict(zip(places, fleet.paces(places), strict=True))

    def decide(self, situation: Situation) -> RoundPlan:
        """Plan the next round: first its workers, then its codec, overlap and duration, and last its gain."""
        fleet = self._fleet(situation)
        places = fleet.chosen()
        standby = tuple(
            k for k, row in self.rows.items() if k not in places and (row.stands_by or k in fleet.candidates)
        )
        if not places:
            return RoundPlan(self.round.codec, standby=standby)
        planner = fleet.planner._replace(paces=fleet.paces(places), stable_seconds=self.stable_seconds(len(places)))
        may_compress = self.far or self.fixed.keeps_codec or planner.may_compress_nearby
        overlaps = self.round.overlaps or (self.is_large and not self.round.speedup)  # see `FIRST_OVERLAP`
        present = Choice(self.round.codec if may_compress else DENSE, overlaps)
        plan = planner.plan(planner.choice(present, is_exact=not situation.feedback.compared))
        gain = self._gain(plan, situation)
        times = self.patience(plan, planner.is_measured), self.dense_delay(plan.choice.codec)
        turns = dict(zip(places, plan.turns, strict=True))
        return RoundPlan(*plan.choice, plan.seconds, plan.size, plan.speedup, *times, gain, turns, standby)

    def _gain(self, plan: Plan, situation: Situation) -> Gain:
        """Choose the gain for ``plan``. The warm-up is taken at the middle of the round."""
        feedback = situation.feedback
        works = [turn.work for turn in plan.turns]
        gain = feedback.gain(plan.size, whole_workers(works), situation.keeps_momentum, plan.late)
        middle = Steps(self.earlier + situation.position + sum(works) / 2)
        whole = Steps(self.earlier + self.total) if self.total else NO_STEPS
        gain = feedback.warmed(gain, plan.size, middle, whole)
        rounds = (self.total or situation.position) / sum(works)
        return gain if situation.keeps_momentum else feedback.steadied(gain, max(works), rounds)

    def expected(self) -> list[int]:
        """Return the places of the workers to plan with: those whose steps are timed, and that are not `ABSENT`."""
        recent = self.version + 1 - ABSENT
        return [
            place
            for place, row in self.rows.items()
            if row.pace.step and (row.stands_by or row.deadline >= self.now or row.round >= recent)
        ]

    def stable_seconds(self, workers: int) -> float:
        """Return the seconds for which plans have had this number of ``workers``; 0 if the present one has another."""
        return self.now - self.changed if workers == len(self.round.turns) else 0.0

    def patience(self, plan: Plan, is_measured: bool) -> float:
        """Return the seconds by which the fastest worker's message may be late under ``plan``.

        That is half a round. Until an exchange ``is_measured``, it is as long as the present round has lasted.
        """
        return plan.seconds / 2 if is_measured else self.now - self.began

    def _fleet(self, situation: Situation) -> Fleet:
        """Make the `Fleet` that chooses among the `expected` workers."""
        rows = {place: self.rows[place] for place in self.expected()}
        candidates = {}
        fastest = min((row.pace.step for row in rows.values()), default=0.0)
        for place, row in rows.items():
            insists = self.fixed.use_all or row.insists
            behind = self.version + 1 - row.round if row.stands_by else 0
            pace = row.pace._replace(step=fastest) if row.is_misjudged else row.pace
            candidates[place] = Candidate(pace, insists or row.pace.is_near, row.since, behind, insists)
        has_untimed = any(not (self._is_timed(row) or row.stands_by) for row in self.rows.values())
        run = self.total, situation.position, has_untimed, self.crowding
        planner = Planner((), self.prices, math.inf, self.fixed, *run)
        return Fleet(candidates, planner, self.round.codec, self.round.work, self.now)

    # snapshots

    def saved(self) -> dict[str, Any]:
        """Return what a snapshot stores of a timetable without workers, by name."""
        return {stored: getattr(self, name) for name, stored in SAVED.items()} | {"round": self.round.figures()}

    def restored(self, saved: Mapping[str, Any]) -> Timetable:
        """Return this timetable with the values of `saved`."""
        numbers = {name: saved[stored] for name, stored in SAVED.items()}
        return replace(self, round=RoundPlan.of(saved["round"]), **numbers)
