"""A pass at a helper, which loads the main worker's steps instead of leasing its own.

The main worker takes the steps in their order. So a helper loads the next one before it has its job, and a loader with
processes reads ahead as it does alone. A step for which no job comes is passed over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from ...runtime.protocol.accounts.jobs import HelperJob
from .sources import DataSource


def helped_steps(
    source: DataSource, indices_of: Callable[[int], list[Any] | int], ask: Callable[[], HelperJob | None]
) -> Iterator[tuple[HelperJob, list[Any]]]:
    """Each job that ``ask`` returns before None, with all micro-batches of its step.

    ``indices_of`` returns the indices of a step in ``source``, or a number beyond the end of the pass.
    """
    drawn: deque[int] = deque()  # the steps that the loader has drawn, and not yielded
    following = 0  # the one that it draws next

    def guesses() -> Iterator[list[Any]]:
        nonlocal following
        while not isinstance(indices := indices_of(following), int):
            drawn.append(following)
            following += 1
            yield indices

    job = ask()
    while job is not None:
        first = job
        following = job.lease.minibatch
        drawn.clear()
        for micro_batches in source.load(guesses()):
            loaded = drawn.popleft()
            if (job := job or ask()) is None:
                return
            if loaded == job.lease.minibatch:
                if max(job.indices) < len(micro_batches):
                    yield job, micro_batches
                job = None
            elif job.lease.minibatch not in drawn:
                following = job.lease.minibatch
        if job is None or job is first:  # else it came after the loader had drawn the last step
            job = ask()
