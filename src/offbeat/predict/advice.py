"""Advice for a recorded cluster: which method suits it, and what more machines would gain in the automatic mode.

`advise` ranks methods. Their speeds are simulated, but how well they learn is a rule of thumb. The other functions
estimate the throughput or the speed-up of several machines like the recorded ones, relative to one of them alone.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

import torch

from ..auto.choice import Automatic
from ..core.descent import SGD, Adam, Rule
from ..core.lr import local_rule, lr_of
from ..core.method import Local
from ..core.problem import Problem
from ..core.values import parse
from ..errors import Failure
from ..names import names, read
from ..shared_steps.buckets import BUCKETS, BucketLayout
from ..shared_steps.choice import Prospect
from ..shared_steps.pieces import PackerPair
from ..shared_steps.plan import BACKWARD, FORWARD, WorkerSpeed
from ..simulator.cluster import Cluster
from ..simulator.simulate import against_alone
from ..simulator.simulation import Simulation
from ..simulator.speedup import Alone, Speedup, recipe_of
from ..tasks.time_only import TimeOnly
from ..trace import Event
from .fit import Fit
from .model import MAX_GRADIENTS, Prediction, cluster_of, predict, simulate_times, timed

TIE = 0.1
"""Methods whose speeds differ by a smaller share are ranked by staleness, because predictions are not more precise."""


@dataclass(frozen=True)
class Contender:
    """A method that `advise` considers, with what is known about how well it learns."""

    name: str
    """Its name on the command line."""
    method: str
    """Its ``repr``."""
    staleness: int
    """A rank: 0 if it learns like one worker with a larger minibatch, and higher the staler its gradients are."""
    highest_lag: float
    """The highest mean lag, in updates, at which it or a part of it has trained in the studies of docs/evidence.md,
    without a lower learning rate than one worker's. Infinite for methods without lag."""
    rule: str
    """A rule of thumb about how well it learns."""


CANDIDATES = (
    Contender(
        "all-reduce",
        "AllReduce()",
        0,
        math.inf,
        "learns like one worker with a minibatch as large as those of all workers together; no gradient is stale",
    ),
    Contender(
        "backup-workers(backups=1)",
        "BackupWorkers(backups=1)",
        1,
        math.inf,
        "no gradient is stale; the last one of each round is thrown away, so the slowest worker's data counts less",
    ),
    Contender(
        "local-sgd(period=8)",
        "LocalSGD(period=8)",
        2,
        math.inf,
        "workers drift apart between averages: more with long periods, high learning rates and dissimilar data",
    ),
    Contender(
        "sgp",
        "SGP()",
        2,
        math.inf,
        "models differ a little, because each averages with only one peer per step: more with many workers",
    ),
    Contender(
        "ad-psgd",
        "ADPSGD()",
        3,
        math.inf,
        "models differ, and others change a model while its gradient is computed; no worker waits for a slow one",
    ),
    Contender(
        "dana-ga",
        "DanaGA()",
        3,
        63,
        "a stale gradient counts less: it is divided by how far the model has moved meanwhile; momentum is kept",
    ),
    Contender(
        "gem", "GEM()", 3, 99, "each worker scales its steps by how far the others have moved the model meanwhile"
    ),
    Contender(
        "ssp",
        "SSP()",
        4,
        31,
        "like asgd, but a worker that is a few gradients ahead waits for the slowest, so that lag is bounded",
    ),
    Contender(
        "dana-zero",
        "DanaZero()",
        4,
        15,
        "momentum looks ahead over the lag; learning rates must be lower with many workers",
    ),
    Contender(
        "asgd",
        "ASGD()",
        5,
        31,
        "stale gradients are applied unchanged, so without momentum; learning rates must be lower with more lag",
    ),
)


@dataclass(frozen=True)
class Advice:
    """One entry of the ranking: a method, its predicted speed, and an explanation for the user."""

    candidate: Contender
    prediction: Prediction | None
    """None if it cannot run on this cluster."""
    measured: bool
    """Whether its speed is that of the record itself."""
    why: str
    """Its speed and what limits it, as text."""


def advise(fit: Fit, workers: int, preset: Callable[..., Cluster] | None = None) -> list[Advice]:
    """All candidates for this number of ``workers``, the best first.

    Faster methods come first. Among those that are within `TIE` of the fastest, the one with the least stale gradients
    does. Methods whose lag would exceed their `highest_lag` come last.
    """
    advice = [_assess(fit, candidate, workers, preset) for candidate in CANDIDATES]
    proven = [a for a in advice if a.prediction and a.prediction.lag <= a.candidate.highest_lag + 1]
    rest = [a for a in advice if a not in proven]
    fastest = max((a.prediction.rate for a in advice if a.prediction), default=1.0)
    return [_explained(a, fastest) for a in (*_ranked(proven), *_ranked(rest))]


def _assess(fit: Fit, candidate: Contender, workers: int, preset: Callable[..., Cluster] | None) -> Advice:
    """The prediction for a candidate, without an explanation."""
    method = parse(candidate.method, names())
    try:
        prediction = predict(fit, candidate.name, method, workers, preset)
    except (Failure, ValueError) as error:
        return Advice(candidate, None, False, f"cannot run on this cluster: {error}")
    same = type(method).__name__ == fit.method.partition("(")[0] and workers == fit.workers and preset is None
    return Advice(candidate, prediction, same, "")


def _ranked(advice: list[Advice]) -> list[Advice]:
    """``advice`` in the order that `advise` describes."""
    left, ranked = list(advice), []
    while left:
        fastest = max(_speed_of(a) for a in left)
        tied = [a for a in left if _speed_of(a) >= (1 - TIE) * fastest]
        best = min(tied, key=lambda a: (a.candidate.staleness, -_speed_of(a)))
        left.remove(best)
        ranked.append(best)
    return ranked


def _speed_of(advice: Advice) -> float:
    return advice.prediction.rate if advice.prediction else 0.0


def _explained(advice: Advice, fastest: float) -> Advice:
    """``advice`` with its text. ``fastest`` is the highest rate of all candidates."""
    prediction, candidate = advice.prediction, advice.candidate
    if prediction is None:
        return advice
    speed = (
        f"{100 * prediction.rate / fastest:.0f} % of the fastest; " if prediction.rate < fastest else "the fastest; "
    )
    why = f"{speed}waits {100 * prediction.waiting:.0f} % of its time, limited by {prediction.limit}"
    if math.isfinite(candidate.highest_lag):
        why += f"; mean lag {prediction.lag:.0f}"
        if prediction.lag > candidate.highest_lag + 1:
            why += f", above the {candidate.highest_lag:.0f} at which it is known to train: it comes last"
    return Advice(candidate, prediction, advice.measured, why)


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
        if (lr := lr_of(recipe)) is None:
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
    down, up = (size / network.bandwidth for size in (coding.weight_delta_bytes, coding.gradient_bytes))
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
    decisions = simulate_times(cluster, Automatic(), fit, length).trace.decisions
    return max((len(each.plan["turns"]) for each in decisions[len(decisions) // 2 :]), default=1), length
