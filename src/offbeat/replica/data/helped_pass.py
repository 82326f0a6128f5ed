"""The micro-batches that a helper computes in shared steps. It leases none: they come with the main worker's jobs.

Most jobs carry their micro-batches. For the others the helper runs its own loader, and checks what that makes against
the job's fingerprints, as `shared_steps.script.inputs` describes.

The main worker takes the steps in their order. So a helper with its own loader loads the next step before it has a job
for it, and a loader with processes reads ahead as it does alone. A step for which no job comes is passed over. If
loading takes longer than a job, a helper that began to load only for its job would stay behind for ever. So it gives
such a job back, and loads the step after it.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...runtime.protocol.accounts.jobs import HelperJob, InputProblem
from ...runtime.worker.fingerprints import differing_fields, step_fingerprints
from ...runtime.worker.lease_book import Share
from ...shared_steps.script.interface import JobDeclined
from ...shared_steps.script.micro_batches import leaves_of
from ...shared_steps.script.packing import DTYPES, CannotTravel, Destination, UnknownClass, half_of, unpack
from .indexed_pass import IndexedPass

SLOW = 0.25
"""Seconds from which loading a step may count as slow."""


class HelpedPass:
    """Provides the micro-batches for a helper's jobs in one pass. It implements `JobData`.

    They are always the main worker's, apart from random numbers: either a job carries them, or they come from this
    worker's loader and match the job's fingerprints.

    Args:
        indexed: The order and the length of the pass.
        share: Counts what this worker has had of the pass.
        model: Carried micro-batches go to its device.
        needs_step: Whether the loop is the script's own, which may fail after a pass without any step.
    """

    def __init__(self, indexed: IndexedPass, share: Share, model: nn.Module, needs_step: bool) -> None:
        self.opening = indexed.opening
        self.share = share
        self.has_ended = False
        """Whether no further job follows."""
        self._indexed = indexed
        self._passes = indexed.passes
        self._device = next((p.device for p in model.parameters() if not (p.is_cpu or p.is_meta)), torch.device("cpu"))
        self._half = half_of(model)
        self._needs_step = needs_step
        self._loader: OwnLoader | None = None  # while jobs come without micro-batches
        self._last: HelperJob | None = None  # the last job whose step the script has had
        self._carrier: HelperJob | None = None  # the last job that has carried its micro-batches
        self._joins = 0  # how often the worker had joined the run at the last job
        indexed.read_by(self.has_more, follows_main=True)

    def has_more(self) -> bool:
        """Whether the pass has a step after that of the last job."""
        return self._last is None or self._last.lease.minibatch + 1 not in (self.opening.length, self.opening.limit)

    def take_need_for_step(self) -> bool:
        """Whether the script still needs a step, since it has had none in this pass. Only the first call says yes."""
        is_needed = self._needs_step and not self._indexed.is_served
        self._needs_step = False
        return is_needed and self.opening.limit != 0 and not self._passes.host.stopped()

    def close(self) -> None:
        """End the pass for this helper, and release its loader."""
        self.has_ended = True
        self._loader = None  # so that its processes end

    def prepare(self) -> None:
        """Use the time before the next job: load its step in advance, and tell the host what it may not know."""
        if self._loader is not None:
            self._loader.load_ahead()
        if not self._passes.worker.left:
            self._passes.remind_host()
            self._passes.comparison.tell_of_other_data()

    def micro_batches_of(self, job: HelperJob) -> list[Any]:
        """All micro-batches of the step that ``job`` belongs to. This also counts the step.

        Raises:
            JobDeclined: This helper cannot get the main worker's micro-batches, or not in time.
        """
        if self._indexed.agree_again():  # the loader has the old order
            self._loader = None
        is_rehearsal = not job.number
        if job.packed:
            micro_batches = self._carried(job, job)
        elif is_rehearsal and self._carrier is not None:  # any micro-batches will do
            micro_batches = self._carried(job, self._carrier)
        else:
            micro_batches = self._loaded(job)
        self._count(job)
        return micro_batches

    def _count(self, job: HelperJob) -> None:
        """Move this worker's position to the step of ``job``."""
        indexed, joins = self._indexed, self._passes.worker.joins
        has_gone_back = self._last is not None and joins != self._joins and job.position <= self._last.position
        if has_gone_back:  # the script's sums have the steps that the run repeats
            self.share.void += 1
        self._last = job
        self._joins = joins
        indexed.is_served = True
        indexed.done = max(indexed.done, job.lease.minibatch + 1)
        self._passes.count(job.lease, job.position)

    def _carried(self, job: HelperJob, carrier: HelperJob) -> list[Any]:
        """The micro-batches for ``job`` that the ``carrier`` has brought, which is ``job`` except in a rehearsal."""
        self._loader = None
        try:
            micro_batches = self._unpacked(carrier)
        except CannotTravel as error:
            raise JobDeclined(InputProblem(unreadable=str(error))) from None
        except torch.OutOfMemoryError:
            raise JobDeclined from None
        if job.last_micro_batch >= len(micro_batches):
            raise JobDeclined
        self._carrier = carrier
        return micro_batches

    def _unpacked(self, job: HelperJob) -> list[Any]:
        """Decode the micro-batches that ``job`` carries, on this worker's device and in its half precision.

        Only classes that this worker's own loader makes are rebuilt, so it loads a step if one is still unknown.
        """
        destination, classes = Destination(self._device), self._passes.own_classes
        sender_half = None if job.half is None else DTYPES[job.half]
        if sender_half is not None and self._half is not None and sender_half is not self._half:
            destination = destination._replace(halves=(sender_half, self._half))
        if (
            job.is_from_cpu and self._device.type != "cpu"
        ):  # such a main worker cannot show where a loader puts its tensors
            on_device = (not leaf.is_cpu for leaf in leaves_of(self._own_step) if isinstance(leaf, Tensor))
            destination = destination._replace(moves_all=any(on_device))
        with suppress(UnknownClass):
            return unpack(job.packed, classes, destination)
        classes.learn(self._own_step)
        with suppress(UnknownClass):
            return unpack(job.packed, classes, destination)
        # Only some steps may have a class or an attribute. With the same data, this one then has it here too.
        classes.has_lacked = True
        if self.opening.length is not None and not isinstance(
            indices := self._indexed.indices_of(job.lease.minibatch), int
        ):
            classes.learn(self._indexed.source.reload(indices, job.seed) or ())
        return unpack(job.packed, classes, destination)

    @cached_property
    def _own_step(self) -> list[Any]:
        """The first step of this worker's own data, which shows what its loader makes."""
        source, indices = self._indexed.source, self._indexed.indices_of(0)
        if isinstance(indices, int):
            return []
        return source.reload(indices, 0) or next(source.load([indices]))

    def _loaded(self, job: HelperJob) -> list[Any]:
        """The micro-batches for ``job`` from this worker's own loader, which is restarted if it cannot reach them."""
        loader = self._loader
        suits = loader is not None and (not job.number or job.parts == loader.parts)
        step = loader.take(job) if loader is not None and suits else None
        if loader is None or step is None:  # it may also have drawn the last step of the pass before this job came
            self._loader = loader = None  # its processes end before new ones begin
            self._loader = loader = OwnLoader(self._indexed, job)
            step = loader.take(job)
        if step is None:
            raise JobDeclined
        if self._passes.own_classes.has_lacked:
            self._passes.own_classes.learn(step.loaded)
        return self._checked(job, step)

    def _checked(self, job: HelperJob, step: DrawnStep) -> list[Any]:
        """Return the micro-batches of ``step`` if they match the fingerprints of ``job``. Else raise `JobDeclined`."""
        reload, joined = self._indexed.source.reload, step.joined
        own = step.loaded[: len(step.loaded) - len(joined)]
        whole = step.loaded[len(own) :] or own
        if not _fits(job, len(own), step.indices):
            raise JobDeclined
        if job.is_seeded:
            own = reload(step.indices, job.seed) or own
            whole = (reload(joined, job.seed) or whole) if joined else own
        fields = differing_fields(job.fingerprints, step_fingerprints(whole)) if job.number else []
        if fields:
            may_be_random = not (job.is_seeded or job.has_other_data)
            seeded = reload(joined or step.indices, job.seed) if may_be_random else None
            raise JobDeclined(InputProblem(fields, step_fingerprints(seeded or [])))
        return own


class DrawnStep(NamedTuple):
    """A step whose indices a helper's loader has drawn, with its micro-batches once they are loaded."""

    number: int  # in the pass
    indices: list[Any]
    joined: list[Any]  # those of the main worker's micro-batches, if the helper's are parts of these
    loaded: list[Any]  # the micro-batches of both, once they are there


class OwnLoader:
    """Runs a helper's own loader one step ahead of its jobs, beginning with the step of the job ``first``."""

    def __init__(self, indexed: IndexedPass, first: HelperJob) -> None:
        self.parts = first.parts
        self._now = indexed.passes.worker.now
        self._guesses = StepGuesses(indexed, first)
        self._steps = indexed.source.load(self._guesses)
        self._ready: DrawnStep | None = None
        self._loading = 0.0  # the seconds that loading the last step has taken
        self._computing = 0.0  # the seconds that the last job has taken
        self._taken: tuple[int, float, bool] | None = None  # a job's step, its start, and whether it waited

    @property
    def _is_slow(self) -> bool:
        """Whether loading a step takes longer than computing a job, and long enough to matter."""
        return self._loading > max(SLOW, self._computing)

    def load_ahead(self) -> None:
        """Load the next step, before its job has come."""
        if self._taken is not None:
            number, began, has_waited = self._taken
            self._taken = None
            self._computing = self._now() - began
            if has_waited and self._is_slow:  # the main worker has a start on the next step
                self._guesses.following = max(self._guesses.following, number + 2)
        if self._ready is None:
            self._load()

    def _load(self) -> None:
        """Take the next step from the loader, and measure how long that takes."""
        began = self._now()
        loaded = next(self._steps, None)
        self._ready = None if loaded is None else self._guesses.drawn.popleft()._replace(loaded=loaded)
        self._loading = self._now() - began

    def take(self, job: HelperJob) -> DrawnStep | None:
        """Load up to the step of ``job``, and return it; None if the loader has ended before it.

        Raises:
            JobDeclined: The step would be loaded too late.
        """
        number, has_waited = job.lease.minibatch, self._ready is None
        if has_waited:
            self._load()
        while (step := self._ready) is not None:
            if self._is_slow and job.fingerprints and step.number == number + 1:  # it is ready for the next job
                raise JobDeclined
            self._ready = None
            if step.number == number:
                self._taken = number, self._now(), has_waited
                return step
            if all(drawn.number != number for drawn in self._guesses.drawn):
                is_late = self._is_slow and bool(job.number) and number > step.number
                self._guesses.following = number + 1 if is_late else number
                if is_late:
                    raise JobDeclined
            self._load()
            has_waited = True
        return None


class StepGuesses:
    """The sampler of an `OwnLoader`: yields the indices of the steps for which the helper expects jobs."""

    def __init__(self, indexed: IndexedPass, first: HelperJob) -> None:
        self.following = first.lease.minibatch
        """The step that the loader draws next."""
        self.drawn: deque[DrawnStep] = deque()
        """The steps that it has drawn, until it yields them."""
        self._indexed = indexed
        self._parts = first.parts

    def __iter__(self) -> Iterator[list[Any]]:
        while not isinstance(indices := self._indexed.indices_of(self.following), int):
            joined = self._joined(indices)
            self.drawn.append(DrawnStep(self.following, indices, joined, []))
            self.following += 1
            yield indices + joined

    def _joined(self, indices: list[Any]) -> list[Any]:
        """The indices of the main worker's micro-batches, if this helper's are parts of those; else nothing.

        Padding depends on all examples of a micro-batch, so only the main worker's whole ones can be compared.
        """
        if self._parts == 1 or not self._indexed.source.joins_minibatches:
            return []
        return [list(chain(*indices[k : k + self._parts])) for k in range(0, len(indices), self._parts)]


def _fits(job: HelperJob, count: int, indices: list[Any]) -> bool:
    """Whether a step of ``count`` micro-batches with these ``indices`` has all that ``job`` asks for.

    Parts of micro-batches must have equal sizes, which those of the last step of a pass may not.
    """
    if job.parts == 1:
        return job.last_micro_batch < count
    is_even = len({len(each) for each in indices if isinstance(each, list)}) <= 1
    return is_even and count == job.parts * job.micro_batches > job.parts * max(job.indices)
