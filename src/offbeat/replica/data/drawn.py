"""Compares the data from which a script draws its own minibatches: see `Replica.steps`."""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from ..._base.json import dumps_note
from .passes import Passes
from .samples import ROUNDING

READ = 1 << 16
"""How many evenly spread elements of a tensor are compared, or up to twice as many."""


def require_same(data: Any, passes: Passes) -> None:
    """Raise ``ValueError`` unless ``data`` are those of the first worker that has passed any."""
    terms = passes.worker.terms
    if data is None:
        if terms.has_invitation and terms.worker >= terms.workers:
            passes.warn_host(
                "data", "the data that it draws itself are not compared: pass them to replica.steps(count, data=)"
            )
        return
    digest, size = 0, 0.0
    for exact, magnitude in map(_summary, _pieces(data)):
        digest, size = zlib.crc32(exact, digest), size + magnitude
    if not passes.alone:
        run_digest, run_size = json.loads(passes.first_note("data of steps", dumps_note([digest, size])))
        if digest != run_digest or not math.isclose(size, run_size, rel_tol=ROUNDING / 100):
            passes.report_refusal("its data differ from the run's")
            raise ValueError(
                "steps: the data differ from those of the run's first worker: copy the same files to all machines"
            )


def _pieces(data: Any) -> Iterator[Any]:
    if isinstance(data, Mapping):
        data = [data[key] for key in sorted(data, key=str)]
    if isinstance(data, list | tuple):
        for item in data:
            yield from _pieces(item)
    else:
        yield data


def _summary(piece: Any) -> tuple[bytes, float]:
    """What must be equal everywhere, and a weighted mean of floats, which machines may round differently."""
    if isinstance(piece, str | bytes | int | float):
        return piece if isinstance(piece, bytes) else repr(piece).encode(), 0.0
    if not (isinstance(piece, Tensor) or hasattr(piece, "__array_interface__")):
        raise ValueError(f"steps: data has a {type(piece).__name__}: pass tensors, arrays, texts or numbers")
    flat, shape = piece.reshape(-1), repr(tuple(piece.shape)).encode()
    few = flat[:: max(1, len(flat) // READ) | 1].tolist()
    if few and isinstance(few[0], float):
        return shape, float((torch.tensor(few).nan_to_num(0, 0, 0).abs() * torch.linspace(0, 2, len(few))).mean())
    return shape + repr(few).encode(), 0.0
