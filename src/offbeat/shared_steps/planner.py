"""Makes the jobs of a shared step for the `Dealer`.

`StepOutlook` forecasts when each worker will be free, and plans the rest of a step from that. `JobPlanner` turns such
plans into jobs, and returns the actions that make the dealer's caller send them.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ..runtime.protocol.accounts.jobs import Audit, JobExtent
from .auditor import Auditor
from .bookkeeping import Helper, HelperPool, OpenJob, OpenStep
from .lag import Lag
from .measures import EVIDENCE, Measures
from .pieces import Coding
from .plan import MAIN, Shares, WorkerSpeed, portion, split, split_ahead
from .times import total_computing

REVIEWED = 4
"""Once the speeds of all helpers are known, the coding is chosen again and the run is reviewed only every this many
steps, because each time takes dozens of plans."""


class Deal(NamedTuple):
    """Tells the dealer's caller to send out jobs of the present step. It must first publish the weights if they have changed,
    and later pass each helper's answer to `Dealer.report`."""

    jobs: dict[int, JobExtent]
    """The first micro-batches of each job, by helper."""
    are_duplicates: bool = False
    """Whether the main worker computes the same micro-batches, so that the gradients do not count."""
    audits: dict[int, Audit] = {}  # noqa: RUF012  # for all of them or none. The main worker has its part too.


class DealAhead(NamedTuple):
    """Tells the dealer's caller to send out early jobs for the following step. They build on the weights that were published
    last, so nothing is published for them. It comes at most once in a step."""

    jobs: dict[int, JobExtent]
    measurer: int | None  # see `HelperJob.measures`


class CloseJobs(NamedTuple):
    """Tells the dealer's caller to send helpers the final list of micro-batches of their jobs in the present step, without
    waiting for their claims."""

    jobs: dict[int, JobExtent]


class RestPlan(NamedTuple):
    """A split of the micro-batches that are still in a step's queue, and the worker speeds that it has assumed."""

    shares: Shares
    speeds: dict[int, WorkerSpeed]


class AheadPlan(NamedTuple):
    """The early jobs for a step, by helper, and the worker speeds that their plan has assumed."""

    jobs: Shares
    speeds: dict[int, WorkerSpeed]
    measurer: int | None  # the helper that measures the gradient error


class StepOutlook(NamedTuple):
    """A forecast, made at the time ``now``, of when each worker will be done with the ``present`` and the ``following``
    step.

    A new one is made for each decision. It gives out no jobs, and changes nothing, except that `plan_rest` updates the
    step's expected duration.
    """

    present: OpenStep
    following: OpenStep | None
    measures: Measures
    coding: Coding
    now: float

    def plan_rest(self, step: OpenStep, kept: set[int]) -> RestPlan:
        """Divide the queue of a ``step`` between the main worker, which gets what is ``kept``, and the open jobs."""
        speeds = self.busy_speeds(step)
        if not step.queue:
            return RestPlan({MAIN: []}, speeds)
        is_ahead = self.following is not None and bool(self.following.awaited)
        shares, step.seconds = (split_ahead if is_ahead else split)(step.queued, speeds, kept)
        return RestPlan(shares, speeds)

    def plan_ahead(
        self, ready: Mapping[int, Helper], kept: set[int], is_allowed: bool, measures_error: bool
    ) -> AheadPlan:
        """Divide the following step with the ``ready`` helpers."""
        step, speeds, begin = self.following, self.measures.speeds(ready, self.coding), self.next_begin
        assert step is not None
        starts = {w: max([self.now, *(job.computed for job in each.jobs.values())]) for w, each in ready.items()}
        # The one that is free first measures. It waits for the true weights, so it is planned as in lockstep.
        measurer = min(ready, key=starts.__getitem__) if ready and measures_error else None
        for worker in ready.keys() - {measurer} if is_allowed else ():
            speeds[worker] = speeds[worker].starting_at(starts[worker] - begin)
        shares = split_ahead(step.queued, speeds, kept).shares
        if measurer is not None:
            share = shares.get(measurer) or _take_spare(step, shares, speeds[measurer].limit, kept)
            shares[measurer] = sorted(share, key=step.sizes.__getitem__)  # it computes the first one twice
        # While early gradients are not allowed, only the measurement goes out.
        jobs = {w: share for w, share in shares.items() if share and w in ready and (is_allowed or w == measurer)}
        return AheadPlan(jobs, speeds, measurer if measurer in jobs else None)

    def busy_speeds(self, step: OpenStep) -> dict[int, WorkerSpeed]:
        """Return the speeds of the main worker and of the helpers that have a share of a ``step``. Each speed starts at
        the time at which its worker will have finished the micro-batches that it already has."""
        jobs = {worker: job for worker, job in step.awaited.items() if job.computing and not job.has_arrived}
        speeds = self.measures.speeds(jobs, self.coding)
        begin = step.began if step is self.present else self.next_begin
        for worker, job in jobs.items():
            speed = speeds[worker].starting_at(self._computed(job, step.number) - begin, job.last_size)
            speeds[worker] = speed if job.is_open else speed._replace(limit=0.0)
        if step is self.present:
            held = 0.0 if step.own is None else step.sizes[step.own]
            speeds[MAIN] = speeds[MAIN].starting_at(self._own_free - begin, held)
        return speeds

    @property
    def next_begin(self) -> float:
        """When the main worker begins the following step."""
        step, measures = self.present, self.measures
        between = measures.between
        if step.ended <= self.now:
            return max(self.now, step.ended + between)
        awaited = (job.expected for job in step.awaited.values() if not job.has_arrived)
        if step.queue and step.open_jobs:
            return max(self._own_free, step.began + step.seconds, *awaited) + between
        return max([self._own_free + measures.own_time(step.queued.values()), *awaited]) + between

    @property
    def _own_free(self) -> float:
        step = self.present
        if step.own is None or step.own_began is None:
            return self.now
        return max(self.now, step.own_began + self.measures.own_time([step.sizes[step.own]]))

    def _computed(self, job: OpenJob, step: int) -> float:
        """When a helper is done with what it has of its ``job`` for a ``step``."""
        before = job.helper.jobs.get(step - 1)
        if before is None or job.has_begun:
            return max(self.now, job.computed)
        return self._computed(before, step - 1) + job.computing


def _take_spare(step: OpenStep, shares: Shares, limit: float, kept: set[int]) -> list[int]:
    """Remove the smallest micro-batch below a ``limit`` that one of the ``shares`` can spare, and return it as a
    share."""
    owners = {index: w for w, share in shares.items() if len(share) > 1 for index in share}
    spare = (index for index in owners if index not in kept and step.sizes[index] < limit)
    taken = sorted(spare, key=lambda index: (owners[index] != MAIN, step.sizes[index], -index))[:1]
    for index in taken:
        shares[owners[index]].remove(index)
    return taken


class JobPlanner:
    """Makes the jobs that a `Dealer` gives out: which helper gets which micro-batches, and with which coding.

    There is a method for each kind of job: `deal_shares`, `deal_ahead`, `deal_audit` and `deal_trial`. Each returns
    None if no such job is due. Otherwise it enters the jobs into the `OpenStep` and the `Helper` records, and returns
    the action that makes the dealer's caller send them. The dealer decides when to ask, and holds its lock meanwhile.

    Args:
        helpers: The dealer's helpers. The planner shares them with it, like the next three arguments.
        measures: The measured times from which it plans.
        auditor: Says when an audit is due, and what each helper computes in it.
        lag: Says which steps may have early jobs.
        coding: The coding to use until `choose_coding` is first called.
    """

    def __init__(self, helpers: HelperPool, measures: Measures, auditor: Auditor, lag: Lag, coding: Coding) -> None:
        self.coding = coding
        """The quantization of new jobs and weight deltas."""
        self.followers: set[int] = set()
        """The helpers to which the latest weight delta was sent."""
        self._helpers = helpers
        self._measures = measures
        self._auditor = auditor
        self._lag = lag
        self._chosen = -math.inf  # the step in which the coding was chosen

    def choose_coding(self, step: int) -> None:
        """Choose the coding for the ``step`` with this number, unless the last choice is recent enough."""
        if step >= self._chosen + (REVIEWED if self._measures.is_settled else 1):
            are_near = all(helper.is_near for helper in self._helpers.values())
            self.coding, self._chosen = self._measures.coding_for(list(self._helpers), are_near), step

    def forget_coding(self) -> None:
        """Make the next `choose_coding` choose anew, because a helper has joined."""
        self._chosen = -math.inf

    def note_followers(self, helpers: Iterable[int]) -> None:
        """Record that a weight delta was sent to these ``helpers``."""
        self.followers = set(helpers)

    def kept(self, step: OpenStep) -> set[int]:
        """Return the queued micro-batches of a ``step`` that the main worker must compute itself."""
        return step.kept(len(self._helpers) + 1)

    # jobs whose gradients count

    def deal_shares(self, step: OpenStep, now: float) -> Deal | None:
        """Share the queue of the present ``step`` with the idle helpers, if that shortens the step. A helper that joins
        or reports during a step gets a share of what is left."""
        helpers = self._helpers
        if len(step.queue) < 2 or step.is_audited:
            return None
        seen = step.considered | step.served
        idle = [worker for worker in helpers.idle if helpers[worker].is_planned and worker not in seen]
        if not idle:
            return None
        step.considered.update(idle)
        self.choose_coding(step.number)
        speeds = self._measures.speeds(idle, self.coding)
        # The main worker is planned as if it had nothing yet, so it gets a micro-batch: `Dealer.has_queued` may have
        # promised one to its script.
        fresh = {worker: speed._replace(start=now - step.began) for worker, speed in speeds.items()}
        busy = StepOutlook(step, None, self._measures, self.coding, now).busy_speeds(step)
        shares, step.seconds = split(step.queued, busy | fresh, self.kept(step))
        jobs = {worker: shares[worker] for worker in idle if worker in shares}
        # A late helper costs more than an early one saves, so the gain must exceed a margin. Its time varies, and
        # duplicate jobs and idle followers use the link too.
        others = len(self.followers - jobs.keys()) + len(helpers) - len(helpers.idle)
        alone = fresh[MAIN].seconds([*step.queued.values()], 0)
        risks = (speeds[w].deviation(step.sizes[job[-1]]) + others * speeds[w].down for w, job in jobs.items())
        if not jobs or (not step.awaited and alone < step.seconds + min(risks)):
            return None
        step.reserved.add(shares[MAIN][0])
        for worker, share in jobs.items():
            self._add_job(step, worker, share, speeds[worker], jobs, now)
        return Deal(_extents(step, jobs))

    def deal_ahead(self, present: OpenStep, following: OpenStep, now: float) -> DealAhead | None:
        """Give out early jobs for the ``following`` step, unless an audit is due. Each step is considered only once."""
        if following.was_planned_ahead:
            return None
        following.was_planned_ahead = True
        if self._auditor.is_due(present.number, self._helpers.idle):
            return None
        self.choose_coding(present.number)
        ready = {worker: each for worker, each in self._helpers.items() if self._is_ready(worker, present.number)}
        outlook, lag = StepOutlook(present, following, self._measures, self.coding, now), self._lag
        wishes = lag.allows(following.number), lag.measures(following.number)
        jobs, speeds, measurer = outlook.plan_ahead(ready, self.kept(following), *wishes)
        begin = outlook.next_begin
        for worker, indices in jobs.items():
            job = self._add_job(following, worker, indices, speeds[worker], jobs, begin)
            job.is_early = True
            if worker == measurer:
                job.repeated = following.sizes[indices[0]]
                lag.guard.order(following.number)
        return DealAhead(_extents(following, jobs), measurer) if jobs else None

    def _is_ready(self, worker: int, present: int) -> bool:
        """Whether a helper can get an early job during the step with the number ``present``. It may still be busy with
        a duplicate job of the step before, since such a job ends at about the same time as its step."""
        helper = self._helpers[worker]
        is_able = helper.is_planned and worker in self.followers
        old = ((step, job) for step, job in helper.jobs.items() if step < present)
        is_behind = any(step < present - 1 or not job.is_duplicate for step, job in old)
        return is_able and self._measures.helpers[worker].jobs > 0 and not is_behind

    def extend_job(self, worker: int, step: OpenStep, outlook: StepOutlook) -> None:
        """Plan the rest of a ``step`` again after a helper's claim, and add the next portion to that helper's job."""
        shares, speeds = outlook.plan_rest(step, self.kept(step))
        self._deal_portion(step, worker, shares.get(worker, []), speeds[worker])

    def _add_job(
        self, step: OpenStep, worker: int, share: list[int], speed: WorkerSpeed, jobs: Shares, began: float
    ) -> OpenJob:
        """Begin a helper's job with the first portion of its planned ``share``. ``jobs`` has all shares that are dealt
        together with it, and the times of its ``speed`` count from ``began``."""
        job = step.awaited[worker] = self._new_job(step, worker, jobs, began)
        step.dealt.add(worker)
        if not self._measures.helpers[worker].jobs:  # without measured times, no claim could be planned
            job.sizes = step.take(share)
            return job
        job.transfer = len(jobs) * speed.up
        self._deal_portion(step, worker, share, speed)
        job.expected = began + speed.seconds(list(job.sizes.values()), len(jobs))
        job.helper.last_share = step.number
        if not job.helper.faults:
            job.helper.rest.recover()
        job.helper.rest.pause(step.number)  # delays its first trial, should the next plans leave it out
        step.has_planned = True
        return job

    def _new_job(self, step: OpenStep, worker: int, jobs: Shares, began: float) -> OpenJob:
        helper = self._helpers[worker]
        job = OpenJob(helper, {}, self.coding, len(self.followers | jobs.keys()), len(jobs), began, began)
        step.served.add(worker)
        helper.jobs[step.number], helper.last_step = job, step.number
        return job

    def _deal_portion(self, step: OpenStep, worker: int, share: list[int], speed: WorkerSpeed) -> None:
        """Give a helper as much of its planned ``share`` as cannot wait for its next claim."""
        job, sizes = step.awaited[worker], [step.sizes[index] for index in share]
        answer_time = self._measures.helpers[worker].answer_time
        count, may_grow = portion(sizes, speed, answer_time, job.senders, step.ends.needs_notice)
        job.grow(step.take(share[:count]), speed)
        job.is_open = may_grow and len(step.queue) > len(self.kept(step))

    # duplicate jobs

    def deal_audit(self, step: OpenStep, now: float) -> Deal | None:
        """Audit the present ``step`` if that is due and no helper has had a job in it. The step's second half is
        enough, so that a helper which has just joined need not wait for the next step."""
        idle = self._helpers.idle
        has_begun = len(step.queue) < min(len(step.sizes), max(2, len(step.sizes) / 2))
        if has_begun or step.is_cut or step.served or not self._auditor.is_due(step.number, idle):
            return None
        # Helpers get the last micro-batch even if the main worker keeps that otherwise: it may depend on the others.
        sizes = step.queued
        if step.ends.first == "needed" and len(sizes) > 1:
            sizes.pop(0, None)
        if not (audits := self._auditor.order(step.number, sizes, self._measures.speeds(idle, self.coding))):
            return None
        step.is_audited = True
        deal = self._deal_duplicates(step, {worker: each.indices for worker, each in audits.items()}, now)
        for worker, each in audits.items():
            self._helpers[worker].jobs[step.number].is_sent = each.audit.sends_gradient
        return deal._replace(audits={worker: each.audit for worker, each in audits.items()})

    def deal_trial(self, step: OpenStep, now: float) -> Deal | None:
        """At the beginning of the present ``step``, give its smallest micro-batch to an idle helper whose trial is due.

        A step has at most one trial, and none if the link is busy, because trials would delay the gradients that count.
        """
        is_crowded = sum(job.transfer for job in step.awaited.values() if not job.is_early) > step.seconds / 10
        if step.counted or is_crowded or step.served - step.awaited.keys():
            return None
        kept = self.kept(step) - step.reserved if len(step.sizes) > 1 else set()
        size, index = min(((size, k) for k, size in enumerate(step.sizes) if k not in kept), default=(math.inf, 0))
        for worker in self._helpers.idle:
            helper, limit = self._helpers[worker], self._measures.capacities[worker].limit
            is_fit = worker not in step.served and not helper.audits.owed and size < limit
            is_known = self._measures.helpers[worker].jobs + helper.faults >= EVIDENCE
            if is_fit and helper.try_begin_trial(step.number, is_known):
                return self._deal_duplicates(step, {worker: [index]}, now)
        return None

    def _deal_duplicates(self, step: OpenStep, jobs: Shares, now: float) -> Deal:
        """Give out ``jobs`` whose micro-batches stay in the queue, so that the main worker computes them too."""
        self.choose_coding(step.number)
        speeds = self._measures.speeds(jobs, self.coding)
        for worker, indices in jobs.items():
            job = self._new_job(step, worker, jobs, now)
            job.sizes = {index: step.sizes[index] for index in indices}
            job.is_duplicate, job.expected = True, now + total_computing(speeds[worker], [[*job.sizes.values()]])
        return Deal({worker: JobExtent(indices) for worker, indices in jobs.items()}, are_duplicates=True)


def _extents(step: OpenStep, helpers: Iterable[int]) -> dict[int, JobExtent]:
    return {worker: step.awaited[worker].extent for worker in helpers}
