"""Real hosts and replicas on the virtual clock of a `World`. The test drives its replicas directly, or in `together`."""

import logging
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.replica.exit import ExitGuard
from offbeat.runtime.net.actor import Actor
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.wire.events import Effect
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Driver
from tests.support.runs import TOKEN, make_logger, time_limit
from tests.support.setbacks import Setbacks
from tests.support.world import Process, Thread, World

HOST = "10.0.0.1"


class VirtualHost(Host):
    """The host of ``process``. It computes at once, because other threads would take real time."""

    admit, store = Actor.admit, Actor.store

    def __init__(self, process: Process, config: RunConfig, folder: Path, log: logging.Logger, port: int = 0) -> None:
        super().__init__(config, TOKEN, folder, read, log, HOST, port, system=process)
        self.setbacks = Setbacks()
        self._is_resuming = False

    def resume(self, restarted: bool = False) -> bool:
        """On its way to a checkpoint, the host stands at a snapshot. That may be older, and no worker trains there."""
        self._is_resuming = True
        try:
            return super().resume(restarted)
        finally:
            self._is_resuming = False
            self._observe()

    def perform(self, effects: Iterable[Effect]) -> None:
        super().perform(effects)
        self._observe()

    def _observe(self) -> None:
        if self.state.running and not self._is_resuming:
            self.setbacks.observe(self.now(), self.state.gradients, self.state.records.interval)


class VirtualRun:
    """A run's host, which starts at once. It has the interface of `runs.ServerThread`."""

    def __init__(
        self,
        clock: Clock,
        config: RunConfig,
        folder: Path,
        resume: bool = False,
        port: int = 0,
        restarted: bool = False,
    ) -> None:
        self.clock, self.folder, self.log_lines = clock, folder, list[str]()
        self.process = Process(clock.world, "the host", HOST)
        self.server: Any = VirtualHost(self.process, config, folder, make_logger(self.log_lines), port)
        self.server.setbacks = clock.setbacks[folder] if resume else Setbacks()
        clock.setbacks[folder] = self.server.setbacks
        self.succeeded: bool | None = None  # the result of `Host.run`; None until it returns
        self.resumed = resume and self.server.resume(restarted)
        self.thread = self.process.thread("main", self._run)

    def _run(self) -> None:
        try:
            self.process.set_alarm()
            self.succeeded = self.server.run()
        finally:
            self.clock.world.at(self.clock.world.now + 0.01, self.process.kill)

    @property
    def address(self) -> str:
        return f"{HOST}:{self.server.port}"

    @property
    def state(self) -> Any:
        return self.server.state

    def rendezvous(self, worker: int | None = None, machine: str = "", **other: Any) -> Rendezvous:
        """The settings with which ``worker`` connects, as a new process. The host's ``machine`` has the empty name."""
        process = Process(self.clock.world, f"worker {worker}", f"10.0.1.{next(self.clock.addresses)}", machine=machine)
        own = {"servers": (self.address,), "token": TOKEN, "worker": worker, "patience": 10.0, "system": process}
        return Rendezvous(**own | other)

    def wait_until(self, condition: Callable[[], Any], awaited: str) -> Any:
        return self.clock.wait_until(condition, awaited)

    def let_others_begin(self) -> None:
        """Let workers take minibatches before worker 0 has asked for its first, as after their wait for it has expired."""
        self.state.lifecycle.begin()

    def cut(self, worker: int) -> None:
        """Break the connection to a worker."""
        self.state.sessions[worker].link.cut()

    def join(self) -> None:
        """Wait until the run is over."""
        self.clock.wait_until(lambda: not self.thread.is_alive(), f"the end of the run: {self.log_lines}")
        if isinstance(self.thread.result, BaseException):
            raise self.thread.result

    def stop(self) -> None:
        self.server.stop()
        self.join()

    def trace(self) -> ob.Trace:
        self.server.recorder.flush()
        return ob.Trace.read(self.folder / "trace.jsonl")

    def notices(self) -> list[str]:
        return [notice.text for notice in self.trace().notices]

    def x(self) -> Tensor:
        return self.server.x()


class Started:
    """A script that runs beside the test."""

    def __init__(self, thread: Thread) -> None:
        self._thread = thread

    def done(self) -> bool:
        return not self._thread.is_alive()

    def result(self) -> Any:
        """Wait for its end. Returns what it has returned, or raises what it has raised."""
        self._thread.join()
        if isinstance(self._thread.result, BaseException):
            raise self._thread.result
        return self._thread.result


class Clock:
    """A test's access to its world. The files of its runs are in ``folder``."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self.world, self.folder, self.addresses = World(seed, as_bytes=True, is_calm=True), folder, count(1)
        self._process = Process(self.world, "the test", "")
        self.now, self.sleep = self._process.now, self._process.sleep
        self._runs: list[VirtualRun] = []
        self.setbacks = defaultdict[Path, Setbacks](Setbacks)

    def serve(self, config: RunConfig, folder: str = "run", **options: Any) -> VirtualRun:
        """Start a host."""
        self._runs.append(VirtualRun(self, config, self.folder / folder, **options))
        return self._runs[-1]

    def wait_until(self, condition: Callable[[], Any], awaited: str, seconds: float = 120.0) -> Any:
        """As `runs.wait_until`, in virtual seconds."""
        end, pause = self.now() + seconds, 0.001
        while not (value := condition()):
            if self.now() > end:
                raise TimeoutError(f"{awaited}: not within {seconds:g} virtual seconds")
            self.sleep(pause := min(1.5 * pause, 0.05))
        return value

    def together(self, *scripts: Callable[[], Any]) -> list[Any]:
        """Call the ``scripts`` side by side, and return their results. The first exception of one is raised."""
        threads = [self._process.thread("a script", script) for script in scripts]

        def errors() -> list[BaseException]:
            return [thread.result for thread in threads if isinstance(thread.result, BaseException)]

        self._process.wait(lambda: bool(errors()) or not any(thread.is_alive() for thread in threads))
        if errors():
            raise errors()[0]
        return [thread.result for thread in threads]

    def map(self, script: Callable[[Any], Any], arguments: Iterable[Any]) -> list[Any]:
        """Call ``script`` with each of the ``arguments``, as `together` does."""
        return self.together(*(partial(script, argument) for argument in arguments))

    def start(self, script: Callable[..., Any], *args: Any) -> Started:
        """Call ``script(*args)`` beside the test. It begins when the test waits."""
        return Started(self._process.thread("a script", partial(script, *args)))

    def barrier(self, scripts: int) -> Callable[[], None]:
        """A function that returns when this many ``scripts`` have called it. It can be used again."""
        calls = list[None]()

        def meet() -> None:
            goal = (len(calls) // scripts + 1) * scripts
            calls.append(None)
            self._process.wake()
            self._process.wait(lambda: len(calls) >= goal)

        return meet

    def close(self) -> None:
        """Kill all processes. Raises the error of a host that has failed, and fails if a run has gone back too far."""
        self.world.close()
        for run in self._runs:
            if run.server.archive.trace is not None:
                run.server.archive.trace.close()
        if errors := [run.process.error for run in self._runs if run.process.error]:
            raise errors[0]
        assert not [text for each in self.setbacks.values() for text in each.excessive()]


@contextmanager
def virtual_clock(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    """A `Clock` whose processes end with the ``with``.

    The random generators have a fixed seed. Its replicas live as long as it does, because one that is collected would
    leave its run from a real thread.
    """
    clock, replicas, joined = Clock(folder), list[object](), ExitGuard.joined

    def keep(guard: ExitGuard, driver: Any, owner: Any = None, *args: Any) -> None:
        replicas.extend([owner] if isinstance(guard._system, Process) else [])
        joined(guard, driver, owner, *args)

    monkeypatch.setattr(ExitGuard, "joined", keep)
    torch.manual_seed(0), random.seed(0), numpy.random.seed(0)
    try:
        with time_limit():
            yield clock
    finally:
        clock.close()


def compute(replica: ob.Replica, seconds: float) -> None:
    """Let a given number of virtual ``seconds`` pass in the script of ``replica``. One that trains alone has no such clock."""
    if isinstance(process := replica._manager.guard._system, Process):
        process.sleep(seconds)


def train_task(worker: Driver, problem: ob.Problem, seconds: float = 0.001) -> None:
    """Take gradients of ``problem`` until no minibatch is left, each in a given number of virtual ``seconds``. Then leave."""
    while (lease := worker.draw()) is not None:
        worker.book.begin(lease)
        g, loss = problem.grad(worker.x, worker.terms.worker, worker.node.gradient)
        worker.conduct.system.sleep(seconds)
        worker.node.count_tokens_of(problem, worker.node.gradient)
        worker.step(g, float(loss))
    worker.leave(done=True)
