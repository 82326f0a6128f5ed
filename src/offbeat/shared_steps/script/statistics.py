"""Gives batch norm the running statistics that it would have if one worker had computed all micro-batches in order.

A micro-batch turns a statistic r into (a r + c) / b. The factors a and b follow from the layer's momentum and count, so
a worker can tell the *trace* c from the statistic before and after. The main worker then applies all traces in order.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ...runtime.protocol.accounts.jobs import Cut


def batch_norms(model: nn.Module) -> list[nn.modules.batchnorm._BatchNorm]:
    """Return the batch norm layers of a ``model``, in the order of its modules."""
    return [module for module in model.modules() if isinstance(module, nn.modules.batchnorm._BatchNorm)]


class BatchNormMerger:
    """Merges what the micro-batches of all workers add to the running statistics of a ``model``.

    Each worker calls `begin` before its first micro-batch of a step, and `note` after each. A helper sends its `packed`
    traces. The main worker passes those to `add`, and only its `end` writes the model's buffers. Its vectors have each
    layer's count, mean and variance, as float64 [n]. For a model without batch norm, it does nothing.
    """

    def __init__(self, model: nn.Module) -> None:
        norms: list[Any] = batch_norms(model)
        self._layers = [layer for layer in norms if layer.running_mean is not None]
        self._sizes = [1 + 2 * layer.num_features for layer in self._layers]
        self._start = self._last = torch.empty(0)
        self._traces: dict[int, Tensor] = {}  # of the present step, by the index of the micro-batch

    def begin(self) -> None:
        """Follow the micro-batches of a step from now on."""
        self._traces = {}
        if self._layers:
            self._start = self._last = self._read()

    def note(self, index: int) -> None:
        """Record that this worker has just computed a micro-batch."""
        if not self._layers:
            return
        before, self._last = self._last, self._read()
        self._traces[index] = trace = self._last.clone()
        olds, news = torch.split(before, self._sizes), torch.split(trace, self._sizes)
        for layer, old, new in zip(self._layers, olds, news, strict=True):
            new[0] -= old[0]
            kept, divisor = _factors(layer.momentum, float(old[0]), float(new[0]))
            new[1:] = divisor * new[1:] - kept * old[1:]

    def packed(self) -> dict[int, bytes]:
        """The traces, for `JobDone.statistics`."""
        return {index: trace.numpy().tobytes() for index, trace in self._traces.items()}

    def are_sound(self, packed: Mapping[int, bytes]) -> bool:
        """Whether a helper's traces fit this model, and are finite."""
        fits = all(len(data) == 8 * sum(self._sizes) > 0 for data in packed.values())
        return fits and all(_unpacked(data).isfinite().all() for data in packed.values())

    def add(self, packed: Mapping[int, bytes]) -> None:
        self._traces |= {index: _unpacked(data) for index, data in packed.items()}

    def end(self, cuts: Sequence[Cut] = ()) -> None:
        """Apply all traces to the statistics with which the step has begun. If they are of these ``cuts``, the parts of
        a micro-batch make one trace together: their mean."""
        if not self._traces:
            return
        states, traces = torch.split(self._start.clone(), self._sizes), dict[int, Tensor]()
        for index, trace in self._traces.items():
            cut = cuts[index] if cuts else Cut(index)
            traces[cut.micro_batch] = cut.fraction * trace + traces.get(cut.micro_batch, 0.0)
        for _, trace in sorted(traces.items()):
            for layer, state, part in zip(self._layers, states, torch.split(trace, self._sizes), strict=True):
                calls = round(float(part[0]))
                kept, divisor = _factors(layer.momentum, float(state[0]), calls)
                state[0] += calls
                state[1:] = (kept * state[1:] + part[1:]) / divisor
        self._write(torch.cat(states))

    def _read(self) -> Tensor:
        """One copy for each dtype and device, since each copy from a GPU waits for it."""
        parts = [buffer.flatten() for buffer in self._all_buffers()]
        for group in _alike(parts):
            joined = torch.cat([parts[k] for k in group]).cpu().double()
            for k, part in zip(group, torch.split(joined, [len(parts[k]) for k in group]), strict=True):
                parts[k] = part
        return torch.cat(parts)

    def _write(self, vector: Tensor) -> None:
        buffers = self._all_buffers()
        parts = torch.split(vector, [buffer.numel() for buffer in buffers])
        for group in _alike(buffers):
            first = buffers[group[0]]
            joined = torch.cat([parts[k] for k in group]).to(first.dtype).to(first.device)
            for k, part in zip(group, torch.split(joined, [len(parts[k]) for k in group]), strict=True):
                buffers[k].copy_(part.view_as(buffers[k]))

    def _all_buffers(self) -> list[Tensor]:
        return [b for layer in self._layers for b in (layer.num_batches_tracked, layer.running_mean, layer.running_var)]


def _alike(tensors: Sequence[Tensor]) -> list[list[int]]:
    """The indices of those with the same dtype and device."""
    groups = defaultdict[object, list[int]](list)
    for k, tensor in enumerate(tensors):
        groups[tensor.dtype, tensor.device].append(k)
    return list(groups.values())


def _factors(momentum: float | None, count: float, calls: float) -> tuple[float, float]:
    """a and b for ``calls`` calls of a layer that has had ``count`` before. Without a momentum it takes the mean."""
    if calls <= 0:
        return 1.0, 1.0
    return (count, count + calls) if momentum is None else ((1 - momentum) ** calls, 1.0)


def _unpacked(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.float64)
