"""Supervised problems: a module, a loss and a data set, seen as a function of one flat vector."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any, Literal, Self

import torch
from torch import Generator, Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.data import Dataset, IterableDataset, default_collate

from ..core.problem import Point, Shapes
from ..core.seeds import derive
from ..core.values import refuse, require
from ..model.layout import Flat
from .gradients import TaskModule
from .gradients.minibatches import (
    DRAW,
    EVALUATE,
    INIT,
    DatasetExamples,
    Examples,
    Minibatches,
    PythonSeeded,
    Seeded,
    TensorExamples,
    all_seeded,
)
from .gradients.recorded_graph import Pair

Dtype = Literal["float32", "float64"]

CHUNK = 250
"""Examples per forward pass of an evaluation, if the problem does not set them."""
HELD = 2 << 30
"""Bytes up to which a data set is kept in memory as tensors."""
BATCHED_BYTES = 1 << 30
"""Bytes that gradients computed in one call may need."""

_LOCK = threading.RLock()
"""Held by every call, because torch's default generators belong to the process, and a call writes to the module."""


@dataclass(frozen=True, eq=False)
class Supervised:
    """A problem made of any ``torch.nn.Module``, a loss and a data set.

    Everything is a pure function of the seed, the worker and its step. Initial weights depend on ``seed``. In each
    pass, each worker goes through its own permutation of the training set, so that it sees no example twice; an
    incomplete batch at the end of a pass is dropped. Dropout and augmentation depend on ``(seed, worker, step)``,
    whether their random numbers come from torch, from Python's ``random`` or from the functions of ``numpy.random``.
    The caller's random state is never changed. Results are bit-identical on the same machine, with the same torch
    version and number of threads.

    The flat vector holds the trainable parameters (see `Flat`), and no buffers. Every gradient starts from the buffers
    that the module was built with, so that no forward pass affects later ones through them. There is one module for all
    workers. You get a warning if a forward pass changes it, for example through buffers that learn, or counters in
    Python.
    Batch normalisation: gradients use the statistics of their minibatch only. An evaluation first recomputes the
    running statistics at the evaluated point, as the plain average over a fixed sample of 20 training batches (fewer if
    the set is smaller), without dropout or augmentation, and then uses these.

    Gradients of several workers can be computed in one call (`grads`), each with its own parameters, minibatch, batch
    statistics and random numbers.

    Only one call runs at a time in a process; concurrent calls wait for each other. A problem can be pickled if its
    parts can (a lambda cannot); what it builds on first use is not pickled. For a GPU, ``model`` draws the weights on
    the CPU and moves them, and the data follows. Raises ``ValueError`` for invalid arguments.

    Examples:
        >>> inputs, labels = torch.eye(3), torch.arange(3)
        >>> problem = ob.Supervised(
        ...     model=lambda: torch.nn.Linear(3, 3),
        ...     loss=torch.nn.functional.cross_entropy,
        ...     train=(inputs, labels),
        ...     test=(inputs, labels),
        ...     batch=3,
        ... )
        >>> ob.simulate(ob.ASGD(lr=0.5), problem, ob.Cluster(workers=2), gradients=40).figures["accuracy"]
        1.0
    """

    model: Callable[[], nn.Module]
    """Builds the module, a new one at every call: a function, not a module."""
    loss: Callable[[Tensor, Tensor], Tensor]
    """``loss(outputs, targets) -> Tensor[]``, a mean over the examples, as in ``torch.nn.functional.cross_entropy``."""
    train: tuple[Any, Any] | Dataset[Any] = field(repr=False)
    """``(inputs, targets)``, two tensors or arrays with one row per example, or a map-style ``Dataset`` of such pairs.

    A data set is read once into tensors, if it takes up to 2 GiB and its items draw no random numbers; else items are
    read by index for each minibatch. Floating-point values are cast to ``dtype``, integers stay as they are."""
    test: tuple[Any, Any] | Dataset[Any] = field(repr=False)
    """The data for `evaluate`, given like ``train``."""
    batch: int = 32
    """Examples per minibatch, from 1 to the size of the training set."""
    seed: int = 0
    """The random seed, any integer. It determines the initial weights, order of examples, dropout and augmentation."""
    metrics: Mapping[str, Callable[[Tensor, Tensor], Tensor]] | None = None
    """Additional metrics for `evaluate`: name -> ``metric(outputs, targets) -> Tensor[]``, a mean over the examples.

    None: the accuracy, if the targets are one integer label per example and the outputs one score per class."""
    augment: Callable[[Tensor, Generator], Tensor] | None = None
    """``augment(inputs, generator) -> inputs``, applied to each training minibatch; may change ``inputs`` in place."""
    dtype: torch.dtype = torch.float32
    """Floating-point type of the parameters and of the data."""
    provenance: Mapping[str, str] = field(default_factory=dict)
    """For each file of the data: ``"official"``, or how it differs (see `offbeat.tasks.data`)."""
    finish: Callable[[nn.Module, dict[str, float]], dict[str, float]] | None = None
    """``finish(module, means) -> metrics``: computes what `evaluate` returns, from the means over the test set and the
    module in evaluation mode at ``x``. Use it for metrics that are not a mean over examples, such as perplexity or
    BLEU. It is called without gradients. None: return the means."""
    chunk: int | None = None
    """Examples per forward pass of an evaluation, at least 1; None: 250. Choose fewer if they need much memory."""
    validation: tuple[Any, Any] | Dataset[Any] | None = field(default=None, repr=False)
    """Data on which to choose settings, given like ``train``. `evaluate` then also returns ``validation_loss``."""

    def __post_init__(self) -> None:
        if isinstance(self.model, nn.Module):
            refuse(self, "model", type(self.model).__name__, "give a function that builds it, e.g. lambda: Net()")
        for name in ("model", "loss"):
            require(self, name, callable(getattr(self, name)), "give a function")
        floating = isinstance(self.dtype, torch.dtype) and self.dtype.is_floating_point
        require(self, "dtype", floating, "choose a floating-point type, e.g. torch.float32")
        if "loss" in (self.metrics or {}):
            refuse(self, "metrics", list(self.metrics or {}), "'loss' is always there: choose another name")
        size = self._size("train")
        self._size("test")
        if self.validation is not None:
            self._size("validation")
        fits = isinstance(self.batch, int) and 1 <= self.batch <= size
        require(self, "batch", fits, f"choose 1 to {size}, the size of the training set")
        require(self, "seed", isinstance(self.seed, int), "choose an integer")
        require(self, "finish", self.finish is None or callable(self.finish), "give a function or None")
        whole = self.chunk is None or (isinstance(self.chunk, int) and self.chunk >= 1)
        require(self, "chunk", whole, "choose 1 or more, or None")

    def x0(self) -> Tensor:
        """The initial parameters, ``Tensor[d]`` of type ``dtype``: a new tensor, the same values at every call."""
        return self._start.clone()

    @property
    def shapes(self) -> Shapes:
        """The shape of each trainable parameter of the module, by name, in the order of the flat vector."""
        return self._built.shapes

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """The gradient ``Tensor[d]`` and the loss ``Tensor[]`` of this worker's ``step``-th minibatch at ``x``.

        ``x`` is ``Tensor[d]`` and is not changed; both results are new and detached. ``step`` counts from 0. After a
        few calls the gradient is replayed from a recording (tasks/gradients/recorded_graph.py), unless the module draws from
        Python's generators, has hooks, or keeps a state from call to call. In the last case there is a ``UserWarning``.
        """
        built = self._built
        with _LOCK, torch.enable_grad():
            return built.grad(x, self.seed, worker, step)

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        """The gradients ``Tensor[n, d]`` and losses ``Tensor[n]`` at n points in one call: `grad` of each, to rounding.

        The problems of ``points`` have the `batch_key` of this one. After a few calls with as many points the gradients
        are replayed from a recording, as with `grad`. Raises ``RuntimeError`` for a module that cannot compute several
        at once, such as one that branches on a value or draws from Python's generators.
        """
        built = self._built
        with _LOCK, torch.enable_grad(), _without_vmap_warnings():
            return built.grads(points)

    def batch_key(self) -> object:
        """The same object for this problem and those made of it by `with_seed` that share module and data."""
        return self._built

    def max_batched(self, point: Point) -> int:
        """The number of gradients like that at ``point`` that fit into a GiB, at least 1. Computes one to find out."""
        built, held = self._built, dict[int, int]()

        def weigh(t: Tensor) -> Tensor:
            held[t.untyped_storage().data_ptr()] = t.untyped_storage().nbytes()
            return t

        number = derive(DRAW, self.seed, point.worker, point.step)
        with _LOCK, torch.enable_grad(), Seeded(built.generators, number), saved_tensors_hooks(weigh, lambda t: t):
            built.single(number, point.x, *built.minibatches.take(self.seed, point.worker, point.step))
        data = built.flat.data
        return max(1, BATCHED_BYTES // (sum(held.values()) + 4 * data.numel() * data.element_size()))

    def threaded_grad(self, point: Point) -> Callable[[], Pair] | None:
        """A function that returns `grad` at ``point`` in any thread. None without a recording, and on a GPU."""
        built = self._built
        with _LOCK:
            return built.threaded_grad(point.x, self.seed, point.worker, point.step)

    def with_seed(self, seed: int) -> Self:
        """The same problem with another seed. They share module and data, unless these depend on the seed."""
        other = replace(self, seed=seed)
        built, start = self._built, None
        with _LOCK:
            module = other._build()
            same = built.same_constants(module)
            start = Flat(module).data
        if same:
            other.__dict__.update(_built=built, _start=start)
        return other

    def evaluate(self, x: Tensor) -> dict[str, float]:
        """``{"loss": ..., "accuracy": ...}`` (or your ``metrics``) at ``x``: means over the whole test set.

        With ``finish`` it returns the metrics of that function.
        """
        built = self._built
        with _LOCK, all_seeded(built.generators, derive(EVALUATE, self.seed)), torch.no_grad():
            built.load(x)
            built.module.eval()
            try:
                built.measure_statistics(self.seed)
                means = self._measure(built, built.test)
                if self.validation is not None:
                    means["validation_loss"] = self._measure(built, self._validation)["loss"]
                return means if self.finish is None else self.finish(built.module, means)
            finally:
                built.module.train()

    def minibatch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """``(inputs, targets)``, each ``Tensor[batch, ...]``, as ``grad(x, worker, step)`` sees them."""
        built = self._built
        with _LOCK, Seeded(built.generators, derive(DRAW, self.seed, worker, step)):
            return built.minibatches.take(self.seed, worker, step)

    @cached_property
    def _built(self) -> TaskModule:
        with _LOCK:
            module = self._build()
            flat = Flat(module)
            device = flat.data.device
            with all_seeded((torch.default_generator,), derive(INIT, self.seed)):  # an item may draw random numbers
                train, test = self._examples("train", device), self._examples("test", device)
            return TaskModule(module, flat, self.loss, Minibatches(train, self.batch, self.augment, device), test)

    @cached_property
    def _validation(self) -> Examples:
        with all_seeded((torch.default_generator,), derive(INIT, self.seed)):
            return self._examples("validation", self._built.device)

    @cached_property
    def _start(self) -> Tensor:
        return self._built.start

    def __getstate__(self) -> dict[str, Any]:
        return {f.name: getattr(self, f.name) for f in fields(self)}

    def _build(self) -> nn.Module:
        """The module with the initial weights of the seed, in training mode."""
        with all_seeded((torch.default_generator,), derive(INIT, self.seed)):
            module = self.model()
            if found := [f"{name} ({p.dtype})" for name, p in module.named_parameters() if p.is_complex()]:
                cure = "hold each as a real one with a last dimension of 2, and use torch.view_as_complex of it in forward()"
                refuse(self, "model", f"{type(module).__name__} with complex parameters {', '.join(found)}", cure)
            like = self.dtype.to_complex()  # `Module.to` would make complex buffers real
            module._apply(lambda t: t.to(like if t.is_complex() else self.dtype if t.is_floating_point() else t.dtype))  # type: ignore[no-untyped-call]
            return module.train()

    def _examples(self, name: str, device: torch.device) -> Examples:
        """The examples in the field ``name``, as tensors on ``device``."""

        def cast(values: Any) -> Tensor:
            t = torch.as_tensor(values).detach()
            return t.to(device, self.dtype if t.is_floating_point() else None)

        data = getattr(self, name)
        if isinstance(data, tuple | list):
            return TensorExamples(cast(data[0]), cast(data[1]))
        before = torch.get_rng_state()
        with PythonSeeded(0) as python:
            first = data[0]
        # tensors in memory would never change again
        random = python.drawn or not torch.equal(before, torch.get_rng_state())
        if not (isinstance(first, tuple | list) and len(first) == 2):
            refuse(self, name, data, f"its items must be (input, target) pairs, item 0 is a {type(first).__name__}")
        if random or len(data) * sum(torch.as_tensor(t).nbytes for t in first) > HELD:
            return DatasetExamples(data, cast)
        inputs, targets = default_collate([data[i] for i in range(len(data))])
        return TensorExamples(cast(inputs), cast(targets))

    def _measure(self, built: TaskModule, examples: Examples) -> dict[str, float]:
        sums: dict[str, float] = {}
        size, chunk = len(examples), self.chunk or CHUNK
        for start in range(0, size, chunk):
            index = torch.arange(start, min(start + chunk, size), dtype=torch.int32, device=built.device)
            inputs, targets = examples.take(index)
            outputs = built.module(inputs)
            metrics = self.metrics if self.metrics is not None else _default_metrics(outputs, targets)
            for name, figure in {"loss": self.loss, **metrics}.items():
                sums[name] = sums.get(name, 0.0) + float(figure(outputs, targets)) * len(index)
        return {name: total / size for name, total in sums.items()}

    def _size(self, name: str) -> int:
        data = getattr(self, name)
        if isinstance(data, tuple | list):
            if len(data) != 2 or len(data[0]) != len(data[1]):
                refuse(self, name, [len(d) for d in data], "give (inputs, targets) with as many targets as inputs")
            size = len(data[0])
        elif isinstance(data, IterableDataset) or not (hasattr(data, "__len__") and hasattr(data, "__getitem__")):
            refuse(self, name, data, "give (inputs, targets) or a Dataset with __len__ and __getitem__")
        else:
            size = len(data)
        if not size:
            refuse(self, name, "empty", "give at least one example")
        return size


@contextmanager
def _without_vmap_warnings() -> Iterator[None]:
    """A context in which `vmap` does not warn of operations that it runs one by one.

    Python's own filters stay as they are, because changing them makes every warning of the user's module appear again.
    """
    warn = getattr(torch._C._functorch, "_set_vmap_fallback_warning_enabled", lambda on: None)
    warn(False)
    try:
        yield
    finally:
        warn(True)


def _default_metrics(outputs: Tensor, targets: Tensor) -> Mapping[str, Callable[[Tensor, Tensor], Tensor]]:
    """The accuracy, if outputs and targets are those of a classifier; else no metrics."""
    labels = targets.dim() == 1 and not (targets.is_floating_point() or targets.is_complex())
    return {"accuracy": accuracy} if labels and outputs.dim() == 2 and outputs.shape[1] > 1 else {}


def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """The fraction of examples whose highest score (``outputs: Tensor[n, classes]``) is that of their label."""
    return (outputs.argmax(1) == targets).double().mean()
