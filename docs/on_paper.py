"""The table of large runs in ``predict.md``: ``python -m docs.on_paper``.

It measures what an exchange of SparseLoCo costs this machine for each parameter, and simulates the times of the runs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import product
from typing import Any, NamedTuple

import torch

import offbeat as ob
from offbeat.core.server import ParameterServer
from offbeat.kernels.vector import Vector, settle
from offbeat.kernels.visits import transaction
from offbeat.runtime.protocol.needs import Needs, amount
from offbeat.simulator.simulation import Simulation

BILLIONS, LEARNERS, GIGABITS = (1, 7, 70), (8, 64), (0.1, 1, 10)
STEP, PERIOD, LATENCY = 8.0, 30, 0.025
"""The seconds of a step, the steps of a round, and the seconds of one way."""
HOST_GIGABITS, CORES = 10, 16
"""The host's link; and for a second estimate, cores that would share the chunks of a message."""
MEASURED = 1 << 22
"""Parameters of the model whose exchange is measured."""
SPARSE = ob.SparseLoCo(ob.SGD(1.0), period=PERIOD, overtime=PERIOD)


class Costs(NamedTuple):
    """Processor seconds for each parameter."""

    learner: float  # of one exchange
    host: float  # of one message, with its part of the merge


def measured(learners: int, size: int = MEASURED) -> Costs:
    """The least costs in three rounds, with vectors in blocks as in a real run. Eight different messages take turns."""
    server = ParameterServer.start(SPARSE, Vector.of(torch.randn(size)), transaction)
    w, *_ = [SPARSE.init(server.join(k)) for k in range(learners)]
    others = [SPARSE.push(w._replace(x=Vector.of(torch.randn(size)))) for _ in range(8)]
    rounds = []
    for _ in range(3):
        w = w._replace(x=Vector.of(torch.randn(size)))
        pushing, msg = _timed(SPARSE.push, w)
        pulling, w = _timed(SPARSE.pull_after, w, msg, None)
        visits = [_timed(server.visit, k, others[k % 8] if k else msg) for k in range(learners)]
        merging, _ = _timed(settle, server.state)
        arriving, w = _timed(SPARSE.arrived, w, visits[-1][1][0])
        rounds.append((pushing + pulling + arriving, (sum(seconds for seconds, _ in visits) + merging) / learners))
    return Costs(*(min(column) / size for column in zip(*rounds, strict=True)))


def _timed(handler: Callable[..., Any], *args: Any) -> tuple[float, Any]:
    began = time.process_time()
    settle(result := handler(*args))
    return time.process_time() - began, result


def simulated(method: ob.Method, size: int, learners: int, gigabits: float, costs: Costs | None = None) -> Simulation:
    """A few rounds of ``method``. With ``costs``, a learner's gradients and its exchanges take turns."""
    network = ob.Network(LATENCY, gigabits * 1e9 / 8, server=HOST_GIGABITS * 1e9 / 8)
    machines = None
    if costs is not None:
        machines = ob.Machines(1, 1, handling=costs.learner * size, service=costs.host * size)
    cluster = ob.Cluster(learners, ob.Fixed(STEP), network=network, machines=machines)
    steps = getattr(method, "period", 1) + getattr(method, "overtime", 0)
    simulation = Simulation(method, ob.tasks.TimeOnly(size), cluster, learners * (3 * steps + 2))
    simulation.run()
    return simulation


def cycle(simulation: Simulation) -> tuple[float, float]:
    """The steps and the seconds from a learner's second message to its third, as means over the learners."""
    sent: dict[int, list[tuple[int, float]]] = {}
    for event in simulation.trace:
        if event.sent:
            sent.setdefault(event.worker, []).append((event.step, event.seconds))
    steps, seconds = torch.tensor([own[1:3] for own in sent.values()]).diff(dim=1).mean((0, 1)).tolist()
    return steps, seconds


def row(size: int, learners: int, gigabits: float, costs: Costs) -> list[str]:
    """The share of their time that learners compute with each method, and what is busiest in a round of SparseLoCo."""
    dense = [
        cycle(simulated(method, size, learners, gigabits)) for method in (ob.AllReduce(), ob.DiLoCo(period=PERIOD))
    ]
    steps, seconds = sparse = cycle(simulated(SPARSE, size, learners, gigabits, costs))
    reply = 8 * (learners - 1) * SPARSE.packed(size) / 1e9  # gigabits
    busy = {
        "a learner's link": reply / gigabits,
        "the host's link": learners * reply / HOST_GIGABITS,
        "a learner's processor": costs.learner * size,
        "the host's processor": learners * costs.host * size,
    }
    busiest = max(busy, key=busy.__getitem__)
    shares = [_percent(STEP * taken / lasted) for taken, lasted in (*dense, sparse)]
    return [*shares, f"{steps:.0f}", f"{busiest}, {_percent(busy[busiest] / seconds)}"]


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %" if share >= 0.01 else f"{100 * share:.1g} %"


def main() -> None:
    torch.set_num_threads(1)
    costs = {learners: measured(learners) for learners in LEARNERS}
    for learners, (learner, host) in costs.items():
        print(f"{learners} learners: {1e9 * learner:.1f} ns at a learner, {1e9 * host:.1f} ns for each at the host")
    for size in (billions * 10**9 for billions in BILLIONS):
        message, needs = SPARSE.packed(size), Needs.of(SPARSE, size, torch.float32, 8 * size)
        print(f"a message has {amount(message)}, the log {amount(SPARSE.log * message)}; {needs.describe(64)}")
    titles = "all-reduce", "DiLoCo", "SparseLoCo", "its steps", "its busiest part", f"on {CORES} cores", "then busiest"
    print(f"\n| parameters | learners | Gbit/s | {' | '.join(titles)} |")
    print("|---:" * 7 + "|---|---:|---|")
    for billions, learners, gigabits in product(BILLIONS, LEARNERS, GIGABITS):
        case = billions * 10**9, learners, gigabits
        *_, share, _, busiest = row(*case, Costs(*(cost / CORES for cost in costs[learners])))
        cells = *row(*case, costs[learners]), share, busiest
        print(f"| {billions} B | {learners} | {gigabits:g} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
