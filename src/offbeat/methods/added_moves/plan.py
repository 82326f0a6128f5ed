"""Plans a round from measured times: its duration, its codec, and whether workers train during their exchanges.

`Pace` and `ExchangeTimes` hold what the server has measured of each worker, and `Planner` compares possible plans.

Each plan has an expected *speed-up*: the steps that it gets done, relative to the fastest worker alone, divided by how
many more steps training then needs. It needs more because workers learn late what the others have learned
(`delay_cost`), and because of the errors of compression. `docs/decisions/automatic.md` has the reasons for the
constants.
"""

import math
from collections.abc import Sequence
from enum import IntEnum
from statistics import fmean, median_low
from typing import NamedTuple

from ...core.units import NO_STEPS, Steps
from .messages import DENSE, TERNARY, Price

NEWEST, OUTLIER = 0.25, 3.0
"""A measurement has at least the weight `NEWEST` in the usual time, and counts as at most `OUTLIER` times that time."""
CONTENDED = 0.5
"""The weight of a measurement in `Pace.contention`."""
FEW_PACKETS = 1 << 16
"""A message of fewer bytes may pass in one burst, so that it seems to take no time even on a slow link."""
HOST_EFFORT = 2.0
"""The host's processor time in a round that does not depend on the compression, in the units of `Price.effort`."""


class Bottleneck(IntEnum):
    """What takes the largest part of an exchange's time. Traces store these numbers."""

    UNKNOWN = 0
    BANDWIDTH = 1
    LATENCY = 2
    HOST = 3
    WORKER = 4


class ExchangeTimes(NamedTuple):
    """How long a worker needs to receive a reply and to deliver its next message, and what that time is spent on.

    Since the shares of bytes, processors and latency are known, the time can be predicted for any other codec or number
    of workers. So no round is spent on trying one out.
    """

    seconds: float = 0.0  # the whole exchange
    wire: float = 0.0  # the time on the link: see `Costs.wire`
    worker: float = 0.0  # the worker's decoding and encoding: see `Costs.worker`
    host: float = 0.0  # `Costs.host`; 0: no engine has measured the costs, and `wire` is a guess
    blocked: float = 0.0  # the time in which the worker cannot compute, even with overlap
    codec: int = DENSE  # the codec of the reply and the message
    timed: int = 0  # the number of measurements behind these times; 0: at most `wire` is known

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
            Bottleneck.BANDWIDTH: sum(one_way for sender in (self.worker, self.host) if one_way >= sender),
            Bottleneck.LATENCY: self.latency,
            Bottleneck.HOST: self.host if self.host > one_way else 0.0,
            Bottleneck.WORKER: self.worker if self.worker > one_way else 0.0,
        }
        return max(parts, key=parts.__getitem__)

    def at(self, prices: Sequence[Price], codec: int) -> ExchangeTimes:
        """Predict the times with ``codec``. The time on the wire follows its bytes, and that of the processors its
        effort."""
        if codec == self.codec:
            return self
        old, new = prices[self.codec], prices[codec]
        wire, worker = self.wire * new.bytes / old.bytes, self.worker * new.effort / old.effort
        host = self.host * (HOST_EFFORT + new.effort) / (HOST_EFFORT + old.effort)
        other = ExchangeTimes(0.0, wire, worker, host, self.blocked, codec, self.timed)
        growth = other.busy / self.busy if self.busy else 1.0
        return other._replace(seconds=self.latency + growth * (self.seconds - self.latency))

    def slowed(self, factor: float) -> ExchangeTimes:
        """Predict the times with a link and processors that are slower by ``factor``."""
        return ExchangeTimes._make((*(factor * seconds for seconds in self[:4]), *self[4:]))

    def shared(self, link: float, host: float) -> ExchangeTimes:
        """Predict the times with ``link`` times the load on the host's link, and ``host`` times that on its
        processor."""
        other = self._replace(wire=link * self.wire, host=host * self.host)
        growth = other.busy / self.busy if self.busy else 1.0
        return other._replace(seconds=self.latency + growth * (self.seconds - self.latency))

    def updated(self, new: ExchangeTimes, prices: Sequence[Price], step: float) -> ExchangeTimes:
        """Blend the measurement ``new`` into these usual times, for a worker whose steps take ``step`` seconds.

        In ``new``, `blocked` is 0 unless the worker has trained during the exchange. Then it has seen the reply only at
        the end of a step, so the exchange was up to a step shorter than it seemed.
        """
        codec = new.codec
        usual = self.at(prices, codec)
        if new.blocked:
            explained = usual.latency + new.effort if new.host else math.inf
            at_most = max(new.seconds - step / 2, new.seconds / 4)
            new = new._replace(seconds=min(at_most, max(new.seconds - step, explained)))
        if not new.host:
            new = new._replace(wire=new.seconds / 2)
        elif prices[codec].bytes < FEW_PACKETS and new.wire < usual.wire / 2:
            new = new._replace(wire=min(usual.wire, new.seconds))
        if not self.timed:
            return new._without_start_up(step)
        if new.blocked:
            blocked = min(new.blocked, max(OUTLIER * self.blocked, step))
        else:
            blocked = self.blocked if self.timed > 1 else new._guess_of_blocked()
        new = new._replace(blocked=blocked, timed=self.timed + 1)
        is_guess = self.timed == 1 or codec != self.codec
        if new.seconds < usual.seconds / 2 or (is_guess and new.seconds > 2 * usual.seconds):
            return new
        weight, trusted = max(NEWEST, 1 / new.timed), min(1.0, OUTLIER * usual.seconds / new.seconds)
        times = (old + weight * (trusted * time - old) for old, time in zip(usual[:-2], new[:-2], strict=True))
        return ExchangeTimes._make((*times, codec, new.timed))

    def _without_start_up(self, step: float) -> ExchangeTimes:
        """Cap the processor times of a worker's first exchange, which may include compiling. The second one will
        tell."""
        worker, host = (min(seconds, max(self.wire, step)) for seconds in (self.worker, self.host))
        seconds = self.seconds - (self.worker - worker) - (self.host - host)
        first = self._replace(worker=worker, host=host, timed=1)
        first = first._replace(seconds=max(seconds, min(self.seconds, first.busy)))
        return first._replace(blocked=first._guess_of_blocked())

    def _guess_of_blocked(self) -> float:
        """Estimate `blocked` before it is measured: copying a model takes about as long as encoding and decoding it."""
        return min(self.seconds / 4, self.worker if self.host else math.inf)


class Pace(NamedTuple):
    """The measured speed of one worker: how long its steps and its exchanges take."""

    step: float = 0.0  # seconds of a step; 0: not known yet
    exchange: ExchangeTimes = ExchangeTimes()
    is_near: bool = False  # whether it shares memory with the server
    undisturbed: float = 0.0  # seconds of a step that overlaps no exchange; 0: not known yet
    contention: float = 0.0  # the share of an exchange's processor time that its steps lose; 0 where cores are idle

    def processing(self, worker: float, host: float) -> float:
        """Return the processor time that an exchange takes on this worker's machine: the ``worker``'s, plus the
        ``host``'s if both share the machine.
        """
        return worker + host if self.is_near else worker

    def stolen(self, prices: Sequence[Price], codec: int) -> float:
        """The seconds by which an exchange with ``codec`` slows down the steps that overlap it."""
        if self.contention <= 0:
            return 0.0
        exchange = self.exchange.at(prices, codec)
        return min(1.0, self.contention) * self.processing(exchange.worker, exchange.host)

    def after_overlap(self, steps: int, seconds: float, processing: float) -> Pace:
        """The pace with an updated `contention`. The ``steps`` took ``seconds`` in total, and overlapped an exchange
        that used ``processing`` seconds of processor time."""
        if not (steps > 0 and processing > 0 and self.undisturbed):
            return self
        share = min(2.0, max(-1.0, (seconds - steps * self.undisturbed) / processing))  # steps vary by themselves
        return self._replace(contention=self.contention + CONTENDED * (share - self.contention))


def smoothed(usual: float, measured: float) -> float:
    """Update the ``usual`` time with a measurement. A single long one, such as a step that compiles, counts little."""
    measured = max(measured, 1e-9)
    return measured if not usual or measured < usual / 2 else usual + 0.3 * (min(measured, OUTLIER * usual) - usual)


DELAY_COST, YOUTH_COST, YOUTH, MEMORY_POWER = 0.001, 3.0, 200, 0.75
"""The constants of the formula in `delay_cost`."""
GROWN = Steps(500)
"""A `Choice` holds for many rounds, so it is made as if the run had taken at least this number of steps."""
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
"""The factor by which overlap, and each stronger codec, must raise the speed-up in order to be chosen."""
MARGIN, DOUBT = 1.005, 1.4
"""Compression and overlap change only for a plan that is better by the factor `MARGIN`, and would be so too if the
exchanges were `DOUBT` times slower or faster than measured."""
EARLY, FIRST_DOUBT = 2, 1.15
"""`DOUBT` is smaller for the first `EARLY` timed exchanges, so that what has to change does so early."""
REFINING = 1.03
"""A change to a finer codec, or away from overlap, must be better by this further factor, unless it is to dense
messages that do not lengthen the round. A small gain is not worth longer exchanges and waits, which are only predicted.
"""
HEAVY = 20_000_000
"""If a dense message has this many bytes, a codec may pay even on one machine, since copies take longer than
encoding."""
CROWDED = 0.4
"""Workers share too few cores if `Costs.crowding` is above this. With two workers for each core it is about 0.5."""


class Pinned(NamedTuple):
    """The settings of `AddedMoves` that the user has fixed, and that the planner must keep."""

    seconds: float | None = None  # the duration of a round; None: the planner chooses
    overlap: bool | None = None  # whether workers train during exchanges; None: the planner chooses
    keeps_codec: bool = False  # whether the user has given the bits, so that the codec never changes
    use_all: bool = False  # whether no worker may stand by


class Choice(NamedTuple):
    """The decisions that hold for many rounds: the codec, and whether workers train during their exchanges.

    Choices are ordered. The lesser one has the finer codec, or with the same codec, no overlap.
    """

    codec: int
    overlaps: bool


class Plan(NamedTuple):
    """One possible round, with its expected speed-up."""

    choice: Choice
    seconds: float  # the duration of the round
    size: float  # the steps of all workers, divided by those of the worker that takes the most
    speedup: float  # the expected speed-up over the fastest worker alone; 0: not known yet
    turns: Sequence[Turn]  # one for each worker, in the order of `Planner.paces`

    @property
    def late(self) -> float:
        """The number of steps that all workers together take during their exchanges."""
        return sum(max(0.0, turn.work - turn.steps) for turn in self.turns) if self.choice.overlaps else 0.0


class Turn(NamedTuple):
    """One worker's part of a planned round. If its exchange and steps do not fit, its update arrives in a later
    round."""

    exchange: float  # the seconds of its exchange
    steps: int  # its steps between its reply and its next message
    work: float  # its mean steps per round, including those during the exchange


class Seconds(NamedTuple):
    """The times that the planner expects of one worker under one `Choice`."""

    step: float  # one step
    exchange: float  # an exchange, until the worker has seen the reply
    blocked: float  # the part of the exchange in which it cannot compute


def delay_cost(position: Steps, size: float) -> float:
    """The fraction of extra steps that a run needs, per step that others take during a worker's delay.

    The run has taken ``position`` steps, and its workers take ``size`` times the steps of the fastest one. A young
    model changes fast, so a delay costs most at first. It costs more with many workers, whose gain comes from a
    server's momentum with a long memory.
    """
    return float(DELAY_COST + YOUTH_COST / (YOUTH + position) * size**MEMORY_POWER)


class Planner(NamedTuple):
    """Finds the round with the highest expected speed-up for workers with the given ``paces``.

    It is a pure function of its fields. Call `choice` for the codec and the overlap, and then `plan` for the duration.
    """

    paces: Sequence[Pace]  # the measured times of each worker
    prices: Sequence[Price]  # the costs of each codec, by its number
    stable_seconds: float  # the time since the set of workers last changed
    fixed: Pinned = Pinned()  # what the user has fixed
    total: Steps = NO_STEPS  # the steps of the whole run; 0: unknown
    position: Steps = NO_STEPS  # the steps that have reached the server
    has_untimed: bool = False  # whether a worker's steps and link are still unknown; it may be missing from `paces`
    crowding: float = 0.0  # the share of time in which a worker was ready to run but had no core

    @property
    def is_crowded(self) -> bool:
        """Whether the workers and the host are on one machine with too few cores.

        While one worker waits, others then use its core. So most of an exchange's time is not lost, and steps during it
        would only take the cores from others.
        """
        return self.crowding > CROWDED and len(self.paces) > 1 and all(pace.is_near for pace in self.paces)

    @property
    def is_measured(self) -> bool:
        """Whether an exchange of any worker has been timed."""
        return any(pace.exchange.timed for pace in self.paces)

    @property
    def may_compress_nearby(self) -> bool:
        """Whether compression is worth considering even if all workers are on the host's machine: see `HEAVY`."""
        return len(self.paces) > 1 and self.prices[0].bytes >= HEAVY

    def choice(self, present: Choice, is_exact: bool = False) -> Choice:
        """Choose the codec and the overlap. The ``present`` choice stays unless another one is clearly better.

        ``is_exact`` means that the run has had only one worker so far, so that with uncompressed messages it ends with
        exactly that worker's model.
        """
        if self.position < GROWN:
            return self._replace(position=GROWN).choice(present, is_exact)
        plans = [self._rough(choice) for choice in self._choices(present.codec, is_exact)]
        # a codec finer than ternary gains little, and would shut out a worker whose exchange outlasts the round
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
        doubt = DOUBT if is_steady else FIRST_DOUBT
        seconds = {plan.choice: plan.seconds for plan in plans}
        for choice in scores:
            usual = seconds.get(choice._replace(codec=present.codec), seconds[present])
            is_free = choice.codec == DENSE and seconds[choice] <= (1 + SLACK) * usual
            scores[choice] /= REFINING if choice < present and not is_free else 1.0
        rivals = [choice for choice, score in scores.items() if score > MARGIN * scores[present]]
        for factor in (doubt, 1 / doubt) if rivals else ():
            other = self._replace(paces=[pace._replace(exchange=pace.exchange.slowed(factor)) for pace in self.paces])
            to_beat = MARGIN * other._score(other._rough(present))
            rivals = [choice for choice in rivals if other._score(other._rough(choice)) > to_beat]
        return max(rivals, key=scores.__getitem__, default=present)

    def plan(self, choice: Choice) -> Plan:
        """Return the best round with ``choice``. Its duration fits whole steps, so that the workers end together.

        If the run's minibatches would run out during the next exchange, the workers would wait for that exchange and
        again for their last one. The round is then stretched to the end of the run.
        """
        if not self.is_measured and self.fixed.seconds is None:
            choice = choice._replace(overlaps=False)
            times = self._times(choice)
            return self._evaluate(choice, times, 1.9 * min(times).step)._replace(speedup=0.0)
        times, rough = self._times(choice), self._rough(choice)
        durations = {rough.seconds}
        if self.fixed.seconds is None:
            for step, exchange, _ in sorted(times)[:: math.ceil(len(times) / 8)]:
                steps = math.floor((rough.seconds - exchange) / step)
                if steps < 1 or not choice.overlaps:
                    durations |= {exchange + max(1, steps + more) * step for more in (0, 1)}
        plan = max(
            (self._evaluate(choice, times, seconds) for seconds in sorted(durations)), key=lambda each: each.speedup
        )
        if self.fixed.seconds is None and choice.overlaps:
            rounds = (self.total - self.position) / sum(turn.work for turn in plan.turns)
            step, exchange = min(times).step, max(each.exchange for each in times)
            if 1 < rounds < 1 + min(exchange + step, plan.seconds) / plan.seconds:
                last = self._evaluate(choice, times, rounds * plan.seconds + 2 * step)
                return last._replace(speedup=plan.speedup)
        return plan

    def best_speedup(self, codec: int) -> float:
        """Return the speed-up of the best plan with ``codec`` or with the ternary one. `Fleet` compares workers by
        it."""
        choices = [choice for choice in self._choices(codec, False) if choice.codec in (codec, TERNARY)]
        return max(self._score(self._rough(choice)) for choice in choices or [Choice(codec, False)])

    def _choices(self, codec: int, is_exact: bool) -> list[Choice]:
        """List the choices of a run that now uses ``codec``.

        The times of a worker on the host's machine say nothing about the links, so they alone do not change the codec
        of a run that has other workers.
        """
        codecs, is_alone = [codec], len(self.paces) == 1
        knows_links = any(pace.exchange.timed for pace in self.paces if not pace.is_near)
        has_no_links = all(pace.is_near for pace in self.paces) and not self.has_untimed
        if not self.fixed.keeps_codec and (knows_links or (has_no_links and self.may_compress_nearby)):
            finest = min(codec, TERNARY) if self.has_untimed else DENSE
            stays_exact = is_exact and is_alone and self._exchanges(DENSE)[0] <= ALONE_DENSE
            codecs = [finest] if stays_exact else list(range(finest, len(self.prices)))
        if self.fixed.overlap is not None:
            return [Choice(codec, self.fixed.overlap) for codec in codecs]
        may_overlap = self.is_measured and not self.is_crowded
        overlapping = [Choice(codec, True) for codec in codecs if may_overlap and (codec or not is_alone)]
        return [Choice(codec, False) for codec in codecs] + overlapping

    def _score(self, plan: Plan) -> float:
        """Return the speed-up of ``plan`` over the whole run, whose last exchange overlaps with nothing, less
        `COARSER`."""
        run = self.total * plan.seconds / sum(turn.work for turn in plan.turns) or math.inf
        return (
            plan.speedup
            / (1 + median_low(turn.exchange for turn in plan.turns) / run)
            / COARSER ** (plan.choice.codec + plan.choice.overlaps)
        )

    def _rough(self, choice: Choice) -> Plan:
        """Return the best plan if workers could take fractions of steps. It may or may not wait for slower links."""
        times = self._times(choice)
        fastest, by_link = min(times), sorted(times, key=lambda each: each.exchange)
        awaited = {each._replace(step=fastest.step) for each in (by_link[0], by_link[len(times) // 2], by_link[-1])}
        durations = {self.fixed.seconds or self._duration(times, each, self._stolen(choice)) for each in awaited}
        plans = (self._evaluate(choice, times, seconds, whole=False) for seconds in sorted(durations))
        return max(plans, key=lambda plan: plan.speedup)

    def _duration(self, times: Sequence[Seconds], awaited: Seconds, stolen: float) -> float:
        """Return the seconds of a round beyond which it would lose more by its delay than it saves in exchanges.

        With overlap that is usually one exchange and one step. The host's link is then busy most of the time.

        Args:
            times: The times of all workers.
            awaited: The fastest step, with the exchange that the round waits for.
            stolen: The result of `_stolen`.
        """
        step, exchange, blocked = awaited
        others = sum(step / each.step for each in times) - 1
        lost = blocked * (1 - self.crowding) if self.is_crowded else blocked + stolen
        steps = math.sqrt(lost / step / (delay_cost(self.position, 1 + others) * max(others, FEW_OTHERS)))
        seconds = max(blocked + steps * step, exchange + step)
        if others < FEW_OTHERS:
            seconds = max(seconds, min(blocked / max(ALONE_COST, others / 4), self.stable_seconds / 2, ALONE_SECONDS))
        return seconds

    def _evaluate(self, choice: Choice, times: Sequence[Seconds], seconds: float, whole: bool = True) -> Plan:
        """Work out each worker's turn and the speed-up for a round that lasts ``seconds``.

        Unless ``whole``, fractions of steps count as work.
        """
        fitting = [max(0, math.floor((seconds - each.exchange) / each.step + SLACK)) for each in times]
        if whole and any(fitting):  # the round ends with its last message
            last = max(each.exchange + n * each.step for each, n in zip(times, fitting, strict=True) if n)
            seconds = max(seconds, last) if choice.overlaps else last
        turns, useful, hidden, fastest = [], 0.0, [], min(times).step
        for (step, exchange, blocked), n in zip(times, fitting, strict=True):
            if is_in_time := n > 0 or (not whole and exchange + fastest * (1 - SLACK) <= seconds):
                turns.append(Turn(exchange, n, n if whole and not choice.overlaps else (seconds - blocked) / step))
                hidden.append(exchange - blocked)
            else:
                steps = max(1, math.floor(seconds / step / 2))
                turns.append(Turn(exchange, steps, steps / math.ceil((exchange + steps * step) / seconds)))
            useful += turns[-1].work * (1.0 if is_in_time else STALE)
        most = max(turn.work for turn in turns)
        size = sum(turn.work for turn in turns) / most
        delay = most + fmean(hidden or [each.exchange - each.blocked for each in times]) / fastest
        others = max(size - 1, FEW_OTHERS / max(1.0, self.stable_seconds / seconds))
        needed = 1 + delay_cost(self.position, size) * others * delay
        needed *= 1 + self.prices[choice.codec].error * max(size - 1, FEW_OTHERS)
        useful *= max(0.1, 1 - self._stolen(choice) / seconds)
        return Plan(choice, seconds, size, useful * fastest / seconds / needed, turns)

    def _stolen(self, choice: Choice) -> float:
        """Return the mean seconds by which an exchange slows down the steps during it, because both need the same
        cores."""
        return fmean(pace.stolen(self.prices, choice.codec) for pace in self.paces) if choice.overlaps else 0.0

    def _exchanges(self, codec: int) -> list[float]:
        """Predict the seconds of each worker's exchange with ``codec``.

        Workers queue at the host's link in a changing order. So every worker is given the longest time that is not far
        above the median. Only a worker whose own link is slow is given more.
        """
        exchanges = (pace.exchange.at(self.prices, codec) for pace in self.paces)
        seconds = [max(each.seconds, each.wire) for each in exchanges]  # one that hides in a step seems too short
        usual = median_low([each for each in seconds if each] or [0.0])
        common = max(each for each in seconds if each <= QUEUE * usual)
        return [max(each, common) for each in seconds]

    def _times(self, choice: Choice) -> list[Seconds]:
        """Predict each worker's times under ``choice``. With overlap, a worker sees its reply only at the end of a
        step."""
        pairs = zip(self.paces, self._exchanges(choice.codec), strict=True)
        if not choice.overlaps:
            return [Seconds(pace.step, exchange, exchange) for pace, exchange in pairs]
        return [
            Seconds(pace.step, max(exchange + pace.step / 2, pace.step), min(exchange, pace.exchange.blocked))
            for pace, exchange in pairs
        ]
