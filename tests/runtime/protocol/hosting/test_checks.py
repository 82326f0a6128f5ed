"""The checks that a run makes of itself, and the merging of the reports that they read."""

import msgspec
import pytest
import torch

import offbeat as ob
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.lifecycle import RunLifecycle
from offbeat.runtime.protocol.accounts.minibatches import Lease, Opening
from offbeat.runtime.protocol.accounts.requests import LeaseRequest, SharedLRs
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.records import Checks
from offbeat.runtime.protocol.wire.frames import Progress
from offbeat.trace import Load
from tests.auto.test_real_runs import DATA, make, together

pytestmark = [pytest.mark.quick, pytest.mark.sweep]

FULL = Progress(
    losses=[1.0],
    compute=[0.1],
    waited=[0.2],
    lrs=[0.3],
    scheduled=True,
    settings=[[0.3]],
    absent=[(0, 2)],
    vitals={0: (1.0, 2.0)},
    objective="moving",
    work=[(64.0, 1e6)],
    used=[Lease(0, 0, 1)],
    failed=[Lease(0, 0, 2)],
    skipped=[Lease(0, 0, 3)],
    trained=[Opening(0, 0, 4, "")],
    warnings=["a scheduler is past its end"],
    may_return=True,
    is_stopped=True,
    sent=[5],
    wire=0.4,
    coding=0.5,
    overdue=[0],
    load=Load(0.0, 0, 0, 0.0, 0.0, 0.0, 0.0, 0.0, 1, ""),
    operations=[["step", 0]],
    handed_in=True,
    is_back=True,
    since_reply=0.1,
    shared_lrs=SharedLRs(0, 0, 1, 0, (0.1,), (1.0,)),
    marks=[(0, [1.0])],
    shared={0: {"spared": 0.5}},
)


def test_a_merged_report_has_every_field():
    total = Progress()
    assert all(a != b for a, b in zip(msgspec.structs.astuple(total), msgspec.structs.astuple(FULL), strict=True))
    total.extend(FULL)
    total.extend(Progress())
    assert total == FULL
    total.extend(FULL)
    assert (total.losses, total.overdue, list(total.vitals), total.settings) == ([1.0, 1.0], [0, 1], [0, 1], [[0.3]])
    total.extend(Progress(losses=[2.0]))
    assert (total.objective, total.load) == ("fixed", FULL.load)


def checks_of(leases):
    return Checks(RunLifecycle(RunConfig(), leases, (), 0.0, False), Dispatcher(leases).notes)


@pytest.mark.parametrize(("other", "differ"), [([1.0, 2.0001], False), ([1.0, 2.2], True), ([1.0], True)])
def test_models_differ_by_the_way_that_they_have_come(other, differ):
    checks = checks_of(Leases())
    assert not checks.observe(0, Progress(marks=[(0, [1.0, 1.0]), (16, [1.0, 2.0])]))
    assert bool(checks.observe(1, Progress(marks=[(16, other)]))) == differ
    assert [shortfall.is_failure for shortfall in checks.shortfalls()] == [True] * differ


@pytest.mark.parametrize(("lost", "is_failure"), [(2, False), (20, True)])
def test_minibatches_that_were_never_used_fail_a_run_if_they_are_many(lost, is_failure):
    leases, opening = Leases(workers=2), Opening(0, 0, 1000, "")
    for worker, count in (0, lost), (1, 1000):
        leases.join(worker)
        grant = Dispatcher(leases).answer(worker, LeaseRequest(opening, minibatches=count))
    leases.use(1, grant.leases)
    Dispatcher(leases).answer(1, LeaseRequest(minibatches=1))
    leases.leave(0)
    (shortfall,) = checks_of(leases).shortfalls()
    assert (f"never used: {lost}." in shortfall.text, shortfall.is_failure) == (True, is_failure)


METHODS = pytest.mark.parametrize("method", [None, ob.LocalSGD(period=2)], ids=["server", "peers"])


def run_with(clock, method, prepare, epochs=2):
    """The trace of two workers. ``prepare`` gets a replica, and returns what it does in place of ``step``."""
    run, barrier = clock.serve(RunConfig(method, workers=2, beat=0.05)), clock.barrier(2)

    def work(worker):
        replica = make(run, worker)
        step = prepare(replica)
        barrier()
        for _ in replica.epochs(epochs):
            for k in replica.shard(range(len(DATA))):
                (replica.model(DATA[k][0]) - DATA[k][1]).square().mean().backward()
                clock.sleep(0.005)
                step(k)
        replica.leave()

    together(run, work)
    return run.trace()


@pytest.mark.parametrize("differs", [False, True])
def test_all_reduce_fails_if_the_optimizers_of_its_peers_take_different_steps(clock, differs):
    def prepare(replica):
        def step(_):
            replica.step()
            replica.param_groups[0]["maximize"] = differs and replica.id == 1  # rates and decays would be averaged

        return step

    trace = run_with(clock, ob.AllReduce(), prepare)
    assert [notice.what for notice in trace.notices] == ["alarm", "failed"] * differs
    assert ("workers 0 and 1 have different models in round 16" in trace.verdict) == differs


@METHODS
def test_a_run_says_how_many_minibatches_have_led_to_no_step(clock, method):
    trace = run_with(clock, method, lambda replica: lambda k: replica.step() if k % 16 else replica.zero_grad())
    text = "8 of 128 minibatches have led to no step, because the script has skipped them"
    assert [notice.text for notice in trace.notices].count(text) == 1
    assert not trace.verdict
    assert not trace.shortfalls


@METHODS
@pytest.mark.parametrize("is_given", [False, True])
def test_a_schedule_comes_to_its_end_also_if_it_is_not_passed(clock, method, is_given):
    schedulers = []

    def prepare(replica):
        scheduler = torch.optim.lr_scheduler.LinearLR(replica, 1.0, 0.0, 4 * len(DATA))
        schedulers.append(scheduler)
        if is_given:
            replica.schedule(scheduler)
        return lambda _: (replica.step(), scheduler.step())

    trace = run_with(clock, method, prepare, 4)
    assert max(scheduler.last_epoch for scheduler in schedulers) == 4 * len(DATA)
    assert not trace.shortfalls
