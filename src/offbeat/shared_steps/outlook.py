"""`StepOutlook`: when each worker will be done with what it has, and the plan that follows for the rest of a step."""

from collections.abc import Mapping
from typing import NamedTuple

from .codings import Coding
from .helpers import Helper, OpenJob
from .measures import Measures
from .open_step import OpenStep
from .plan import MAIN, Shares, WorkerSpeed, split, split_ahead


class RestPlan(NamedTuple):
    """Who is to compute what nobody has yet of a step, and the ``speeds`` of the workers in that plan."""

    shares: Shares
    speeds: dict[int, WorkerSpeed]


class AheadPlan(NamedTuple):
    """The early ``jobs`` for a step, and the ``speeds`` in that plan."""

    jobs: Shares
    speeds: dict[int, WorkerSpeed]
    measurer: int | None  # the helper that measures the gradient error


class StepOutlook(NamedTuple):
    """What a `Dealer` can foresee ``now`` of its ``present`` step and of the ``following`` one, from its ``measures``.

    The dealer makes one for each decision. It deals nothing, and only `plan_rest` notes a step's length.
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
        """Those of the main worker and of the helpers with a share of a ``step``. Each starts when it is done with what it
        has."""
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
    """Remove the smallest micro-batch below a ``limit`` that one of the ``shares`` can spare, and return it as a share."""
    owners = {index: w for w, share in shares.items() if len(share) > 1 for index in share}
    spare = (index for index in owners if index not in kept and step.sizes[index] < limit)
    taken = sorted(spare, key=lambda index: (owners[index] != MAIN, step.sizes[index], -index))[:1]
    for index in taken:
        shares[owners[index]].remove(index)
    return taken
