"""`StepPart`: lets a script drive the loop of its worker's role through one step.

Each role has a generator that goes through a step from top to bottom, and stops wherever the script has to act:

1. It yields a `StepPart`, and the script gets the step.
2. It yields a `MicroPass` for each micro-batch that the script is to compute.
3. It yields None when the gradient is complete, and goes on after each step of the script's optimizer.

A script may leave a step anywhere. The generator is then closed where it stands.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ...core.copies import copy_of
from ...core.memory import is_out_of_memory
from ...runtime.protocol.accounts.jobs import Cut
from .slicing import Examples

BROKEN_OFF = "an exception has ended this shared step, so its gradient is incomplete: go on with the next step"
OF_PART = "\0{} "
"""The beginning of the name of a record that the part with some index has made."""


def nothing() -> None:
    return


class MicroPass(NamedTuple):
    """The request for a forward and a backward pass over a micro-batch."""

    micro_batch: int  # its index in the step
    has_queued: bool  # whether another one is sure to follow. One may follow anyway: see `Ends`.
    counts: bool = True  # otherwise it is only for an audit or a measurement, and its gradient is dropped
    begin: Callable[[], None] = nothing  # is called right before the script's code for it
    end: Callable[[], None] = nothing  # and after that code, perhaps twice
    give_up: Callable[[Exception], bool] | None = None  # see `StepPart.give_up`
    cut: Cut | None = None  # if its records are kept apart: it is a part, or the whole that parts are compared with
    part: int = 0  # the index under which they are kept


class PartHistory:
    """Remembers whether a worker's present pass and its last complete pass were over parts of cut micro-batches.

    That explains some errors. State which a script carries from one micro-batch to the next, such as a hidden state,
    has the wrong shape after a part, so the next whole micro-batch fails. Such a script cannot share its steps. The
    main worker and each helper keep a history, and both judge an error by `shows_carried_state`.
    """

    def __init__(self) -> None:
        self.is_on_part = False
        """Whether the latest pass that has begun is over a part."""
        self.follows_part = False
        """Whether the latest pass that has ended was over a part."""

    def begin_pass(self, cut: Cut | None) -> None:
        """Record that the script begins a pass over this ``cut``, or with None over a whole micro-batch."""
        self.is_on_part = cut is not None and bool(cut.rows)

    def end_pass(self) -> None:
        """Record that the script has completed that pass."""
        self.follows_part = self.is_on_part

    @property
    def is_whole_after_part(self) -> bool:
        """Whether the script is computing a whole micro-batch, and has computed a part just before."""
        return self.follows_part and not self.is_on_part

    def shows_carried_state(self, error: BaseException) -> bool:
        """Whether an ``error`` in the present pass is taken for proof that the micro-batches depend on each other.

        That ends all help for the rest of the run, so only the error that torch raises for a wrong shape counts: a
        ``RuntimeError`` that is no lack of memory.
        """
        return self.is_whole_after_part and isinstance(error, RuntimeError) and not is_out_of_memory(error)


class StepPart:
    """A worker's part of a step with these ``micro_batches``, all of them in the script's thread.

    The script calls `next` until that returns None, and each call means that the previous micro-batch has had its
    backward pass. ``is_shared``: other workers may compute some of them. ``takes_step``: this worker's optimizer is to
    step. ``abandon`` releases what the loop holds, and may be called at any time.
    """

    _loop: StepLoop

    def __init__(
        self,
        micro_batches: list[Any],
        is_shared: bool = False,
        takes_step: bool = True,
        abandon: Callable[[], None] = nothing,
    ) -> None:
        self.micro_batches = micro_batches
        self.is_shared = is_shared
        self.takes_step = takes_step
        self.abandon = abandon
        self.records: defaultdict[str, list[Tensor | float]] = defaultdict(list)
        """See `MicroBatches.record`."""
        self.received: defaultdict[str, list[float]] = defaultdict(list)
        """The records of the helpers whose gradients it has added."""
        self.whole: dict[int, dict[str, list[float]]] = {}
        """By the index of each cut micro-batch: what it would have recorded whole. That is in `received` too."""
        self.is_cut = False
        """Whether any micro-batch of the step is."""
        self.has_ended = False
        """Whether the gradient is complete."""
        self.is_past = False
        """Whether the script has asked for the next step."""
        self.taken = 0
        """The micro-batches that `next` has returned."""
        self.audited = 0
        """How many of those have not counted. They come first."""
        self.missing = 0.0
        """The micro-batches by which the others have fallen short of whole ones, since they were parts."""
        self._present: MicroPass | None = None
        self._upcoming: MicroPass | None = None  # see `peek`

    @staticmethod
    def first_of(loop: StepLoop) -> StepPart | None:
        """Run a ``loop`` until the script is to get its step. None: the loop has ended without one."""
        part = next(loop, None)
        assert not isinstance(part, MicroPass)
        if part is not None:
            part._loop = loop
        return part

    @property
    def has_queued(self) -> bool:
        """Whether another micro-batch is sure to follow the present one."""
        return self._present is not None and self._present.has_queued

    @property
    def is_audit(self) -> bool:
        """Whether the present micro-batch does not count, since it is computed again."""
        return self._present is not None and not self._present.counts

    @property
    def is_part(self) -> bool:
        """Whether the script has a part of a micro-batch, or the whole in its place. What it records then reaches
        `received` at the step's end, and so must not be counted in any other way."""
        return self._present is not None and self._present.cut is not None

    def record(self, name: str, number: Tensor | float) -> None:
        """See `MicroBatches.record`."""
        present = self._present
        self.records[name if present is None or present.cut is None else OF_PART.format(present.part) + name].append(
            number
        )

    def take_records_of(self, part: int) -> dict[str, list[float]]:
        """Remove the records of the ``part`` with this index, whichever worker has computed it, and return them."""
        prefix, found = OF_PART.format(part), {}
        for records in self.records, self.received:
            for name in [name for name in records if name.startswith(prefix)]:
                found[name.removeprefix(prefix)] = list(map(float, records.pop(name)))
        return found

    def add_whole(self, micro_batch: int, records: dict[str, list[float]]) -> None:
        """Add the ``records`` of a ``micro_batch`` that was cut."""
        self.whole[micro_batch] = records
        for name, numbers in records.items():
            self.received[name] += numbers

    def peek(self) -> int | None:
        """The index of the next micro-batch, once the last one has had its backward pass. None at the end."""
        is_closed = self.is_past and self.is_shared
        if self._upcoming is None and not (self.has_ended or is_closed):
            request = next(self._loop, self)
            if isinstance(request, StepPart):
                raise RuntimeError(BROKEN_OFF)
            self._upcoming = request
            self.has_ended = request is None
            if self.has_ended and self.is_part:  # a record after the loop is about the whole step
                self._present = None
        return None if self._upcoming is None else self._upcoming.micro_batch

    def next(self) -> int | None:
        """`peek`, and begin that micro-batch."""
        index = self.peek()
        if self._upcoming is not None:
            self._present = self._upcoming
            self._upcoming = None
            self._present.begin()
            self.taken += 1
            self.audited += 0 if self._present.counts else 1
            if self._present.counts and self._present.cut is not None:
                self.missing += 1 - self._present.cut.fraction
        return index

    def input_of[T](self, micro_batch: T) -> T:
        """What the script gets of the present ``micro_batch``. It may change that, so only the pass that counts gets the
        loader's own object."""
        cut = None if self._present is None else self._present.cut
        if cut is not None and cut.rows:
            micro_batch = Examples(micro_batch).part(cut)
        return copy_of(micro_batch) if self.is_audit else micro_batch

    def end_micro_batch(self) -> None:
        """Say that the present micro-batch's own code has ended, if other code runs before `next`."""
        if self._present is not None:
            self._present.end()

    def give_up(self, error: Exception) -> bool:
        """After an ``error`` in a micro-batch, leave the rest to the main worker. Returns False unless this is a helper, and
        it has run out of memory, or its present or its last pass has had a part."""
        present = self._present
        return present is not None and present.give_up is not None and present.give_up(error)

    def after_step(self) -> None:
        """Say that the script has called ``step``, after the part `has_ended`."""
        next(self._loop, None)

    def close(self) -> None:
        """End the part, however far the script has come. One that is not shared goes on, since a script may read ahead."""
        self.is_past = True
        if self.is_shared:
            self._loop.close()


StepLoop = Generator[StepPart | MicroPass | None]


def in_order(indices: Sequence[int]) -> StepLoop:
    """The requests for the micro-batches with these ``indices``, which nothing watches."""
    for place, index in enumerate(indices, 1):
        yield MicroPass(index, has_queued=place < len(indices))
    yield None


def whole_step(micro_batches: list[Any]) -> StepLoop:
    """The loop of a worker that computes a step by itself."""
    yield StepPart(micro_batches)
    yield from in_order(range(len(micro_batches)))
