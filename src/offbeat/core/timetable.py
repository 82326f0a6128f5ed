"""`Timetable`: what a server knows of its workers' times, when its present round ends, and the plan for the next one.

Like the state of a method, it consists of tensors that never change, so that it can be saved and replayed. Points in
time are seconds since the start of the run.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

import torch
from torch import Tensor

from .clocked import Costs
from .pacing import Choice, Exchange, Fixed, Pace, Plan, Planner, Rung, smoothed

ROWS = 16
"""The initial number of rows in the roster, one for each worker. It doubles when the roster is full."""
ABSENT = 4
"""An overdue worker that has missed this number of rounds is left out of plans until its next message."""
INSTANT = 1e-12
"""The seconds that stand for a measured 0, because 0 means that nothing was measured."""
ENVELOPES = 1024
"""A bound on the bytes of a reply and a message besides their vectors."""


class Row(NamedTuple):
    """The first numbers of a worker's row in the roster. Its usual `Exchange` and its latest costs follow them."""

    is_present: float = 0.0
    is_waiting: float = 0.0  # for the end of the round
    is_planned: float = 0.0
    round: float = 0.0  # in which its last message has arrived
    timed: float = 0.0  # steps that it has reported
    step: float = 0.0  # `Pace.step`
    exchange: float = 0.0  # `Turn.exchange`; 0: not timed yet
    steps: float = 1.0  # `Turn.steps`
    work: float = 1.0  # `Turn.work`
    due: float = 0.0  # when its next message is expected
    deadline: float = 0.0  # until when a round waits for that
    is_near: float = 0.0  # `Pace.is_near`

    def started(self, steps: int, now: float, patience: float) -> Row:
        """The row of a worker that gets its reply now. Its next message may be ``patience`` seconds late."""
        due = now + self.exchange + steps * self.step
        return self._replace(steps=steps, due=due, deadline=due + patience)


WIDTH = len(Row._fields)
COSTS = WIDTH + len(Exchange._fields)
"""The first of three columns with `Costs.wire`, `Costs.worker` and `Costs.host` of the message that arrives next."""


class Arrival(NamedTuple):
    """The times of a message. Seconds are those of the worker's clock, except ``replied``."""

    steps: float
    computed: float  # in these steps
    waited: float  # before them
    fresh: float  # in the steps since its last reply
    replied: float  # the moment of that reply
    rung: int | None  # of both that reply and this message; None: they differ, or the reply was the first
    is_late: bool  # whether the round has ended in which the worker got that reply
    is_hurried: bool  # see `ClockedMethod.hurried`
    rungs: Sequence[Rung]  # of the run


class Timetable(NamedTuple):
    """All fields but the roster are 0-dim."""

    roster: Tensor  # a row for each worker [rows, COSTS + 3]
    now: Tensor
    version: Tensor  # rounds that have ended, and so the number of the present one
    began: Tensor  # the present round
    messages: Tensor  # that have arrived in it
    closes: Tensor  # when it ends, if it has a message
    changed: Tensor  # when the number of workers in the plan last changed
    minibatches: Tensor  # `Costs.minibatches`
    bytes: Tensor  # `Costs.bytes` of the message that arrives next
    rung: Tensor  # this and the next four are those of the round's `Plan`
    overlaps: Tensor
    seconds: Tensor
    size: Tensor
    worth: Tensor
    work: Tensor  # steps of all workers that are expected in the round
    workers: Tensor  # that are planned with

    @classmethod
    def first(cls, zero: Tensor, rung: int) -> Timetable:
        """The timetable of a new run that starts with ``rung``. ``zero`` is a 0-dim float64."""
        empty = cls(zero.new_zeros(ROWS, COSTS + 3), *[zero] * (len(cls._fields) - 1))
        return empty._replace(rung=zero + rung, size=zero + 1, work=zero + 1)

    @property
    def present(self) -> int:
        """The number of workers."""
        return int(self.roster[:, 0].sum())

    @property
    def far(self) -> int:
        """The number of workers that do not share memory with the server."""
        return self.present - int(self.roster[:, Row._fields.index("is_near")].sum())

    @property
    def is_alone(self) -> bool:
        """Whether the run has one worker, and the round was planned for no other."""
        return bool(self.size == 1) and self.present == 1

    @property
    def steps(self) -> float:
        """The steps that the fastest worker is expected to take in the round."""
        return float(self.work / self.size)

    @property
    def works(self) -> list[float]:
        """`Row.work` of each worker that the round is planned with."""
        return self._of_planned("work")

    @property
    def delay(self) -> float:
        """The share of the round in which a usual worker trains during its exchange."""
        exchanges = self._of_planned("exchange") if self.overlaps else []
        return min(1.0, median_low(exchanges) / float(self.seconds)) if exchanges else 0.0

    @property
    def due(self) -> float:
        """When the round ends, unless a message arrives or a worker leaves before."""
        return float(self.closes) if self.messages else math.inf

    @property
    def throughput(self) -> float:
        """The steps of all workers in the round, over those of the fastest one without exchanges; 0: not known yet."""
        steps = self._of_planned("step")
        return float(self.work / self.seconds) * min(steps) if steps and self.worth else 0.0

    @property
    def best_rung(self) -> Tensor:
        """The rung that the planner prefers."""
        return self.rung

    def longest(self, rungs: Sequence[Rung]) -> Exchange:
        """The exchange with the round's rung of the worker that takes longest for it."""
        known = (Exchange(*times) for times in self.roster[:, WIDTH:COSTS].tolist() if times[0])
        return max((exchange.at(rungs, int(self.rung)) for exchange in known), default=Exchange())

    def row(self, place: int) -> Row:
        return Row(*self.roster[place, :WIDTH].tolist())

    def _of_planned(self, field: str) -> list[float]:
        """A field of `Row`, for each worker that the round is planned with."""
        planned, column = Row._fields.index("is_planned"), Row._fields.index(field)
        return [numbers[column] for numbers in self.roster.tolist() if numbers[planned]]

    def overlap(self, row: Row, guess: int) -> int:
        """`Orders.overlap` for the worker with this ``row``; ``guess`` until its exchange is known. A worker with a fast
        link gets enough steps to go on while the round waits for one that is late."""
        if not (row.is_planned and self.worth):
            return guess
        steps = math.ceil(max(row.exchange, float(self.seconds) / 6, row.step) / row.step) if self.overlaps else 0
        return steps if row.exchange else max(steps, guess)

    def joined(self, is_near: bool) -> tuple[Timetable, int]:
        """The timetable with a new worker, and the place of its row."""
        roster = self.roster
        if self.present == len(roster):
            roster = torch.cat((roster, torch.zeros_like(roster)))
        place = int(roster[:, 0].argmin())
        return self._replace(roster=_with_row(roster, place, Row(is_present=1.0, is_near=is_near))), place

    def with_rung(self, rung: int) -> Timetable:
        """The timetable with this rung, until a plan finds a better one."""
        return self._replace(rung=self.now.new_tensor(rung))

    def left(self, place: int) -> Timetable:
        roster = _with_row(self.roster, place, [0.0] * self.roster.shape[1])
        if len(roster) > ROWS and not roster[len(roster) // 2 :].any():
            roster = roster[: len(roster) // 2]
        return self._with_roster(roster) if self.messages else self._replace(roster=roster)

    def informed(self, place: int, costs: Costs) -> Timetable:
        """The timetable with the ``costs`` of the message that arrives next."""
        roster = self.roster.clone()
        roster[place, COSTS:] = roster.new_tensor((costs.wire, costs.worker, max(costs.host, INSTANT)))
        minibatches, size = self.now.new_tensor((costs.minibatches, costs.bytes))
        return self._replace(roster=roster, minibatches=minibatches, bytes=size)

    def arrived(self, place: int, message: Arrival) -> tuple[Timetable, bool]:
        """The timetable with a message that arrives now, and whether its sender waits for the end of the round.

        A sender that has missed the end of its own round continues at once, if a step fits into the rest of this one.
        """
        now, row, times = float(self.now), self.row(place), self.roster[place, WIDTH:].tolist()
        if message.steps:  # a worker's first step compiles and allocates, so the next ones replace it
            step = smoothed(row.step if row.timed > 1 else 0.0, message.computed / message.steps)
            row = row._replace(round=float(self.version), timed=row.timed + message.steps, step=step)
            times = self._timed(row, times, message)
        rest = float(self.began + self.seconds) - now - row.exchange
        waits = not (row.is_planned and message.is_late and not message.is_hurried and rest >= row.step)
        if not waits:
            row = row.started(math.floor(rest / row.step), now, float(self.seconds) / 4)
        roster = _with_row(self.roster, place, (*row._replace(is_waiting=float(waits)), *times))
        if not self.workers:  # the run begins, and the first messages of others may be just behind this one
            roster[:, Row._fields.index("deadline")] = roster[:, 0] * (now + (now - message.replied) / 3)
        return self._replace(messages=self.messages + 1)._with_roster(roster), waits

    def _timed(self, row: Row, times: list[float], message: Arrival) -> list[float]:
        """The ``times`` that follow a worker's ``row``, after a ``message`` with steps."""
        usual, (wire, worker, host) = Exchange._make(times[:-3]), times[-3:]
        rung = int(self.rung) if message.rung is None else message.rung
        both_ways, sent = 2 * message.rungs[rung].bytes, max(float(self.bytes), 1.0)
        if message.rung is not None:
            # a worker that has missed rounds gets all their updates, which it would not if the rounds waited for it
            surplus = wire * max(0.0, 1 - (both_ways + ENVELOPES) / sent)
            seconds = max(float(self.now) - message.replied - message.fresh - surplus, INSTANT)
            waited = usual.blocked if message.is_hurried else message.waited  # in a hurry it waits on purpose
            blocked = max(waited, INSTANT) if message.computed > message.fresh else 0.0
            usual = usual.updated(
                Exchange(seconds, wire - surplus, worker, host, blocked, rung), message.rungs, row.step
            )
        elif not (usual.timed or row.is_near):  # the first message already shows the seconds per byte
            wire *= both_ways / sent
            usual = Exchange(wire, wire, host=min(host, INSTANT), rung=rung)
        return [*usual, 0.0, 0.0, 0.0]

    def next_round(
        self, rungs: Sequence[Rung], fixed: Fixed, is_exact: bool, position: float, crowding: float = 0.0
    ) -> Timetable:
        """The timetable with its next round, which begins now, after ``position`` minibatches have arrived. For
        ``is_exact`` see `Planner.choice`, and for ``crowding`` `Costs`."""
        now, table, recent = float(self.now), self.roster.tolist(), float(self.version) + 1 - ABSENT
        rows = {k: Row(*numbers[:WIDTH]) for k, numbers in enumerate(table) if numbers[0]}
        places = [k for k, row in rows.items() if row.step and (row.deadline >= now or row.round >= recent)]
        changed = self.changed if len(places) == self.workers else self.now
        new = self._replace(version=self.version + 1, began=self.now, messages=0 * self.messages, changed=changed)
        for k, row in rows.items():
            table[k][:WIDTH] = row._replace(is_waiting=0.0, is_planned=0.0)
        if not places:
            return new._with_plan(table, float(self.rung), False, 0.0, 1.0, 0.0, 1.0, 0)
        plan, is_timed, new = new._planned(places, rungs, fixed, is_exact, position, crowding)
        patience = plan.seconds / 2 if is_timed else now - float(self.began)
        fastest = min(rows[k].step for k in places)
        for k, turn in zip(places, plan.turns, strict=True):
            row = rows[k]._replace(is_waiting=0.0, is_planned=1.0, exchange=turn.exchange, work=turn.work)
            if rows[k].is_waiting:  # a round loses less without a slower worker, so it waits less for one
                row = row.started(turn.steps, now, patience * fastest / row.step)
            table[k][:WIDTH] = row if self._is_timed(table[k]) else row._replace(exchange=0.0)
        work = sum(turn.work for turn in plan.turns)
        return new._with_plan(table, *plan.choice, plan.seconds, plan.size, plan.worth, work, len(places))

    @staticmethod
    def _is_timed(numbers: Sequence[float]) -> bool:
        """Whether an exchange of the worker with these ``numbers`` in the roster has been timed."""
        return bool(Exchange(*numbers[WIDTH:COSTS]).timed)

    def _planned(
        self,
        places: Sequence[int],
        rungs: Sequence[Rung],
        fixed: Fixed,
        is_exact: bool,
        position: float,
        crowding: float,
    ) -> tuple[Plan, bool, Timetable]:
        """The plan for the workers in ``places``, whether it rests on a timed exchange, and the timetable with what the
        planner must remember."""
        table = self.roster.tolist()
        rows = [(Row(*table[k][:WIDTH]), Exchange(*table[k][WIDTH:COSTS])) for k in places]
        paces = [Pace(row.step, exchange, bool(row.is_near)) for row, exchange in rows]
        is_untimed = any(each[0] and not self._is_timed(each) for each in table)
        planner = Planner(
            paces, rungs, float(self.now - self.changed), fixed, float(self.minibatches), is_untimed, crowding
        )
        may_code = self.far or fixed.keeps_rung or planner.may_code_nearby
        present = Choice(int(self.rung) if may_code else 0, bool(self.overlaps))
        plan = planner.plan(planner.choice(present, is_exact), planner.minibatches - position)
        return plan, planner.is_measured, self

    def _with_plan(self, table: list[list[float]], *numbers: float) -> Timetable:
        """The timetable with this roster, and with these ``numbers`` in its fields from `rung` on."""
        return type(self)(self.roster.new_tensor(table), *self[1 : -len(numbers)], *self.now.new_tensor(numbers))

    def _with_roster(self, roster: Tensor) -> Timetable:
        """The timetable with this roster. The round ends when each worker due in it has arrived or is too late."""
        columns = dict(zip(Row._fields, roster.T, strict=False))
        end = float(self.began) + float(self.seconds) * (1 + 1e-6) + 1e-9
        is_awaited = (columns["is_waiting"] == 0) & (columns["due"] <= end)
        return self._replace(roster=roster, closes=(columns["deadline"] * is_awaited).max().clamp(min=self.now))


def _with_row(roster: Tensor, place: int, numbers: Sequence[float]) -> Tensor:
    """A copy of ``roster`` with other ``numbers`` at the beginning of a row."""
    roster = roster.clone()
    roster[place, : len(numbers)] = roster.new_tensor(numbers)
    return roster
