"""An undisturbed run misses no checkpoint, since the other workers wait for a main worker that is slow to save."""

import pytest

import offbeat as ob
from offbeat.integrations.trainers import Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan
from offbeat.runtime.protocol.accounts import allocation as lead_limit
from offbeat.runtime.protocol.config import RunConfig
from tests.replica.test_counters import join, step
from tests.support.virtual_runs import compute

STEP = 0.02


def pair(clock, work, method=None):
    """The run, in which two workers have done ``work``."""
    method = method or ob.AddedMoves()
    run, joined = clock.serve(RunConfig(method, workers=2)), clock.barrier(2)

    def script(worker):
        with join(run, worker, method) as replica:
            joined()
            work(replica, run)

    clock.map(script, range(2))
    run.join()
    return run


def saving(saved, seconds, data=range(200)):
    """A script that takes ``seconds`` to save. ``saved`` gets the steps in the model of each file."""

    def work(replica, run):
        for _ in replica.shard(data):
            step(replica)
            for due in replica.every(20):
                replica.model_state()
                saved[due] = run.state.gradients
                compute(replica, seconds)

    return work


@pytest.mark.parametrize("method", [ob.AddedMoves(), ob.GapAware(), ob.GoSGD()], ids=lambda method: method.name)
def test_each_file_is_written_with_about_its_model(clock, method):
    run = pair(clock, saving(saved := {}, 60 * STEP), method)
    assert [*saved][:9] == list(range(20, 200, 20))
    assert all(steps <= due + 20 for due, steps in saved.items()), saved
    assert run.state.leases.used == 200
    assert not [text for text in run.notices() if "missed" in text]


def test_rounds_that_are_longer_than_the_interval_lose_no_file(clock):
    pair(clock, saving(saved := {}, 200 * STEP, range(400)), ob.AddedMoves(seconds=40 * STEP))
    assert [*saved][:19] == list(range(20, 400, 20))


def test_nobody_waits_in_such_rounds_if_saving_is_quick(clock, monkeypatch):
    holds = []
    monkeypatch.setattr(lead_limit.LeadLimit, "_hold", lambda self, worker, is_due: holds.append(is_due))
    pair(
        clock,
        lambda replica, run: [(step(replica), replica.every(5)) for _ in replica.steps(400)],
        ob.AddedMoves(seconds=40 * STEP),
    )
    assert holds
    assert not any(holds)


def test_the_others_wait_in_a_stream_too(clock):
    leads = []

    def work(replica, run):
        for item in replica.shard(iter(range(120))):
            compute(replica, 0.5)
            step(replica)
            if replica.every(20):
                compute(replica, 30.0)
                leads.append(run.state.gradients - item)

    pair(clock, work)
    assert max(leads) <= 30


def test_the_others_name_their_wait_and_go_on_if_the_main_script_hangs(clock, monkeypatch):
    monkeypatch.setattr(lead_limit, "PATIENCE", 15.0)
    run = pair(clock, saving(saved := {}, 20.0, range(100)))
    assert [*saved][:1] == [20]
    assert 40 not in saved
    assert sum("the other workers wait for worker 0" in notice for notice in run.notices()) == 1
    assert sum("it has missed steps 40 to" in each.text for each in run.state.records.checks.shortfalls()) == 1


def test_a_library_skips_no_epoch_after_a_long_evaluation(clock):
    found = []

    def work(replica, run):
        manager = expect_library_loop(replica)
        for epoch in range(5):
            found.extend([manager.passes.host.run_epoch()] if replica.main else [])
            for _ in Steps(manager, range(10), epoch, 1, PassPlan()):
                step(replica)
            compute(replica, 50 * STEP * replica.main)

    pair(clock, work)
    assert found == [0, 1, 2, 3, 4]
