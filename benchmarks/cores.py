"""A host that is alone on its machine: its work for one round on all cores, beside one core.

The messages are in memory, so nothing is sent or received. The result means something only while the machine is idle.
"""

from collections.abc import Callable
from unittest import mock

import torch

import offbeat as ob
from offbeat._base.machine import cpus
from offbeat.core.server import ParameterServer
from offbeat.kernels import cores
from offbeat.kernels.vector import Vector, evaluate
from offbeat.kernels.visits import transaction
from offbeat.simulator.gradients import torch_threads

from .support.measure import Row, seconds

METHODS = ob.DanaGA(), ob.GapAware(), ob.GEM(), ob.SparseLoCo(ob.SGD(1.0))
PARAMETERS, WORKERS, REPEATS = 30_000_000, 4, 5


def run(parameters: int = PARAMETERS) -> list[Row]:
    rows, group = [], f"{parameters / 1e6:g} M parameters, {WORKERS} workers: {cpus()} cores / one"
    with torch_threads(1):
        for method in METHODS:
            serve = _round(method, parameters)
            gains = [_on(1, serve) / _on(cpus(), serve) for _ in range(1 + REPEATS)]
            rows.append(Row(type(method).__name__, "x", tuple(gains[1:]), group, aim=1.6))
    return rows


def _round(method: ob.ServerMethod, parameters: int) -> Callable[[], None]:
    server = ParameterServer.start(method, Vector.of(torch.randn(parameters)), transaction)
    first, *_ = [method.init(server.join(k)) for k in range(WORKERS)]
    message = method.push(method.local(first, Vector.of(1e-2 * torch.randn(parameters))))

    def serve() -> None:
        for k in range(WORKERS):
            replies = server.visit(k, message)
            evaluate((server.state, server.own, replies))

    return serve


def _on(count: int, act: Callable[[], None]) -> float:
    with mock.patch.object(cores, "available", return_value=count):
        return seconds(act)
