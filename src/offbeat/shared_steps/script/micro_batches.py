"""What a script sees of a shared step, and how it drives the loop of its worker's role.

The script gets `MicroBatches`. Behind that is a `StepPart`, which advances a generator. Each role has such a generator,
called its *loop*, which goes through a step from top to bottom and stops wherever the script has to act:

1. It yields a `StepPart`, and the script gets the step.
2. It yields a `MicroPass` for each micro-batch that the script is to compute.
3. It yields None when the gradient is complete, and goes on after each step of the script's optimizer.

A script may leave a step anywhere. The generator is then closed where it stands.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ...core.tree import copy_of
from ...kernels.devices import is_out_of_memory
from ...runtime.protocol.accounts.jobs import Cut
from .cuts import Examples

BROKEN_OFF = "an exception has ended this shared step, so its gradient is incomplete: go on with the next step"
OF_PART = "\0{} "
"""The prefix that marks a record as made by the part with some index."""


def nothing() -> None:
    """Do nothing. This is the default for callbacks."""
    return


class MicroPass(NamedTuple):
    """A loop's request that the script run a forward and a backward pass over a micro-batch."""

    micro_batch: int
    """The index of the micro-batch in the step."""
    has_queued: bool
    """Whether another pass is sure to follow. One may follow even if this is False: see `Ends`."""
    counts: bool = True
    """False if the pass is only for an audit or a measurement, and its gradient is dropped."""
    begin: Callable[[], None] = nothing
    """Is called right before the script's code for the pass."""
    end: Callable[[], None] = nothing
    """Is called after that code, perhaps twice."""
    give_up: Callable[[Exception], bool] | None = None
    """Implements `StepPart.give_up` at a helper."""
    cut: Cut | None = None
    """Is set if the pass has a part, or the whole with which parts are compared. Its records are then kept apart."""
    part: int = 0
    """The index under which such records are kept."""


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
    """One worker's share of a step. It lets the script advance the loop of its role from one micro-batch to the next.

    Variables of this class are called ``part``. In prose, a *part* is something else: some examples of a cut
    micro-batch, which a `Cut` describes.

    The script calls `next` until that returns None. Each call says that the previous micro-batch has had its backward
    pass. Only the script's thread uses this object.

    Args:
        micro_batches: All micro-batches of the step.
        is_shared: Whether other workers may compute some of them.
        takes_step: Whether this worker's optimizer is to step. A helper's is not.
        abandon: Releases what the loop holds. It may be called at any time.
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
        """The numbers that this worker's script has passed to `MicroBatches.record`, by name."""
        self.received: defaultdict[str, list[float]] = defaultdict(list)
        """The same from the helpers whose gradients were added."""
        self.whole: dict[int, dict[str, list[float]]] = {}
        """What each cut micro-batch would have recorded if it had not been cut, by its index. This is in `received`
        too."""
        self.is_cut = False
        """Whether any micro-batch of the step is cut into parts."""
        self.has_ended = False
        """Whether the gradient is complete."""
        self.is_past = False
        """Whether the script has asked for the next step."""
        self.taken = 0
        """The number of passes that `next` has begun."""
        self.audited = 0
        """How many of those passes have not counted. They come first."""
        self.missing = 0.0
        """How far the passes that count fall short of whole micro-batches because they were parts, in micro-batches."""
        self._present: MicroPass | None = None
        self._upcoming: MicroPass | None = None  # see `peek`

    @staticmethod
    def first_of(loop: StepLoop) -> StepPart | None:
        """Run a ``loop`` up to the point at which the script gets its step, and return that. None if the loop ends
        without one."""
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
        """Whether the present pass is only for an audit or a measurement, so that it does not count."""
        return self._present is not None and not self._present.counts

    @property
    def is_part(self) -> bool:
        """Whether the present pass has a part of a micro-batch, or the whole with which parts are compared. What it
        records then reaches `received` at the step's end, and so must not be counted in any other way."""
        return self._present is not None and self._present.cut is not None

    def record(self, name: str, number: Tensor | float) -> None:
        """Record a ``number`` for `MicroBatches.record`. Those of a part are kept apart, until all parts can be
        combined."""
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
        """Add the combined ``records`` of the parts of the ``micro_batch`` with this index."""
        self.whole[micro_batch] = records
        for name, numbers in records.items():
            self.received[name] += numbers

    def peek(self) -> int | None:
        """Return the index of the next micro-batch without beginning it, or None at the end. The previous one must have
        had its backward pass.

        Raises:
            RuntimeError: If an earlier exception has ended the loop, so that the gradient is incomplete.
        """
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
        """Begin the next micro-batch, and return its index as `peek` does."""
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
        """Return what the script gets of the present ``micro_batch``: a part, a copy or the object itself. The script
        may change its input, so only the pass that counts gets the loader's own object."""
        cut = None if self._present is None else self._present.cut
        if cut is not None and cut.rows:
            micro_batch = Examples(micro_batch).part(cut)
        return copy_of(micro_batch) if self.is_audit else micro_batch

    def end_micro_batch(self) -> None:
        """Say that the script's code for the present micro-batch has ended. Call this if other code runs before
        `next`."""
        if self._present is not None:
            self._present.end()

    def give_up(self, error: Exception) -> bool:
        """Try to survive an ``error`` in a micro-batch by leaving the job to the main worker.

        Returns:
            True if the caller may go on. That is so only at a helper which has run out of memory, or whose present or
            last pass had a part. Otherwise the caller must raise the error.
        """
        present = self._present
        return present is not None and present.give_up is not None and present.give_up(error)

    def after_step(self) -> None:
        """Let the loop go on after the script has called ``step``. The part must have ended: see `has_ended`."""
        next(self._loop, None)

    def close(self) -> None:
        """End the step, however far the script has come. The loop of a step that is not shared stays usable, since a
        script may read ahead."""
        self.is_past = True
        if self.is_shared:
            self._loop.close()


StepLoop = Generator[StepPart | MicroPass | None]


def in_order(indices: Sequence[int]) -> StepLoop:
    """Yield plain requests for the micro-batches with these ``indices``, and then the None that ends a step."""
    for place, index in enumerate(indices, 1):
        yield MicroPass(index, has_queued=place < len(indices))
    yield None


def whole_step(micro_batches: list[Any]) -> StepLoop:
    """The loop of a worker that computes all ``micro_batches`` of a step by itself."""
    yield StepPart(micro_batches)
    yield from in_order(range(len(micro_batches)))


class MicroBatches[T]:
    """The micro-batches of one step, which `Replica.shard` yields after `Replica.share_steps`.

    Loop over it once, and call ``backward()`` for each item. The loop gets only this worker's micro-batches. After it,
    the main worker has the gradient of all, and can clip it. ``len`` counts all micro-batches of the step. If they
    are too few for the workers, an item may be a part of one, whose gradient and records count by its share.

    Args:
        all: All micro-batches of the step, for example to count its tokens before the loop.
        part: Decides which of them this worker computes. The replica passes it.

    Examples:
        >>> model = torch.nn.Linear(1, 1)
        >>> with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1)) as replica:
        ...     replica.share_steps()
        ...     for micro_batches in replica.shard(torch.ones(6, 2, 1), accumulate=4):
        ...         for x in micro_batches:
        ...             model(x).sum().backward()
        ...             micro_batches.record(examples=len(x))
        ...         replica.step()
        ...         print(len(micro_batches), micro_batches.total("examples"))
        4 8.0
        2 4.0
    """

    def __init__(self, all: list[T], part: StepPart) -> None:
        self.all = all
        self.part = part

    def __len__(self) -> int:
        return len(self.all)

    def __iter__(self) -> Iterator[T]:
        if self.part.taken:
            raise RuntimeError(
                "the script loops over the micro-batches of a shared step twice, and each loop would be taken for their "
                "gradients: to read them without backward(), as to count tokens, use their list, micro_batches.all"
            )
        if self.part.is_past and self.part.is_shared:
            raise RuntimeError(
                "the script reads ahead of its shared steps: loop over replica.shard directly, and leave prefetching to "
                "its DataLoader"
            )
        while (index := self.part.next()) is not None:
            yield self.part.input_of(self.all[index])

    def record(self, **numbers: Tensor | float) -> None:
        """Inside the loop, record numbers about the present micro-batch, such as its loss. They travel with its
        gradient.

        Raises ``ValueError`` for a tensor of several numbers.
        """
        for name, number in numbers.items():
            if isinstance(number, Tensor) and number.numel() != 1:
                raise ValueError(
                    f"record: {name} has the shape {tuple(number.shape)}: pass one number, such as its sum"
                )
            self.part.record(name, number.detach() if isinstance(number, Tensor) else float(number))

    def total(self, name: str) -> float:
        """After the loop, the sum of what was recorded as ``name``. At the main worker it covers each micro-batch of
        the step once, and at a helper only its own. It is 0 if nothing was recorded."""
        return sum(map(float, self.part.records[name]), 0.0) + sum(self.part.received[name])


def leaves_of(item: Any) -> Iterator[Any]:
    """Yield the values inside the nested dictionaries and lists of a micro-batch, in a fixed order."""
    if isinstance(item, Mapping):
        item = [item[key] for key in sorted(item, key=str)]
    if isinstance(item, Sequence) and not isinstance(item, str | bytes):
        for each in item:
            yield from leaves_of(each)
    else:
        yield item


def sizes_of(micro_batches: Sequence[Any]) -> list[float]:
    """Return the size of each micro-batch as the `Dealer` needs it, which is at least 1."""
    return [max(1, size_of(each)) for each in micro_batches]


def size_of(item: Any) -> int:
    """The elements of all tensors in a micro-batch. For padded texts, that is in proportion to their tokens."""
    return sum(leaf.numel() for leaf in leaves_of(item) if isinstance(leaf, Tensor))
