"""`AfterStep`: what a helper's script sees between its call of ``step`` and its next job.

It may update a teacher there, or merge an adapter, and so needs the weights after the main worker's step. To wait for
them in each step would keep a helper from loading the next one meanwhile. So it waits only if its script reads a weight.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from .awaited import BeforeCompiling, hold, is_only_way_in, release

NO_STATE = (
    "it is a helper with shared steps, so its optimizer takes no step and has no state. Read that only at the main worker: "
    "under `if replica.main:`, or under your library's test for the main process"
)


class NoState(dict[str, Any]):
    """Stands for the state of a parameter in a helper's optimizer. ``warn`` tells the user why it lacks an entry."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn

    def __missing__(self, key: str) -> Any:
        self._warn(NO_STATE)
        raise KeyError(f"{key}: this worker lacks that, because {NO_STATE}")

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class AfterStep:
    """Lets a helper's script read the ``weights`` of after a step, and explains why its ``optimizers`` have no state.

    The script's thread calls `begin` after the step and `end` before the next job. In between, its first read of a
    weight calls ``follow``, which waits for the main worker's step and writes all weights. Other threads and processes
    get the old numbers. ``warn`` takes a warning about the helper. After `end`, the weights and the optimizers are
    ordinary objects again.
    """

    def __init__(
        self,
        weights: Sequence[Tensor],
        optimizers: Sequence[Any],
        follow: Callable[[], object],
        warn: Callable[[str], None],
    ) -> None:
        self.is_read = False
        """Whether the script has ever read a weight there."""
        self._weights = weights
        self._optimizers = optimizers
        self._follow = follow
        self._no_state = partial(NoState, warn)
        self._is_held = False
        self._compiles = False  # there, which held weights would make it do again and again
        self._script = 0, 0  # its process and its thread
        self._compiling = BeforeCompiling(self._before_compiling)

    def begin(self) -> None:
        """The script has called ``step``."""
        self.end()
        for state in self._states():
            state.default_factory = self._no_state
        self._script = os.getpid(), threading.get_ident()
        if self._compiles or not all(map(is_only_way_in, self._weights)):  # a read would not show
            self._read()
            return
        self._is_held = True
        for weight in self._weights:
            hold(weight, self._read)
        self._compiling.turn_on()

    def _states(self) -> list[defaultdict[Tensor, Any]]:
        states = (getattr(optimizer, "state", None) for optimizer in self._optimizers)
        return [
            state
            for state in states
            if isinstance(state, defaultdict) and state.default_factory in (dict, self._no_state)
        ]

    def _before_compiling(self) -> None:
        if self._is_held:
            self._compiles = True
            self._read()

    def _read(self) -> None:
        if self._script == (os.getpid(), threading.get_ident()):  # no other one may use the worker's connection
            self.is_read = True
            self._release()
            torch.autograd.graph.increment_version(self._weights)  # as an optimizer's step does
            self._follow()

    def _release(self) -> None:
        if self._is_held:
            self._is_held = False
            for weight in self._weights:
                release(weight)

    def end(self) -> None:
        """The script asks for its next step."""
        self._release()
        self._compiling.turn_off()
        for state in self._states():
            state.default_factory = dict
            for weight in [weight for weight, entries in state.items() if isinstance(entries, NoState)]:
                if entries := state.pop(weight):
                    state[weight] = dict(entries)
