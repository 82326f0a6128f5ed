"""`simulate`, the simulator's entry point.

It puts a torch optimizer's settings into the method, runs a `Simulation`, and on request also trains on one machine to
measure the speed-up.
"""

import math
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from .._base.log import SIMULATOR
from .._base.switches import Wish
from ..core.descent import grouped
from ..core.lr import with_rule
from ..core.method import Local, Method
from ..core.problem import Problem, shapes_of, widened
from ..core.server_optimizer import with_server_rule
from ..core.values import check_count
from ..errors import Failure
from ..model.optimizer import in_order, rule_of, scheduled
from ..trace import Event
from .cluster import Cluster
from .gradients import Count
from .run import Run
from .simulation import Simulation, run_all
from .speedup import Alone, Speedup, fastest_step, recipe_of, speedup_at, stretched


def simulate(
    method: Method,
    problem: Problem,
    cluster: Cluster | None = None,
    *,
    gradients: int,
    seed: int = 0,
    evaluate_every: int | None = None,
    batched: Count = 1,
    threaded: int = 1,
    watch: Callable[[Event], None] | None = None,
    optimizer: Optimizer | None = None,
    scheduler: LRScheduler | None = None,
    speedup: bool | Alone = False,
    share_steps: Wish = "auto",
    ahead: Wish | None = None,
) -> Run:
    """Train ``problem`` with ``method`` on a simulated ``cluster``.

    Runs with the same arguments are bit-identical on the same kind of processor, with the same version of torch and the
    same number of torch threads. The last bits of a long sum depend on that number, so the header of the trace records
    it.

    The gradients of different workers do not depend on each other, so several can be computed at once (``batched``,
    ``threaded``). The results then equal those of single gradients up to rounding, and are bit-identical only with the
    same setting. The header of the trace records both settings, so that a run can be repeated exactly.

    Args:
        method: How the workers train together; ``Automatic()`` needs no tuning.
        problem: The model and data to train. It has its own seed for its data and minibatches.
        cluster: The workers, their speed and their network; None: ``Cluster()``.
        gradients: The total number of minibatch gradients that the workers compute, at least 1.
        seed: The random seed of the cluster.
        evaluate_every: Gradients between two evaluations of the model; None: only at the end.
        batched: Gradients per batched call, at least 1. ``"auto"`` measures which way is the fastest, so repeated runs
            may choose different ones.
        threaded: Gradients computed at once, each in a thread, at least 1. Either this or ``batched`` must be 1.
        watch: Called with every event as it happens, for example for a progress bar.
        optimizer: A ``torch.optim.SGD``, ``Adam`` or ``AdamW`` over a model like the problem's. The method uses its
            settings as with a `Replica`.
        scheduler: The optimizer's learning-rate scheduler. It counts the gradients of all workers. Neither object is
            modified.
        speedup: Whether to measure `Run.speedup`. One machine then runs ``optimizer``, or else the method's rule, at
            several lengths: usually 2 to 4 times ``gradients`` in total. An `Alone` keeps these runs for later calls.
        share_steps: Whether the workers share the micro-batches of an `Accumulated` problem's steps: "always", "never",
            or with "auto" if the method is `Automatic`.
        ahead: Whether the helpers of shared steps work one step ahead: "always", "never", or with "auto" while that
            pays and their gradients stay close to the true ones. None: as ``offbeat launch`` without ``--ahead``.

    Raises:
        ValueError: If an argument is invalid.
        Diverged: If a gradient or loss is not finite, or has the wrong shape.
        Deadlock: If all nodes wait for each other.
        WorkerLost: If no worker is left.

    Examples:
        >>> run = ob.simulate(ob.DanaZero(lr=0.05), ob.tasks.Quadratic(), ob.Cluster(workers=8), gradients=400)
        >>> len(run.trace), run.figures["loss"] < run.trace[0].loss
        (400, True)
    """
    cluster = cluster or Cluster()
    check_count("gradients", gradients)  # before a scheduler is followed that far
    if not isinstance(speedup, bool | Alone):
        raise ValueError(
            f"speedup = {speedup!r}: must be True, False, or an Alone() that caches the single-machine runs"
        )
    method = with_optimizer(method, optimizer, scheduler, problem, gradients, cluster.workers)
    simulation = Simulation(
        method, problem, cluster, gradients, seed, evaluate_every, batched, threaded, watch, share_steps, ahead
    )
    measure = None
    if speedup:
        if optimizer is None:
            recipe = recipe_of(method, gradients, cluster.workers)
        else:
            recipe = with_optimizer(Local(), optimizer, scheduler, problem, gradients, 1)
        measure = against_alone(recipe, problem, gradients, Alone() if speedup is True else speedup)
    run = simulation.run()
    run.speedup = measure(run, cluster, seed) if measure else None
    for notice in run.trace.notices:
        SIMULATOR.warning(
            f"after {notice.gradients:,} gradients{', the run has failed' if notice.what == 'failed' else ''}: {notice.text}"
        )
    return run


def with_optimizer(
    method: Method, optimizer: Any, scheduler: Any, problem: Problem, gradients: int, workers: int
) -> Method:
    """Return ``method`` with the settings of a torch ``optimizer``, as a `Replica` with that optimizer would run it.

    The ``scheduler`` steps once for each of the ``gradients`` of all ``workers``. Optimizer and scheduler may be None.

    Raises:
        ValueError: If the optimizer, the scheduler and the problem do not fit together.
    """
    if optimizer is None:
        if scheduler is not None:
            raise ValueError(f"scheduler = {type(scheduler).__name__} without its optimizer: give optimizer= too")
        return method
    if scheduler is None and "initial_lr" in optimizer.param_groups[0]:
        raise ValueError(
            f"{type(optimizer).__name__} has a scheduler, whose learning rates would be missing: give scheduler="
        )
    rule = rule_of(optimizer, in_order(optimizer, shapes_of(problem)))
    grouped(rule).require_size(len(problem.x0()))
    method = with_rule(method, rule) or with_server_rule(method, rule)
    if scheduler is None:
        return method
    horizon = method.horizon(gradients, workers)
    rule = scheduled(rule, scheduler, [step * gradients // horizon for step in range(horizon)])
    return with_rule(method, rule) or with_server_rule(method, rule)


def against_alone(
    recipe: Method, problem: Problem, gradients: int, alone: Alone
) -> Callable[[Run, Cluster, int], Speedup]:
    """Prepare to measure the speed-up of runs over one machine that trains with the method ``recipe``.

    Returns:
        A function that takes a finished run, its cluster and its seed, and returns the speed-up.

    Raises:
        ValueError: If ``problem`` reports no loss. This is checked here, so that it is known before any run.
    """
    wide = widened(problem)
    if "loss" not in (figures := wide.evaluate(wide.x0())):
        raise ValueError(
            f"a speed-up compares losses, and the metrics of {type(problem).__name__} are {list(figures)}: take a "
            "problem whose evaluate() returns a 'loss', or do not ask for the speed-up"
        )
    lone = losses_alone(recipe, problem, gradients, alone)

    def measure(run: Run, cluster: Cluster, seed: int) -> Speedup:
        loss = math.inf if run.trace.verdict else run.figures["loss"]  # a failed run has reached no goal
        return speedup_at(loss, run.seconds, fastest_step(cluster, seed), gradients, lone)

    return measure


def losses_alone(recipe: Method, problem: Problem, gradients: int, alone: Alone) -> Callable[[int], float]:
    """Return a function that maps a number of steps to the final loss of one machine that trains for that long.

    The schedules of ``recipe`` are made for ``gradients`` steps, and are stretched to each length. ``alone`` caches the
    losses. A run that diverges has the loss inf.
    """

    def train(method: Method, length: int) -> float:
        (run,) = run_all([Simulation(method, problem, Cluster(1), length, watch=alone.watch)])
        return math.inf if isinstance(run, Failure) else run.figures["loss"]

    def lone(length: int) -> float:
        method = stretched(recipe, gradients, length)
        return alone._loss(method, problem, length, lambda: train(method, length))

    return lone
