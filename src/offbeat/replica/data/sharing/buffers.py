"""Finds buffers that a forward pass trains, such as a codebook. Unlike those of batch norm, they cannot be shared."""

from __future__ import annotations

import torch
from torch import nn


def buffer_sums(model: nn.Module) -> dict[str, float]:
    """The sum of each saved floating-point buffer outside of batch norm, by name. Version counters miss ``.data``."""
    sums = {}
    for prefix, module in model.named_modules():
        if isinstance(module, nn.modules.batchnorm._BatchNorm):
            continue
        for name, buffer in module.named_buffers(recurse=False):
            is_saved = name not in module._non_persistent_buffers_set
            is_plain = type(buffer) is torch.Tensor and not buffer.is_meta
            if is_saved and is_plain and buffer.is_floating_point() and buffer.itemsize > 1:
                sums[f"{prefix}.{name}".lstrip(".")] = float(buffer.detach().sum(dtype=torch.float32).nan_to_num())
    return sums


def warning_of_changes(before: dict[str, float], after: dict[str, float]) -> str:
    """What to tell the user of the `buffer_sums` around a step's micro-batches; empty if none has changed."""
    changed = [name for name, value in after.items() if before.get(name, value) != value]
    if not changed:
        return ""
    return (
        f"its forward pass changes the buffer {changed[0]}, which with shared steps follows only this worker's "
        "micro-batches. If the model learns in such buffers, compare the result with that of --share-steps never"
    )
