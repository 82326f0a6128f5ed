"""Recognises a device's lack of memory, and reads tensors despite it."""

from collections.abc import Callable

import torch
from torch import Tensor

Fetch = Callable[[Tensor], Tensor]
"""A function that returns a tensor on the device where it is to be read: its own, or the CPU."""


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether ``error`` says that a device is out of memory.

    MPS raises a plain ``RuntimeError`` for that, and so does CUDA outside of torch's allocator.
    """
    is_plain = isinstance(error, RuntimeError) and "out of memory" in str(error)
    return is_plain or isinstance(error, torch.OutOfMemoryError)


def read_even_if_full[T](read: Callable[[Fetch], T]) -> T:
    """Call ``read``, and if a device runs out of memory, call it again on copies of its tensors in main memory.

    ``read`` must pass each tensor through the `Fetch` that it gets, and have no side effects. A worker reads its
    script's tensors this way when it leaves, because a full device may be the reason.
    """
    try:
        return read(lambda t: t)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return read(Tensor.cpu)
