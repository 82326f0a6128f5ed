"""`Dealer`: the main worker's decisions during a shared step.

An engine calls `Dealer.begin`, and carries out what `Dealer.next` returns until that is None. Each micro-batch is in
one place at any time: in the main worker's queue, in a job that is awaited, or in the gradient. A job that is overdue,
lost or bad goes back to the queue, and whatever arrives for it later is only timed.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median_low
from typing import NamedTuple

from ...methods.added_moves.plan import HEAVY
from .choice import StepChoice, against_sharing, for_sharing, pays
from .codings import Coding
from .plan import MAIN, WorkerSpeed, split
from .times import INSTANT, KEPT, Estimator, HelperTimes, Timing

NEARLY_FREE, FREE_SECONDS = 0.02, 0.002
"""A finer coding is chosen if it lengthens a step by at most this fraction, or by these seconds."""
SHORT_MESSAGE = 1 << 18
"""Bytes up to which a message is dense even before its link is timed."""
LEAST_PATIENCE = 0.05
"""Seconds by which any job may be late."""
EVIDENCE = 3
"""Jobs after which a helper's speed counts as known. The first ones compile and allocate."""
FIRST_REST, LONGEST_REST = 4, 256
"""Steps after which a helper that gets no jobs is tried again. They double with each trial."""
ABSURD = 100.0
"""A gradient is bad if it is this many times as long, for each micro-batch, as any of the main worker's last ones."""
STRIKES = 3
"""Bad gradients in a row after which a helper gets only trials."""


class Deal(NamedTuple):
    """Give out jobs, each with the indices of its micro-batches, and publish the model unless that is done."""

    jobs: dict[int, list[int]]


class Compute(NamedTuple):
    """Add the gradient of a micro-batch."""

    micro_batch: int


class Add(NamedTuple):
    """Add the gradient that a helper has sent, if `Dealer.accepts` it."""

    helper: int


class Wait(NamedTuple):
    """Wait until a helper reports or leaves, but no longer than ``until``."""

    until: float


Action = Deal | Compute | Add | Wait


@dataclass
class OpenJob:
    """Some micro-batches that a helper has."""

    indices: list[int]
    size: float
    coding: Coding
    helpers: int  # that have got jobs with it
    began: float
    expected: float  # when its gradient is; for a trial, when it began
    has_arrived: bool = False


@dataclass
class Helper:
    """What the main worker knows of a helper."""

    is_near: bool  # whether it is on the host's machine
    times: HelperTimes = field(default_factory=HelperTimes)
    job: OpenJob | None = None  # until it reports, even if that is no longer awaited
    last_step: int = 0  # in which it has got a job
    rest: int = FIRST_REST
    strikes: int = 0


class Dealer:
    """Shares the steps of one main worker, with one of these ``codings``. ``is_forced``: even if that does not pay."""

    def __init__(self, codings: Sequence[Coding], is_forced: bool) -> None:
        self.helpers: dict[int, Helper] = {}
        self.step = 0
        """The number of the present step, from 1 on."""
        self.coding = codings[0]
        """That of the present step."""
        self._codings = codings
        self._is_forced = is_forced
        self._paces: deque[float] = deque(maxlen=KEPT)  # of the main worker, in its last steps
        self._lengths: deque[float] = deque(maxlen=KEPT)  # of its last gradients
        self._deals: deque[float] = deque(maxlen=KEPT)  # the seconds of the last ones
        self._full: list[float] = []  # the sizes of an ordinary step
        self._judged = 0  # the most helpers for which a verdict was given
        self._reset(())

    def _reset(self, sizes: Sequence[float]) -> None:
        self._sizes = sizes
        self._queue = list(range(len(sizes)))
        self._awaited: dict[int, OpenJob] = {}
        self._considered: set[int] = set()  # helpers that a deal of this step has taken into account
        self._counted: Counter[int] = Counter()  # the micro-batches in the gradient, by worker
        self._own_size = self._own_seconds = 0.0
        self._is_published = False
        self._free = math.inf  # since when the main worker has done its own share
        self._last: tuple[Action | None, float] = None, 0.0  # with its time

    # events

    def join(self, worker: int, is_near: bool) -> None:
        self.leave(worker)
        self.helpers[worker] = Helper(is_near)

    def leave(self, worker: int) -> None:
        self._take_back(worker)
        self.helpers.pop(worker, None)

    def report(self, worker: int, step: int, timing: Timing | None) -> bool:
        """Record that a helper has sent its gradient for a ``step``, or with None that it will not. Returns whether
        that gradient is needed."""
        helper = self.helpers.get(worker)
        if helper is None or helper.job is None or helper.last_step != step:
            return False
        job, helper.job = helper.job, None
        if timing is None:
            self._take_back(worker)
            return False
        if helper.rest > FIRST_REST:
            helper.times.forget()
        helper.times.add(timing, job.began, job.size, job.coding, job.helpers)
        job.has_arrived = True
        return worker in self._awaited

    def accepts(self, worker: int, length: float, own_length: float) -> bool:
        """After `Add`, whether to add a gradient of this ``length``. Otherwise the main worker computes it again, so a
        false alarm only costs time. ``own_length`` is that of the step's gradient before any was added."""
        helper, count = self.helpers[worker], len(self._awaited[worker].indices)
        if math.isfinite(own_length):
            self._lengths.append(own_length)
        if not length <= ABSURD * count * max(self._lengths, default=0.0):
            helper.strikes += math.isfinite(own_length)  # else the step is to blame, or a scaler
            self._take_back(worker)
            return False
        helper.strikes = 0
        self._counted[worker] += count
        del self._awaited[worker]
        return True

    # a step

    def begin(self, sizes: Sequence[float]) -> None:
        """Begin a step whose micro-batches have these ``sizes``, each above 0."""
        self.step += 1
        if self._own_size:
            self._paces.append(self._own_seconds / self._own_size)
        if len(sizes) >= len(self._full):
            self._full = [fmean(sizes)] * len(sizes)
        self._reset(sizes)

    @property
    def has_queued(self) -> bool:
        """Whether the main worker is sure to compute another micro-batch of this step."""
        return bool(self._queue)

    def next(self, now: float) -> Action | None:
        """What the main worker does ``now`` that its last action is done; None: the gradient is complete."""
        match self._last:
            case Compute(index), began:
                self._own_size += self._sizes[index]
                self._own_seconds += max(now - began, INSTANT)
                self._counted[MAIN] += 1
            case Deal(), began if not self._is_published:
                self._is_published = True
                self._deals.append(now - began)
        action = self._deal(now) or self._proceed(now)
        self._last = action, now
        return action

    def _proceed(self, now: float) -> Action | None:
        while not self._queue:
            if not self._awaited:
                return None
            self._free = min(self._free, now)
            if arrived := [worker for worker, job in self._awaited.items() if job.has_arrived]:
                return Add(arrived[0])
            until, worker = min((self._deadline(job), worker) for worker, job in self._awaited.items())
            if now < until:
                return Wait(until)
            self._take_back(worker)
        return Compute(self._queue.pop(0))

    def _deadline(self, job: OpenJob) -> float:
        """A job may be late for as long as the main worker would need for it. That at most doubles what it costs."""
        return max(self._free, job.expected) + max(job.size * self._pace(median_low), LEAST_PATIENCE)

    def _take_back(self, worker: int) -> None:
        if (job := self._awaited.pop(worker, None)) is not None:
            self._queue += job.indices

    # dealing

    def _deal(self, now: float) -> Deal | None:
        """Share the queue with the helpers that are idle. One that joins or reports during a step gets a part of its
        rest. The model is published even without a job, so that each move is that of a single step."""
        if not (self.helpers and self._queue) or self._free < math.inf:
            return None
        idle = [worker for worker, each in self.helpers.items() if each.job is None and worker not in self._considered]
        self._considered.update(idle)
        if not self._is_published:
            self.coding = self._chosen_coding()
        jobs = self._jobs(idle, now) if idle else {}
        return Deal(jobs) if jobs or not self._is_published else None

    def _jobs(self, idle: Sequence[int], now: float) -> dict[int, list[int]]:
        trusted = [worker for worker in idle if self.helpers[worker].strikes < STRIKES]
        speeds = self._speeds(trusted, self.coding, median_low)
        planned = split({index: self._sizes[index] for index in self._queue}, speeds).shares
        self._queue = planned.pop(MAIN)
        jobs = planned | self._trials(worker for worker in idle if worker not in planned)
        for worker, indices in jobs.items():
            helper, size = self.helpers[worker], sum(self._sizes[index] for index in indices)
            expected = now
            if worker in planned and helper.times.jobs:
                expected += speeds[worker].seconds(size, len(jobs))
                helper.rest = FIRST_REST
            helper.job = self._awaited[worker] = OpenJob(indices, size, self.coding, len(jobs), now, expected)
            helper.last_step = self.step
        return jobs

    def _trials(self, unused: Iterable[int]) -> dict[int, list[int]]:
        """One micro-batch for each of the ``unused`` helpers that may be faster than it seems."""
        trials = {}
        for worker in unused:
            helper = self.helpers[worker]
            is_known = helper.times.jobs >= EVIDENCE
            is_resting = is_known and self.step < helper.last_step + helper.rest
            if len(self._queue) > 1 and not is_resting:
                trials[worker] = [self._queue.pop()]
                helper.rest = min(2 * helper.rest, LONGEST_REST) if is_known else FIRST_REST
        return trials

    def _pace(self, estimate: Estimator) -> float:
        present = [self._own_seconds / self._own_size] if self._own_size else []
        return estimate([*self._paces, *present] or [1.0])

    def _speeds(self, helpers: Iterable[int], coding: Coding, estimate: Estimator) -> dict[int, WorkerSpeed]:
        """Those of the main worker and these ``helpers``. One that is not timed yet is taken to be as fast."""
        speeds = {MAIN: WorkerSpeed(self._pace(estimate), estimate(self._deals or [0.0]))}
        for worker in helpers:
            times = self.helpers[worker].times
            speeds[worker] = times.speed(coding, estimate) if times.jobs else speeds[MAIN]
        return speeds

    def _chosen_coding(self) -> Coding:
        finest = self._codings[0]
        far = [helper for helper in self.helpers.values() if not helper.is_near]
        if len(self._codings) == 1 or (not far and finest.gradient_bytes < HEAVY):
            return finest
        if not (timed := self._timed):
            return finest if finest.gradient_bytes <= SHORT_MESSAGE else self._codings[1]
        sizes = dict(enumerate(self._full))
        splits = {coding: split(sizes, self._speeds(timed, coding, median_low)) for coding in self._codings}
        shortest = min(each.seconds for each in splits.values())
        limit = shortest + max(NEARLY_FREE * shortest, FREE_SECONDS)
        useful = (coding for coding, each in splits.items() if each.seconds <= limit and len(each.shares) > 1)
        cheap = (each for each in self._codings if self._longest_wire(timed, each) <= FREE_SECONDS)
        return next(useful, None) or next(cheap, self._codings[-1])

    def _longest_wire(self, helpers: Iterable[int], coding: Coding) -> float:
        return max(speed.wire for speed in self._speeds(helpers, coding, median_low).values())

    @property
    def _timed(self) -> list[int]:
        return [worker for worker, helper in self.helpers.items() if helper.times.jobs]

    # after a step

    def figures(self) -> dict[str, float]:
        """The step, for a trace. ``spared`` are the seconds by which the fastest worker alone would have computed
        longer than the main one has, and ``share_N`` is the fraction that worker N has contributed. The others
        describe a helper's usual link."""
        figures = {"micro_batches": float(len(self._sizes))}
        if self._is_published:
            own = self._own_seconds / self._own_size
            speeds = self._speeds(self._timed, self.coding, median_low)
            fastest = own * min(speed.pace for speed in speeds.values()) / speeds[MAIN].pace
            figures["spared"] = sum(self._sizes) * fastest - self._own_seconds
            figures |= {
                f"share_{worker}": n / len(self._sizes) for worker, n in self._counted.items() if worker != MAIN
            }
        if self._is_published and (links := [speeds[worker] for worker in self._timed]):
            figures["latency"] = median_low(speed.delay for speed in links) / 2
            figures["byte_seconds"] = median_low(speed.wire for speed in links) / self.coding.bytes
        return figures

    def verdict(self) -> StepChoice | None:
        """Whether to go on sharing, once that is known, and again when there are more helpers.

        Giving up is final, so both the best and the usual times must speak for it. A stall does not.
        """
        timed = self._timed
        if len(timed) <= self._judged:
            return None
        best = self._speeds(timed, self._codings[-1], min)
        is_known = all(self.helpers[worker].times.jobs >= EVIDENCE for worker in timed)
        if not is_known:  # only a link can be judged by its first message
            best = {worker: WorkerSpeed(best[MAIN].pace, wire=speed.wire) for worker, speed in best.items()}
        is_open = not (self._is_forced or self._judged)
        usual = self._speeds(timed, self._codings[-1], median_low)
        if is_open and not (pays(self._full, best) or pays(self._full, usual)):
            return against_sharing(self._full, best)
        if not is_known:
            return None
        self._judged = len(timed)
        return for_sharing(self._full, self._speeds(timed, self.coding, median_low), self.coding, self._is_forced)
