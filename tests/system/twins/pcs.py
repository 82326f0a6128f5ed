"""Two PCs on the virtual clock. Their scripts run in one process, so each gets its own copy of what is global there."""

import copy
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any

import numpy
import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import Clock, VirtualRun
from tests.support.world import World


class PCs:
    """Two PCs that need a virtual second for a micro-batch. The guest needs ten for those that it ``stalls`` in."""

    second = 1.0  # a shorter one spares heartbeats

    def __init__(self, clock: Clock) -> None:
        self.clock, self.computed, self.stalls = clock, Counter[int](), ()
        self.seed = 0
        """The ``--seed`` of the run."""
        self.method: ob.Method = ob.Automatic()
        self.delay = 0.0
        """Seconds after which the guest starts."""

    @cached_property
    def run(self) -> VirtualRun:
        return self.clock.serve(RunConfig(self.method, has_invitation=True, seed=self.seed))

    def train(self, program: Callable[..., Any], **options: Any) -> list[Any]:
        """The results of ``program(rendezvous, paced)`` alone, at the main worker and at the guest. ``paced`` makes a
        module take the time of a micro-batch, and returns it. ``options`` are fields of the rendezvous. Twins are in
        lockstep unless those say otherwise."""
        options = {"ahead": "never"} | options
        alone = program(None, lambda model: model)
        places = [self.run.rendezvous(k, machine="guest" * k, **options) for k in range(2)]

        def script(worker: int) -> Any:
            self.clock.sleep(self.delay * worker)
            return program(places[worker], partial(self._paced, worker))

        return [alone, *self.clock.map(script, range(2))]

    def _paced(self, worker: int, model: nn.Module) -> nn.Module:
        def compute(module: nn.Module, args: Any) -> None:
            if module.training and torch.is_grad_enabled():
                self.computed[worker] += 1
                self.clock.sleep(self.second * (10 if worker and self.computed[worker] in self.stalls else 1))

        model.register_forward_pre_hook(compute)
        return model

    def have_shared(self) -> bool:
        is_told = any("2 workers share the 4 micro-batches" in text for text in self.run.notices())
        return is_told and self.computed[1] > self.computed[0] / 2


def _own_globals() -> Callable[[], None]:
    """Returns a function that restores the random generators, autocast, accelerate's state and Lightning's rank."""
    undo: list[Callable[[], Any]] = [
        partial(torch.set_rng_state, torch.get_rng_state()),
        partial(torch.set_autocast_enabled, "cpu", torch.is_autocast_enabled("cpu")),
        partial(torch.set_autocast_dtype, "cpu", torch.get_autocast_dtype("cpu")),
        torch.clear_autocast_cache,
        partial(random.setstate, random.getstate()),
        partial(numpy.random.set_state, numpy.random.get_state()),
    ]
    if state := sys.modules.get("accelerate.state"):
        gradients, process = state.GradientState._shared_state, state.PartialState._shared_state
        undo.append(partial(gradients.update, {name: copy.copy(value) for name, value in gradients.items()}))
        undo.append(partial(process.update, dict(process)))
    if utilities := sys.modules.get("lightning.pytorch.utilities"):
        undo.append(partial(setattr, utilities.rank_zero_only, "rank", utilities.rank_zero_only.rank))

    def restore() -> None:
        for one in undo:
            one()

    return restore


@contextmanager
def own_globals(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Inside of ``with``, each virtual process has its own copy of the libraries' global state."""
    suspend = World.suspend

    def with_own_globals(world: World) -> None:
        restore = _own_globals()
        torch.set_autocast_enabled("cpu", False)
        suspend(world)
        restore()

    monkeypatch.setattr(World, "suspend", with_own_globals)
    if utilities := sys.modules.get("lightning.pytorch.utilities"):
        monkeypatch.setattr(utilities.rank_zero_only, "rank", 0)
    try:
        yield
    finally:
        if state := sys.modules.get("accelerate.state"):
            state.AcceleratorState._reset_state(True)


@pytest.fixture
def pcs(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Iterator[PCs]:
    with own_globals(monkeypatch):
        yield PCs(clock)
