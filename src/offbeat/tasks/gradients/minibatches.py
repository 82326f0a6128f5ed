"""Makes the minibatch and the random numbers of each gradient a pure function of seed, worker and step.

The contexts here seed the generators of the process for one call, and restore them afterwards. `Minibatches` chooses
and augments the examples.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Generator, Tensor
from torch.utils.data import default_collate

from ...core.seeds import derive
from .draws import AUGMENT, ORDER, BatchedDraws, PythonSeeded
from .recorded_graph import Pair

NOTHING = torch.empty(0, dtype=torch.int32)


class TensorExamples:
    """Examples held as two tensors."""

    def __init__(self, inputs: Tensor, targets: Tensor) -> None:
        self.inputs, self.targets = inputs, targets

    def __len__(self) -> int:
        return len(self.inputs)

    def take(self, index: Tensor) -> Pair:
        """The examples with the numbers ``index``, stacked."""
        return self.inputs.index_select(0, index), self.targets.index_select(0, index)


class DatasetExamples:
    """Examples read from a data set when they are needed."""

    def __init__(self, dataset: Any, cast: Callable[[Any], Tensor]) -> None:
        self.dataset, self.cast = dataset, cast

    def __len__(self) -> int:
        return len(self.dataset)

    def take(self, index: Tensor) -> Pair:
        """The examples with the numbers ``index``, stacked."""
        inputs, targets = default_collate([self.dataset[i] for i in index.tolist()])
        return self.cast(inputs), self.cast(targets)


Examples = TensorExamples | DatasetExamples


class Minibatches:
    """The minibatches of all workers. In each pass, each worker has its own permutation of the training set."""

    def __init__(
        self,
        examples: Examples,
        batch: int,
        augment: Callable[[Tensor, Generator], Tensor] | None,
        device: torch.device,
    ) -> None:
        self.examples, self.device = examples, device
        self.batch, self.augment = batch, augment
        self.count = len(examples) // batch
        """Minibatches in a pass."""
        self.constant = isinstance(examples, TensorExamples) and augment is None
        """Whether taking a minibatch draws no random numbers."""
        self.generator = Generator(device)
        self.orders: dict[tuple[int, int], tuple[int, Tensor]] = {}  # by seed and worker: the pass, its order

    def take(self, seed: int, worker: int, step: int) -> Pair:
        """The inputs and targets, ``Tensor[batch, ...]`` both, of this worker's ``step``-th minibatch."""
        chosen = self.chosen(seed, worker, step)
        if self.constant:
            return self.examples.take(chosen)
        number = derive(AUGMENT, seed, worker, step)
        with PythonSeeded(number):
            inputs, targets = self.examples.take(chosen)
            if self.augment is not None:
                self.generator.manual_seed(number)
                inputs = self.augment(inputs, self.generator)
            return inputs, targets

    def stacked(self, keys: Sequence[tuple[int, int, int]], draws: BatchedDraws | None) -> Pair:
        """The minibatches of several ``(seed, worker, step)``, ``Tensor[n, batch, ...]`` both."""
        if self.constant:
            inputs, targets = self.examples.take(torch.cat([self.chosen(*key) for key in keys]))
            size = len(keys), self.batch
            return inputs.view(*size, *inputs.shape[1:]), targets.view(*size, *targets.shape[1:])
        pairs = []
        for k, key in enumerate(keys):
            with draws.row(k) if draws else nullcontext():
                pairs.append(self.take(*key))
        return torch.stack([inputs for inputs, _ in pairs]), torch.stack([targets for _, targets in pairs])

    def chosen(self, seed: int, worker: int, step: int) -> Tensor:
        """The numbers of the examples in a minibatch."""
        turn, place = divmod(step, self.count)
        held, order = self.orders.get((seed, worker), (-1, NOTHING))
        if held != turn:
            order = self.order(ORDER, seed, worker, turn)
            self.orders[seed, worker] = turn, order
        return order.narrow(0, place * self.batch, self.batch)

    def order(self, *seed: int) -> Tensor:
        """A permutation of the training set, drawn on the CPU, so that it is the same for a GPU."""
        generator = Generator().manual_seed(derive(*seed))
        return torch.randperm(len(self.examples), generator=generator, dtype=torch.int32).to(self.device)
