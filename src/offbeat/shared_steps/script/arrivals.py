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

import os
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ...runtime.protocol.accounts.jobs import WeightRead
from ..backoff import Backoff

_ATTRIBUTES = "shape", "dtype", "device", "layout", "ndim", "requires_grad", "grad", "is_cuda", "is_cpu", "_version"
_METHODS = "size", "dim", "numel", "element_size", "is_floating_point", "__len__", "__hash__", "requires_grad_"
WITHOUT_NUMBERS = {
    getattr(Tensor, name) for name in (*_METHODS, "register_hook", "register_post_accumulate_grad_hook")
} | {getattr(getattr(Tensor, name), access) for name in _ATTRIBUTES for access in ("__get__", "__set__")}
"""The calls that need not wait."""
_holds: dict[int, tuple[Callable[[], None], Sequence[nn.Module]]] = {}
"""The arguments of `hold`, by the ``id`` of each `AwaitedWeight`."""


class AwaitedWeight(nn.Parameter):
    """The class of a parameter from `hold` to `release`. Any call of torch that needs its numbers waits for them
    first."""

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in WITHOUT_NUMBERS:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs or {})
        for argument in tree_leaves((args, kwargs)):
            _use(argument)
        return function(*args, **kwargs or {})


class AwaitedParameters(dict[str, nn.Parameter | None]):
    """Replaces a module's dictionary of parameters, so that getting one by its name, as in ``module.weight``, counts as
    using it."""

    def __getitem__(self, name: str) -> nn.Parameter | None:
        _use(weight := super().__getitem__(name))
        return weight

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self.items()),)


def _use(value: object) -> None:
    if type(value) is AwaitedWeight:
        if id(value) in _holds:  # a deep copy has this class too
            wait, _ = _holds[id(value)]
            wait()
        release(value)


def hold(weight: Tensor, wait: Callable[[], None], modules: Sequence[nn.Module] = ()) -> None:
    """Let the first use of a ``weight`` call ``wait``. To get it from one of these ``modules`` is a use too."""
    _holds[id(weight)] = wait, modules
    weight.__class__ = AwaitedWeight
    for module in modules:
        if type(module._parameters) is dict:
            module._parameters = AwaitedParameters(module._parameters)


def release(weight: Tensor) -> None:
    """Undo `hold`."""
    _, modules = _holds.pop(id(weight), (None, ()))
    weight.__class__ = nn.Parameter
    for module in modules:
        own = module._parameters
        is_needed = any(module in _holds[id(each)][1] for each in own.values() if id(each) in _holds)
        if type(own) is AwaitedParameters and not is_needed:
            module._parameters = dict(own.items())


def is_only_way_in(weight: Tensor) -> bool:
    """Whether a weight is a plain parameter, and no other tensor has its memory. One user of that is this function."""
    if type(weight) is not nn.Parameter:
        return False
    memory = weight.untyped_storage()
    return bool(torch._C._storage_Use_Count(memory._cdata) <= 2)


def has_compiled() -> bool:
    """Whether ``torch.compile`` has worked in this process, by the times that it reports."""
    dynamo = sys.modules.get("torch._dynamo")
    return dynamo is not None and bool(dynamo.utils.compile_times("csv", aggregate=True)[0])


class BeforeCompiling:
    """Calls ``callback`` whenever ``torch.compile`` is about to work, which must not see an `AwaitedWeight`. It does so
    between `turn_on` and `turn_off`.

    Compiled code that meets such a weight is compiled again. So after a call, the weights that were held must not be
    held again.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = lambda *_: callback()

    def turn_on(self) -> None:
        if (dynamo := sys.modules.get("torch._dynamo")) is not None:
            dynamo.callback_handler.register_start_callback(self._callback)

    def turn_off(self) -> None:
        dynamo = sys.modules.get("torch._dynamo")
        if dynamo is not None and self._callback in dynamo.callback_handler.start_callbacks:
            dynamo.callback_handler.remove_start_callback(self._callback)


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
