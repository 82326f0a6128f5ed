"""`Dealer`: the main worker's decisions during a shared step.

An engine calls `Dealer.begin`, and carries out what `Dealer.next` returns until that is None. Each micro-batch is in
one place at any time: in the main worker's queue, in a job that is awaited, or in the gradient. A job that is overdue,
lost or bad goes back to the queue, and whatever arrives for it later is only timed. After the optimizer's step, the
engine publishes the move for the `Dealer.audience`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from statistics import median_low
from typing import Literal, NamedTuple

from .audits import Audit, Auditor, AuditRecord, AuditResult, AuditVerdict
from .backoff import Backoff
from .choice import Judge, StepChoice
from .codecs import Bits
from .codings import Coding
from .helpers import Helper, HelperState, OpenJob
from .measures import EVIDENCE, Measures
from .plan import MAIN, split
from .times import INSTANT, KEPT, HelperTimes, Timing, total_computing

LEAST_PATIENCE = 0.05
"""Seconds by which any job may be late."""
FOLLOWS = 3
"""Steps after its last job for which a helper still gets each move. Later it catches up when it has a job."""
LOSING = 8
"""If most of the last `LOSING` steps were slower than those of the main worker alone, it takes a break from dealing."""
FIRST_BREAK, LONGEST_BREAK = 16, 1024
"""The steps of such a break."""
ABSURD = 100.0
"""A gradient is bad if it is this many times as long, for each micro-batch, as any of the main worker's last ones."""
UNHEARD, UNHEARD_SHARE = 2.0, 0.02
"""Moves that no helper needs are at least `UNHEARD` seconds apart, and take at most this share of the time."""
REVIEWED = 4
"""Once all helpers are known, the coding and the way of the run are chosen again after this many steps."""
First = Literal["free", "wanted", "needed"]
"""Whether the main worker keeps a step's first micro-batch: never, if there are two for each worker, or always."""


class Deal(NamedTuple):
    """Give out jobs, each with the indices of its micro-batches. Publish the model first, if it has changed."""

    jobs: dict[int, list[int]]
    audits: dict[int, Audit]  # of some of those helpers, all on the main worker's next micro-batch


class Compute(NamedTuple):
    """Add the gradient of a micro-batch."""

    micro_batch: int


class Add(NamedTuple):
    """Count the gradient that a helper has sent, if `Dealer.accepts` it."""

    helper: int


class Wait(NamedTuple):
    """Wait until a helper reports or leaves, but no longer than ``until``."""

    until: float


Action = Deal | Compute | Add | Wait


class Dealer:
    """Shares the steps of one main worker, with one of these ``codings``. ``is_forced``: even if whole steps are faster.

    Helpers are audited if there is an ``auditor``. The main worker computes each step's last micro-batch, since scripts
    take that for the end of the step.
    """

    def __init__(self, codings: Sequence[Coding], is_forced: bool, auditor: Auditor | None = None) -> None:
        self.auditor = auditor
        self.too_small: list[int] = []
        """The helpers that have just got a `Capacity.limit`. The engine removes those of which it has told the user."""
        self.may_deal = True
        """If not, the main worker computes the micro-batches itself for the time being."""
        self.helpers: dict[int, Helper] = {}
        self.measures = Measures(codings)
        self.judge = Judge(is_forced)
        self.step = 0
        """The number of the present step, from 1 on."""
        self.coding = codings[0]
        """That of the last move, and of the jobs that follow it."""
        self._codings = codings
        self._chosen = -math.inf  # the step at which that was chosen
        self._lengths: deque[float] = deque(maxlen=KEPT)  # of the main worker's last gradients
        self._gains: deque[float] = deque(maxlen=LOSING)  # the seconds that each of the last shared steps has saved
        self._break = Backoff(FIRST_BREAK, LONGEST_BREAK)  # see `LOSING`
        self._followers: set[int] = set()  # of the last move
        self._published = self._ended = math.nan  # when the last move and the last gradient were complete
        self._coded = 0.0  # seconds since then
        self._reset((), 0.0)

    def _reset(self, sizes: Sequence[float], now: float, first: First = "free") -> None:
        self._sizes = sizes
        self._first = first
        self._began = now
        self._queue = list(range(len(sizes)))
        self._awaited: dict[int, OpenJob] = {}
        self._considered: set[int] = set()  # helpers that a deal of this step has taken into account
        self._counted: Counter[int] = Counter()  # the micro-batches in the gradient, by worker
        self._own_seconds = 0.0
        self._has_dealt = self._has_planned = False  # any job, and one that is no trial
        self._free = math.inf  # since when the main worker has done its own share
        self._last: tuple[Action | None, float] = None, 0.0  # with its time

    # events

    def join(self, worker: int, is_near: bool, parts: int = 1) -> Helper:
        """Add a helper, which computes each micro-batch in this many ``parts``."""
        self.leave(worker)
        self.helpers[worker] = Helper(is_near, parts, self.step)
        self.measures.helpers[worker] = HelperTimes()
        self._break.recover()
        self._chosen = -math.inf
        if self.auditor is not None:
            self.auditor.records[worker] = AuditRecord(parts)
        return self.helpers[worker]

    def leave(self, worker: int, stays_in_run: bool = False) -> None:
        """Remove a helper. A gradient that it has completed still counts. One that ``stays_in_run`` takes whole steps,
        and its times still count for the choice."""
        if worker in self._awaited and not self._awaited[worker].has_arrived:
            self._take_back(worker)
        self.helpers.pop(worker, None)
        if not stays_in_run:
            self.measures.helpers.pop(worker, None)

    def report(
        self, worker: int, step: int, timing: Timing | None, now: float, finding: AuditResult | None = None
    ) -> bool:
        """Record that a helper's gradient for a ``step`` is complete ``now``, or with None that it will not be. Returns
        whether that gradient is needed. Micro-batches that it lacks go back to the queue."""
        helper = self.helpers.get(worker)
        if helper is None or helper.job is None or helper.last_step != step:
            return False
        job, helper.job = helper.job, None
        if timing is not None:
            self._note_sizes(worker, job, timing)
        if self.auditor is not None:
            self._note_verdict(worker, self.auditor.add(worker, finding))
        if timing is None or not timing.computed or not timing.computed.keys() <= job.sizes.keys():
            helper.note_fault()
            self._take_back(worker)
            return False
        times, link = self.measures.helpers[worker], self.measures.link
        if helper.rest.has_grown:
            times.forget()
        for index, seconds in timing.computed.items():
            times.compute.add(job.sizes[index], seconds)
        times.add(step, timing, now - job.began, job.coding, job.followers, job.senders)
        link.out.add(step, job.coding.move_bytes, timing.main_out, 1)
        link.back.add(step, job.coding.gradient_bytes, timing.main_in, job.senders)
        if worker in self._awaited:
            self._requeue(index for index in job.sizes if index not in timing.computed)
            job.sizes, job.has_arrived = {index: job.sizes[index] for index in timing.computed}, True
        else:
            helper.note_success()  # it was only late, which its times show
        return job.has_arrived

    def _note_sizes(self, worker: int, job: OpenJob, timing: Timing) -> None:
        capacity, sizes = self.measures.capacities[worker], job.sizes | job.audited
        capacity.add(sizes[index] for index in timing.computed if index in sizes)
        failed = min((sizes[index] for index in timing.failed if index in sizes), default=None)
        if failed is not None and capacity.fail(failed, self.step, min(self._sizes), timing.is_broken_off):
            self.too_small.append(worker)

    def add_own_audit(self, audit: Audit, finding: AuditResult, bits: Bits) -> None:
        """See `Auditor.add_own`."""
        assert self.auditor is not None
        for worker, verdict in self.auditor.add_own(audit, finding, bits).items():
            self._note_verdict(worker, verdict)

    def _note_verdict(self, worker: int, verdict: AuditVerdict | None) -> None:
        if self.auditor is not None and (helper := self.helpers.get(worker)) is not None and verdict is not None:
            helper.note_audit(verdict)
            if not helper.counts:
                self.auditor.demand(worker)

    def postpone_audit(self, worker: int) -> None:
        """Let a helper's next job have an audit, and come soon, because its present one could not have that."""
        assert self.auditor is not None
        self.auditor.demand(worker)
        self.helpers[worker].rest.recover()

    def distrust(self, worker: int) -> None:
        """After `Add`, drop the gradient of a helper that computes another function. It then gets only trials."""
        self._take_back(worker)
        if worker in self.helpers:
            self.helpers[worker].note_fault(is_grave=True)

    def accepts(self, worker: int, length: float, own_length: Callable[[], float]) -> bool:
        """After `Add`, whether a gradient of this ``length`` counts. Otherwise the main worker computes it again, so a
        false alarm only costs time. ``own_length`` returns that of its own gradient so far, and is rarely called."""
        job = self._awaited[worker]
        helper, count = job.helper, len(job.sizes)
        is_own_finite = True
        if self.step % KEPT == 0 or not self._is_plausible(length / count):
            is_own_finite = math.isfinite(own := own_length())
            if is_own_finite:
                self._lengths.append(own)
        is_plausible = self._is_plausible(length / count)
        if is_plausible:
            helper.note_success()
        elif is_own_finite:  # else the step is to blame, or a scaler
            helper.note_fault()
        if not (is_plausible and helper.counts):
            self._take_back(worker)
            return False
        self._counted[worker] += count
        del self._awaited[worker]
        return True

    def _is_plausible(self, length: float) -> bool:
        return length <= ABSURD * max(self._lengths, default=0.0)

    # a step

    def begin(self, sizes: Sequence[float], now: float, loading: float = 0.0, first: First = "free") -> None:
        """Begin a step whose micro-batches have these ``sizes``, each above 0. They have taken ``loading`` seconds."""
        self.step += 1
        measures = self.measures
        measures.add_step(sizes)
        for capacity in measures.capacities.values():
            capacity.begin(self.step)
        measures.loading.append(loading)
        if self._ended <= now:
            measures.serial.append(max(0.0, now - self._ended - loading - self._coded))
        if self._published <= now:
            measures.head_start.append(now - self._published + self._coded / 2)
        self._published = self._ended = math.nan
        self._reset(sizes, now, first)

    @property
    def has_queued(self) -> bool:
        """Whether the main worker is sure to compute another micro-batch of this step."""
        return bool(self._queue)

    def next(self, now: float) -> Action | None:
        """What the main worker does ``now`` that its last action is done; None: the gradient is complete."""
        match self._last:
            case Compute(index), began:
                self.measures.own.add(self._sizes[index], now - began)
                self._own_seconds += max(now - began, INSTANT)
                self._counted[MAIN] += 1
            case Deal() | Add(), began:
                self._coded += now - began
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
        sizes = [*job.sizes.values(), *list(job.audited.values()) * job.audits]
        return max(self._free, job.expected) + max(self._own_time(sizes), LEAST_PATIENCE)

    def _own_time(self, sizes: Iterable[float]) -> float:
        return total_computing(self.measures.speeds((), self.coding)[MAIN], [list(sizes)])

    def _take_back(self, worker: int) -> None:
        if (job := self._awaited.pop(worker, None)) is not None:
            self._requeue(job.sizes)

    def _requeue(self, indices: Iterable[int]) -> None:
        self._queue = sorted([*self._queue, *indices])

    def end(self, now: float) -> None:
        """Record that the main worker has the step's whole gradient ``now``."""
        coded, self._coded, self._ended = self._coded + now - self._last[1], 0.0, now
        if not self._has_planned:
            return
        self.measures.coding.append(coded)
        self._gains.append(self._own_time(self._sizes) - (self._last[1] - self._began) - coded)
        if len(self._gains) < LOSING:
            return
        if sorted(self._gains)[LOSING // 2] < 0:
            self._break.pause(self.step)
            self._gains.clear()
        elif min(self._gains) > 0:
            self._break.recover()

    # dealing

    def _deal(self, now: float) -> Deal | None:
        """Share the queue with the helpers that are idle. One that joins or reports during a step gets a part of its
        rest."""
        if len(self._queue) < 2 or self._free < math.inf or self._break.is_paused(self.step - 1) or not self.may_deal:
            return None
        idle = [worker for worker, each in self.helpers.items() if each.job is None and worker not in self._considered]
        if not idle:
            return None
        self._considered.update(idle)
        if not self._has_dealt:
            self._choose_coding()
        jobs = self._jobs(idle, now)
        self._has_dealt |= bool(jobs)
        return Deal(jobs, self._audits(jobs)) if jobs else None

    def _audits(self, workers: Iterable[int]) -> dict[int, Audit]:
        audits, index = dict[int, Audit](), self._queue[0]
        if self.auditor is None:
            return audits
        for worker in workers:
            job = self._awaited[worker]
            if not job.helper.counts:
                self.auditor.demand(worker)
            fits = self._sizes[index] < self.measures.capacities[worker].limit
            if fits and (audit := self.auditor.order(worker, self.step, index)):
                audits[worker], job.audited, job.audits = audit, {index: self._sizes[index]}, audit.times
        return audits

    @property
    def _kept(self) -> set[int]:
        """The micro-batches in the queue that no helper may get."""
        count = len(self._sizes)
        keeps_first = self._first == "needed" or (self._first == "wanted" and count >= 2 * (len(self.helpers) + 1))
        return {count - 1, 0 if keeps_first else count - 1}.intersection(self._queue)

    def _jobs(self, idle: Sequence[int], now: float) -> dict[int, list[int]]:
        idle = [worker for worker in idle if self.helpers[worker].state is not HelperState.UNFIT]
        trusted = [worker for worker in idle if self.helpers[worker].is_planned]
        speeds = self.measures.speeds(trusted, self.coding)
        planned = split({index: self._sizes[index] for index in self._queue}, speeds, self._kept).shares
        self._queue = planned.pop(MAIN)
        jobs = planned | self._trials([worker for worker in idle if worker not in planned], planned.values())
        followers = len(self._followers | jobs.keys())
        for worker, indices in jobs.items():
            helper, sizes, expected = self.helpers[worker], {index: self._sizes[index] for index in indices}, now
            if worker in planned and self.measures.helpers[worker].jobs:
                expected += speeds[worker].seconds(list(sizes.values()), len(jobs))
                helper.rest.recover()
                helper.rest.pause(self.step)  # in case that the next plans leave it out
                self._has_planned = True
            job = OpenJob(helper, sizes, self.coding, followers, len(jobs), now, expected)
            helper.job = self._awaited[worker] = job
            helper.last_step = self.step
        return jobs

    def _trials(self, unused: Iterable[int], planned: Iterable[list[int]]) -> dict[int, list[int]]:
        """The smallest micro-batch for each of the ``unused`` helpers that may be faster than it seems. It is taken
        from the queue, or else from one of the ``planned`` shares."""
        trials, shares = {}, [self._queue, *planned]
        for worker in unused:
            helper = self.helpers[worker]
            is_known = self.measures.helpers[worker].jobs + helper.faults >= EVIDENCE
            is_resting = is_known and helper.rest.is_paused(self.step) and not helper.may_retry
            limit = self.measures.capacities[worker].limit
            spare = (
                (share is not self._queue, self._sizes[index], -index, share)
                for share in shares
                for index in share
                if len(share) > 1 and index not in self._kept and self._sizes[index] < limit
            )
            if not is_resting and (best := min(spare, default=None)) is not None:
                trials[worker] = [-best[2]]
                best[3].remove(-best[2])
                if not is_known:
                    helper.rest.recover()
                if not (is_known and helper.may_retry):
                    helper.rest.pause(self.step)
        return trials

    def _choose_coding(self) -> None:
        is_settled = all(times.jobs > EVIDENCE for times in self.measures.helpers.values())
        if self.step >= self._chosen + (REVIEWED if is_settled else 1):
            are_near = all(helper.is_near for helper in self.helpers.values())
            self.coding, self._chosen = self.measures.coding_for(list(self.helpers), are_near), self.step

    # after a step

    def audience(self, expects_edit: bool = False) -> list[int]:
        """The helpers that should get the move of the step that has ended. If there are none, it need not be published.

        One that still has an old job is left out, so that no moves queue up for a slow link. If the script
        ``expects_edit`` of its weights, the move waits for that, unless a helper's script waits for the move.
        """
        has_reader = any(helper.is_reader for helper in self.helpers.values())
        if self._break.is_paused(self.step) or (expects_edit and not has_reader):
            return []
        return [w for w, each in self.helpers.items() if each.job is None and self.step < each.last_step + FOLLOWS]

    def is_move_due(self, seconds: float) -> bool:
        """Whether to publish a move that only the host's snapshots need. The last one was ``seconds`` ago."""
        cost = self.measures.coding.usual() + self.measures.link.out.seconds(self.coding.move_bytes)
        return seconds >= max(UNHEARD, cost / UNHEARD_SHARE)

    def move_bits(self, steps: int) -> Bits:
        """The codec for a move of this many ``steps``. Helpers would follow a long one too slowly with few bits."""
        self._choose_coding()
        active = (worker for worker, each in self.helpers.items() if self.step < each.last_step + FOLLOWS)
        if self.auditor is not None and any(self.auditor.needs_fine_move(worker, self.step) for worker in active):
            return max(self.coding.move, Bits.EIGHT)
        if steps > 1 and self.coding.move < Bits.EIGHT:
            return Bits.FOUR if self.coding.move is Bits.TERNARY else Bits.EIGHT
        return self.coding.move

    def note_move(self, audience: Iterable[int], began: float, now: float) -> None:
        """Record that the main worker has published a move between two steps."""
        self._followers, self._published, self._coded = set(audience), now, self._coded + now - began

    def figures(self) -> dict[str, float]:
        """The step, for a trace. ``spared`` are the seconds by which the fastest worker alone would have computed
        longer than the main one has, and ``share_N`` is the fraction that worker N has contributed. The others
        describe a helper's usual link."""
        figures = {"micro_batches": float(len(self._sizes))}
        if not (self.helpers or len(self._counted) > 1):
            return figures
        speeds = self.measures.speeds(self.measures.timed, self.coding)
        fastest = min(total_computing(speed, [self._sizes]) for speed in speeds.values())
        figures["spared"] = fastest - self._own_seconds
        figures |= {f"share_{worker}": n / len(self._sizes) for worker, n in self._counted.items() if worker != MAIN}
        if links := [speed for worker, speed in speeds.items() if worker != MAIN]:
            figures["latency"] = median_low(speed.delay for speed in links) / 2
            figures["byte_seconds"] = median_low(speed.down + speed.up for speed in links) / self.coding.bytes
        return figures

    def verdict(self, now: float, steps_left: float | None, advancing: str = "", lapse: str = "") -> StepChoice | None:
        """The way of the run, if there is something to tell. Call it before each step, also before a whole one. A run
        of unknown length is expected to last as long again. See `Evidence` for the last two."""
        is_settled = all(times.jobs > EVIDENCE for times in self.measures.helpers.values())
        if is_settled and self.step % REVIEWED:
            return None
        left = self.step if steps_left is None else steps_left
        if any(helper.has_other_data for helper in self.helpers.values()):
            left = 0  # it could take no whole step
        evidence = self.measures.evidence(self.coding, [w for w, each in self.helpers.items() if not each.is_planned])
        if evidence is not None and (auditor := self.auditor) is not None:
            evidence = evidence._replace(advancing=advancing, obstacle=auditor.obstacle(self.helpers))
            evidence = evidence._replace(is_random=auditor.is_random, lapse=lapse)
        return self.judge.judge(evidence, self.step, now, left)
