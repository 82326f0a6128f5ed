"""What does a visit cost a server? Each method's update of 25 M float32 parameters, in blocks and as whole tensors.

In blocks, a visit checks the new state, and then computes it in the memory of the old one. The other figure is the
same transaction on ordinary tensors, which needs new memory for each result. Both use one thread, and take turns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.kernels.vector import Vector, settle
from offbeat.kernels.visits import transaction

from .measure import Row, over, seconds

SIZE, REPEATS = 25_000_000, 5
METHODS = ob.ASGD, ob.DanaZero, ob.DanaGA, ob.GapAware, ob.GEM, ob.AsyncAdam


def visitor(method: ob.ServerMethod, kind: Callable[[Tensor], Tensor]) -> Callable[[], Any]:
    """A function that serves one gradient. ``kind`` makes a vector of the server's kind."""
    server = ParameterServer.start(method, kind(torch.randn(SIZE)), transaction)
    server.join(0)
    g = kind(1e-3 * torch.randn(SIZE))
    return lambda: settle((server.visit(0, g), server.state, server.own))


def run() -> list[Row]:
    rows, threads = [], torch.get_num_threads()
    torch.set_num_threads(1)
    for cls in METHODS:
        visits = [visitor(cls(), kind) for kind in (Vector.of, lambda t: t)]
        turns = [[1e3 * seconds(visit) for visit in visits] for _ in range(2 + REPEATS)][2:]
        in_blocks, whole = zip(*turns, strict=True)
        ours, plain = (
            Row("in blocks", "ms", in_blocks, cls.__name__),
            Row("whole", "ms", whole, cls.__name__, peer=True),
        )
        rows += [ours, plain, over(plain, ours, "whole / in blocks", cls.__name__)]
    torch.set_num_threads(threads)
    return rows
