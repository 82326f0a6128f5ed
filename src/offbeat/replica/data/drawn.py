"""Compares the data from which a script draws its own minibatches: see `Replica.steps`."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from ...runtime.protocol.accounts.note_table import DRAWN_DATA
from ...runtime.protocol.accounts.note_values import DataSummary
from .passes import Passes
from .samples import ROUNDING, projections

READ = 1 << 16
"""How many elements of a tensor are compared, at most."""
PROJECTIONS, GROUPS = 8, 64
"""How many `projections` of floats are compared, and for how many tensors separately. Further ones are added to these."""


def require_same(data: Any, passes: Passes) -> None:
    """Raise ``ValueError`` unless ``data`` are those of the first worker that has passed any."""
    terms = passes.worker.terms
    if data is None:
        if terms.has_invitation and terms.worker >= terms.workers:
            passes.warn_host(
                "data", "the data that it draws itself are not compared: pass them to replica.steps(count, data=)"
            )
        return
    digest = 0
    groups = dict[int, Tensor]()
    for k, (exact, numbers) in enumerate(map(_summary, _pieces(data))):
        digest = zlib.crc32(exact, digest)
        if numbers is not None:
            groups[k % GROUPS] = numbers + groups.get(k % GROUPS, 0)
    if not passes.alone:
        own = [numbers.tolist() for numbers in groups.values()]
        summary = DataSummary(digest, own)
        run = passes.notes.agree(DRAWN_DATA, summary) or summary
        has_same_form = digest == run.digest and len(own) == len(run.projections)
        if not (has_same_form and all(map(_is_close, own, run.projections))):
            passes.report_refusal("its data differ from the run's")
            raise ValueError(
                "steps: the data differ from those of the run's first worker: copy the same files to all machines"
            )


def _is_close(ours: list[float], theirs: list[float]) -> bool:
    """Whether the numbers of two summaries differ only by rounding."""
    size = ours[0]
    pairs = zip(ours[1:], theirs[1:], strict=True)
    return math.isclose(size, theirs[0], rel_tol=ROUNDING / 100) and all(
        abs(a - b) <= ROUNDING * size for a, b in pairs
    )


def _pieces(data: Any) -> Iterator[Any]:
    if isinstance(data, Mapping):
        data = [data[key] for key in sorted(data, key=str)]
    if isinstance(data, list | tuple):
        for item in data:
            yield from _pieces(item)
    else:
        yield data


def _summary(piece: Any) -> tuple[bytes, Tensor | None]:
    """What must be equal everywhere. Of floats, which machines may round differently, also their size and projections."""
    if isinstance(piece, str | bytes | int | float):
        return piece if isinstance(piece, bytes) else repr(piece).encode(), None
    if not (isinstance(piece, Tensor) or hasattr(piece, "__array_interface__")):
        raise ValueError(f"steps: data has a {type(piece).__name__}: pass tensors, arrays, texts or numbers")
    flat = piece.reshape(-1)
    shape = repr(tuple(piece.shape)).encode()
    if len(flat) > READ:  # an even step might meet only one column of a table
        flat = flat[[(k * len(flat) + k * k * 2_654_435_761 % len(flat)) // READ for k in range(READ)]]
    few = flat.tolist()
    if not (few and isinstance(few[0], float)):
        return shape + repr(few).encode(), None
    x = torch.tensor(few, dtype=torch.float64).nan_to_num(0, 0, 0)
    return shape, torch.tensor([float(x.square().mean().sqrt()), *projections(x, PROJECTIONS)], dtype=torch.float64)
