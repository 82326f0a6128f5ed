"""A refusal at one worker ends the run at all of them."""

import contextlib

import pytest
import torch

import offbeat as ob
from offbeat._base.last_words import LastWords, Status
from offbeat.replica import per_worker
from offbeat.replica.process import process_of
from offbeat.runtime.protocol.config import RunConfig
from tests.replica.test_counters import METHODS, join, step

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("finder", [0, 1])
def test_no_worker_finishes_a_refused_run_even_if_its_script_catches_the_error(clock, name, finder):
    run, joined = clock.serve(RunConfig(METHODS[name], workers=2, beat=0.05)), clock.barrier(2)

    def train(worker):
        with join(run, worker, METHODS[name]) as replica:
            joined()
            for k, _ in enumerate(replica.shard(range(2000))):
                step(replica)
                if worker == finder and k == 3:
                    with contextlib.suppress(ValueError):
                        replica.passes.host.refuse("its sum is wrong")

    def script(worker):
        with pytest.raises(ob.RunRefused, match=f"^the run is refused: worker {finder}: its sum is wrong$") as caught:
            train(worker)
        return LastWords.of(caught.value).status

    assert clock.map(script, range(2)) == [Status.RUN_REFUSED] * 2
    run.join()
    assert run.state.leases.used < 1000
    assert "its sum is wrong" in run.trace().verdict


def test_a_script_can_lift_one_kind_of_refusal_and_a_lone_worker_needs_not(clock, monkeypatch):
    monkeypatch.setattr(per_worker, "accepted", set())
    for lone in None, clock.serve(RunConfig(METHODS["automatic"], workers=1), "lone"):
        with join(lone) as replica:
            replica.passes.host.refuse_partial("sum", "its sum is wrong")
    replica = join(clock.serve(RunConfig(METHODS["automatic"], workers=2)))
    ob.per_worker("gather")
    replica.passes.host.refuse_partial("gather", "its gather is wrong")
    with pytest.raises(ob.RunRefused, match=r'its sum is wrong.*offbeat.per_worker\("sum"\)'):
        replica.passes.host.refuse_partial("sum", "its sum is wrong")
    with pytest.raises(ValueError, match="kind = 'sums': must be one of barrier"):
        ob.per_worker("sums")


def launched(clock, work, name="automatic"):
    """The run in which two workers have done ``work``, and their results."""
    run, joined = clock.serve(RunConfig(METHODS[name], workers=2, beat=0.05)), clock.barrier(2)

    def script(worker):
        with join(run, worker, METHODS[name]) as replica:
            joined()
            return work(replica, process_of(run.rendezvous(worker), has_barriers=False))

    results = clock.map(script, range(2))
    run.join()
    return run, results


@pytest.mark.parametrize("every", [1, 3])
def test_a_scheduler_that_was_not_passed_follows_the_run_or_is_refused(clock, every):
    def work(replica, _):
        scheduler = torch.optim.lr_scheduler.LinearLR(replica, 1.0, 0.0, 60)
        for k, _ in enumerate(replica.shard(range(60))):
            step(replica)
            if k % every == 0:
                scheduler.step()
        return scheduler.last_epoch

    if every == 1:
        assert max(launched(clock, work)[1]) == 60
    else:
        with pytest.raises(ob.RunRefused, match="does not step its LinearLR once after each step"):
            launched(clock, work)


def test_a_barrier_between_passes_waits_for_the_main_worker(clock):
    files = []

    def work(replica, process):
        process.join(replica.passes)
        seen = []
        for epoch in replica.epochs(3):
            for _ in replica.shard(range(20)):
                step(replica)
            if replica.main:
                clock.sleep(5.0)
                files.append(epoch)
            process.wait("barrier")
            seen.append(epoch in files)
        return seen

    assert launched(clock, work)[1] == [[True] * 3] * 2


def test_a_sum_that_lacks_a_worker_makes_the_run_incomplete(clock):
    def work(replica, _):
        count = len([step(replica) for _ in replica.shard(range(20))])
        return replica.reduce(count) if replica.main else None

    run, (total, _) = launched(clock, work)
    (text,) = run.trace().shortfalls
    assert total == 20
    assert "its sum over pass 0 is an estimate" in text
