"""`AfterStep`: what a helper's script sees between its call of ``step`` and its next job.

It may update a teacher there, or merge an adapter, and so needs the weights after the main worker's step. To wait for
them in each step would keep a helper from loading the next one meanwhile. So it waits only if its script reads a
weight.
"""

import os
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...runtime.protocol.accounts.jobs import WeightRead
from .awaited import BeforeCompiling, hold, is_only_way_in, release

RETRY = 16
"""Each time that held weights make the script compile, they are not held for this many times as long. torch compiles a
function only eight times."""
NO_STATE = (
    "it is a helper with shared steps, so its optimizer takes no step and has no state. Read that only at the main worker: "
    "under `if replica.main:`, or under your library's test for the main process"
)


class NoState(dict[str, Any]):
    """The empty state of a parameter in a helper's optimizer. If the script looks up an entry, it calls ``warn`` to
    explain why there is none, and raises ``KeyError``."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn

    def __missing__(self, key: str) -> Any:
        self._warn(NO_STATE)
        raise KeyError(f"{key}: this worker lacks that, because {NO_STATE}")

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class AfterStep:
    """Lets a helper's script read the weights from after the main worker's step, between its call of ``step`` and its
    next job.

    The script's thread calls `begin` after the step, and `close` before the next job. In between, its first read of a
    weight waits for the new weights. Other threads and processes get the old ones. After `close`, the weights and the
    optimizers are ordinary objects again.

    Args:
        weights: The script's parameters.
        optimizers: Its optimizers. They have no state at a helper, which a lookup then explains.
        follow: Waits for the main worker's step, and writes all weights.
        warn: Takes a warning about this helper.
    """

    def __init__(
        self,
        weights: Sequence[Tensor],
        optimizers: Sequence[Any],
        follow: Callable[[], object],
        warn: Callable[[str], None],
    ) -> None:
        self._read: WeightRead | None = None  # since the last `take_read`
        self._weights = weights
        self._optimizers = optimizers
        self._follow = follow
        self._no_state = partial(NoState, warn)
        self._is_held = False
        self._compilations = 0  # that have met held weights. Holding them again makes the script compile again.
        self._unheld = 0  # further steps after which they are therefore not held
        self._script = 0, 0  # its process and its thread
        self._compiling = BeforeCompiling(self._before_compiling)

    def begin(self) -> None:
        """The script has called ``step``."""
        self.close()
        self._read = self._read or WeightRead.NONE
        for state in self._states():
            state.default_factory = self._no_state
        self._script = os.getpid(), threading.get_ident()
        if self._unheld or not all(map(is_only_way_in, self._weights)):  # a read would not show
            self._unheld = max(0, self._unheld - 1)
            self._note_read(WeightRead.UNSEEN)
            return
        self._is_held = True
        for weight in self._weights:
            hold(weight, self._note_read)
        self._compiling.turn_on()

    def take_read(self) -> WeightRead | None:
        """What the script has done after its steps since the last call; None if it has called ``step`` in none."""
        read = self._read
        self._read = None
        return read

    def _states(self) -> list[defaultdict[Tensor, Any]]:
        states = (getattr(optimizer, "state", None) for optimizer in self._optimizers)
        return [
            state
            for state in states
            if isinstance(state, defaultdict) and state.default_factory in (dict, self._no_state)
        ]

    def _before_compiling(self) -> None:
        if self._is_held:
            self._unheld = RETRY**self._compilations - 1
            self._compilations += 1
            self._note_read(WeightRead.UNSEEN)

    def _note_read(self, read: WeightRead = WeightRead.SEEN) -> None:
        if self._script == (os.getpid(), threading.get_ident()):  # no other one may use the worker's connection
            self._read = read
            self._write()

    def await_weights(self) -> None:
        """Write the weights of after the step for offbeat's own use, which is no habit of the script."""
        if self._is_held:
            self._write()

    def _write(self) -> None:
        self._release()
        torch.autograd.graph.increment_version(self._weights)  # as an optimizer's step does
        self._follow()

    def _release(self) -> None:
        if self._is_held:
            self._is_held = False
            for weight in self._weights:
                release(weight)

    def close(self) -> None:
        """The script asks for its next step."""
        self._release()
        self._compiling.turn_off()
        for state in self._states():
            state.default_factory = dict
            for weight in [weight for weight, entries in state.items() if isinstance(entries, NoState)]:
                if entries := state.pop(weight):
                    state[weight] = dict(entries)
