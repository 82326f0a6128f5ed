"""Lets a helper's script run while its weights are still on their way, by waiting for each weight only at its first
use.

**How a use is noticed.** Module hooks would not do, because some code reads a weight without calling its module. So a
missing weight has the class `AwaitedWeight` until its first use, and any torch function that gets it waits. An
``autograd.Function`` takes its arguments without such a call. For its weights, `AwaitedParameters` waits earlier: when
the script gets one from its module.

**Before a job,** `WeightArrivals` lets the forward pass begin before all weights have arrived. That does not cover code
which bypasses Python's side of torch, so a job waits for a weight before it begins if there is a sign of such code:

- ``torch.compile`` has worked before the first job, or has begun to work before the weight's first use;
- another tensor shares the weight's memory, or the weight is not a plain ``nn.Parameter``;
- it has got a gradient without a noticed use, or C++ has held it before the first one. The next job then counts its
  module's attribute as a use too, and only if that does not help is the weight given up.

A job looks for those signs with the weight in place, before a later job relies on its `UseSignal`. If a sign shows only
later, that job is given up. A weight that was given up is tried again after a while, unless compiled code uses it.

**After a job,** the script may update a teacher or merge an adapter, and so needs the weights from after the main
worker's step. Waiting for them in each step would keep a helper from loading the next one meanwhile. So `AfterStep`
waits only if the script reads a weight.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ..backoff import Backoff
from .awaited import BeforeCompiling, has_compiled, hold, is_only_way_in, release

FIRST_RETRY, LONGEST_RETRY = 64, 4096
"""The jobs after which weights that were given up are tried again."""


class UseSignal(IntEnum):
    """How the first use of a weight is noticed. If one way fails, the next takes its place."""

    CALLS = 0  # of torch
    ATTRIBUTE = 1  # of its module, besides those
    NOTHING = 2
    COMPILED = 3  # nothing, and another try would make the script compile again


class WeightArrivals:
    """Makes each of the ``weights`` of a helper's ``model`` wait for its bucket when a job first uses it.

    ``last_of`` has the last bucket of each weight, and ``now`` returns the time. The script's thread calls `begin`
    before a job, and `end` after its first micro-batch. All weights are then there, and plain parameters again. If one
    may have been read before it had arrived, `end` says so, and the job must not count. It remembers from job to job
    which `UseSignal` each weight needs.
    """

    def __init__(
        self, model: nn.Module, weights: Sequence[Tensor], last_of: Sequence[int], now: Callable[[], float]
    ) -> None:
        self.waited = 0.0
        """The seconds for which the present job has waited."""
        self.last_wait = 0.0
        """When it has first used its last bucket, less the waits until then."""
        self._modules = _modules_of(weights, model)
        self._weights = weights
        self._last_of = last_of
        self._now = now
        self._signals = [UseSignal.COMPILED if has_compiled() else UseSignal.CALLS] * len(weights)
        self._tried: set[int] = set()  # the weights whose signal a job has tried
        self._jobs = 0
        self._retry = Backoff(FIRST_RETRY, LONGEST_RETRY)
        self._await: Callable[[int], bool] = lambda buckets: True
        self._catch_up: Callable[[int], None] = lambda buckets: None
        self._ready = self._at_start = 0  # the buckets that are known to be there
        self._holders: dict[int, int] = {}  # of each awaited weight, by index: C++'s references to it
        self._is_sound = True
        self._compiling = BeforeCompiling(self._before_compiling)

    def begin(
        self,
        start: Callable[[], None],
        catch_up: Callable[[int], None],
        await_buckets: Callable[[int], bool],
        may_overlap: bool,
    ) -> None:
        """Begin a job. After ``start``, another thread writes the weights. ``await_buckets`` waits for a given number
        of buckets, counted from the first, and returns False if they will not come. Before that, ``catch_up`` waits for
        the device if some of them are missing: a wait counts only once the device has nothing left to compute."""
        self._jobs += 1
        if not self._retry.is_paused(self._jobs):
            self._signals = [UseSignal.CALLS if each is UseSignal.NOTHING else each for each in self._signals]
        self._catch_up = catch_up
        self._await, self._is_sound, self.waited, self._ready = await_buckets, True, 0.0, 0
        watched = (k for k, signal in enumerate(self._signals) if may_overlap and signal < UseSignal.NOTHING)
        plain = {k for k in watched if is_only_way_in(self._weights[k])}
        early = set(range(len(self._weights))) - (plain & self._tried)
        torch.autograd.graph.increment_version(self._weights)  # as an optimizer's step does
        start()
        self._wait_for(max((self._last_of[k] + 1 for k in early), default=0))
        self._at_start, self.last_wait = self._ready, self._now() - self.waited
        for k in plain:
            self._holders[k] = _holders(self._weights[k])
            modules = self._modules[k] if self._signals[k] is UseSignal.ATTRIBUTE else ()
            hold(self._weights[k], partial(self._first_use, k), modules)
        self._tried |= plain
        if self._holders:
            self._compiling.turn_on()

    def _wait_for(self, buckets: int) -> None:
        if buckets > self._ready:
            self._catch_up(buckets)
            began = self._now()
            self._is_sound &= self._await(buckets)
            self._ready, self.last_wait = buckets, began - self.waited
            self.waited += self._now() - began

    def _first_use(self, k: int) -> None:
        holders = self._release(k)
        if _holders(self._weights[k]) > holders:
            self._note_unseen(k, is_read=False)
        self._wait_for(self._last_of[k] + 1)

    def _release(self, k: int) -> int:
        release(self._weights[k])
        return self._holders.pop(k)

    def _note_unseen(self, k: int, is_read: bool) -> None:
        self._signals[k] = UseSignal(self._signals[k] + 1)
        if self._signals[k] is UseSignal.NOTHING:
            self._retry.extend(self._jobs)
        self._tried.discard(k)
        self._is_sound &= self._last_of[k] < (self._at_start if is_read else self._ready)

    def _before_compiling(self) -> None:
        held = list(self._holders)
        self._release_all()
        for k in held:
            self._signals[k] = UseSignal.COMPILED

    def _release_all(self) -> None:
        for k in list(self._holders):
            self._release(k)
            if self._weights[k].grad is not None:
                self._note_unseen(k, is_read=True)
        last_wait = self.last_wait
        self._wait_for(max(self._last_of) + 1)
        self.last_wait = last_wait

    def end(self) -> bool:
        """After the job's first micro-batch, wait for the rest. Returns whether each weight was there when it was
        read."""
        self._release_all()
        self._compiling.turn_off()
        return self._is_sound


def _modules_of(weights: Sequence[Tensor], model: nn.Module) -> list[list[nn.Module]]:
    """For each of the ``weights``, the modules that have it as an attribute."""
    found = defaultdict[int, list[nn.Module]](list)
    for module in model.modules():
        for weight in module.parameters(recurse=False):
            found[id(weight)].append(module)
    return [found[id(weight)] for weight in weights]


def _holders(weight: Any) -> int:
    return int(weight._use_count())
