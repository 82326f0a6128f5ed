"""Recognises a device's lack of memory."""

from __future__ import annotations

import torch


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether an ``error`` says so. MPS raises a plain ``RuntimeError``, and so does CUDA outside of torch's allocator."""
    is_plain = isinstance(error, RuntimeError) and "out of memory" in str(error)
    return is_plain or isinstance(error, torch.OutOfMemoryError)
