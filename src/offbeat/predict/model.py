"""Predicts the speed of a method on a fitted cluster, by a simulation that computes times and no gradients."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from ..core.loops import messages
from ..core.method import Method, ServerMethod
from ..simulator.cluster import Cluster
from ..simulator.gradients import torch_threads
from ..simulator.simulation import Simulation
from ..tasks.time_only import TimeOnly
from .fit import BEGINNING, Fit

KINDS = ("dana-zero", "ssp", "backup-workers", "all-reduce", "local-sgd", "sgp", "ad-psgd")
"""One method of each kind. All methods of a kind take the same time."""
PER_WORKER, MIN_GRADIENTS, MAX_GRADIENTS = 60, 600, 12_000
"""How many gradients are simulated: for each worker, and in total at least and at most."""
WORKER_SHARE = 0.25
"""The worker's share of the processor time of an exchange with a server, if the recorded method had no server."""
SATURATED = 0.95
"""Share of the time at work from which a resource counts as saturated."""


@dataclass(frozen=True)
class Prediction:
    """The predicted speed of a run with one method and one number of workers."""

    method: str
    """The method's name, with the settings that were given."""
    workers: int
    rate: float
    """Gradients per second of all workers together."""
    bytes: float
    """Bytes per second that all workers together send."""
    waiting: float
    """Share of the workers' time that is not spent on gradients, 0 to 1."""
    lag: float
    """Mean number of updates of the model while a gradient is computed; for peers, of visits by others."""
    limit: str
    """What limits the speed."""
    known: float | None = None
    """Gradients per second on the true cluster, which is known if the record is simulated."""


def calibrated(fit: Fit, method: Method) -> tuple[Fit, Prediction]:
    """Correct ``fit`` so that it predicts the recorded speed of the recorded ``method``.

    Returns the corrected fit and the uncorrected prediction. The correction is for what the model ignores (checkpoints,
    caches, a scheduler that is not quite fair), which slows other runs on the same machines as well.
    """
    uncorrected = predict(replace(fit, correction=1.0), "recorded", method, fit.workers)
    return replace(fit, correction=fit.gradients_per_second / uncorrected.rate), uncorrected


def predict(
    fit: Fit, name: str, method: Method, workers: int, preset: Callable[..., Cluster] | None = None
) -> Prediction:
    """Predict a run of ``method`` with this number of ``workers``, on the recorded cluster or on that of ``preset``.

    ``name`` is the method's name in the prediction. Raises ``ValueError`` if the method does not support that many
    workers.
    """
    cluster = cluster_of(fit, method, workers, preset)
    simulation = timed(cluster, method, fit)
    known = None
    if fit.known is not None and preset is None:
        known = _gradients_per_second(timed(replace(fit.known, workers=workers, events=(), faults=()), method, fit))
    correction = fit.correction if preset is None else 1.0
    sent, waiting, lag = _means(simulation)
    limit = _limit(simulation, cluster, method)
    return Prediction(
        name, workers, correction * _gradients_per_second(simulation), correction * sent, waiting, lag, limit, known
    )


def cluster_of(fit: Fit, method: Method, workers: int, preset: Callable[..., Cluster] | None = None) -> Cluster:
    """The recorded cluster with this number of ``workers``, and with the costs of the messages of ``method``.

    With a ``preset``, it has the recorded gradients, the preset's network and faults, and a machine for each worker.
    """
    machines = fit.machines
    if machines is not None and (messages(method) == "server") != (fit.kind == "server"):
        exchange = machines.handling + machines.service  # a peer itself does the work that a server does for a worker
        handling = WORKER_SHARE * exchange if messages(method) == "server" else exchange
        machines = replace(machines, handling=handling, service=exchange - handling)
    if preset is None:
        return Cluster(workers, fit.speed, network=fit.network, machines=machines)
    cluster = preset(workers, fit.alone)
    network = replace(cluster.network, shards=fit.network.shards, dtype=fit.network.dtype)
    return replace(
        cluster, speed=fit.speed, network=network, machines=machines and replace(machines, workers=1, others=0.0)
    )


def timed(cluster: Cluster, method: Method, fit: Fit) -> Simulation:
    """Simulate the times of a run, without gradients."""
    each = PER_WORKER * max(1, _period(method))
    gradients = max(MIN_GRADIENTS, min(MAX_GRADIENTS, each * cluster.workers))
    return simulate_times(cluster, method, fit, gradients)


def simulate_times(cluster: Cluster, method: Method, fit: Fit, gradients: int) -> Simulation:
    """Simulate the times of this many ``gradients``, and return the finished simulation."""
    simulation = Simulation(method, TimeOnly(fit.parameters), cluster, gradients)
    # Its vectors are short. Beside a running job, torch's threads would spend milliseconds waiting for each other.
    with torch_threads(1):
        simulation.run()
    return simulation


def _period(method: Method) -> int:
    return int(getattr(method, "period", 1))


def _gradients_per_second(simulation: Simulation) -> float:
    """Gradients per second after the beginning."""
    seconds = simulation.trace.column("seconds")
    first = int(BEGINNING * len(seconds))
    return (len(seconds) - 1 - first) / float(seconds[-1] - seconds[first])


def _means(simulation: Simulation) -> tuple[float, float, float]:
    """Bytes per second, share of waiting and mean lag, after the beginning."""
    trace = simulation.trace
    first = int(BEGINNING * len(trace))
    seconds, sent, waited, compute, lag = (
        trace.column(name)[first:].double() for name in ("seconds", "sent", "waited", "compute", "lag")
    )
    return (
        float(sent[1:].sum() / (seconds[-1] - seconds[0])),
        float(waited.sum() / (waited.sum() + compute.sum())),
        float(lag.mean()),
    )


def _limit(simulation: Simulation, cluster: Cluster, method: Method) -> str:
    """What limits the speed of a run: a saturated resource, or else the main cause of waiting."""
    now, processors, network, machines = (
        simulation.clock.now,
        simulation.processors,
        cluster.network,
        cluster.machines,
    )
    sent, waiting, _ = _means(simulation)
    server = messages(method) == "server"
    serving = processors.serving / now if processors is not None else 0.0
    if processors is not None and machines is not None:
        if max(machine.busy / machine.cores for machine in processors.by_number.values()) > SATURATED * now:
            return "the machine's cores" if machines.workers is None else "a machine's cores"
        if serving > SATURATED:
            return "the server's processor"
    card = network.bandwidth if network.server is None else network.server
    replied = sum(simulation.transport.replies.values()) / now  # a reply may have the messages of all other workers
    if server and max(sent, replied) > SATURATED * card * network.shards:
        return "the server's wire"
    if waiting < 0.1:
        return "the workers' compute"
    waited, transit = (float(simulation.trace.column(name).sum()) for name in ("waited", "transit"))
    # a server's reply takes as long as the message to it
    wire = waiting * min(1.0, transit * (2 if server else 1) / waited)
    served = serving / cluster.workers
    waits_for_others = not server or (isinstance(method, ServerMethod) and method.gated)
    rest = waiting - wire - served
    parts = {
        "the wire": wire,
        "the server's processor": served,
        "the slowest worker" if waits_for_others else "the server's queue": rest,
    }
    return max(parts, key=lambda name: parts[name])
