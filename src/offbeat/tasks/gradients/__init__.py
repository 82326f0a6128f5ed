"""Computes the gradients of a `Supervised` problem, singly or in batches, with one module for all workers and seeds.

`minibatches` makes the examples and the random numbers of a gradient a function of seed, worker and step.
`recorded_graph` speeds up small models by replaying their tensor operations, and checks that this is valid.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Generator, Tensor, nn
from torch.func import functional_call, vmap
from torch.nn import functional as F
from torch.nn.modules.batchnorm import _NormBase

from ...core.problem import Point
from ...core.seeds import derive
from ...model.layout import Flat
from .minibatches import (
    DRAW,
    SAMPLE,
    BatchedDraws,
    DatasetExamples,
    Examples,
    Minibatches,
    PythonSeeded,
    Seeded,
    drawn,
    generators,
)
from .recorded_graph import Pair, PurityCheck, RecordedGraphs, Replay

STATISTICS = 20
"""Training batches from which an evaluation recomputes the statistics of batch normalisation."""
ALIGNMENT = 64
"""Bytes to whose multiples the memory of a gradient's parameters is aligned."""
IGNORED = -100
"""The target that ``cross_entropy`` ignores by default."""


class TaskModule:
    """The torch module and the data of a `Supervised` problem, with the code that computes gradients on them.

    A problem builds it at its first use, once per process. Each gradient first loads its parameters and the initial
    buffers, so that all simulated workers can share the module.
    """

    def __init__(
        self,
        module: nn.Module,
        flat: Flat,
        loss: Callable[[Tensor, Tensor], Tensor],
        minibatches: Minibatches,
        test: Examples,
    ) -> None:
        self.module, self.flat, self.loss, self.minibatches, self.test = module, flat, loss, minibatches, test
        self.start, self.device = flat.data.clone(), flat.data.device
        self.shapes = {name: tuple(p.shape) for name, p in self.module.named_parameters() if p.requires_grad}
        self.sizes = [p.numel() for p in self.flat.parameters]
        self.generators = generators(self.device)
        # whether a gradient draws random numbers, as far as is known
        self.draws = isinstance(self.minibatches.examples, DatasetExamples)
        # without layers that the module itself keeps in evaluation mode, whose statistics are frozen
        modules = self.module.modules()
        self.norms = [m for m in modules if isinstance(m, _NormBase) and m.track_running_stats and m.training]
        # each buffer: its module, its name, the tensor, and its first value
        self.buffers = [(m, n, b, b.clone()) for m in self.module.modules() for n, b in m.named_buffers(recurse=False)]
        self.built = {name: b.clone() for name, b in self.module.named_buffers()}
        self.purity = PurityCheck(self.module, self.loss, self.buffers, self.norms, self.generators, self.stop)
        self.recorded = RecordedGraphs(self.generators, self.purity.report_outdated)
        """Recordings of single gradients."""
        self.recorded_batches = RecordedGraphs(changed=self.purity.report_outdated)
        """Recordings of batched gradients."""

    def same_constants(self, module: nn.Module) -> bool:
        """Whether ``module`` differs from this one only in its trainable parameters."""
        ours = dict(self.module.named_parameters())
        frozen = {name: p for name, p in module.named_parameters() if not p.requires_grad}
        return all(torch.equal(p, ours[name]) for name, p in frozen.items()) and all(
            torch.equal(b, self.built[name]) for name, b in module.named_buffers()
        )

    def load(self, x: Tensor) -> None:
        """Set the parameters to ``x`` [d], and the buffers to their first values."""
        self.flat.data.copy_(x.detach() if x.requires_grad else x)
        for module, name, buffer, built in self.buffers:
            setattr(module, name, buffer)  # a forward pass may have replaced the tensor
            buffer.copy_(built)

    def stop(self) -> None:
        """Record and replay no gradients from now on."""
        self.recorded.stop()
        self.recorded_batches.stop()

    # single gradients

    def grad(self, x: Tensor, seed: int, worker: int, step: int) -> Pair:
        """`Supervised.grad` of the problem with this seed."""
        if replay := self.threaded_grad(x, seed, worker, step):
            return replay()
        number = derive(DRAW, seed, worker, step)
        with Seeded(self.generators, number):
            inputs = _aligned(x), *self.minibatches.take(seed, worker, step)
            return cast(Pair, self.recorded(partial(self._checked, number), *inputs, form=partial(self._pure, number)))

    def threaded_grad(self, x: Tensor, seed: int, worker: int, step: int) -> Callable[[], Pair] | None:
        """`Supervised.threaded_grad`. The function has its own random number generator, which continues from the state
        that torch's has after the minibatch."""
        if self.device.type != "cpu" or not self.recorded.graphs:
            return None
        number, generator = derive(DRAW, seed, worker, step), Generator()
        if self.minibatches.constant:
            inputs = _aligned(x), *self.minibatches.take(seed, worker, step)
            generator.manual_seed(number)
        else:
            with Seeded(self.generators, number):
                inputs = _aligned(x), *self.minibatches.take(seed, worker, step)
                generator.set_state(torch.get_rng_state())
        replay = self.recorded.replay(*inputs)
        return replay and partial(_replayed, replay, generator, inputs)

    def single(self, number: int, x: Tensor, inputs: Tensor, targets: Tensor) -> Pair:
        """The gradient ``Tensor[d]`` at ``x``, and the loss ``Tensor[]``. ``number`` seeds Python's random numbers."""
        self.load(x)
        self.module.zero_grad()  # a failed call may have left gradients
        with PythonSeeded(number) as python:
            loss = self.loss(self.module(inputs), targets)
            loss.backward()  # type: ignore[no-untyped-call]
        if python.drawn:
            self.stop()  # a recording would repeat the same numbers
        return self.flat.take_gradient(), loss.detach()

    def _checked(self, number: int, x: Tensor, inputs: Tensor, targets: Tensor) -> Pair:
        """`single`, sometimes with a check that it is a pure function."""
        gradient = partial(self.single, number, x, inputs, targets)
        return self.purity.check(gradient) if self.purity.count_call("single") else gradient()

    def _pure(self, number: int, x: Tensor, inputs: Tensor, targets: Tensor) -> Pair:
        """`single`, but without reading or writing the module's own parameters and buffers."""
        named = zip(self.shapes, torch.split(x.detach(), self.sizes), self.flat.parameters, strict=True)
        tensors = {name: part.view(p.shape).requires_grad_() for name, part, p in named}
        buffers = {name: b.clone() for name, b in self.built.items()}
        with PythonSeeded(number):
            loss = self.loss(functional_call(self.module, tensors | buffers, (inputs,)), targets)
            each = torch.autograd.grad(loss, list(tensors.values()), materialize_grads=True)
        return torch.cat([g.reshape(-1) for g in each]), loss.detach()

    # batched gradients

    def grads(self, points: Sequence[Point]) -> tuple[Tensor, Tensor]:
        """`Supervised.grads`: the module's forward pass mapped over the points, and one backward pass for all."""
        keys = [(p.problem.seed, p.worker, p.step) for p in points]  # type: ignore[attr-defined]
        number = derive(DRAW, *keys[0])
        with Seeded(self.generators, number):
            if self.purity.count_call("batched"):
                self.purity.check(partial(self.single, number, points[0].x, *self.minibatches.take(*keys[0])))
        with Seeded(self.generators, number):
            before = [g.get_state() for g in self.generators]
            draws = BatchedDraws(self.generators, [derive(DRAW, *key) for key in keys]) if self.draws else None
            inputs, targets = self.minibatches.stacked(keys, draws)
            x = torch.stack([p.x for p in points]).detach()
            if draws:
                with draws:
                    return self._batched(number, x, inputs, targets)
            grads, losses = self.recorded_batches(partial(self._batched, number), x, inputs, targets)
            self.draws = drawn(self.generators, before)
        return self.grads(points) if self.draws else (grads, losses)  # again, with separate random numbers for each

    def _batched(self, number: int, x: Tensor, inputs: Tensor, targets: Tensor) -> Pair:
        """The gradients at n points, ``Tensor[n, d]`` both, and their losses, ``Tensor[n]``.

        Raises ``RuntimeError`` for a module that draws from Python's generators, which would draw once for all points.
        """
        n = len(x)
        parts = [
            part.view(n, *p.shape).requires_grad_()
            for part, p in zip(torch.split(x, self.sizes, 1), self.flat.parameters, strict=True)
        ]
        buffers = {name: b.expand(n, *b.shape).clone() for name, b in self.built.items()}
        with PythonSeeded(number) as python:
            losses = self._losses(dict(zip(self.shapes, parts, strict=True)) | buffers, inputs, targets)
            each = torch.autograd.grad(losses.sum(), parts, materialize_grads=True)
        if python.drawn:
            raise RuntimeError(
                f"{type(self.module).__name__} draws from Python's random or numpy.random, once for all {n} gradients "
                "of a call: compute one at a time (batched=1), or draw from torch"
            )
        grads = torch.empty_like(x)
        for place, part in zip(torch.split(grads, self.sizes, 1), each, strict=True):
            place.view(part.shape).copy_(part)
        return grads, losses.detach()

    def _losses(self, tensors: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        """The loss at each point, ``Tensor[n]``."""

        def outputs(tensors: dict[str, Tensor], inputs: Tensor) -> Any:
            return functional_call(self.module, tensors, (inputs,))

        def loss(tensors: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            return self.loss(outputs(tensors, inputs), targets)

        if self.loss is not F.cross_entropy:
            found: Tensor = vmap(loss, randomness="different")(tensors, inputs, targets)
            return found
        # `vmap` would split this loss into a dozen operations, so compute it once for all minibatches
        whole = vmap(outputs, randomness="different")(tensors, inputs).flatten(0, 1)
        each = F.cross_entropy(whole, targets.flatten(0, 1), reduction="none").view(len(targets), -1)
        if targets.is_floating_point():
            return each.mean(1)
        return each.sum(1) / (targets != IGNORED).flatten(1).sum(1)

    # evaluation

    def measure_statistics(self, seed: int) -> None:
        """Recompute the running statistics of batch normalisation, in a module that is in evaluation mode."""
        if not self.norms:
            return
        minibatches = self.minibatches
        batches = torch.split(minibatches.order(SAMPLE, seed), minibatches.batch)
        for k in range(min(STATISTICS, minibatches.count)):
            for norm in self.norms:
                norm.train()
                norm.momentum = 1 / (k + 1)  # the plain average; None means something else to InstanceNorm
            self.module(minibatches.examples.take(batches[k])[0])
        self.module.eval()


def _aligned(x: Tensor) -> Tensor:
    """``x`` in aligned memory, so that products are always summed in the same order."""
    return x.clone() if x.data_ptr() % ALIGNMENT else x


def _replayed(replay: Replay, generator: Generator, inputs: tuple[Tensor, ...]) -> Pair:
    with torch.no_grad():
        return cast(Pair, replay(generator, *inputs))
