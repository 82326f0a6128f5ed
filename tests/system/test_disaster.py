"""The real protocol on a simulated network, under thousands of random schedules of failures.

A test that fails names the seeds of its schedules. ``python -m tests.system.disaster SEED`` repeats one.
"""

import logging
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

import offbeat as ob
from offbeat.entry import enter
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.world import Process, World
from tests.system.disaster.mutations import PLANTED, planted
from tests.system.disaster.schedule import HOST, TOKEN, Run, Slope, play, read

CHUNK = 100


@pytest.mark.parametrize("first", range(0, 2000, CHUNK))
@pytest.mark.sweep
def test_every_promise_is_kept(first: int) -> None:
    """Waits end, minibatches are used once, weights are conserved over living workers, and errors are explained."""
    broken = {seed: failure for seed in range(first, first + CHUNK) if (failure := play(seed))}
    assert not broken


def test_minibatches_that_are_lost_with_the_last_worker_are_reported() -> None:
    """Its last message is lost, and it learns that only when the others have ended their loops."""
    run = Run(1320)
    run.loses_disk = False  # that would start the workers again
    assert not run.play()
    assert run.host.close() == 8


def test_a_host_that_has_lost_all_gradients_does_not_end_with_the_untrained_model() -> None:
    """It crashes without a snapshot when the workers have ended their loops. They join again only to say so."""
    run = Run(13094)
    run.loses_disk = False  # that would start the workers again
    assert not run.play()
    assert run.hosts[0].snapshot is None
    assert run.host.state.leases.used == run.gradients


def test_a_worker_whose_only_message_is_lost_reports_the_end_of_its_loop() -> None:
    """The host has none of its gradients when it joins again, although the run has not begun anew."""
    assert not play(38542)


def test_a_pass_is_repeated_after_a_crash_although_the_last_worker_had_none_of_it() -> None:
    assert not play(21003)


def test_a_worker_does_not_wait_for_a_host_that_stays_silent() -> None:
    """The host accepts the connection, but does not answer: its process is stopped, for example."""
    world = World(0)
    Process(world, "host", HOST).listen(
        HOST, 1, SimpleNamespace(deadline=math.inf, **dict.fromkeys(("admit", "handle"), lambda *_: None))
    )

    def run(process: Process) -> None:
        rendezvous = Rendezvous((f"{HOST}:1",), TOKEN, 0, patience=10.0, timeout=5.0, system=process)
        enter(rendezvous, Slope().x0(), ob.methods.ASGD(lr=0.1), {}, read, logging.getLogger())

    worker = Process(world, "worker", "10.0.1.0", run)
    assert world.run(lambda: worker.ended, 100.0, 10_000)
    assert "the server at 10.0.0.1:1 was silent for" in str(worker.result)


def test_the_log_says_once_why_a_worker_has_not_joined_yet(caplog: pytest.LogCaptureFixture) -> None:
    world = World(0)

    def run(process: Process) -> None:
        rendezvous = Rendezvous((f"{HOST}:1",), TOKEN, 0, patience=30.0, system=process)
        enter(rendezvous, Slope().x0(), ob.methods.ASGD(lr=0.1), {}, read, logging.getLogger())

    worker = Process(world, "worker", "10.0.1.0", run)
    assert world.run(lambda: worker.ended, 100.0, 10_000)
    assert caplog.messages == [f"cannot connect to {HOST}:1; trying again for up to 30 s"]


@pytest.mark.parametrize("fault", PLANTED, ids=lambda fault: fault.__name__)
def test_a_planted_fault_is_found(fault: Callable[[Any], Any]) -> None:
    """The schedule that found it before finds it, or one of the first thousand if schedules have changed since."""
    with planted(fault):
        assert any(play(seed) for seed in (PLANTED[fault].seed, *range(1000)))
