"""Runs without a server for tests: a coordinator and peers as threads of this process, over real sockets."""

import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor

import offbeat as ob
from offbeat.cli.run import train
from offbeat.core.gossip import GossipMethod, PairGossipMethod, PushGossipMethod
from offbeat.core.method import Local
from offbeat.entry import enter
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.runtime.net.network import ProcessNetwork
from offbeat.runtime.net.system import System
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.driver import Driver
from tests.support.runs import busy_threads, join_thread, make_logger, wait_for_threads, wait_until

PEERS = [cls for cls in ob.methods.all_methods() if not issubclass(cls, ob.ServerMethod | Local)]
ROUNDS = [cls for cls in PEERS if not issubclass(cls, PushGossipMethod | PairGossipMethod)]
GOSSIP = [cls for cls in PEERS if issubclass(cls, GossipMethod)]
PROBLEM = ob.tasks.Quadratic(dtype="float64")
TOKEN, RUN_TIMEOUT = "secret", 300.0


class PeerSystem(System):
    """Keeps the networks of a run's peers. A peer that crashes or fails leaves its own to the end of its process."""

    def __init__(self) -> None:
        self.networks: list[ProcessNetwork] = []

    def network(self, *args: Any, **options: Any) -> ProcessNetwork:
        self.networks.append(network := ProcessNetwork(*args, **options))
        return network


class Run:
    """A coordinator, which starts at once, and the peers that a test adds. ``config`` are fields of `RunConfig`."""

    layout: Any = ()  # the parameters that peers report to the coordinator

    def __init__(
        self, folder: Path, method: ob.Method, workers: int, gradients: int | None, tls: bool = False, **config: Any
    ) -> None:
        self.method, self.workers = method, workers
        settings = {"seed": 1, "transport": "tcp", "timeout": 5.0, "beat": 0.2} | config
        self.log_lines: list[str] = []
        run_config = RunConfig(method, gradients, workers, **settings)
        self.host = Host(run_config, TOKEN, folder, read, make_logger(self.log_lines))
        self.folder, self.system = folder, PeerSystem()
        self.rendezvous = Rendezvous(
            (f"{'tls://' * tls}127.0.0.1:{self.host.port}",), TOKEN, patience=10.0, timeout=5.0, system=self.system
        )
        self.errors: list[BaseException] = []
        self.threads = [threading.Thread(target=self.host.run, daemon=True)]
        self.threads[0].start()

    def enter(self, worker: int) -> Driver:
        """Join the run as ``worker``."""
        hello = {"problem": repr(PROBLEM), "layout": self.layout}
        return enter(
            replace(self.rendezvous, worker=worker), PROBLEM.x0(), self.method, hello, read, make_logger(self.log_lines)
        )

    def start_worker(self, worker: int, act: Callable[[Driver], None]) -> None:
        """Join as ``worker`` and call ``act``, in a new thread."""
        self.start_thread(lambda: act(self.enter(worker)))

    def start_thread(self, act: Callable[..., object], *args: Any) -> None:
        """Call ``act(*args)`` in a new thread. Its exceptions are collected in `errors`, and make `wait` fail."""

        def target() -> None:
            try:
                act(*args)
            except BaseException as error:
                self.errors.append(error)

        self.threads.append(threading.Thread(target=target, daemon=True))
        self.threads[-1].start()

    def wait(self) -> tuple[Tensor, ob.Trace]:
        """Wait for the end of all threads, and return the final model and the trace."""
        end = time.perf_counter() + RUN_TIMEOUT
        for thread in [*self.threads[1:], self.threads[0]]:
            thread.join(max(0.1, end - time.perf_counter()))
            assert not self.errors, self.errors
            assert not thread.is_alive(), self.log_lines[-5:]
        return self.host.x(), self.trace

    def stop(self) -> None:
        """Stop the coordinator, and wait for its end."""
        self.host.stop()
        join_thread(self.threads[0])

    def close(self) -> None:
        """Stop the coordinator and all peers. Those that have lost it would otherwise keep dialling its port."""
        self.stop()

        def have_ended() -> bool:
            for network in self.system.networks:
                network.fail(RuntimeError("the test is over"))
                network.wake()
            return not any(thread.is_alive() for thread in self.threads)

        wait_until(have_ended, "the end of all peers")
        for network in self.system.networks:
            network.close()

    @property
    def trace(self) -> ob.Trace:
        with self.host.archive.writing:
            return ob.Trace.read(self.folder / "trace.jsonl")

    def wait_for_log(self, line: str, count: int = 1) -> None:
        """Wait until ``line`` is in the log ``count`` times. Fails if a thread has failed."""
        wait_until(lambda: self.errors or self.log_lines.count(line) >= count, line)
        assert not self.errors, self.errors


@pytest.fixture
def start_run(tmp_path: Path) -> Iterator[Callable[..., Run]]:
    """Starts runs without a server. After the test they are closed, and all their threads must end."""
    before, made = busy_threads(), list[Run]()

    def make(*args: Any, **settings: Any) -> Run:
        made.append(Run(tmp_path / str(len(made)), *args, **settings))
        return made[-1]

    yield make
    for run in made:
        run.close()
    wait_for_threads(before)


def train_all(run: Run, speed: ob.Speed | None = None) -> tuple[Tensor, ob.Trace]:
    """Train with all peers until no minibatch is left, and return the final model and the trace."""
    for i in range(run.workers):
        run.start_worker(i, lambda driver: train(driver, PROBLEM, speed))
    return run.wait()


def with_short_blocks(cls: type[ob.Method]) -> ob.Method:
    """An instance of the method whose blocks are so short that a short run has several."""
    names = getattr(cls, "__dataclass_fields__", {})
    return cls(**{name: value for name, value in {"period": 2, "start": 4}.items() if name in names})


def take_steps(driver: Driver, count: int) -> None:
    """Take ``count`` gradients without minibatches of the coordinator."""
    for _ in range(count):
        g, loss = PROBLEM.grad(driver.x, driver.terms.worker, driver.node.gradient)
        driver.step(g, float(loss))


def take_gradients(count: int, done: bool = False) -> Callable[[Driver], None]:
    """A function for `Run.start_worker`: take at least ``count`` gradients, and leave as soon as the method allows it.

    ``done``: whether the peer reports that its training loop has ended.
    """

    def act(driver: Driver) -> None:
        taken = 0
        while (taken < count or not driver.request.free) and (lease := driver.draw()) is not None:
            driver.book.begin(lease)
            g, loss = PROBLEM.grad(driver.x, driver.terms.worker, driver.node.gradient)
            driver.step(g, float(loss))
            taken += 1
        driver.leave(done)

    return act


def crash_after(count: int) -> Callable[[Driver], None]:
    """A function for `Run.start_worker`: take ``count`` gradients, and disconnect without leaving."""

    def act(driver: Any) -> None:
        for _ in range(count):
            driver.book.begin(driver.draw())
            g, loss = PROBLEM.grad(driver.x, driver.terms.worker, driver.node.gradient)
            driver.step(g, float(loss))
        driver._disconnect()

    return act


def cut_connection(driver: Any) -> None:
    """Break the connection of a peer to its coordinator."""
    with driver.network.locked():
        driver.protocol.link.abort()


def train_after(ready: Callable[[], bool]) -> Callable[[Driver], None]:
    """A function for `Run.start_worker`: take gradients without minibatches until ``ready()``, so that the run cannot
    end before. Then train until no minibatch is left."""

    def act(driver: Driver) -> None:
        while not ready():
            take_steps(driver, 1)
        train(driver, PROBLEM)

    return act
