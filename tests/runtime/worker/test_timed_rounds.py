"""Rounds by the clock among real peers, which are threads."""

import logging
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.parameter_server import standalone
from offbeat.runtime.worker.driver import Driver
from offbeat.simulator.replay import replay
from tests.support.peer_runs import PROBLEM, Run, start_run, take_steps
from tests.support.runs import wait_until

__all__ = ["start_run"]  # a fixture

METHOD = ob.methods.SlowMo(ob.Local(ob.SGD(0.01 * ob.Warmup(20), momentum=0.5)), seconds=0.05, grace=0.2)


def is_left_out(run: Run, worker: int) -> bool:
    return any(line.startswith(f"worker {worker} is late for round") for line in run.log_lines)


def take_rounds(driver: Driver, count: int) -> None:
    end = driver.node.step + count
    while driver.node.step < end:
        take_steps(driver, 1)


def train_until(event: threading.Event) -> Callable[[Driver], None]:
    def act(driver: Driver) -> None:
        while not event.is_set():
            take_steps(driver, 1)
            event.wait(0.002)
        driver.leave(True)

    return act


def test_a_late_peer_is_left_out_and_goes_on_and_the_run_is_replayed(start_run: Callable[..., Run]) -> None:
    run, back = start_run(METHOD, 5, None, timeout=60.0), threading.Event()

    def slow(driver: Driver) -> None:
        take_rounds(driver, 2)
        take_steps(driver, 1)
        run.log_lines.clear()
        missed = driver.node.step
        wait_until(lambda: run.host.state.mode.model.last_round >= missed + 3, "the other peers go on")
        take_steps(driver, 1)
        assert driver.node.step > missed + 3
        take_rounds(driver, 2)
        back.set()
        driver.leave(True)

    for worker in 4, 2, 1, 3, 0:  # the bits of a sum depend on its order
        run.start_worker(worker, slow if worker == 1 else train_until(back))
    x, trace = run.wait()
    assert any(line.startswith("worker 1 was late for round") for line in run.log_lines)
    incidents = Counter(incident.what for incident in trace.incidents if incident.worker == 1)
    assert (incidents["joined"], incidents["crashed"]) == (1, 0)
    assert incidents["left out"]
    replayed = replay(trace, METHOD, PROBLEM)
    assert torch.equal(replayed.x, x)
    assert sorted(event.loss for event in replayed.trace) == sorted(event.loss for event in trace)


@pytest.mark.parametrize("steps", [0, 3], ids=["leaves", "trains on"])
def test_a_peer_that_is_late_until_the_other_has_ended_does_not_bring_back_its_old_model(
    steps: int, start_run: Callable[..., Run]
) -> None:
    run, finals = start_run(METHOD, 2, None, timeout=60.0), {}

    def fast(driver: Driver) -> None:
        while not is_left_out(run, 1):
            take_steps(driver, 1)
        take_rounds(driver, 2)
        finals[0] = driver.x
        driver.leave(True)

    def slow(driver: Driver) -> None:
        wait_until(lambda: 0 in run.host.state.lifecycle.finished, "the other peer ends")
        if steps:
            take_steps(driver, 1)
            assert torch.equal(driver.x, finals[0])
            take_steps(driver, steps)
            finals[1] = driver.x
        driver.leave(True)

    run.start_worker(0, fast)
    run.start_worker(1, slow)
    x, trace = run.wait()
    assert torch.equal(x, sum(finals.values()) / len(finals))
    assert torch.equal(replay(trace, METHOD, PROBLEM).x, x)


def test_scripts_use_each_minibatch_once_although_one_is_late(start_run: Callable[..., Run]) -> None:
    method, used, models = ob.DiLoCo(seconds=0.05, grace=0.1), list[int](), {}
    run, back = start_run(method, 2, None, timeout=60.0), threading.Event()

    def script(worker: int) -> None:
        model = nn.Linear(4, 1)
        optimizer, place = torch.optim.AdamW(model.parameters()), replace(run.rendezvous, worker=worker, timeout=60.0)
        replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=place)
        for number in replica.shard(range(10**6)):
            used.append(number)
            model(torch.ones(4)).square().sum().backward()
            stalls = worker == 1 and replica.worker.node.step >= 2 and not back.is_set()
            if stalls:
                run.log_lines.clear()
                wait_until(lambda: is_left_out(run, 1), "the peer is left out")
            replica.step()
            if stalls:
                back.set()
                replica.stop()
        replica.finish()
        models[worker] = nn.utils.parameters_to_vector(model.parameters())

    for worker in range(2):
        run.start_thread(script, worker)
    x, trace = run.wait()
    assert sorted(used) == list(range(len(trace)))
    assert torch.equal(models[0], x)
    assert torch.equal(models[1], x)


def test_a_script_alone_ends_its_rounds_by_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(standalone, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    timed = replace(METHOD, seconds=3.5)
    drivers = [
        standalone.StandalonePeer(method, PROBLEM.x0(), logging.getLogger())
        for method in (timed, replace(timed, seconds=None, grace=None, period=3))
    ]
    for _ in range(10):
        clock.now += 1
        for driver in drivers:
            take_steps(driver, 1)
    assert drivers[0].node.step == 3
    assert torch.equal(drivers[0].x, drivers[1].x)
