"""The training loop of a launched script for accelerate: its loaders, its place in a pass, and its micro-batches.

With shared steps, the script's loop gets only this worker's micro-batches. Until ``backward``, ``sync_gradients`` is
what it would be for that micro-batch on one machine, since the loss may depend on it. Afterwards it says whether this
worker's part of the step is complete. If a helper gives its micro-batches back, the loop goes on with those.

That needs one ``backward`` for each micro-batch, inside of ``accumulate`` if a step has several. So the main worker
gives out no job before it has seen that in one micro-batch.

A script without accumulation takes the gradient for complete after each ``backward``, and may clip it. So the gradient
is hidden from it while a further part of the step follows.
"""

import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler

from ...replica.manager import ReplicaManager
from ...shared_steps.script.micro_batches import MicroBatches
from ..trainers import Steps

MAX_FILLERS = 100_000
"""How many loops a script may begin after the end of the training."""
IRREGULAR = "the script does not call accelerator.backward once for each micro-batch, inside of accelerator.accumulate"


class StepFeed:
    """Yields this worker's micro-batches of one ``step`` to the script, and sets the accelerator's counters."""

    def __init__(self, accelerator: Any, manager: ReplicaManager, step: MicroBatches[Any]) -> None:
        self.step = step
        self.is_last = False
        """Whether the present micro-batch ends the step."""
        self._accelerator = accelerator
        self._manager = manager
        self._backwards: list[int] = []  # calls for each micro-batch so far
        self._returned: int | None = None  # a micro-batch that has come back from a helper
        self._is_regular = True
        self._lrs: list[float] = []  # before the present micro-batch
        self._hidden: list[tuple[Tensor, Tensor | None]] = []  # the parameters, with their gradients so far

    def __iter__(self) -> Iterator[Any]:
        accelerator, part = self._accelerator, self.step.part
        size = accelerator.gradient_accumulation_steps
        accelerator.step = size - len(self.step)  # so that `accumulate` also ends a short step
        while (index := part.next() if self._returned is None else self._returned) is not None:
            self._returned = None
            self.is_last = not part.has_queued
            if part.is_shared:
                accelerator.step = size - len(self.step) + index
            self._backwards.append(0)
            self._lrs = self._manager.lrs()
            yield part.input_of(self.step.all[index])
            for parameter, gradient in self._hidden:
                parameter.grad = gradient
            self._hidden = []
            if self._is_regular and self._backwards == [1]:
                self._manager.sharing.settings.may_deal = True

    def give_up(self, error: Exception) -> bool:
        """Give a helper's job back because of an ``error``, if possible. Returns whether the script may go on."""
        if has_given_up := self.step.part.give_up(error):
            self._backwards.clear()
        return has_given_up

    def after_backward(self, is_accumulating: bool, has_read_length: bool) -> None:
        """Decide after the script's ``backward`` whether this worker's part of the step is complete.

        Args:
            is_accumulating: Whether the call was made inside of ``accumulate``.
            has_read_length: Whether the script has asked for its loader's length, as for the fraction of an epoch.
        """
        is_by_index = has_read_length or self.step.part.taken > 1  # else the learning rate may follow the step
        if is_by_index and self._lrs != self._manager.lrs():
            self._manager.sharing.state.note("the learning rate")
        self._backwards[-1] += 1
        accumulates = self._accelerator.gradient_accumulation_steps > 1
        if self._backwards[-1] > 1 or (accumulates and not is_accumulating):
            self._is_regular = False
            self._manager.sharing.rule_out(IRREGULAR)
        if self.is_last and (returned := self.step.part.next()) is not None:
            self._returned = returned
            self.is_last = False
        if self.step.part.is_shared:
            self._accelerator.sync_gradients = self.is_last
        if not (self.is_last or accumulates):
            self._hide_gradients()

    @property
    def hides_gradients(self) -> bool:
        return bool(self._hidden)

    def _hide_gradients(self) -> None:
        if self._returned is None:
            self.step.part.peek()  # which ends the present pass
        self._hidden = [(parameter, parameter.grad) for parameter in self._manager.model.parameters()]
        for parameter, _ in self._hidden:
            parameter.grad = None

    def before_step(self) -> None:
        """Keep whole steps if the script has called ``backward`` by itself."""
        if not any(self._backwards) and self.step.part.takes_step:
            self._manager.sharing.rule_out(IRREGULAR)
            self.step.part.next()


@dataclass
class LoopState:
    """Where the script is in its training. `AccelerateTraining` advances this state, and the other classes read it."""

    worker: int
    """The worker's number. Before it has joined, this is the number that it will ask for."""
    steps: Steps | None = None
    """This worker's steps of the present pass; None outside of a loop over the training data."""
    loader: Any = None
    """The prepared loader of the last such loop."""
    feed: StepFeed | None = None
    """The micro-batches of the present or last step."""
    taken: int = 0
    """How many steps this process has taken."""
    own_steps: float = 0.0
    """How many steps of the last pass this worker has computed. A part of a shared step counts as a fraction."""
    all_steps: float = 0.0
    """How many steps all workers have taken in that pass."""
    is_before_backward: bool = False
    """Whether the script has a micro-batch for which it has not called ``backward`` yet."""
    has_filler: bool = False
    """Whether the script is working on a `PreparedLoaders.filler`."""
    is_behind: bool = False
    """Whether the script's last loop was over a pass that the run had left behind."""
    is_broken: bool = False
    """Whether the last loop has begun and not come to its end, as after ``break``."""
    is_last: bool = False
    """Whether the worker has taken its last step."""
    is_over: bool = False
    """Whether the worker has finished, and its models hold the run's result."""

    @property
    def is_at_start(self) -> bool:
        """Whether the training has neither begun nor ended, so that a checkpoint can still say where it begins."""
        return not (self.taken or self.is_over)

    @property
    def is_catching_up(self) -> bool:
        """Whether the script is going through epochs that the run has finished, as after a restart."""
        return self.is_behind and not (self.is_last or self.is_over)

    @property
    def is_main_process(self) -> bool:
        """Whether the script is to log and save. Worker 0 does, unless it is catching up."""
        return not (self.worker or self.is_catching_up)

    @property
    def is_between_passes(self) -> bool:
        """Whether a pass has ended, and the next loop over the training data has not begun."""
        is_in_loop = self.has_filler or (self.steps is not None and not self.is_over)
        return bool(self.own_steps or self.all_steps) and not is_in_loop

    @property
    def present_feed(self) -> StepFeed | None:
        """The `feed`, but None outside of a loop over the training data."""
        return None if self.steps is None else self.feed

    @property
    def hides_gradients(self) -> bool:
        """Whether the gradients are hidden from the script, because a further part of the step follows."""
        return self.feed is not None and self.feed.hides_gradients


class PreparedLoaders:
    """The loaders that an ``accelerator`` has prepared. It tells which loops over them are for training."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self.all: list[Any] = []
        """The loaders as accelerate has prepared them, in order."""
        self.beside: list[Any] = []
        """The loaders that the script is reading in full without evaluating, such as a second training set."""
        self._fillers = 0

    @property
    def usual(self) -> Any:
        """The loader that is for training if no other one is: the first, unless it is in order and another shuffles."""
        first = self.all[0]
        is_in_order = isinstance(getattr(first.batch_sampler, "sampler", None), SequentialSampler)
        return next(filter(shuffles, self.all), first) if is_in_order else first

    def is_for_training(self, prepared: Any, may_train: bool, is_over: bool) -> bool:
        """Whether a loop over the ``prepared`` loader that begins now is one that trains.

        Args:
            prepared: One of the loaders.
            may_train: Whether gradients are enabled and a model is in training mode.
            is_over: Whether the training has ended.
        """
        if prepared is self.usual and not is_over:
            return torch.is_grad_enabled()  # a script may switch the mode inside of its loop, or never
        return may_train and (shuffles(prepared) or prepared is self.usual)

    def steps_in(self, prepared: Any) -> int | None:
        """Return the number of steps in a pass over a loader, or None for a stream."""
        minibatches = minibatches_in(prepared)
        return None if minibatches is None else math.ceil(minibatches / self._accelerator.gradient_accumulation_steps)

    def read_beside(self, prepared: Any, minibatches: Any) -> Iterator[Any]:
        """Yield all ``minibatches`` of a ``prepared`` loader, which is listed in `beside` meanwhile."""
        self.beside.append(prepared)
        try:
            yield from minibatches
        finally:
            self.beside.remove(prepared)

    def filler(self, prepared: Any, loop: LoopState, step: int | None) -> Iterator[Any]:
        """Yield one minibatch for a loop that the run has none for. Its step changes no weight.

        On one machine, no loop is empty. So a script may call ``next`` on a new iterator, or cycle over its loader,
        until it looks at the step count again. Raises ``RuntimeError``, which names the last ``step``, if it never
        does.
        """
        self._fillers += 1
        if self._fillers > MAX_FILLERS:
            raise RuntimeError(
                f"the training has ended at step {step}, and the script keeps asking for minibatches: "
                "end its loop when accelerator.global_step reaches accelerator.max_steps"
            )
        with contextlib.closing(iter(prepared)) as minibatches:
            first = list(islice(minibatches, 1))
        prepared.end()  # accelerate does so only after a whole loop
        loop.has_filler = True
        try:
            yield from first
        finally:
            loop.has_filler = False
        for optimizer in self._accelerator._optimizers:
            optimizer.optimizer.zero_grad()


def trained_models(accelerator: Any) -> list[nn.Module]:
    """Return the prepared models that a prepared optimizer trains."""
    groups = (group for one in accelerator._optimizers for group in one.param_groups)
    trained = {p for group in groups for p in group["params"]}
    return [model for model in dict.fromkeys(accelerator._models) if not trained.isdisjoint(model.parameters())]


def minibatches_in(loader: Any) -> int | None:
    """Return the number of minibatches of a prepared loader, or None for a stream."""
    with contextlib.suppress(TypeError):
        return None if isinstance(loader.dataset, torch.utils.data.IterableDataset) else len(loader)
    return None


def shuffles(loader: Any) -> bool:
    """Whether a prepared loader has one of torch's random samplers."""
    samplers = loader.sampler, getattr(loader.batch_sampler, "sampler", None)
    return any(isinstance(one, RandomSampler | SubsetRandomSampler | WeightedRandomSampler) for one in samplers)
