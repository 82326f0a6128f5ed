"""`Arrivals`: lets a helper's forward pass begin before all of its weights have arrived.

Hooks of modules would not do, because some code reads a weight without calling its module. So each weight that is still
missing has another class until its first use. Any call of torch that gets it then waits for its bucket. That does not
cover code which goes around Python's side of torch, so the whole move is awaited if there is a sign of such code:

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
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

_ATTRIBUTES = "shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cuda", "is_cpu", "_version"
_METHODS = "size", "dim", "numel", "element_size", "is_floating_point", "__len__", "register_post_accumulate_grad_hook"
WITHOUT_NUMBERS = {getattr(Tensor, name) for name in _METHODS} | {
    getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")
}
"""The calls that need not wait."""
_waits: dict[int, Callable[[], None]] = {}
"""By the ``id`` of each `AwaitedWeight`: waits for it, and gives it its own class back."""


class AwaitedWeight(nn.Parameter):
    """A parameter whose numbers may not have arrived."""

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in WITHOUT_NUMBERS:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs or {})
        for argument in tree_leaves((args, kwargs)):
            if isinstance(argument, nn.Parameter) and argument.__class__ is cls:
                _waits.get(id(argument), lambda: None)()  # a deep copy has this class too
                argument.__class__ = nn.Parameter  # type: ignore[assignment]
        return function(*args, **kwargs or {})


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

    def begin(self, start: Callable[[], None], await_buckets: Callable[[int], bool], may_overlap: bool) -> None:
        """Begin a job. After ``start``, another thread writes the weights. ``await_buckets`` waits for the first so
        many buckets, and returns False if they will not come."""
        self._await, self._is_sound, self.waited, self._ready = await_buckets, True, 0.0, 0
        may_overlap = may_overlap and not _has_compiled()
        plain = {k for k, weight in enumerate(self._weights) if may_overlap and _is_only_way_in(weight)} - self._unseen
        early = set(range(len(self._weights))) - (plain & self._watched)
        torch.autograd.graph.increment_version(self._weights)  # as an optimizer's step does
        start()
        self._wait_for(max((self._last_of[k] + 1 for k in early), default=0))
        self._at_start, self.last_wait = self._ready, self._now() - self.waited
        for k in plain:
            weight = self._weights[k]
            self._holders[k], _waits[id(weight)] = _holders(weight), partial(self._first_use, k)
            weight.__class__ = AwaitedWeight
        self._watched |= plain
        if self._holders and (dynamo := sys.modules.get("torch._dynamo")) is not None:
            dynamo.callback_handler.register_start_callback(self._before_compiling)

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
        del _waits[id(self._weights[k])]
        self._weights[k].__class__ = nn.Parameter
        return self._holders.pop(k)

    def _note_unseen(self, k: int, is_read: bool) -> None:
        self._unseen.add(k)
        self._is_sound &= self._last_of[k] < (self._at_start if is_read else self._ready)

    def _before_compiling(self, *_: object) -> None:
        """The compiler must not see another class."""
        self._release_all()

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
        dynamo = sys.modules.get("torch._dynamo")
        if dynamo is not None and self._before_compiling in dynamo.callback_handler.start_callbacks:
            dynamo.callback_handler.remove_start_callback(self._before_compiling)
        return self._is_sound


def _holders(weight: Any) -> int:
    return int(weight._use_count())


def _has_compiled() -> bool:
    dynamo = sys.modules.get("torch._dynamo")
    return dynamo is not None and any(dynamo.utils.counters.get("frames", {}).values())


def _is_only_way_in(weight: Tensor) -> bool:
    """Whether a weight is a plain parameter, and no other tensor has its memory. One user of that is this function."""
    if type(weight) is not nn.Parameter:
        return False
    memory = weight.untyped_storage()
    return bool(torch._C._storage_Use_Count(memory._cdata) <= 2)
