"""One schedule: a run of some method, and failures at random times or after random events. The seed determines both.

`play` returns the violations of the guarantees in ``docs/protocol.md``.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import count, islice
from random import Random
from typing import Any, ClassVar

import torch
from torch import Tensor

import offbeat as ob
from offbeat.core.loops import SERVER
from offbeat.core.topology import Ring
from offbeat.entry import enter
from offbeat.errors import Diverged, LinkLost
from offbeat.kernels import blocks
from offbeat.kernels.vector import dense, evaluating
from offbeat.kernels.visits import transaction
from offbeat.names import read as read_name
from offbeat.runtime.net.actor import Actor
from offbeat.runtime.protocol.accounts.minibatches import COUNTED, Lease, Opening
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.host import FromSnapshot
from offbeat.runtime.protocol.wire.events import Record, Save, Store
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Driver
from offbeat.runtime.worker.lease_book import Stage, Ticket
from offbeat.runtime.worker.run_copy import RunCopy
from offbeat.trace import Event
from tests.support.host_harness import new_state
from tests.support.world import Process, World

from .ledger import Averages, Ledger

M = ob.methods
METHODS: dict[str, Callable[[], ob.Method]] = {
    "server": lambda: M.DanaZero(lr=0.05),
    "server, some wait": lambda: M.SSP(),
    "server, overlapped": lambda: M.Overlap(M.ASGD(lr=0.05)),
    "server, fragments": lambda: M.StreamingDiLoCo(ob.SGD(0.05), period=2, fragments=2),
    "server, quorum": lambda: M.DecoupledDiLoCo(ob.SGD(0.05), period=2, fragments=2, quorum=2),
    "server, late moves": lambda: M.DecoupledDiLoCo(ob.SGD(0.05), period=3, fragments=3),
    "server, blocks": lambda: M.AsyncLocalSGD(ob.SGD(0.05), period=3),
    "server, sparse": lambda: M.SparseLoCo(ob.SGD(0.05), period=2, overtime=1, log=6),
    "server, sparse by the clock": lambda: M.SparseLoCo(ob.SGD(0.05), period=2, seconds=3.0, overtime=1, clip=2.0),
    "automatic": lambda: ob.Automatic(ob.SGD(0.05)),
    "automatic, overlapped": lambda: M.AddedMoves(ob.SGD(0.05), seconds=3.0, bits=2, overlap=True),
    "rounds": lambda: M.DPSGD(topology=Ring()),
    "rounds, push-sum": lambda: M.SGP(),
    "rounds, overlapped": lambda: M.OSGP(),
    "pushes": lambda: M.GoSGD(),
    "pairs": lambda: M.ADPSGD(),
    "averages": lambda: M.AllReduce(),
    "blocks": lambda: M.LocalSGD(period=2),
    "blocks of rounds": lambda: M.SlowMo(M.SGP(), period=2),
    "rounds by the clock": lambda: M.SlowMo(seconds=2.0, grace=0.5),
    "groups": lambda: M.HierarchicalSGD(),
}
"""One method of each kind."""
ADDED_LATER = "server, fragments", "server, quorum", "server, blocks", "server, late moves"
"""Kinds that were added later. They share the seeds of "server, overlapped"; other seeds keep their schedules."""
SPARSE = "server, sparse", "server, sparse by the clock"
"""Kinds that share the seeds of "server, some wait" in the same way. Their replies are differences."""
AUTOMATIC = "automatic", "automatic, overlapped"
"""Kinds that share the seeds of "server" in the same way. Their workers end rounds by their own clocks."""
TIMED = "rounds by the clock"
"""A kind that shares the seeds of "blocks" in the same way."""
WITH_WEIGHTS = "rounds, push-sum", "rounds, overlapped", "pushes"
"""Kinds that conserve the sum of the peers' weights."""
WITH_AVERAGES = "averages", "blocks", "blocks of rounds", TIMED
"""Kinds in which all members of a group must get the same average."""
read = cache(read_name)
EVENTS = 15
"""Roughly this many events belong to each minibatch."""
HANDLER_ERROR = "this handler fails"
TOKEN, HOST = "a token for all", "10.0.0.1"


@dataclass(frozen=True)
class Slope:
    """A problem whose gradients cost almost nothing."""

    size: int = 2

    def x0(self) -> Tensor:
        return torch.ones(self.size, dtype=torch.float64)

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, float]:
        return x * 0.5, 0.5 + worker + 0.001 * step


def failing(handler: Callable[..., Any]) -> Callable[..., Any]:
    """``handler``, except that its third call raises an exception."""
    calls = count(1)

    def call(*args: Any) -> Any:
        if next(calls) == 3:
            raise RuntimeError(HANDLER_ERROR)
        return handler(*args)

    return call


def with_failing_handler(method: Any) -> Any:
    """A copy of ``method`` whose handler ``meet`` is `failing`."""
    faulty = copy(method)
    object.__setattr__(faulty, "meet", failing(method.meet))
    return faulty


class EventLogHandler(logging.Handler):
    """Passes log records to a function."""

    def __init__(self, log_event: Callable[[str], None]) -> None:
        super().__init__()
        self.log_event = log_event

    def emit(self, record: logging.LogRecord) -> None:
        self.log_event(f"log: {record.getMessage()}")


class Host(Actor):
    """Replaces `offbeat.host.host.Host`. It keeps its snapshot in memory instead of writing files."""

    def __init__(self, process: Process, config: RunConfig, log: logging.Logger, snapshot: Any, resumed: bool) -> None:
        super().__init__(process, log)  # type: ignore[arg-type]
        if snapshot is not None and snapshot["automatic"]:
            config = replace(config, method=read(snapshot["method"]))
        self.protocol = self.state = state = new_state(config, process.now(), int(process.now() * 1000), resumed)
        state.run.outline = lambda: (
            state.outline() | {"trace": self._trace_length(), "host": id(self)}
        )  # for `_lose_disk`
        self.process, self.snapshot, self.disk_full = process, snapshot, False
        self.on_commit: Callable[[Any], None] = lambda states: None  # is called before new states are computed
        self.on_failure: Callable[[], None] = lambda: None  # is called when a `failing` handler has raised
        self.is_torn = False  # whether its model was a mixture of two
        self.has_equal_weights = False  # see `Run.has_equal_weights`
        self.gradients = 0  # gradients that were recorded in the trace
        self.entries: list[Any] = [] if snapshot is None else list(snapshot["trace"])  # of the whole run's trace
        if snapshot is not None:
            self.perform(state.restore(FromSnapshot(snapshot, "the snapshot")))
        process.owners.append(self)
        process.listen(HOST, 1, self)
        process.set_alarm()
        self._save_regularly()

    def _trace_length(self) -> int:
        """The number of entries, with those of the event that is being handled."""
        return len(self.entries) + sum(isinstance(effect, Record) for effect in self.state.run.effects)

    def handle(self, event: Any) -> None:
        try:
            super().handle(event)
        except RuntimeError as error:
            if str(error) != HANDLER_ERROR:
                raise
            self.on_failure()

    def close(self) -> int:
        """End the run. Returns the number of minibatches that its checks then report as unused."""
        self.state.disconnect_all()
        text = " ".join(shortfall.text for shortfall in self.state.records.checks.shortfalls())
        return sum(map(int, re.findall(r"never used: (\d+)", text)))

    def _save_regularly(self) -> None:
        if self.process.alive:
            self._save()
            if self.state.mode.workers_hold_model:
                self.state.mode.model.request(self.process.now())
            self.process.world.at(self.process.now() + 5.0, self._save_regularly)

    def perform(self, effects: Any) -> None:
        for effect in effects:
            if isinstance(effect, Store):
                self.on_commit(effect.states)
            if self.process.alive:
                super().perform([effect])

    def check_model(self) -> None:
        """All parameters of `Slope` get the same gradients, so a part of a message would make them differ."""
        is_whole = self.state.running and getattr(self.state.admission.method, "fragments", 1) == 1
        if is_whole and self.has_equal_weights:
            x = dense(self.state.mode.model.x())
            self.is_torn = self.is_torn or not torch.allclose(x, x[0], rtol=1e-12, atol=0)

    def _save(self) -> None:
        self.check_model()
        if self.state.running and not self.disk_full:
            self.snapshot = self.state.metadata() | self.state.mode.model.lazy_state_dict()()
            self.snapshot["trace"] = list(self.entries)

    def perform_other(self, effect: Any) -> None:
        if isinstance(effect, Save):
            self._save()
        elif isinstance(effect, Record):
            self.gradients += isinstance(effect.entry, Event)
            self.entries.append(effect.entry)
        else:
            super().perform_other(effect)


@dataclass
class Run:
    """The run of one schedule."""

    seed: int
    log: Callable[[str], None] | None = None
    kinds: Sequence[str] = ()
    """The kinds of method among which the seed chooses; (): all."""
    violations: list[str] = field(default_factory=list)
    """Descriptions of the violated guarantees."""
    has_equal_weights: ClassVar[bool] = True
    """Whether all parameters get the same gradients."""

    def __post_init__(self) -> None:
        rng = self.rng = Random(self.seed)
        self.kind = rng.choice([kind for kind in METHODS if kind not in (*ADDED_LATER, *SPARSE, *AUTOMATIC, TIMED)])
        if self.kind == "blocks":
            self.kind = Random(f"{self.seed}, which blocks").choice([self.kind, TIMED])
        if self.kind == "server, overlapped":
            self.kind = Random(f"{self.seed}, which server").choice([self.kind, *ADDED_LATER])
        if self.kind == "server, some wait":
            self.kind = Random(f"{self.seed}, which wait").choice([self.kind, self.kind, *SPARSE])
        if self.kind == "server":
            self.kind = Random(f"{self.seed}, which rounds").choice([self.kind, self.kind, *AUTOMATIC])
        if self.kinds:
            self.kind = Random(f"{self.seed}, which kind").choice(self.kinds)
        self.method = METHODS[self.kind]()
        self.workers, self.gradients = rng.randint(2, 4), rng.randint(6, 16)
        self.gradients *= 3 if self.kind in (TIMED, *AUTOMATIC) else 1  # so that late workers come back before the end
        self.chunks = Random(f"{self.seed}, chunks")  # decides on failures in the middle of transfers and commits
        self.in_blocks = self.chunks.random() < 0.1  # whether the model counts as large
        self.world = World(self.seed, self.log, as_bytes=rng.random() < 0.1 or self.in_blocks)
        self.world.on_chunk = self._on_chunk
        self.chunk_failures = self.chunks.choice([0, 1, 2, 3]) if self.in_blocks else 0  # that may still happen
        self.logger = logging.Logger("disaster", logging.INFO if self.log else logging.WARNING)
        self.logger.addHandler(EventLogHandler(self.world.log_event))
        # passes over shared data; 0: a task without passes
        self.passes = Random(f"{self.seed}, passes").choice([0, 0, 0, 2, 3])
        self.gradients = max(self.passes, 1) * self.gradients
        bound = None if self.passes else self.gradients
        # how many workers, the first ones, offer process groups for their averages
        self.with_backend = Random(f"{self.seed}, backend").choice([0, 0, 0, 2, 9, 9])
        relay = not self.with_backend and Random(f"{self.seed}, relay").random() < 0.3  # else only after a failed dial
        self.config = RunConfig(self.method, bound, self.workers, seed=1, timeout=12.0, beat=4.0, relay=relay)
        self.hosts: list[Host] = []  # the last one is the present one
        self.host_crashed = False
        self.faulty: set[int] = set()  # nodes of which a handler raises an exception
        self.scripts: dict[int, Process] = {}  # the last process of each worker
        self.asked_to_leave: set[int] = set()
        # seconds for which a script evaluates its model after its last step
        self.evaluation = Random(f"{self.seed}, evaluation").choice([0.0, 0.0, 5.0, 20.0])
        # seconds that the first gradient of worker 1 takes longer, as if it compiled its model
        self.compilation = Random(f"{self.seed}, compilation").choice([0.0] * 7 + [40.0])
        self.done: set[int] = set()  # workers whose scripts have ended before the run was over
        self.copies: dict[int, RunCopy] = {}  # that the last process of each worker keeps of the run
        self.loses_disk = Random(f"{self.seed}, disk").random() < 0.3  # whether a host that crashes is gone for good
        self.taken_over: list[int] = []  # the length of the trace in each copy from which the run has continued
        self.last_restart = 100.0  # when `_over` last started a worker because all had ended

    @property
    def host(self) -> Host:
        return self.hosts[-1]

    def play(self) -> list[str]:
        """Run the schedule to its end, and return the violations."""
        with small_blocks() if self.in_blocks else nullcontext():
            return self._play()

    def _play(self) -> list[str]:
        self._start_host(None)
        for worker in range(self.workers):
            self.world.at(self.rng.random() ** 4 * 20.0, self._start_worker, worker)
        if self.kind == "pairs" and self.rng.random() < 0.2:
            self.faulty.add(0)
        if isinstance(self.method, ob.ServerMethod | ob.Automatic) and Random(f"{self.seed}, handler").random() < 0.1:
            self.faulty.add(SERVER)
            self.host.state.mode.model.handler = lambda method: failing(transaction(method))
        self.disasters = self.rng.choice([0, 1, 1, 2, 3, 5, 8])
        for _ in range(self.disasters):
            when, disaster = self.rng.random(), self.rng.choice(self._disasters())
            if self.seed % 5 < 2:  # most of the time passes in gradients, but most events belong to exchanges
                self.world.after(1 + int(when * EVENTS * self.gradients), disaster)
            else:
                self.world.at(when * 1.5 * self.gradients, disaster)
        ledger = (
            Ledger() if self.kind in WITH_WEIGHTS else Averages(self._is_member) if self.kind in WITH_AVERAGES else None
        )
        with ledger.watching() if ledger else nullcontext():
            over = self.world.run(self._over, 2000.0, 100_000)
        repeated = self.host_crashed and isinstance(ledger, Averages)  # rounds since the snapshot may have run twice
        if ledger and not repeated and (violation := ledger.violation()):
            self.violations.append(violation)
        if not over:
            self.violations.append(
                f"not over after {self.world.now:.0f} s and {self.world.events} events: {self._status()}"
            )
        self._check_result(over)
        return self.violations

    def _is_member(self, worker: int, incarnation: int) -> bool:
        """Whether the host still has this incarnation of a worker."""
        session = self.host.state.sessions.get(worker)
        return session is not None and session.incarnation == incarnation

    def _over(self) -> bool:
        """Whether the run is over, and all workers have ended.

        If the last workers have died with minibatches that no other worker can take, this starts another worker.
        """
        if not self.scripts or not all(process.ended for process in self.scripts.values()):
            return False
        if not self.host.state.over and self.world.now > self.last_restart + 100.0:
            self.last_restart = self.world.now
            self._start_worker(0)
        return bool(self.host.state.over)

    def _status(self) -> str:
        state = self.host.state
        sessions = {s.worker: s.state.name for s in state.links.values()}
        ended = {worker: repr(p.result) for worker, p in self.scripts.items() if p.ended}
        return f"sessions {sessions}, ended {ended}, minibatches {state.leases.used} of {self.gradients}"

    def _check_result(self, over: bool) -> None:
        """Check how the workers have ended, and that each minibatch was used once."""
        for worker, process in self.scripts.items():
            result = process.result
            expected = result is None or isinstance(result, LinkLost | Diverged)
            expected = expected or (worker in self.faulty and str(result) == HANDLER_ERROR)
            expected = expected or (isinstance(result, ValueError) and "It is sent away" in str(result))
            if not expected:
                self.violations.append(f"worker {worker} ended with {result!r}")
        self.host.check_model()
        if any(host.is_torn for host in self.hosts):
            self.violations.append("the host's model has taken a part of a message")
        state = self.host.state
        used = state.leases.used
        if over and used + (unused := self.host.close()) != self.gradients:
            self.violations.append(
                f"{used} of {self.gradients} minibatches were used, and {unused} are reported unused"
            )
        if over and used < self.gradients and not (self.disasters or self.faulty):
            self.violations.append(f"{used} of {self.gradients} minibatches were used, although nothing has failed")
        # a minibatch that was never leased must have been reserved: at most one of each pass for each other worker
        unleased = max((pass_.new for pass_ in state.leases.passes.values()), default=0)
        if over and self.passes and not self.host_crashed and unleased >= len(state.run.joins):
            self.violations.append(f"{unleased} minibatches of a pass were never leased")
        self.violations += [f"the host has raised {host.process.error!r}" for host in self.hosts if host.process.error]
        if not self.host_crashed and (unknown := self.done - state.lifecycle.finished):
            self.violations.append(f"the host does not know that workers {sorted(unknown)} have ended their loops")
        if over and not self.host_crashed and self.host.gradients != used:
            self.violations.append(f"{self.host.gradients} gradients were recorded of {used} minibatches")

    # processes

    def _start_host(self, snapshot: Any) -> None:
        process = Process(self.world, "host", HOST)
        self.hosts.append(Host(process, self.config, self.logger, snapshot, self.host_crashed))
        self.host.on_commit, self.host.on_failure = self._on_commit, self._crash_host
        self.host.has_equal_weights = self.has_equal_weights
        self.host.check_model()

    def _start_worker(self, worker: int) -> None:
        """Start a worker's process, unless it is running."""
        earlier = self.scripts.get(worker)
        if earlier is None or not earlier.alive or earlier.ended:
            self.scripts[worker] = Process(
                self.world, f"worker {worker}", f"10.0.1.{worker}", lambda process: self._train(process, worker)
            )

    def _x0(self) -> Tensor:
        """The first model [d]."""
        size = 24 if self.kind in SPARSE else 7 if self.in_blocks else 2  # some messages must be shorter than the model
        if self.kind in AUTOMATIC and not self.in_blocks:  # a smaller model has no codecs
            size = 320
        return Slope(size).x0()

    def _step(self, driver: Driver, process: Process, lease: Lease) -> None:
        """Take the step of a minibatch."""
        driver.step(*Slope().grad(driver.x, driver.terms.worker, driver.node.gradient))

    def _train(self, process: Process, worker: int) -> None:
        """The training script of a worker."""
        pace = self.rng.uniform(0.3, 2.0)
        self.asked_to_leave.discard(worker)
        backend = "nccl" if worker < self.with_backend and isinstance(self.method, ob.PeriodicMethod) else ""
        rendezvous = Rendezvous(
            (f"{HOST}:1",), TOKEN, worker, patience=100.0, timeout=12.0, backend=backend, system=process
        )
        stopped = lambda: worker in self.asked_to_leave  # noqa: E731
        adapt = (lambda method: with_failing_handler(method)) if worker in self.faulty else (lambda method: method)
        kept = self.copies.setdefault(worker, RunCopy()) if self.loses_disk else None
        driver = enter(rendezvous, self._x0(), self.method, {}, read, self.logger, stopped, adapt, copy=kept)  # type: ignore[arg-type]
        compilation = self.compilation if worker == 1 else 0.0
        for ticket in self._minibatches(driver, process):
            if stopped() and driver.request.free:
                driver.book.move([ticket], Stage.VOID)
                break
            driver.book.begin(ticket)
            process.sleep(pace * self.rng.uniform(0.5, 1.5) + compilation)
            compilation = 0.0
            self._step(driver, process, ticket.lease)
        process.sleep(self.evaluation)
        done = not stopped()
        driver.leave(done)
        if done and not stopped() and not self.host.state.over:  # once asked to stop, it does not dial again
            self.done.add(worker)

    def _minibatches(self, driver: Driver, process: Process) -> Iterator[Ticket]:
        """Yield a worker's minibatches: those of passes over the data, as `Replica.shard` does, or those of a task."""
        if not self.passes:
            yield from iter(driver.draw, None)
        for number in range(self.passes):
            opening = Opening(COUNTED, number, self.gradients // self.passes, "loader a")
            served, end = False, process.now() + 60.0
            while (ticket := driver.draw(opening, served)) or (
                driver.book.may_get_more and driver.may_pause and process.now() < end
            ):
                if ticket is None:
                    process.sleep(1.0)
                else:
                    served = True
                    yield ticket
            driver.book.close_pass(opening)
            if self.kind in AUTOMATIC:  # as a script that evaluates, which ends the round
                driver.master()

    # disasters

    def _disasters(self) -> list[Callable[[], None]]:
        return [
            self._cut, self._cut, self._cut, self._cut_all, self._kill, self._kill_for_good, self._pause, self._pause_long,
            self._request_leave, self._crash_host, self._fill_disk, self._add_worker,
        ]  # fmt: skip

    def _random_worker(self) -> tuple[int, Process] | None:
        running = [(w, p) for w, p in self.scripts.items() if p.alive and not p.ended]
        return self.rng.choice(running) if running else None

    def _cut(self) -> None:
        """Break one connection."""
        links = [link for link in self.world.links if not link.closed]
        if links:
            link = self.rng.choice(links)
            self.world.log_event(f"the connection of {link.process.name} and {link.other.process.name} is cut")
            link.cut()

    def _cut_all(self) -> None:
        """Break all connections of one worker."""
        if (chosen := self._random_worker()) is not None:
            for link in chosen[1].links:
                if not link.closed:
                    link.cut()

    def _kill(self) -> None:
        """Kill a worker, and start it again later."""
        if (chosen := self._random_worker()) is not None:
            worker, process = chosen
            process.kill()
            self.world.at(self.world.now + self.rng.random() ** 2 * 30.0, self._start_worker, worker)

    def _kill_for_good(self) -> None:
        """Kill a worker, unless it is the only one, and do not start it again."""
        if (
            sum(p.alive and not p.ended for p in self.scripts.values()) > 1
            and (chosen := self._random_worker()) is not None
        ):
            chosen[1].kill()

    def _pause(self) -> None:
        """Stop a worker for less than the time-out."""
        if (chosen := self._random_worker()) is not None:
            chosen[1].pause(self.rng.uniform(0.5, 8.0))

    def _pause_long(self) -> None:
        """Stop a worker for longer than the time-out, so that the others count it as dead."""
        if (chosen := self._random_worker()) is not None:
            chosen[1].pause(self.rng.uniform(12.0, 60.0))

    def _request_leave(self) -> None:
        """Ask a worker to leave, and start it again later."""
        if (chosen := self._random_worker()) is not None:
            worker = chosen[0]
            self.world.log_event(f"worker {worker} is asked to leave")
            self.asked_to_leave.add(worker)
            self.world.at(self.world.now + 20.0 + self.rng.random() * 20.0, self._start_worker, worker)

    def _crash_host(self) -> None:
        """Kill the host, and resume it later from its last snapshot."""
        if self.host.process.alive and not self.host.state.over:
            self.host_crashed = True
            snapshot = self._lose_disk() if self.loses_disk else self.host.snapshot
            self.host.process.kill()
            self.world.at(self.world.now + self.rng.random() * 10.0, self._start_host, snapshot)

    def _lose_disk(self) -> Any:
        """The copy of some worker, from which the run continues with new processes. None if there is none yet."""
        moments = [each.moment for each in self.copies.values() if each.moment is not None]
        for worker, process in self.scripts.items():
            process.kill()
            self.world.at(self.world.now + self.chunks.random() * 20.0, self._start_worker, worker)
        if not moments:
            return None
        content = self.chunks.choice(moments).content
        (host,) = (host for host in self.hosts if id(host) == content["host"])
        trace = host.entries[: content["trace"]]
        self.world.log_event(f"the host's disk is lost: the run continues from a copy with {content['steps']}")
        self.taken_over.append(len(trace))
        return content | {"trace": trace, "finished": []}

    def _fails_now(self, probability: float) -> bool:
        fails = self.chunk_failures > 0 and self.chunks.random() < probability
        self.chunk_failures -= fails
        self.disasters += fails
        return fails

    def _on_chunk(self, sender: Process) -> None:
        """Perhaps kill a process of which a chunk has just arrived."""
        if sender.alive and self._fails_now(0.01):
            self.world.log_event(f"{sender.name} dies after a chunk")
            if sender is self.host.process:
                self._crash_host()
            elif worker := [worker for worker, process in self.scripts.items() if process is sender]:
                sender.kill()
                self.world.at(self.world.now + self.chunks.random() ** 2 * 30.0, self._start_worker, *worker)

    def _on_commit(self, states: Any) -> None:
        """Perhaps kill the host when it has computed some blocks of its new states. It may just write a snapshot."""
        if self._fails_now(0.05):
            self.world.log_event("the host dies in a commit")
            list(islice(evaluating(states), self.chunks.randint(1, 3)))
            if self.chunks.random() < 0.5:
                self.host._save()
            self._crash_host()

    def _fill_disk(self) -> None:
        """Keep the host from saving snapshots for a while."""
        host = self.host
        host.disk_full = True
        self.world.at(self.world.now + 15.0, lambda: setattr(host, "disk_full", False))

    def _add_worker(self) -> None:
        """Start a worker that was not launched with the run."""
        self._start_worker(self.workers + self.rng.randint(0, 1))


@contextmanager
def small_blocks(block: int = 2) -> Iterator[None]:
    """While this is active, a model of a few parameters is kept in blocks and sent in chunks."""
    usual, (blocks.BLOCK, blocks.LARGE) = (blocks.BLOCK, blocks.LARGE), (block, 2)
    try:
        yield
    finally:
        blocks.BLOCK, blocks.LARGE = usual


def play(seed: int, log: Callable[[str], None] | None = None, kinds: Sequence[str] = ()) -> list[str]:
    """Run the schedule of a seed, and return the violated guarantees."""
    return Run(seed, log, kinds).play()
