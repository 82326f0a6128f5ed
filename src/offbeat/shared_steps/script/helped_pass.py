"""A pass at a helper, which loads the main worker's steps instead of leasing its own.

The main worker takes the steps in their order. So a helper loads the next one before it has its job, and a loader with
processes reads ahead as it does alone. A step for which no job comes is passed over.

If loading takes longer than a job, a helper that began to load only for its job would stay behind for ever. So it gives
such a job back, and loads the step after it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from ...replica.data.sources import DataSource
from ...runtime.protocol.accounts.jobs import HelperJob

SLOW = 0.25
"""Seconds from which loading a step may count as slow."""


class JobSource(NamedTuple):
    """What a helper does with its host."""

    ask: Callable[[], HelperJob | None]
    decline: Callable[[HelperJob], None]
    now: Callable[[], float]


def helped_steps(
    source: DataSource, indices_of: Callable[[int], list[Any] | int], jobs: JobSource
) -> Iterator[tuple[HelperJob, list[Any]]]:
    """Each of the ``jobs`` before the first None, with all micro-batches of its step.

    ``indices_of`` returns the indices of a step in ``source``, or a number beyond the end of the pass.
    """
    drawn: deque[int] = deque()  # the steps that the loader has drawn, and not yielded
    uneven: set[int] = set()  # the steps whose micro-batches have different numbers of examples
    following = 0  # the one that it draws next

    def guesses() -> Iterator[list[Any]]:
        nonlocal following
        while not isinstance(indices := indices_of(following), int):
            drawn.append(following)
            if len({len(each) for each in indices if isinstance(each, list)}) > 1:
                uneven.add(following)
            following += 1
            yield indices

    job, computing = jobs.ask(), 0.0
    while job is not None:
        first = job
        following = job.lease.minibatch
        drawn.clear()
        began = jobs.now()
        for micro_batches in source.load(guesses()):
            loaded, loading, was_awaited = drawn.popleft(), jobs.now() - began, job is not None
            job = job or jobs.ask()
            is_slow = loading > max(SLOW, computing)
            while is_slow and job is not None and job.number and job.lease.minibatch + 1 == loaded:
                jobs.decline(job)
                job = jobs.ask()
            if job is None:
                return
            if loaded == (step := job.lease.minibatch):
                began = jobs.now()
                if _fits(job, len(micro_batches), step in uneven):
                    yield job, micro_batches
                job, computing = None, jobs.now() - began
                if was_awaited and loading > max(SLOW, computing):  # the main worker has a start on the next step
                    following = max(following, step + 2)
            elif step not in drawn and is_slow and job.number and step > loaded:
                jobs.decline(job)
                job, following = None, step + 1
            elif step not in drawn:
                following = step
            began = jobs.now()
        if job is None or job is first:  # else it came after the loader had drawn the last step
            job = jobs.ask()


def _fits(job: HelperJob, count: int, is_uneven: bool) -> bool:
    """Whether a step of ``count`` micro-batches has those of a ``job``. Parts are equal, unlike those of a last step."""
    if job.parts == 1:
        return max(job.indices) < count
    return count == job.parts * job.micro_batches > job.parts * max(job.indices) and not is_uneven
