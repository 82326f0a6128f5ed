"""Simulates contention for processors: workers share cores, and a server serves one visit at a time.

A machine shares its cores fairly: of ``n`` busy threads on ``c`` cores, each runs at ``min(1, c / n)`` of its speed.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any, NamedTuple

from ..core.loops import SERVER
from ..core.values import require, require_count
from ..trace import Load
from .clock import Clock


@dataclass(frozen=True)
class Machines:
    """The machines on which workers and server run, with the processor time that messages cost them.

    Examples:
        >>> cluster = ob.Cluster(4, ob.Fixed(1.0), machines=ob.Machines(cores=2))
        >>> run = ob.simulate(ob.ASGD(), ob.tasks.Quadratic(), cluster, gradients=20)
        >>> round(run.seconds, 1)  # 5 with a core for each worker
        10.0
    """

    cores: float = 2
    """Cores of each machine, above 0."""
    workers: int | None = None
    """Workers on each machine, at least 1; the server has another one. None: all workers and the server share one."""
    load: float = 1.0
    """Processor seconds per second of computing, above 0. Below 1, a worker also waits for a disk or a GPU; above 1, it
    has several threads."""
    handling: float = 0.0
    """Processor seconds of a worker for each message that it sends, and for each average, at least 0."""
    service: float = 0.0
    """Processor seconds of the server for each visit, at least 0. It serves one visit at a time."""
    shards: int = 1
    """Number of server processes that work on each visit, at least 1."""
    others: float = 0.0
    """Number of threads of other processes that are always busy on each machine, at least 0."""

    def __post_init__(self) -> None:
        require(self, "cores", 0 < self.cores < math.inf, "must be finite and above 0")
        require(self, "workers", self.workers is None or self.workers >= 1, "must be at least 1, or None: all on one")
        require(self, "load", 0 < self.load < math.inf, "must be finite and above 0")
        for name in ("handling", "service"):
            require(self, name, 0 <= getattr(self, name) < math.inf, "must be finite and at least 0 seconds")
        require_count(self, "shards")
        require(self, "others", 0 <= self.others < math.inf, "must be finite and at least 0")


class _Job(NamedTuple):
    """A computation that runs on a `Machine`, and the call that follows its end."""

    end: float  # the `Machine.progress` at which it is done
    serial: int
    threads: float
    act: Callable[..., None]
    args: tuple[Any, ...]


class Machine:
    """One simulated computer. It runs jobs side by side, and slows them all if they need more cores than it has."""

    def __init__(self, clock: Clock, cores: float, others: float) -> None:
        self.clock, self.cores, self.others = clock, cores, others
        self.jobs: list[_Job] = []
        self.threads = 0.0  # of the jobs
        self.progress = 0.0  # seconds of work that a job has done if it has run from the start
        self.used = 0.0  # processor seconds of all jobs
        self.busy = 0.0  # `used`, and the processor seconds of other processes
        self._at = 0.0  # when these values were updated
        self._serial = 0

    def run(self, seconds: float, threads: float, act: Callable[..., None], *args: Any) -> None:
        """Start a job that takes ``seconds`` on an idle machine, and call ``act(*args)`` when it is done."""
        self._update()
        heappush(self.jobs, _Job(self.progress + seconds, self._serial, threads, act, args))
        self.threads += threads
        self._schedule_end()

    @property
    def speed(self) -> float:
        """The present speed of a job, at most 1."""
        runnable = self.threads + self.others
        return min(1.0, self.cores / runnable) if runnable else 1.0

    def _update(self) -> None:
        """Bring the progress up to date."""
        passed = (self.clock.now - self._at) * self.speed
        self.progress += passed
        self.used += passed * self.threads
        self.busy += passed * (self.threads + self.others)
        self._at = self.clock.now

    def _schedule_end(self) -> None:
        """Schedule the end of the next job to finish. This replaces the event that was scheduled before."""
        self._serial += 1
        if self.jobs:
            seconds = max(0.0, self.jobs[0].end - self.progress) / self.speed
            self.clock.at(self.clock.now + seconds, 2, self._on_end, self._serial)

    def _on_end(self, serial: int) -> None:
        if serial != self._serial:
            return  # outdated: another job has started meanwhile
        self._update()
        job = heappop(self.jobs)
        self.progress = max(self.progress, job.end)
        self.threads = self.threads - job.threads if self.jobs else 0.0
        self._schedule_end()
        job.act(*job.args)


@dataclass(eq=False)
class _Used:
    """The processor seconds that a node has used in all, has used for exchanges, and has spent waiting for a core."""

    processor: float = 0.0
    exchange: float = 0.0
    queued: float = 0.0


class Processors:
    """Runs the gradients, messages and server visits of a simulation on its machines, and accounts for their time."""

    def __init__(self, machines: Machines, clock: Clock) -> None:
        self.machines, self.clock = machines, clock
        self.by_number: dict[int, Machine] = {}
        self.nodes: dict[int, _Used] = {}
        self.visits: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self.serving = 0.0  # seconds that the server has spent on visits

    def machine(self, node: int) -> Machine:
        """The machine of a node."""
        name = self._machine_of(node)
        if name not in self.by_number:
            self.by_number[name] = Machine(self.clock, self.machines.cores, self.machines.others)
        return self.by_number[name]

    def compute(self, worker: int, seconds: float, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` when a worker has computed for ``seconds``, of which it may sleep for a part."""
        load = self.machines.load
        if load >= 1:
            self._run(worker, seconds, load, 0.0, act, *args)
        else:
            asleep = self.clock.now + (1 - load) * seconds
            self.clock.at(asleep, 2, self._run, worker, load * seconds, 1.0, 0.0, act, *args)

    def handle(self, worker: int, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` when a worker has prepared a message."""
        self._run(worker, self.machines.handling, 1.0, 1.0, act, *args)

    def serve(self, act: Callable[..., None], *args: Any) -> None:
        """Call ``act(*args)`` when the server has served a visit, in the order of arrival."""
        self.visits.append((act, args))
        if len(self.visits) == 1:
            self._serve_next()

    def _serve_next(self) -> None:
        machines = self.machines
        self._run(SERVER, machines.service, float(machines.shards), 0.0, self._on_served, self.clock.now)

    def _on_served(self, began: float) -> None:
        self.serving += self.clock.now - began
        act, args = self.visits.popleft()
        if self.visits:
            self._serve_next()
        act(*args)

    def _run(
        self, node: int, seconds: float, threads: float, exchange: float, act: Callable[..., None], *args: Any
    ) -> None:
        if not seconds:
            act(*args)
            return
        self.machine(node).run(
            seconds, threads, self._done, node, seconds, threads, exchange, self.clock.now, act, args
        )

    def _done(
        self,
        node: int,
        seconds: float,
        threads: float,
        exchange: float,
        began: float,
        act: Callable[..., None],
        args: tuple[Any, ...],
    ) -> None:
        used = self.nodes.setdefault(node, _Used())
        used.processor += seconds * threads
        used.exchange += seconds * threads * exchange
        used.queued += max(0.0, self.clock.now - began - seconds) * threads
        act(*args)

    def loads(self, gradients: Mapping[int, int]) -> list[Load]:
        """The load of each node so far. ``gradients`` has the number of gradients of each."""
        now = self.clock.now
        return [
            Load(
                now,
                node,
                gradients.get(node, 0),
                now,
                used.processor,
                used.exchange,
                used.queued,
                self.machine(node).busy,
                math.ceil(self.machines.cores),
                f"machine {self._machine_of(node)}",
            )
            for node, used in sorted(self.nodes.items())
        ]

    def _machine_of(self, node: int) -> int:
        per = self.machines.workers
        return 0 if per is None else SERVER if node == SERVER else node // per
