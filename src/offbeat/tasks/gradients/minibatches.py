"""Makes the minibatch and the random numbers of each gradient a pure function of seed, worker and step.

The contexts here seed the generators of the process for one call, and restore them afterwards. `Minibatches` chooses
and augments the examples.
"""

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Generator, Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map
from torch.utils.data import default_collate

from ...core.seeds import derive
from .recorded_graph import Pair

INIT, ORDER, DRAW, AUGMENT, EVALUATE, SAMPLE = range(6)
"""The purposes of seeds. They are the first part of every derived seed, so that no two uses share random numbers:
initial weights, order of the examples, gradient, augmentation, evaluation, sample for the statistics of batch
normalisation."""


def generators(device: torch.device) -> tuple[Generator, ...]:
    """Every default generator of torch that a module on this device may draw from."""
    if device.type == "cpu":
        return (torch.default_generator,)
    if device.type == "cuda":
        return (torch.default_generator, torch.cuda.default_generators[device.index])
    raise ValueError(f"a model on {device}: gradients are repeatable on cpu and cuda only, move it there")


def drawn(generators: tuple[Generator, ...], states: list[Tensor]) -> bool:
    """Whether any generator has drawn numbers since it was in the given state."""
    return any(not torch.equal(g.get_state(), state) for g, state in zip(generators, states, strict=True))


class Seeded:
    """A context in which torch's generators start from ``seed``. Afterwards they have their old state.

    It is always used, because it takes microseconds, and whether a module draws random numbers (``functional.dropout``)
    cannot be known for certain. ``torch.manual_seed`` visits every device, and would take a hundred microseconds.
    """

    def __init__(self, generators: tuple[Generator, ...], seed: int) -> None:
        self.generators, self.seed = generators, seed

    def __enter__(self) -> None:
        self.states = [g.get_state() for g in self.generators]
        for g in self.generators:
            g.manual_seed(self.seed)

    def __exit__(self, *error: object) -> None:
        for g, state in zip(self.generators, self.states, strict=True):
            g.set_state(state)


class PythonSeeded:
    """A context in which Python's ``random`` and numpy's global generator start from ``seed``, and are restored.

    It takes a tenth of a millisecond, so it surrounds the user's own code, but not the replay of a recording.
    """

    drawn: bool
    """Whether anything was drawn inside."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __enter__(self) -> PythonSeeded:
        self.numpy: Any = getattr(sys.modules.get("numpy"), "random", None)  # None if no code has imported numpy
        self.before = self._states()
        random.seed(self.seed)
        if self.numpy:
            self.numpy.seed(self.seed % (1 << 32))
        self.start = self._states()
        return self

    def __exit__(self, *error: object) -> None:
        self.drawn = _key(self._states()) != _key(self.start)
        python, numpy = self.before
        random.setstate(python)
        if self.numpy:
            self.numpy.set_state(numpy)

    def _states(self) -> tuple[Any, Any]:
        return random.getstate(), self.numpy.get_state() if self.numpy else ()


@contextmanager
def all_seeded(generators: tuple[Generator, ...], seed: int) -> Iterator[None]:
    """A context in which every generator of the process starts from ``seed``: torch's, Python's and numpy's."""
    with Seeded(generators, seed), PythonSeeded(seed):
        yield


def _key(states: tuple[Any, Any]) -> tuple[Any, Any]:
    """The generators' states in a form that can be compared."""
    return states[0], [part.tobytes() if hasattr(part, "tobytes") else part for part in states[1]]


class BatchedDraws(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A context in which operations on a batch of gradients draw for each the random numbers that it draws alone.

    Each gradient has its own state of the generators, which starts from its own seed. The context sees operations after
    `vmap` has given them their batched form, in which the gradients are the first dimension.
    """

    def __init__(self, generators: tuple[Generator, ...], seeds: Sequence[int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.generators = generators
        self.states = []
        for seed in seeds:
            for g in generators:
                g.manual_seed(seed)
            self.states.append([g.get_state() for g in generators])

    @contextmanager
    def row(self, k: int) -> Iterator[None]:
        """A context in which the generators have the state of gradient ``k``."""
        for g, state in zip(self.generators, self.states[k], strict=True):
            g.set_state(state)
        yield
        self.states[k] = [g.get_state() for g in self.generators]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **kwargs)
        n = len(self.states)

        def part(value: Any, k: int) -> Any:
            if not isinstance(value, Tensor) or not value.dim():
                return value
            if len(value) % n:
                raise RuntimeError(f"{func} draws for {n} gradients in a tensor of {list(value.shape)}")
            return value.chunk(n)[k]

        results = []
        for k in range(n):
            if isinstance(args[0], Tensor):
                own = tree_map(lambda value, k=k: part(value, k), args)
            else:  # it makes a new tensor, whose size is its first argument
                own = ([args[0][0] // n, *args[0][1:]], *args[1:])
            with self.row(k):
                results.append(func(*own, **kwargs))
        if func._schema.is_mutable:
            return args[0]
        if isinstance(results[0], tuple):
            return tuple(torch.cat(each) for each in zip(*results, strict=True))
        return torch.cat(results)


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
