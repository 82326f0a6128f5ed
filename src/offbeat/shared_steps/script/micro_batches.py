"""What a script sees of a shared step, and how it drives the loop of its worker's role.

The script gets `MicroBatches`. Behind that is a `StepPart`, which advances a generator. Each role has such a generator,
called its *loop*, which goes through a step from top to bottom and stops wherever the script has to act:

1. It yields a `StepPart`, and the script gets the step.
2. It yields a `MicroPass` for each micro-batch that the script is to compute.
3. It yields None when the gradient is complete, and goes on after each step of the script's optimizer.

A script may leave a step anywhere. The generator is then closed where it stands.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from .part import StepPart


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
