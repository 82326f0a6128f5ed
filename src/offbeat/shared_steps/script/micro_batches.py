"""`MicroBatches`: one step of a script that shares its steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Generic, TypeVar

from torch import Tensor

T = TypeVar("T")


class StepPart:
    """Yields the indices of the micro-batches that a worker computes in a step of ``count``. In this class that is all
    of them.

    The script's thread calls `next` until that returns None, and each call means that the previous micro-batch has had
    its backward pass. The owner calls `close` however the step ends. Subclasses share the step: they override `_next`
    and `_begin`, and may wait in them.
    """

    is_shared = False
    """Whether other workers may compute some of them."""

    def __init__(self, count: int) -> None:
        self.records: defaultdict[str, list[Tensor | float]] = defaultdict(list)
        """See `MicroBatches.record`."""
        self.received: defaultdict[str, list[float]] = defaultdict(list)
        """The records of the helpers whose gradients it has added."""
        self.has_ended = False
        """Whether `next` has returned None."""
        self.is_past = False
        """Whether the script has asked for the next step."""
        self.taken = 0
        """The micro-batches that it has returned."""
        self.audited = 0
        """How many of those were only for an audit. They come first."""
        self._queue = list(range(count))
        self._upcoming: int | None = None  # see `peek`

    @property
    def has_queued(self) -> bool:
        """Whether another micro-batch is sure to follow. One may follow anyway, if a helper fails."""
        return bool(self._queue)

    @property
    def is_audit(self) -> bool:
        """Whether the present micro-batch is only for an audit, so that another worker computes it too."""
        return 0 < self.taken <= self.audited

    def peek(self) -> int | None:
        """The index of the next micro-batch, once the last one has had its backward pass. None at the end."""
        if self._upcoming is None and not self.has_ended:
            self._upcoming = self._next()
            self.has_ended = self._upcoming is None
        return self._upcoming

    def next(self) -> int | None:
        """`peek`, and begin that micro-batch."""
        index, self._upcoming = self.peek(), None
        if index is not None:
            self._begin(index)
            self.taken += 1
        return index

    def _next(self) -> int | None:
        return self._queue.pop(0) if self._queue else None

    def _begin(self, index: int) -> None:
        pass

    def end_micro_batch(self) -> None:
        """Say that the present micro-batch's own code has ended, if other code runs before `next`."""

    def give_up(self) -> bool:
        """After an error in a micro-batch, leave the rest to the main worker. Returns False unless this is a helper."""
        return False

    def close(self) -> None:
        """End the part, however far the script has come."""


class MicroBatches(Generic[T]):
    """The micro-batches of one step, which `Replica.shard` yields after `Replica.share_steps`.

    Loop over it once, and call ``backward()`` for each item. The loop gets only this worker's micro-batches. After it,
    the main worker has the gradient of all, and can clip it. ``len`` counts all micro-batches of the step.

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
            yield self.all[index]

    def record(self, **numbers: Tensor | float) -> None:
        """Inside the loop, record numbers about the present micro-batch, such as its loss. They travel with its gradient.

        Raises ``ValueError`` for a tensor of several numbers.
        """
        for name, number in numbers.items():
            if isinstance(number, Tensor) and number.numel() != 1:
                raise ValueError(
                    f"record: {name} has the shape {tuple(number.shape)}: pass one number, such as its sum"
                )
            self.part.records[name].append(number.detach() if isinstance(number, Tensor) else float(number))

    def total(self, name: str) -> float:
        """After the loop, the sum of what was recorded as ``name``. At the main worker it covers each micro-batch of the
        step once, and at a helper only its own. It is 0 if nothing was recorded."""
        return sum(map(float, self.part.records[name]), 0.0) + sum(self.part.received[name])


def leaves_of(item: Any) -> Iterator[Any]:
    """What the dictionaries and lists of a micro-batch hold, in a fixed order."""
    if isinstance(item, Mapping):
        item = [item[key] for key in sorted(item, key=str)]
    if isinstance(item, Sequence) and not isinstance(item, str | bytes):
        for each in item:
            yield from leaves_of(each)
    else:
        yield item


def sizes_of(micro_batches: Sequence[Any]) -> list[float]:
    """Those for a `Dealer`."""
    return [max(1, size_of(each)) for each in micro_batches]


def size_of(item: Any) -> int:
    """The elements of all tensors in a micro-batch. For padded texts, that is in proportion to their tokens."""
    return sum(leaf.numel() for leaf in leaves_of(item) if isinstance(leaf, Tensor))
