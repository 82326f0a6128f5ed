"""Running statistics of batch norm that fit the run's current model (the shipped parameters).

A worker collects its own statistics where it takes gradients, which may be far from the shipped parameters: DANA's
point is a look-ahead. So the worker keeps its last minibatches, and passes them through the model again once it holds
the shipped parameters. `torch.optim.swa_utils.update_bn` does the same with a loader.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

MINIBATCHES = 20
"""Calls of the model that are kept at most."""
BYTES = 256 << 20
"""Bytes that the tensors of these calls have at most; the last call is always kept."""


class RecordedCall(NamedTuple):
    """A call of the model in training. Its tensors are not copied."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    autocast: tuple[str, torch.dtype] | None  # device type and dtype
    bytes: int


class BatchNormStatistics:
    """Records the calls of ``model`` in training, and recomputes its running statistics from them."""

    def __init__(self, model: nn.Module, log: logging.Logger) -> None:
        """Does nothing if no layer of the model has running statistics."""
        self.model, self.log = model, log
        self.layers = [module for module in model.modules() if _has_statistics(module)]
        self.training = self.layers
        """The layers that were in training mode at the last call; others are frozen."""
        self.calls: deque[RecordedCall] = deque()
        self.hook = model.register_forward_pre_hook(_RecordingHook(self), with_kwargs=True) if self.layers else None

    def recompute(self, common: Callable[[int], int] = lambda count: count) -> None:
        """Set the statistics to their mean over the recorded minibatches, at the current parameters.

        Other buffers, the count of minibatches and the random states are not changed. If the model raises, that is
        logged and the statistics are not changed either. ``common`` maps this rank's number of recorded calls to the
        lowest one of all ranks.
        """
        count = common(len(self.calls)) if self.layers else 0
        calls, layers = list(self.calls)[len(self.calls) - count :], self.training
        if not calls or not layers:
            return
        before = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
        devices = {buffer.device for buffer in before.values() if buffer.device.type == "cuda"}
        try:
            with torch.random.fork_rng(list(devices)), torch.no_grad(), _averaging(layers):
                for call in calls:
                    with _autocast(call.autocast):
                        self.model(*call.args, **call.kwargs)
        except Exception as error:
            what = str(error).splitlines()[0][:200] if str(error) else type(error).__name__
            self.log.warning(
                f"batch norm: the model could not be called again ({what}), so the statistics remain those of this "
                "worker"
            )
            self.calls.clear()
            new = set[int]()
        else:
            new = {id(t) for layer in layers for t in (layer.running_mean, layer.running_var)}
        with torch.no_grad():
            for name, buffer in self.model.named_buffers():
                if id(buffer) not in new and name in before:
                    buffer.copy_(before[name])

    def record(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Record a call of the model in training."""
        self.training = [layer for layer in self.layers if layer.training]
        tensors = list(_tensors((args, kwargs)))
        device = tensors[0].device.type if tensors else "cpu"
        autocast = (device, torch.get_autocast_dtype(device)) if torch.is_autocast_enabled(device) else None
        self.calls.append(RecordedCall(args, kwargs, autocast, sum(t.nbytes for t in tensors)))
        while len(self.calls) > 1 and (len(self.calls) > MINIBATCHES or sum(call.bytes for call in self.calls) > BYTES):
            self.calls.popleft()

    def close(self) -> None:
        """Stop recording, and drop what was recorded."""
        self.calls.clear()
        if self.hook is not None:
            self.hook.remove()


class _RecordingHook:
    """A forward hook. When the model is copied or pickled, the copy gets a hook that does nothing."""

    def __init__(self, statistics: BatchNormStatistics) -> None:
        self.statistics = weakref.ref(statistics)

    def __call__(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not torch.compiler.is_compiling() and model.training and torch.is_grad_enabled():
            statistics = self.statistics()
            if statistics is not None:
                statistics.record(args, kwargs)

    def __reduce__(self) -> Any:
        return getattr, (contextlib.nullcontext(), "__exit__")  # a builtin that takes any arguments and returns None


def _has_statistics(module: nn.Module) -> bool:
    norm = isinstance(module, nn.modules.batchnorm._NormBase)
    return norm and bool(module.track_running_stats) and module.running_mean is not None


@contextlib.contextmanager
def _averaging(layers: list[Any]) -> Iterator[None]:
    """Inside of ``with``, the layers reset their statistics and take the unweighted mean over all minibatches."""
    before = [(layer, layer.momentum, layer.training) for layer in layers]
    try:
        for layer in layers:
            layer.reset_running_stats()
            layer.momentum = None
            layer.training = True
        yield
    finally:
        for layer, momentum, training in before:
            layer.momentum, layer.training = momentum, training


def _autocast(autocast: tuple[str, torch.dtype] | None) -> contextlib.AbstractContextManager[Any]:
    return torch.autocast(autocast[0], autocast[1]) if autocast else contextlib.nullcontext()


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, dict):
        for part in value.values():
            yield from _tensors(part)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from _tensors(part)
