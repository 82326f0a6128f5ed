"""Fits a model of a cluster to the trace of a run on it: step times, processors and network.

A trace has the seconds that each gradient took. If more threads were at work than the machine has cores, these include
waiting for a core. The processor times of the processes (`trace.Load`) show how much. So the model has the time of a
gradient whose worker need not share its cores, and the simulator adds the waiting for any number of workers.
"""

import contextlib
import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from statistics import fmean, median
from typing import cast

import torch

from ..core.gossip import GossipMethod, PairGossipMethod, RoundGossipMethod
from ..core.method import ServerMethod
from ..core.periodic import OuterMethod
from ..names import read
from ..simulator.cluster import Cluster
from ..simulator.network import Network
from ..simulator.processors import Machines
from ..simulator.speed import Recorded
from ..trace import Incident, Load, Trace

MIN_GRADIENTS = 20
"""Gradients that a record must have of each worker, after its beginning."""
SHORT_RECORD = 30.0
"""Length in seconds below which a real record is called uncertain."""
BEGINNING = 0.25
"""Share of a record that is ignored, because workers start then."""
LONGEST_BEGINNING = 15.0
"""The maximum number of seconds that are ignored at the start of a real record, unless its speed still rises."""
BINS, RISING = 40, 0.2
"""Number of parts in which the speed of a record is measured. It still rises if the next tenth of the parts is slower
than all later ones by this share."""
NEGLIGIBLE_LOAD = 0.1
"""Load by other processes, in cores, that is ignored."""
SMALL_MESSAGE = 65_536
"""Bytes up to which the transit time of a message counts as latency. Larger messages show the bandwidth."""


@dataclass(frozen=True)
class Fit:
    """The model of a recorded cluster, with the speed that was measured on it.

    The processor times of workers are means, and those of the server's visits are medians.
    """

    method: str
    """The ``repr`` of the recorded method."""
    kind: str
    """The kind of its messages: ``server``, ``gossip`` or ``reduce``."""
    workers: int
    """The number of workers during most of the record."""
    seconds: float
    """Length of the evaluated part of the record: after its beginning, and with that number of workers."""
    gradients: int
    """Gradients in these seconds."""
    waiting: float
    """Share of the workers' time that is not spent on gradients, 0 to 1. It includes their own work in exchanges."""
    speed: Recorded
    """Seconds of a gradient whose worker need not share its cores."""
    machines: Machines | None
    """The machines, and the processor time that messages cost. None if the record has no processor times."""
    network: Network
    """Latency and bandwidth."""
    message: float
    """Mean number of bytes that a worker sends at an exchange."""
    parameters: int
    """Number of parameters of the model, all shards together."""
    known: Cluster | None
    """The true cluster, if the record is simulated."""
    notes: tuple[str, ...]
    """What the record lacks, and what makes it uncertain."""
    correction: float = 1.0
    """The factor for predicted rates on the recorded cluster: see `calibrated`."""
    task: str = ""
    """The ``repr`` of the recorded problem; empty for a script."""
    length: int = 0
    """The planned number of gradients of the run, or the actual number if none was planned."""
    micro_batches: int = 1
    """The number of micro-batches in a step that the workers could share."""

    @property
    def gradients_per_second(self) -> float:
        """Recorded gradients per second of all workers together."""
        return self.gradients / self.seconds

    @property
    def alone(self) -> float:
        """Mean seconds of a gradient whose worker need not share its cores."""
        return fmean(map(fmean, self.speed.seconds))


def fit(trace: Trace, shards: Sequence[Trace] = ()) -> Fit:
    """The model of the cluster on which ``trace`` was recorded.

    ``shards`` are the traces of the other servers of the same run. Raises ``ValueError`` if the trace has no times, or
    too few gradients.
    """
    if not len(trace):
        raise ValueError("the record has no gradients: record a run for a minute, with two workers or more")
    compute = trace.column("compute")
    if not bool((compute > 0).any()) or not bool(compute.isfinite().all()):
        raise ValueError("the record has no seconds per gradient: record the run again with this version")
    notes: list[str] = []
    real = trace.header.get("engine") == "runtime"
    begin, steady = _steady_part(trace) if real else (BEGINNING * trace[-1].seconds, True)
    workers, windows, lost = _windows(trace, begin)
    moments = trace.column("seconds")
    begun = moments - compute  # an incarnation's first gradient may take long, because it begins with the script
    inside = torch.stack([(begun > a) & (moments <= b) for a, b in windows]).any(0)
    taken = sum(int(((moments > a) & (moments <= b)).sum()) for a, b in windows)
    numbers = trace.column("worker")
    is_shared = "byte_seconds" in trace.columns and bool(trace.column("byte_seconds")[inside].isfinite().any())
    if is_shared:
        workers = 1
        compute = compute + trace.column("spared").nan_to_num()
    seconds = {w: compute[inside & (numbers == w)] for w in sorted(set(numbers[inside].tolist()))}
    fewest = min(map(len, seconds.values()), default=0)
    if fewest < MIN_GRADIENTS:
        raise ValueError(
            f"the record is too short: after its beginning, one of {workers} workers has {fewest} gradients, and "
            f"{MIN_GRADIENTS} are needed; record a minute"
        )
    span = sum(b - a for a, b in windows)
    if real and span < SHORT_RECORD:
        notes.append(f"the record is short ({span:.0f} s after its beginning): a minute is more reliable")
    if not steady:
        notes.append("the record's speed still rose in its second half: record for longer")
    if is_shared:
        span = taken * float(compute[inside].mean())
        notes.append("the workers have shared their steps, so the record counts as that of the fastest one alone")
    elif workers == 1:
        notes.append("one worker was recorded: the record does not show how workers slow each other down; record two")
    if lost:
        notes.append(
            f"workers crashed in the record (in all: {lost}): its numbers are from the {span:.0f} s with {workers} "
            "workers, and predictions assume no losses"
        )
    sent = trace.column("sent")[inside]
    exchanges = float((sent > 0).double().mean()) or 1.0
    message = float(sent[sent > 0].mean()) if bool((sent > 0).any()) else 0.0
    waited = trace.column("waited")[inside].clamp(min=0)
    servers = max(1, int(trace.header.get("shard", [0, 1])[1]))
    loads = _Loads(trace.loads, windows)
    shard_loads = [_Loads(other.loads, windows) for other in shards]
    machines, factors = _fit_machines(
        loads, shard_loads, {w: float(s.mean()) for w, s in seconds.items()}, exchanges, trace
    )
    if machines is None and real:
        notes.append(
            "the record has no processor times (`load`): the predictions assume a processor for each worker; record "
            "it again with this version"
        )
    if machines and machines.others:
        notes.append(
            f"other processes had {machines.others:.1f} threads at work on {machines.cores:g} cores during the record: "
            "the predictions assume the same load"
        )
    if real and math.isnan(loads.queued):
        notes.append("this system does not report how long threads wait for a core: that part is a guess")
    if real and "exchange" not in trace.columns and _hides_exchanges(trace):
        notes.append(
            "the recorded method exchanges messages while it computes, so the network seems faster than it is: to "
            "predict other methods, record one that waits, such as dana-zero or all-reduce"
        )
    if is_shared:
        latency, byte_seconds = (float(trace.column(name)[inside].nanmedian()) for name in ("latency", "byte_seconds"))
        network = Network(latency, 1 / byte_seconds if byte_seconds else math.inf)
    elif real:  # a method that hides its exchanges behind steps may have timed them itself
        taken_by = trace.column("exchange")[inside] if "exchange" in trace.columns else waited
        network = _fit_network(trace, taken_by[taken_by > 0], machines, message * servers, servers)
    else:
        network = _simulated_network(trace)
    speed = Recorded(
        tuple(_shuffled((s * factors.get(w, 1.0)).clamp(min=1e-9).tolist(), w) for w, s in seconds.items())
    )
    known = None
    if not real and "cluster" in trace.header:
        with contextlib.suppress(ValueError):  # the user's own class of speeds may be unknown here
            known = read(trace.header["cluster"])
    return Fit(
        method=str(trace.header.get("method", "")),
        kind=str(trace.header.get("messages", "server")),
        workers=workers,
        seconds=span,
        gradients=taken,
        waiting=float(waited.sum() / (waited.sum() + compute[inside].sum())),
        speed=speed,
        machines=machines,
        network=network,
        message=message * servers,
        micro_batches=int(trace.column("micro_batches").nan_to_num(1).max()) if "micro_batches" in trace.columns else 1,
        parameters=int(trace.header.get("parameters", 1)) + sum(int(t.header.get("parameters", 0)) for t in shards),
        known=known,
        notes=tuple(notes),
        task=trace.header.get("problem") or "",
        length=trace.header.get("gradients") or len(trace),
    )


def _hides_exchanges(trace: Trace) -> bool:
    """Whether the workers of the recorded method compute while their messages are in transit."""
    try:
        method = read(trace.header.get("method", ""))
    except ValueError:  # the user's own method may be unknown here
        return False
    while isinstance(method, OuterMethod):
        method = method.inner
    if isinstance(method, RoundGossipMethod | PairGossipMethod):
        return method.overlaps
    return method.late > 0 if isinstance(method, ServerMethod) else isinstance(method, GossipMethod)


def _shuffled(seconds: list[float], worker: int) -> tuple[float, ...]:
    """``seconds`` in random order. A processor's speed changes over minutes, and a simulation may use only the
    first."""
    Random(worker).shuffle(seconds)
    return tuple(seconds)


def _windows(trace: Trace, begin: float) -> tuple[int, list[tuple[float, float]], int]:
    """The number of workers that the run had for the longest time after ``begin``, the intervals with that number, and
    the number of crashes after ``begin``."""
    end = float(trace[-1].seconds)
    changes = [i for i in trace.incidents if i.what in ("joined", "left", "crashed")]
    newcomers = {i.worker for i in _first_incidents(changes) if i.what == "joined"}
    present = set(trace.column("worker").tolist()) - newcomers
    counts = [(0.0, len(present))]
    for incident in changes:
        present = present | {incident.worker} if incident.what == "joined" else present - {incident.worker}
        counts.append((incident.seconds, len(present)))
    intervals = [(max(a, begin), b, n) for (a, n), (b, _) in pairwise([*counts, (end, 0)]) if b > max(a, begin)]
    total: Counter[int] = Counter()
    for a, b, n in intervals:
        total[n] += b - a  # type: ignore[assignment]
    workers = max(total, key=lambda n: (total[n], n))
    return (
        workers,
        [(a, b) for a, b, n in intervals if n == workers],
        sum(i.what == "crashed" and i.seconds > begin for i in changes),
    )


def _steady_part(trace: Trace) -> tuple[float, bool]:
    """The second at which a real run reaches its final speed, and whether it does so in its first half.

    At first it is slower: workers start, and all processes use their memory for the first time.
    """
    moments = trace.column("seconds")
    end = float(moments[-1])
    begin, width = min(BEGINNING * end, LONGEST_BEGINNING), end / BINS
    counts = torch.histc(moments, BINS, 0.0, end)
    for first in range(math.ceil(begin / width), BINS // 2 + 1):
        if counts[first : first + BINS // 10].mean() >= (1 - RISING) * counts[first:].mean():
            return max(begin, first * width), True
    return end / 2, False


def _first_incidents(incidents: Sequence[Incident]) -> list[Incident]:
    """The first incident of each worker."""
    first: dict[int, Incident] = {}
    for incident in incidents:
        first.setdefault(incident.worker, incident)
    return list(first.values())


class _Loads:
    """The processor times of each node, as differences between successive readings of one process."""

    def __init__(self, loads: Sequence[Load], windows: Sequence[tuple[float, float]]) -> None:
        self.pairs: dict[int, list[tuple[Load, Load]]] = defaultdict(list)
        for begin, end in windows:
            last: dict[int, Load] = {}
            for load in loads:
                if begin <= load.seconds <= end:
                    before = last.get(load.worker, load)
                    grown = load.gradients > before.gradients
                    if grown and load.processor >= before.processor:
                        self.pairs[load.worker].append((before, load))
                    if grown or load.worker not in last or load.processor < before.processor:
                        last[load.worker] = load

    def per_gradient(self, node: int, name: str) -> float:
        """The mean of one quantity per gradient; 0 if it is unknown."""
        pairs = self.pairs.get(node, ())
        gradients = sum(b.gradients - a.gradients for a, b in pairs)
        return sum(getattr(b, name) - getattr(a, name) for a, b in pairs) / gradients if gradients else 0.0

    def visit(self) -> float:
        """Processor seconds of the server per gradient: a median, so that checkpoints and evaluations do not count."""
        seconds = [(b.processor - a.processor) / (b.gradients - a.gradients) for a, b in self.pairs.get(-1, ())]
        return median(seconds) if seconds else 0.0

    def per_second(self, node: int, name: str) -> float:
        """The mean of one quantity per second."""
        pairs = self.pairs.get(node, ())
        wall = sum(b.wall - a.wall for a, b in pairs)
        return sum(getattr(b, name) - getattr(a, name) for a, b in pairs) / wall if wall > 0 else 0.0

    def share(self, node: int) -> float:
        """The share of the time for which the node's threads had a core when they were ready to run, at most 1."""
        used, queued = self.per_second(node, "processor"), self.per_second(node, "queued")
        return used / (used + queued) if used > 0 and queued >= 0 else 1.0

    @property
    def queued(self) -> float:
        """The mean number of threads that wait for a core; nan if it is unknown."""
        return sum(self.per_second(node, "queued") for node in self.pairs)

    def machine(self, node: int) -> str:
        return self.pairs[node][0][0].machine


def _fit_machines(
    loads: _Loads, shards: Sequence[_Loads], wall: dict[int, float], exchanges: float, trace: Trace
) -> tuple[Machines | None, dict[int, float]]:
    """The machines, and a factor for each worker: from the recorded seconds of a gradient to those on cores of its own.

    ``wall``: each worker's mean recorded seconds of a gradient. ``exchanges``: exchanges per gradient.
    """
    workers = [w for w in wall if w in loads.pairs]
    if not workers or (-1 not in loads.pairs and trace.header.get("messages") == "server"):
        return None, {}
    alone, factors, processor = {}, {}, {}
    for w in workers:
        share = loads.share(w)
        used = max(0.0, loads.per_gradient(w, "processor") - loads.per_gradient(w, "exchange"))
        ready = used / share  # seconds in which it had a core or waited for one
        asleep = max(0.0, wall[w] - ready)
        alone[w] = used + asleep if ready <= wall[w] else wall[w] * share  # otherwise it has several threads at work
        factors[w], processor[w] = alone[w] / wall[w], used
    exchange = fmean(loads.per_gradient(w, "exchange") for w in workers)
    servers = [loads, *shards]
    service = fmean(one.visit() for one in servers)
    machines = Counter(loads.machine(w) for w in workers)
    with_host = -1 not in loads.pairs or loads.machine(-1) in machines  # whether a worker's machine has the host
    if trace.header.get("messages") == "server":
        handling, service = exchange / exchanges, service / exchanges
    else:  # the work of a coordinator counts as that of the workers that cause it
        handling, service = (exchange + (service if with_host else 0.0)) / exchanges, 0.0
    cores = loads.pairs[workers[0]][0][0].cores
    machine = loads.machine(workers[0])
    nodes = [n for n in loads.pairs if loads.machine(n) == machine]
    ours = sum(loads.per_second(n, "processor") for n in nodes)
    ours += sum(one.per_second(-1, "processor") for one in shards if one.pairs and one.machine(-1) == machine)
    queued = sum(
        max(0.0, loads.per_second(n, "queued")) for n in nodes if not math.isnan(loads.per_second(n, "queued"))
    )
    busy = loads.per_second(nodes[0], "busy")
    foreign = max(0.0, busy - ours) if busy == busy else 0.0  # cores that other processes used
    others = foreign * (ours + queued) / ours if ours > 0 and foreign > NEGLIGIBLE_LOAD else 0.0
    return (
        Machines(
            cores=cores,
            workers=None if with_host and len(machines) == 1 else max(machines.values()),
            load=max(1e-3, fmean(processor[w] / alone[w] for w in workers)),
            handling=handling,
            service=service,
            shards=len(servers),
            others=round(others, 2),
        ),
        factors,
    )


def _simulated_network(trace: Trace) -> Network:
    """The network of a simulated run. If its messages change their code, their sizes and times do not show it."""
    if "bits" in trace.columns:
        with contextlib.suppress(ValueError):  # the cluster may have parts that only its program knows
            return cast(Cluster, read(trace.header["cluster"])).network
    return Cluster.from_trace(trace).network


def _fit_network(trace: Trace, waited: torch.Tensor, machines: Machines | None, size: float, shards: int) -> Network:
    """Estimate the network of a real run, from the part of an exchange's time that the processors do not explain.

    That part includes the time to wake a thread.
    """
    dtype = str(trace.header.get("dtype", "")).removeprefix("torch.")
    floats = dtype if dtype in ("float64", "bfloat16", "float16") else None
    if not len(waited):
        return Network(shards=shards, dtype=floats)  # type: ignore[arg-type]
    quick = float(waited.quantile(0.2))  # an exchange without waiting for other workers
    one_way = max(0.0, quick - (machines.handling + machines.service if machines else 0.0)) / 2
    if machines is not None and machines.workers is not None and size > SMALL_MESSAGE and one_way > 0:
        # all that a peer sends passes while it waits; a worker also waits for the server's reply
        seconds = one_way if trace.header.get("messages") == "server" else 2 * one_way
        return Network(bandwidth=size / seconds / shards, shards=shards, dtype=floats)  # type: ignore[arg-type]
    return Network(latency=one_way, shards=shards, dtype=floats)  # type: ignore[arg-type]
