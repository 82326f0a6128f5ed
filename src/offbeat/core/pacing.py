"""Plans a round of `AddedMoves` from measured times: its length, its compression, and whether steps overlap exchanges.

Each plan has a *worth*, its expected speed-up: the steps that it gets done, relative to the fastest worker alone, times
how useful these steps are for training. With long rounds or overlap, workers learn later what the others have learned.
The cost of this delay is assumed to be proportional to the minibatches that the others process meanwhile, and the cost
of lossy compression to the number of other workers.

An `Exchange` knows how much of its time is due to bytes, to processors and to latency. That predicts its time with any
other compression, so no round is spent on a trial. `docs/decisions/automatic.md` has the reasons for the constants.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from statistics import fmean, median_low
from typing import NamedTuple

DELAY_COST = 0.008
"""The fraction of extra minibatches that a run needs, per minibatch that others process during a worker's delay."""
SHORT_RUN, LONG_RUN = 3072, 300_000
"""`DELAY_COST` holds up to `SHORT_RUN` minibatches. It falls with the square root of the length, until `LONG_RUN`."""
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
SLACK, STALE = 0.15, 0.4
"""A step is planned if it overruns the round by at most the fraction `SLACK`. Steps that arrive in a later round count
with the weight `STALE`."""
QUEUE = 2.5
"""The last worker in the queue at the host needs at most this multiple of the usual time for an exchange."""
COARSER = 1.01
"""The factor by which each stronger compression level must raise the worth in order to be chosen."""
MARGIN, DOUBT = 1.005, 1.4
"""Compression and overlap change only for a plan that is better by the factor `MARGIN`, and would be so too if the
exchanges were `DOUBT` times slower or faster than measured."""
SETTLING, FIRST_DOUBT = 2, 1.15
"""`DOUBT` is smaller for the first `SETTLING` timed exchanges, so that what has to change does so early."""
REFINING = 1.03
"""`MARGIN` for a finer code after these. A small gain is not worth longer exchanges, which are only predicted."""
SAFE_RUNG = 2
"""No plan moves to a finer rung than this, whose errors cost little, if a worker's exchange would outlast the round or
is unknown. That would shut the worker out, and keep its link busy for nothing."""
NEWEST, OUTLIER = 0.25, 3.0
"""A measurement has at least the weight `NEWEST` in the usual time, and counts as at most `OUTLIER` times that time."""
FEW_PACKETS = 1 << 16
"""A message of fewer bytes may pass in one burst, so that it seems to take no time even on a slow link."""
HEAVY = 20_000_000
"""The bytes of a dense message from which a code may pay even on one machine, since copies take longer than coding."""
CROWDED = 0.4
"""Workers share too few cores if `Costs.crowding` is above this. With two workers for each core it is about 0.5."""
HOST_EFFORT = 2.0
"""The host's processor time in a round that does not depend on the compression, in the units of `Rung.effort`."""


class Rung(NamedTuple):
    """A compression level that a plan can choose. The first is uncompressed, and each later one has fewer bytes."""

    bytes: int  # of a message
    cost: float  # the fraction of extra minibatches that its errors cost, per additional worker
    effort: float  # nanoseconds to code, copy and encrypt a parameter on a typical core; only the ratios matter


class Bottleneck(IntEnum):
    """What takes the largest part of an exchange. Traces store these numbers."""

    UNKNOWN = 0
    BANDWIDTH = 1
    LATENCY = 2
    HOST = 3
    WORKER = 4


class Exchange(NamedTuple):
    """The seconds that a worker needs to receive a reply and to deliver a message, and what they are spent on."""

    seconds: float = 0.0
    wire: float = 0.0  # `Costs.wire`
    worker: float = 0.0  # `Costs.worker`
    host: float = 0.0  # `Costs.host`; 0: no engine has measured the costs, and `wire` is a guess
    blocked: float = 0.0  # in which the worker cannot compute, although it overlaps
    rung: float = 0.0  # of the reply and the message
    timed: float = 0.0  # the number of measurements behind these times; 0: at most `wire` is known

    @property
    def latency(self) -> float:
        """The seconds that neither bytes nor processors explain, even if they never work at the same time."""
        return max(0.0, self.seconds - self.effort)

    @property
    def busy(self) -> float:
        """The seconds without latency, if the worker computes during the upload and the host during the download."""
        return max(self.worker, self.wire / 2) + max(self.host, self.wire / 2)

    @property
    def effort(self) -> float:
        """The seconds of links and processors together."""
        return self.wire + self.worker + self.host

    @property
    def bottleneck(self) -> Bottleneck:
        if not self.host:
            return Bottleneck.UNKNOWN
        one_way = self.wire / 2
        parts = {
            Bottleneck.BANDWIDTH: one_way * ((one_way >= self.worker) + (one_way >= self.host)),
            Bottleneck.LATENCY: self.latency,
            Bottleneck.HOST: self.host * (self.host > one_way),
            Bottleneck.WORKER: self.worker * (self.worker > one_way),
        }
        return max(parts, key=parts.__getitem__)

    def at(self, rungs: Sequence[Rung], rung: int) -> Exchange:
        """The prediction for ``rung``. The time on the wire follows its bytes, that of the processors its effort."""
        if rung == self.rung:
            return self
        old, new = rungs[int(self.rung)], rungs[rung]
        wire, worker = self.wire * new.bytes / old.bytes, self.worker * new.effort / old.effort
        host = self.host * (HOST_EFFORT + new.effort) / (HOST_EFFORT + old.effort)
        other = Exchange(0.0, wire, worker, host, self.blocked, rung, self.timed)
        growth = other.busy / self.busy if self.busy else 1.0
        return other._replace(seconds=self.latency + growth * (self.seconds - self.latency))

    def slowed(self, factor: float) -> Exchange:
        """The exchange with a link and processors that are slower by this ``factor``."""
        return Exchange._make((*(factor * seconds for seconds in self[:4]), *self[4:]))

    def updated(self, new: Exchange, rungs: Sequence[Rung], step: float) -> Exchange:
        """These usual times after the measurement ``new``, for a worker whose steps take ``step`` seconds.

        In ``new``, `blocked` is 0 unless the worker has overlapped. Then it has seen the reply only at the end of a
        step, so the exchange was up to a step shorter than it seemed.
        """
        rung = int(new.rung)
        usual = self.at(rungs, rung)
        if new.blocked:
            explained = usual.latency + new.effort if new.host else math.inf
            at_most = max(new.seconds - step / 2, new.seconds / 4)
            new = new._replace(seconds=min(at_most, max(new.seconds - step, explained)))
        if not new.host:
            new = new._replace(wire=new.seconds / 2)
        elif rungs[rung].bytes < FEW_PACKETS and new.wire < usual.wire / 2:
            new = new._replace(wire=min(usual.wire, new.seconds))
        if not self.timed:
            return new._without_start_up(step)
        if new.blocked:
            blocked = min(new.blocked, max(OUTLIER * self.blocked, step))
        else:
            blocked = self.blocked if self.timed > 1 else new._guess_of_blocked()
        new = new._replace(blocked=blocked, timed=self.timed + 1)
        is_guess = self.timed == 1 or rung != self.rung
        if new.seconds < usual.seconds / 2 or (is_guess and new.seconds > 2 * usual.seconds):
            return new
        weight, trusted = max(NEWEST, 1 / new.timed), min(1.0, OUTLIER * usual.seconds / new.seconds)
        times = (old + weight * (trusted * time - old) for old, time in zip(usual[:-2], new[:-2], strict=True))
        return Exchange._make((*times, rung, new.timed))

    def _without_start_up(self, step: float) -> Exchange:
        """A worker's first exchange. Long processor times may be due to compiling, so they wait for the second one."""
        worker, host = (min(seconds, max(self.wire, step)) for seconds in (self.worker, self.host))
        seconds = self.seconds - (self.worker - worker) - (self.host - host)
        first = self._replace(worker=worker, host=host, timed=1.0)
        first = first._replace(seconds=max(seconds, min(self.seconds, first.busy)))
        return first._replace(blocked=first._guess_of_blocked())

    def _guess_of_blocked(self) -> float:
        """Copying a model takes about as long as coding it."""
        return min(self.seconds / 4, self.worker if self.host else math.inf)


class Pace(NamedTuple):
    """The measured times of a worker."""

    step: float  # seconds
    exchange: Exchange
    is_near: bool = False  # whether it shares memory with the server


class Fixed(NamedTuple):
    """The parts of a plan that a user has chosen."""

    seconds: float | None = None
    overlap: bool | None = None
    keeps_rung: bool = False


class Choice(NamedTuple):
    """The parts of a plan that last for many rounds."""

    rung: int
    overlaps: bool


class Plan(NamedTuple):
    """A round."""

    choice: Choice
    seconds: float
    size: float  # the steps of all workers, divided by those of the worker that takes the most
    worth: float  # the expected speed-up over the fastest worker alone; 0: not known yet
    turns: Sequence[Turn]  # of each worker


class Turn(NamedTuple):
    """A worker's part of a round. It ends in a later round if these seconds and steps do not fit into this one."""

    exchange: float  # seconds
    steps: int  # after its reply
    work: float  # steps in a round on average, also those during the exchange


class _Seconds(NamedTuple):
    """A worker's seconds with one rung, with or without overlap."""

    step: float
    exchange: float
    blocked: float


def smoothed(usual: float, measured: float) -> float:
    """Update the ``usual`` time with a measurement. A single long one, such as a step that compiles, counts little."""
    measured = max(measured, 1e-9)
    return measured if not usual or measured < usual / 2 else usual + 0.3 * (min(measured, OUTLIER * usual) - usual)


def delay_cost(minibatches: float) -> float:
    """`DELAY_COST` for a run whose length is ``minibatches``, or 0 if that is unknown."""
    return DELAY_COST * math.sqrt(SHORT_RUN / min(max(minibatches, SHORT_RUN), LONG_RUN))


class Planner(NamedTuple):
    """Plans rounds for workers with these ``paces``. The set of workers has not changed for ``settled`` seconds. The
    whole run has ``minibatches``; 0: unknown. ``has_untimed``: a worker has joined, maybe one without a pace yet,
    whose steps and link are not known. ``crowding``: see `Costs`."""

    paces: Sequence[Pace]
    rungs: Sequence[Rung]
    settled: float
    fixed: Fixed = Fixed()
    minibatches: float = 0.0
    has_untimed: bool = False
    crowding: float = 0.0

    @property
    def is_crowded(self) -> bool:
        """Whether all workers share too few cores with the host. While one waits, others use its core. So most of an
        exchange's time is not lost, and steps during it would only take the cores from others."""
        return self.crowding > CROWDED and len(self.paces) > 1 and all(pace.is_near for pace in self.paces)

    @property
    def is_measured(self) -> bool:
        """Whether an exchange has been timed."""
        return any(pace.exchange.timed for pace in self.paces)

    @property
    def may_code_nearby(self) -> bool:
        """Whether messages may have a code although no link carries them."""
        return len(self.paces) > 1 and self.rungs[0].bytes >= HEAVY

    def choice(self, present: Choice, is_exact: bool = False) -> Choice:
        """The next choice of a run that has made the ``present`` one. ``is_exact`` means that the run has had only one
        worker, so that with uncompressed messages it ends with exactly that worker's model."""
        plans = [self._rough(choice) for choice in self._choices(present.rung, is_exact)]
        safe = [
            plan
            for plan in plans
            if plan.choice.rung >= min(present.rung, SAFE_RUNG) or all(t.exchange < plan.seconds for t in plan.turns)
        ]
        scores = {plan.choice: self._score(plan) for plan in safe or plans}
        if present not in scores:
            return max(scores, key=scores.__getitem__)
        far = [pace for pace in self.paces if not pace.is_near]
        has_settled = max(pace.exchange.timed for pace in far or self.paces) > SETTLING
        doubt, refining = (DOUBT, REFINING) if has_settled else (FIRST_DOUBT, MARGIN)
        rivals = [
            choice
            for choice, score in scores.items()
            if score > (refining if 0 < choice.rung < present.rung else MARGIN) * scores[present]
        ]
        for factor in (doubt, 1 / doubt) if rivals else ():
            other = self._replace(paces=[pace._replace(exchange=pace.exchange.slowed(factor)) for pace in self.paces])
            to_beat = MARGIN * other._score(other._rough(present))
            rivals = [choice for choice in rivals if other._score(other._rough(choice)) > to_beat]
        return max(rivals, key=scores.__getitem__, default=present)

    def plan(self, choice: Choice, remaining: float = 0.0) -> Plan:
        """The best round with ``choice``. Its length suits the workers' steps, so that they end together.

        ``remaining`` are the minibatches that have not reached the server; 0: unknown. If they would run out during the
        next exchange, the workers would wait for that one and for their last one. The round then lasts to the end.
        """
        if not self.is_measured and self.fixed.seconds is None:
            choice = choice._replace(overlaps=False)
            times = self._times(choice)
            return self._evaluate(choice, times, 1.9 * min(times).step)._replace(worth=0.0)
        times, rough = self._times(choice), self._rough(choice)
        lengths = {rough.seconds}
        if self.fixed.seconds is None and not choice.overlaps:
            for step, exchange, _ in sorted(times)[:: math.ceil(len(times) / 8)]:
                steps = math.floor((rough.seconds - exchange) / step)
                lengths |= {exchange + max(1, steps + more) * step for more in (0, 1)}
        plan = max((self._evaluate(choice, times, seconds) for seconds in sorted(lengths)), key=lambda each: each.worth)
        if self.fixed.seconds is None and choice.overlaps:
            rounds = remaining / sum(turn.work for turn in plan.turns)
            step, exchange = min(times).step, max(each.exchange for each in times)
            if 1 < rounds < 1 + min(exchange + step, plan.seconds) / plan.seconds:
                last = self._evaluate(choice, times, rounds * plan.seconds + 2 * step)
                return last._replace(worth=plan.worth)
        return plan

    def _choices(self, rung: int, is_exact: bool) -> list[Choice]:
        """What a run that now uses ``rung`` may choose from. A near worker's times say nothing about the links."""
        rungs, is_alone = [rung], len(self.paces) == 1
        knows_links = any(pace.exchange.timed for pace in self.paces if not pace.is_near)
        has_no_links = all(pace.is_near for pace in self.paces) and not self.has_untimed
        if not self.fixed.keeps_rung and (knows_links or (has_no_links and self.may_code_nearby)):
            finest = min(rung, SAFE_RUNG) if self.has_untimed else 0
            stays_exact = is_exact and is_alone and self._exchanges(0)[0] <= ALONE_DENSE
            rungs = [finest] if stays_exact else list(range(finest, len(self.rungs)))
        if self.fixed.overlap is not None:
            return [Choice(rung, self.fixed.overlap) for rung in rungs]
        may_overlap = self.is_measured and not self.is_crowded
        overlapping = [Choice(rung, True) for rung in rungs if may_overlap and (rung or not is_alone)]
        return [Choice(rung, False) for rung in rungs] + overlapping

    def _score(self, plan: Plan) -> float:
        """The worth of ``plan`` over the whole run, whose last exchange overlaps with nothing."""
        run = self.minibatches * plan.seconds / sum(turn.work for turn in plan.turns) or math.inf
        return plan.worth / (1 + median_low(turn.exchange for turn in plan.turns) / run) / COARSER**plan.choice.rung

    def _rough(self, choice: Choice) -> Plan:
        """The best plan if workers could take parts of steps. It may or may not wait for those with slower links."""
        times = self._times(choice)
        fastest, by_link = min(times), sorted(times, key=lambda each: each.exchange)
        awaited = {each._replace(step=fastest.step) for each in (by_link[0], by_link[len(times) // 2], by_link[-1])}
        lengths = {self.fixed.seconds or self._length(choice.overlaps, times, each) for each in awaited}
        plans = (self._evaluate(choice, times, seconds, whole=False) for seconds in sorted(lengths))
        return max(plans, key=lambda plan: plan.worth)

    def _length(self, overlaps: bool, times: Sequence[_Seconds], awaited: _Seconds) -> float:
        """The seconds of a round at which a longer one would lose as much by its delay as it saves in exchanges."""
        step, exchange, blocked = awaited
        others = sum(step / each.step for each in times) - 1
        lost = blocked * (1 - self.crowding) if self.is_crowded else blocked
        steps = math.sqrt(lost / step / (delay_cost(self.minibatches) * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step, OVERLAP_ROUNDS * exchange * overlaps)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.settled / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(self, choice: Choice, times: Sequence[_Seconds], seconds: float, whole: bool = True) -> Plan:
        """The plan for a round that lasts ``seconds``. Unless ``whole``, fractions of steps count as work."""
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
        others = max(size - 1, FEW_OTHERS / max(1.0, self.settled / seconds))
        needed = 1 + delay_cost(self.minibatches) * others * delay
        needed *= 1 + self.rungs[choice.rung].cost * max(size - 1, FEW_OTHERS)
        return Plan(choice, seconds, size, useful * fastest / seconds / needed, turns)

    def _exchanges(self, rung: int) -> list[float]:
        """The seconds of each worker's exchange.

        Workers queue at the host's link in a changing order. So every worker is given the longest time that is not far
        above the median. Only a worker whose own link is slow is given more.
        """
        seconds = [pace.exchange.at(self.rungs, rung).seconds for pace in self.paces]
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _times(self, choice: Choice) -> list[_Seconds]:
        """The times of each worker. One that overlaps sees its reply only at the end of a step."""
        pairs = zip(self.paces, self._exchanges(choice.rung), strict=True)
        if not choice.overlaps:
            return [_Seconds(pace.step, exchange, exchange) for pace, exchange in pairs]
        fastest = min(pace.step for pace in self.paces)
        return [
            _Seconds(pace.step, max(exchange, fastest, pace.step / 2), min(exchange, pace.exchange.blocked))
            for pace, exchange in pairs
        ]
