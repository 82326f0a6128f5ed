"""Runs simulations side by side, so that they share the calls that compute gradients."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING

from ..core.problem import Point, is_batched
from ..errors import Failure
from .gradients import Gradients
from .run import Run
from .workers import SimulatedWorker

if TYPE_CHECKING:
    from .simulation import Simulation


def run_all(simulations: Sequence[Simulation]) -> list[Run | Failure]:
    """Run all simulations to their end. Those whose problems have the same `Batched.batch_key` run alternately.

    Returns the result of each, or the failure that ended it.
    """
    results: dict[Simulation, Run | Failure] = {}
    groups: dict[int, list[Simulation]] = {}
    for s in simulations:
        groups.setdefault(id(s.problem.batch_key() if is_batched(s.problem) else s), []).append(s)
    for group in groups.values():
        results |= _run_group(group)
    return [results[simulation] for simulation in simulations]


def _run_group(simulations: list[Simulation]) -> dict[Simulation, Run | Failure]:
    first = simulations[0]
    gradients = Gradients(first.problem, first.batched, first.threaded, sum(s.gradients for s in simulations))
    results: dict[Simulation, Run | Failure] = {}
    waiting: dict[Simulation, list[SimulatedWorker]] = {}  # the workers whose gradients a simulation needs

    def proceed(simulation: Simulation) -> None:
        simulation.start_early = gradients.start if gradients.threads else None
        try:
            waiting[simulation] = simulation.proceed(single=gradients.single)
            if waiting[simulation]:
                return
            if len(results) + 1 == len(simulations):
                gradients.close()  # so that the last evaluation has all threads
            results[simulation] = simulation.end()
        except Failure as failure:
            results[simulation] = failure
        waiting.pop(simulation, None)

    try:
        for simulation in simulations:
            simulation.begin()
            proceed(simulation)
        while waiting:
            if gradients.single:
                needed = [next((s, workers[0]) for s, workers in waiting.items())]
            else:  # the most urgent of each simulation first
                ranks = zip_longest(*([(s, w) for w in workers] for s, workers in waiting.items()))
                needed = [each for rank in ranks for each in rank if each]
            points = [Point(s.problem, w.x, w.node.id, w.steps - 1) for s, w in needed]
            for (_, worker), result in zip(needed, gradients(points), strict=False):
                worker.early = result
            for simulation in [s for s, workers in waiting.items() if workers[0].early]:
                proceed(simulation)
    finally:
        gradients.close()
        for simulation in simulations:
            simulation.trace.header |= {"batched": gradients.largest, "threaded": gradients.threaded}
    return results
