"""Recognises a device's lack of memory, and reads tensors despite it."""

from collections.abc import Callable

import torch
from torch import Tensor

Fetch = Callable[[Tensor], Tensor]
"""Returns a tensor on the device where it is to be read."""


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether an ``error`` says so. MPS raises a plain ``RuntimeError``, and so does CUDA outside of torch's allocator."""
    is_plain = isinstance(error, RuntimeError) and "out of memory" in str(error)
    return is_plain or isinstance(error, torch.OutOfMemoryError)


def read_even_if_full[T](read: Callable[[Fetch], T]) -> T:
    """The result of ``read``, which passes each tensor through the function that it gets, and has no side effects.

    It runs on the tensors' own devices. If one of those is full, it runs again on copies in main memory. A worker reads its
    script's tensors this way when it leaves, because a full device may be the reason.
    """
    try:
        return read(lambda t: t)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return read(Tensor.cpu)
