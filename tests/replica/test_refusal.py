"""A refusal at one worker ends the run at all of them."""

import contextlib

import pytest

import offbeat as ob
from offbeat._base.last_words import LastWords, Status
from offbeat.replica import per_worker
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
                        replica.passes.refuse("its sum is wrong")

    def script(worker):
        with pytest.raises(ob.RunRefused, match=f"^the run is refused: worker {finder}: its sum is wrong$") as caught:
            train(worker)
        return LastWords.of(caught.value).status

    assert clock.map(script, range(2)) == [Status.RUN_REFUSED] * 2
    run.join()
    assert run.machine.leases.used < 1000
    assert "its sum is wrong" in run.trace().verdict


def test_a_script_can_lift_one_kind_of_refusal_and_a_lone_worker_needs_not(clock, monkeypatch):
    monkeypatch.setattr(per_worker, "accepted", set())
    for lone in None, clock.serve(RunConfig(METHODS["automatic"], workers=1), "lone"):
        with join(lone) as replica:
            replica.passes.refuse_partial("sum", "its sum is wrong")
    replica = join(clock.serve(RunConfig(METHODS["automatic"], workers=2)))
    ob.per_worker("gather")
    replica.passes.refuse_partial("gather", "its gather is wrong")
    with pytest.raises(ob.RunRefused, match=r'its sum is wrong.*offbeat.per_worker\("sum"\)'):
        replica.passes.refuse_partial("sum", "its sum is wrong")
    with pytest.raises(ValueError, match="kind = 'sums': must be one of barrier"):
        ob.per_worker("sums")
