"""The examples of a supervised problem, and the minibatches of its workers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import torch
from torch import Generator, Tensor
from torch.utils.data import default_collate

from ...core.seeds import derive
from ...core.values import refuse
from .draws import AUGMENT, ORDER, BatchedDraws, PythonSeeded
from .recorded_graph import Pair

if TYPE_CHECKING:
    from ..supervised import Supervised

HELD = 2 << 30
"""Bytes up to which a data set is kept in memory as tensors."""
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


def examples(problem: Supervised, name: str, device: torch.device) -> TensorExamples | DatasetExamples:
    """The examples in the problem's field ``name``, as tensors on ``device``."""

    def cast(values: Any) -> Tensor:
        t = torch.as_tensor(values).detach()
        return t.to(device, problem.dtype if t.is_floating_point() else None)

    data = getattr(problem, name)
    if isinstance(data, tuple | list):
        return TensorExamples(cast(data[0]), cast(data[1]))
    before = torch.get_rng_state()
    with PythonSeeded(0) as python:
        first = data[0]
    random = python.drawn or not torch.equal(
        before, torch.get_rng_state()
    )  # tensors in memory would never change again
    if not (isinstance(first, tuple | list) and len(first) == 2):
        refuse(problem, name, data, f"its items must be (input, target) pairs, item 0 is a {type(first).__name__}")
    if random or len(data) * sum(torch.as_tensor(t).nbytes for t in first) > HELD:
        return DatasetExamples(data, cast)
    inputs, targets = default_collate([data[i] for i in range(len(data))])
    return TensorExamples(cast(inputs), cast(targets))


class Minibatches:
    """The minibatches of all workers. In each pass, each worker has its own permutation of the training set."""

    def __init__(self, problem: Supervised, examples: TensorExamples | DatasetExamples, device: torch.device) -> None:
        self.examples, self.device = examples, device
        self.batch, self.augment = problem.batch, problem.augment
        self.count = len(examples) // problem.batch
        """Minibatches in a pass."""
        self.constant = isinstance(examples, TensorExamples) and problem.augment is None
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
