"""A pass at a helper, which gets the main worker's steps instead of leasing its own.

Most jobs carry their micro-batches. For the others the helper has its own loader, and `inputs` says how they are checked.

The main worker takes the steps in their order. So such a helper loads the next one before it has its job, and a loader
with processes reads ahead as it does alone. A step for which no job comes is passed over. If loading takes longer than a
job, a helper that began to load only for its job would stay behind for ever. So it gives such a job back, and loads the
step after it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...replica.data.sources import DataSource
from ...runtime.protocol.accounts.jobs import HelperJob, InputProblem
from .checksums import checksums_of, differing_fields
from .micro_batches import leaves_of
from .packing import HALVES, CannotTravel, Destination, unpack

SLOW = 0.25
"""Seconds from which loading a step may count as slow."""
JobStep = tuple[HelperJob, list[Any]]
"""A job, with all micro-batches of its step."""


class JobSource(NamedTuple):
    """The functions by which a helper's pass asks for a job, gives one back, and reads the time."""

    ask: Callable[[], HelperJob | None]
    decline: Callable[[HelperJob, InputProblem | None], None]
    now: Callable[[], float]


def destination_of(model: nn.Module) -> Destination:
    """Where this ``model`` takes its inputs, and with which of the 16-bit dtypes if it has only one."""
    parameters = list(model.parameters())
    halves = {p.dtype for p in parameters}.intersection(HALVES)
    device = next((p.device for p in parameters if not (p.is_cpu or p.is_meta)), torch.device("cpu"))
    return Destination(device, halves.pop() if len(halves) == 1 else None)


class HelpedPass:
    """A helper's pass: yields a `JobStep` for each of the ``jobs`` before the first None, except those that it gives
    back.

    The script's thread iterates over it once. A job's micro-batches are always the main worker's, apart from random
    numbers: it carries them, or they come from ``source`` and match its checksums. ``indices_of`` returns the indices
    of a step in that source, or a number beyond the end of the pass.
    """

    def __init__(
        self,
        source: DataSource,
        indices_of: Callable[[int], list[Any] | int],
        jobs: JobSource,
        destination: Destination,
    ) -> None:
        self._source = source
        self._indices_of = indices_of
        self._jobs = jobs
        self._destination = destination
        self._last: HelperJob | None = None  # that has carried its micro-batches

    def __iter__(self) -> Iterator[JobStep]:
        job = self._jobs.ask()
        while job is not None:
            if self._carrier_of(job) is None:
                job = yield from self._loaded(job)
            else:
                yield from self._carried(job)
                job = self._jobs.ask()

    def _carrier_of(self, job: HelperJob) -> HelperJob | None:
        """The job that has the micro-batches for this one. A rehearsal may have any."""
        if job.packed:
            return job
        return None if job.number else self._last

    def _carried(self, job: HelperJob) -> Iterator[JobStep]:
        carrier = self._carrier_of(job)
        assert carrier is not None
        destination = self._destination
        if carrier.is_from_cpu and destination.device.type != "cpu":
            destination = destination._replace(moves_all=self._loads_to_device)
        try:
            micro_batches = unpack(carrier.packed, destination)
        except CannotTravel as error:
            self._jobs.decline(job, InputProblem(unreadable=str(error)))
        except torch.OutOfMemoryError:
            self._jobs.decline(job, None)
        else:
            if max(job.indices) < len(micro_batches):
                self._last = carrier
                yield job, micro_batches

    @cached_property
    def _loads_to_device(self) -> bool:
        """Whether this worker's loader makes its tensors on a device. A main worker without one cannot show that."""
        indices = self._indices_of(0)
        if isinstance(indices, int):
            return False
        own = self._source.reload(indices, 0) or next(self._source.load([indices]))
        return any(isinstance(leaf, Tensor) and not leaf.is_cpu for leaf in leaves_of(own))

    def _loaded(self, first: HelperJob) -> Generator[JobStep, None, HelperJob | None]:
        """Run the loader from the step of the ``first`` job on, for as long as it suits the jobs. Returns the next job."""
        jobs = self._jobs
        drawn: deque[tuple[int, list[Any]]] = deque()  # the loader's steps with their indices, until it yields them
        following = first.lease.minibatch  # the one that it draws next

        def guesses() -> Iterator[list[Any]]:
            nonlocal following
            while not isinstance(indices := self._indices_of(following), int):
                drawn.append((following, indices))
                following += 1
                yield indices + self._joined(indices, first.parts)

        job: HelperJob | None = first
        computing, began = 0.0, jobs.now()
        for micro_batches in self._source.load(guesses()):
            loaded, indices = drawn.popleft()
            loading = jobs.now() - began
            was_awaited = job is not None
            job = job or jobs.ask()
            is_slow = loading > max(SLOW, computing)
            while is_slow and job is not None and job.checksums and job.lease.minibatch + 1 == loaded:
                jobs.decline(job, None)
                job = jobs.ask()
            if job is None or self._carrier_of(job) is not None or (job.number and job.parts != first.parts):
                return job
            step = job.lease.minibatch
            is_drawn = any(step == each for each, _ in drawn)
            if loaded == step:
                began = jobs.now()
                yield from self._checked(job, indices, micro_batches, first.parts)
                job, computing = None, jobs.now() - began
                if was_awaited and loading > max(SLOW, computing):  # the main worker has a start on the next step
                    following = max(following, step + 2)
            elif not is_drawn and is_slow and job.number and step > loaded:
                jobs.decline(job, None)
                job, following = None, step + 1
            elif not is_drawn:
                following = step
            began = jobs.now()
        return jobs.ask() if job is None or job is first else job  # that came after the loader had drawn the last step

    def _joined(self, indices: list[Any], parts: int) -> list[Any]:
        """The indices of the main worker's micro-batches, if this worker's are ``parts`` of those. Padding depends on all
        examples of a micro-batch, so only the whole ones can be compared."""
        if parts == 1 or not self._source.joins_minibatches:
            return []
        return [list(chain(*indices[k : k + parts])) for k in range(0, len(indices), parts)]

    def _checked(self, job: HelperJob, indices: list[Any], loaded: list[Any], parts: int) -> Iterator[JobStep]:
        """The step of a ``job``, if what the loader has ``loaded`` for its ``indices`` is what the main worker has."""
        joined = self._joined(indices, parts)
        own, whole = (loaded[: -len(joined)], loaded[-len(joined) :]) if joined else (loaded, loaded)
        if not _fits(job, len(own), indices):
            return
        if job.is_seeded:
            own = self._source.reload(indices, job.seed) or own
            whole = (self._source.reload(joined, job.seed) or whole) if joined else own
        fields = differing_fields(job.checksums, checksums_of(whole)) if job.number else []
        if fields:
            may_be_random = not (job.is_seeded or job.has_other_data)
            seeded = self._source.reload(joined or indices, job.seed) if may_be_random else None
            self._jobs.decline(job, InputProblem(fields, checksums_of(seeded or [])))
        else:
            yield job, own


def _fits(job: HelperJob, count: int, indices: list[Any]) -> bool:
    """Whether a step of ``count`` micro-batches with these ``indices`` has those of a ``job``. Parts are equal, unlike
    those of a last step."""
    if job.parts == 1:
        return max(job.indices) < count
    is_even = len({len(each) for each in indices if isinstance(each, list)}) <= 1
    return is_even and count == job.parts * job.micro_batches > job.parts * max(job.indices)
