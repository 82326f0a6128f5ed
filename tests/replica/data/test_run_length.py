"""The main worker's script decides how long a run is, and the method learns that in steps."""

from contextlib import nullcontext
from functools import partial

import pytest

import offbeat as ob
from offbeat.replica.data import position
from offbeat.runtime.protocol.config import RunConfig
from tests.replica.data.test_attendance import pair
from tests.replica.test_counters import DATA, join, step


def serve(clock, may_differ):
    run = clock.serve(RunConfig(ob.AddedMoves(), workers=2))
    run.rendezvous = partial(run.rendezvous, may_differ=may_differ)
    return run


@pytest.mark.parametrize(
    ("main", "guest"),
    [((9, 40), (9, 42)), ((9, 40), (9, 17)), ((9, 40), (9, None)), ((2, None), (3, None)), ((2, None), (1, None))],
    ids=str,
)
@pytest.mark.parametrize("may_differ", [(), ("length",)], ids=["refused", "allowed"])
def test_a_guest_with_other_epochs_or_max_steps_does_not_change_the_run(clock, main, guest, may_differ):
    run = serve(clock, may_differ)

    def script(worker):
        epochs, max_steps = guest if worker else main
        refusal = pytest.raises(ValueError, match="--may-differ length") if worker and not may_differ else nullcontext()
        with refusal, join(run, worker, max_steps=max_steps) as replica:
            clock.sleep(0.0 if worker else 0.05)
            for _ in replica.epochs(epochs):
                for _ in replica.shard(DATA):
                    step(replica)

    clock.map(script, range(2))
    run.join()
    assert (run.state.gradients, run.trace().shortfalls) == (40, [])
    assert sum("and that of worker 0 is" in text for text in run.notices()) == 1


def test_a_guest_that_waits_for_its_own_last_step_is_told_why_that_does_not_come(clock, monkeypatch):
    monkeypatch.setattr(position, "MAX_EMPTY", 3)
    run = serve(clock, ("length",))

    def script(worker):
        with join(run, worker, max_steps=10 + worker) as replica:
            while replica.global_step < 10 + worker:
                for _ in replica.shard(iter(DATA)):
                    step(replica)

    with pytest.raises(ValueError, match="max_steps = 11: the run has ended at step 10"):
        clock.map(script, range(2))


@pytest.mark.parametrize("per_step", [1, 4])
def test_the_method_plans_in_steps_if_a_script_takes_one_for_several_minibatches(clock, per_step):
    totals = set()

    def work(replica, run):
        for _ in replica.epochs(2):
            for k, _ in enumerate(replica.shard(range(80)), 1):
                replica.model["w"].sum().backward() if k % per_step else step(replica)
                totals.add(run.state.mode.model.server.state.timetable.total)

    run = pair(clock, work)
    assert (min(totals - {0}), max(totals)) == pytest.approx((160 / per_step,) * 2, rel=0.06)
    assert any("replica.shard(loader, accumulate=4)" in text for text in run.notices()) == (per_step == 4)
