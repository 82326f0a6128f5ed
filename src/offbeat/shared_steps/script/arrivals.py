"""`Arrivals`: lets a helper's forward pass begin before all of its weights have arrived.

Each weight that is still missing is an `AwaitedWeight`, whose first use waits for its bucket. That does not cover code
which goes around Python's side of torch, so the whole move is awaited if there is a sign of such code:

- ``torch.compile`` has compiled anything, or CUDA graphs are used;
- another tensor shares a weight's memory, or the weight is not a plain ``nn.Parameter``;
- a weight has got a gradient without such a call, or C++ has held it before its first one. A helper's first job looks for
  that with all weights in place. If it shows only later, that job is given up.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from .awaited import BeforeCompiling, hold, is_only_way_in, release


class Arrivals:
    """Of the ``weights`` of a helper. ``last_of`` has the last bucket of each. ``now`` returns the time."""

    def __init__(self, weights: Sequence[Tensor], last_of: Sequence[int], now: Callable[[], float]) -> None:
        self.waited = 0.0
        """The seconds for which the present job has waited."""
        self.last_wait = 0.0
        """When it has first used its last bucket, less the waits until then."""
        self._weights = weights
        self._last_of = last_of
        self._now = now
        self._watched: set[int] = set()  # the weights whose first use a job has watched
        self._unseen: set[int] = set()  # those that may be read unseen
        self._await: Callable[[int], bool] = lambda buckets: True
        self._ready = self._at_start = 0  # the buckets that are known to be there
        self._holders: dict[int, int] = {}  # of each awaited weight, by index: C++'s references to it
        self._is_sound = True
        self._compiling = BeforeCompiling(self._release_all)

    def begin(self, start: Callable[[], None], await_buckets: Callable[[int], bool], may_overlap: bool) -> None:
        """Begin a job. After ``start``, another thread writes the weights. ``await_buckets`` waits for a given number of
        buckets, counted from the first, and returns False if they will not come."""
        self._await, self._is_sound, self.waited, self._ready = await_buckets, True, 0.0, 0
        may_overlap = may_overlap and not _has_compiled()
        plain = {k for k, weight in enumerate(self._weights) if may_overlap and is_only_way_in(weight)} - self._unseen
        early = set(range(len(self._weights))) - (plain & self._watched)
        torch.autograd.graph.increment_version(self._weights)  # as an optimizer's step does
        start()
        self._wait_for(max((self._last_of[k] + 1 for k in early), default=0))
        self._at_start, self.last_wait = self._ready, self._now() - self.waited
        for k in plain:
            self._holders[k] = _holders(self._weights[k])
            hold(self._weights[k], partial(self._first_use, k))
        self._watched |= plain
        if self._holders:
            self._compiling.turn_on()

    def _wait_for(self, buckets: int) -> None:
        if buckets > self._ready:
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
        self._unseen.add(k)
        self._is_sound &= self._last_of[k] < (self._at_start if is_read else self._ready)

    def _release_all(self) -> None:
        for k in list(self._holders):
            self._release(k)
            if self._weights[k].grad is not None:
                self._note_unseen(k, is_read=True)
        last_wait = self.last_wait
        self._wait_for(max(self._last_of) + 1)
        self.last_wait = last_wait

    def end(self) -> bool:
        """After the job's first micro-batch, wait for the rest. Returns whether each weight was there when it was read."""
        self._release_all()
        self._compiling.turn_off()
        return self._is_sound


def _holders(weight: Any) -> int:
    return int(weight._use_count())


def _has_compiled() -> bool:
    dynamo = sys.modules.get("torch._dynamo")
    return dynamo is not None and any(dynamo.utils.counters.get("frames", {}).values())
