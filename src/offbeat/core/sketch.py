"""Sketches: short summaries of vectors, by signed sums, which roughly preserve lengths and angles."""

from functools import lru_cache, singledispatch

import torch
from torch import Tensor
from torch.nn.functional import pad

from .compression import chunks

SKETCH = 4093
"""The length of a sketch. It is prime, so that no matrix's rows line up."""


@singledispatch
def sketch(x: Tensor) -> Tensor:
    """Summarise ``x`` [d] by sums with pseudo-random signs, which roughly preserve norms and angles. float64 [1,
    SKETCH]"""
    total = no_sketch(x)
    for start, stop in chunks(len(x)):
        total += folded(x[start:stop], start).to(total)
    return total


def no_sketch(x: Tensor) -> Tensor:
    """The sketch of 0, on the device of ``x``."""
    return torch.zeros(1, SKETCH, dtype=torch.float64, device=x.device)


def folded(chunk: Tensor, start: int) -> Tensor:
    """Return what the ``chunk`` [n] at ``start`` adds to a sketch: the sum of its rows, each with a sign. [SKETCH]"""
    rows = pad(chunk, (0, -len(chunk) % SKETCH)).view(-1, SKETCH)
    return signs(start, len(rows)).to(rows) @ rows


@lru_cache(maxsize=1 << 15)
def signs(start: int, n: int) -> Tensor:
    """n signs without a pattern, for the rows of the chunk at ``start``. float32 [n]"""
    numbers = [1.0 - 2 * (pow(start + k + 2, 65537, 2**31 - 1) & 1) for k in range(n)]
    return torch.tensor(numbers, dtype=torch.float32, device="cpu")
