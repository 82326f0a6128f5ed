"""The speed-up or throughput of the automatic mode on machines like the recorded ones, relative to one of them alone."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import median
from typing import NamedTuple

import torch

from ..auto.choice import Automatic
from ..core.descent import SGD, Adam, Rule
from ..core.method import Local
from ..core.problem import Problem
from ..core.rates import local_rule, rate_of
from ..errors import Failure
from ..names import read
from ..shared_steps.buckets import BUCKETS, BucketLayout
from ..shared_steps.choice import Prospect
from ..shared_steps.codings import PackerPair
from ..shared_steps.plan import BACKWARD, FORWARD, WorkerSpeed
from ..simulator.cluster import Cluster
from ..simulator.simulate import against_alone
from ..simulator.simulation import Simulation
from ..simulator.speedup import Alone, Speedup, recipe_of
from ..tasks.time_only import TimeOnly
from ..trace import Event
from .fit import Fit
from .model import MAX_GRADIENTS, cluster_of, timed

Preset = Callable[..., Cluster] | None
SHORTEST = 2000
"""A record may be the first minute of a run. So advice is for at least this many minibatches."""


class RecordedRecipe(NamedTuple):
    """The problem, optimizer and number of steps with which one machine would repeat a recorded run."""

    problem: Problem
    rule: Rule
    gradients: int


def recorded_recipe(fit: Fit) -> RecordedRecipe:
    """The recipe of a record. Raises ``ValueError``, which says what is missing, if it has none."""
    if not fit.task:
        raise ValueError("the record is of a script, whose gradients cannot be simulated")
    problem, method = read(fit.task), read(fit.method)
    if isinstance(problem, TimeOnly):
        raise ValueError("the record has only times")
    recipe = recipe_of(method, fit.length, fit.workers)
    rule = local_rule(recipe)
    if rule is None:  # a method with equations of its own
        if (lr := rate_of(recipe)) is None:
            raise ValueError(f"{method.name} has no optimizer that one machine could run")
        momentum, decay = getattr(recipe, "momentum", 0.0), getattr(recipe, "weight_decay", 0.0)
        betas = getattr(recipe, "betas", None)
        rule = Adam(lr, betas=betas, weight_decay=decay) if betas else SGD(lr, momentum=momentum, weight_decay=decay)
    return RecordedRecipe(problem, rule, fit.length)


def machines_like(fit: Fit, workers: int, preset: Preset = None) -> Cluster:
    """The recorded cluster, or that of a ``preset``, with one machine for each of the ``workers``."""
    cluster = cluster_of(fit, Automatic().adding(), workers, preset)
    return replace(cluster, machines=cluster.machines and replace(cluster.machines, workers=1, others=0.0))


def measured_speedups(
    fit: Fit, recipe: RecordedRecipe, counts: Sequence[int], preset: Preset, watch: Callable[[Event], None] | None
) -> Iterator[Speedup | Failure]:
    """The speed-up of ``recipe`` for each of the ``counts`` of machines, by simulation. ``watch`` gets every event."""
    problem, rule, gradients = recipe
    measure = against_alone(Local(rule), problem, gradients, Alone(watch))
    for workers in counts:
        cluster = machines_like(fit, workers, preset)
        try:
            yield measure(Simulation(Automatic(rule), problem, cluster, gradients, watch=watch).run(), cluster, 0)
        except Failure as failure:
            yield failure


def estimated_throughput(fit: Fit, workers: int, preset: Preset = None) -> float:
    """The minibatches per second of the automatic mode in a long run, relative to one machine, from times alone."""
    if workers == 1:
        return 1.0
    trace = timed(replace(machines_like(fit, workers, preset), faults=()), Automatic(), fit).trace
    planned = [event.extra["throughput"] for event in trace if event.extra.get("throughput", 0) > 0]
    return median(planned[len(planned) // 2 :]) if planned else math.nan


def sharing_prospect(fit: Fit, micro_batches: int, workers: int, preset: Preset = None) -> Prospect:
    """Estimate how ``workers`` machines would do with shared steps of this many ``micro_batches``, in lockstep.

    If there are fewer micro-batches than workers, they are cut into equal parts.
    """
    network = machines_like(fit, workers, preset).network
    shapes = [(math.ceil(fit.parameters / BUCKETS),)] * BUCKETS  # a record does not have the real ones
    coding = PackerPair.of(BucketLayout(shapes, [torch.float32] * BUCKETS)).codings()[-1]
    down, up = (size / network.bandwidth for size in (coding.move_bytes, coding.gradient_bytes))
    pace = fit.alone / micro_batches
    helper = WorkerSpeed(pace, 0.0, 2 * network.latency, down, up, FORWARD, BACKWARD, coding.pieces)
    speeds = dict(enumerate([WorkerSpeed(pace), *[helper] * (workers - 1)]))
    steps = [[1.0] * micro_batches]
    if micro_batches >= workers:
        return Prospect(steps, speeds, keeps_last=False)
    return Prospect([[micro_batches / workers] * workers], speeds, keeps_last=False, uncut=steps)


def useful_machines(fit: Fit, most: int, preset: Preset = None) -> tuple[int, int]:
    """How many of ``most`` machines the automatic mode would use, and the assumed run length in minibatches."""
    length = min(max(fit.length, SHORTEST), MAX_GRADIENTS)
    cluster = replace(machines_like(fit, most, preset), faults=())
    decisions = Simulation(Automatic(), TimeOnly(fit.parameters), cluster, length).run().trace.decisions
    return max((len(each.plan["turns"]) for each in decisions[len(decisions) // 2 :]), default=1), length
