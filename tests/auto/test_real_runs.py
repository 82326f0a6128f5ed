"""The automatic mode and the watchdog with a host and several workers, on a virtual clock."""

import copy
import re

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.auto.divergence import BestModel
from offbeat.core import compression
from offbeat.runtime.protocol.config import RunConfig
from offbeat.storage import snapshot
from tests.support.census import use_small_blocks
from tests.support.optimizers import watch_steps
from tests.support.small import vector
from tests.support.virtual_runs import compute

INPUTS = torch.randn(64, 8, 4, generator=torch.Generator().manual_seed(0))
DATA = [(x, x @ torch.tensor([[1.0], [-2.0], [0.5], [3.0]])) for x in INPUTS]
STEP = 0.001
"""Virtual seconds for a gradient."""


def make(run, worker, lr=0.05, **options):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.5)
    return ob.Replica(model, optimizer=optimizer, rendezvous=run and run.rendezvous(worker), **options)


def train(replica, epochs, before_step=lambda replica: None, passes_loss=True):
    """Returns the minibatches that this worker has begun."""
    begun = 0
    for _ in replica.epochs(epochs):
        for x, y in replica.shard(DATA):
            loss = (replica.model(x) - y).square().mean()
            loss.backward()
            compute(replica, STEP)
            before_step(replica)
            replica.step(loss if passes_loss else None)
            begun += 1
    replica.leave()
    return begun


def together(run, work, workers=2):
    results = run.clock.map(work, range(workers))
    run.join()
    return results


def error(path):
    return float((torch.load(path)["weight"] - torch.tensor([1.0, -2.0, 0.5, 3.0])).abs().max())


def test_alone_it_is_the_optimizer_bit_for_bit():
    replica, plain = make(None, 0), make(None, 0).model
    optimizer = torch.optim.SGD(plain.parameters(), 0.05, momentum=0.5)
    train(replica, 1)
    for x, y in DATA:
        (plain(x) - y).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert torch.equal(replica.model.weight, plain.weight)


def test_a_run_adds_moves_says_what_to_expect_and_uses_each_minibatch_once(clock):
    run, joined = clock.serve(RunConfig(workers=2, beat=0.05)), clock.barrier(2)

    def work(worker):
        replica = make(run, worker)
        joined()
        return train(replica, 8, lambda replica: compute(replica, STEP))

    together(run, work)
    trace = run.trace()
    assert run.state.admission.method == ob.AddedMoves()
    assert re.search("the throughput of the fastest one|no faster than the fastest one", trace.notices[0].text)
    assert trace.notices[0].text in run.log_lines
    assert len(trace) == run.state.leases.used == 8 * len(DATA)
    assert [incident.what for incident in trace.incidents] == ["joined", "joined", "left", "left"]
    assert max(event.extra["gain"] for event in trace if event.extra["gain"] > 0) > 1
    assert error(run.folder / "model.pt") < 1e-2


@pytest.mark.parametrize("named", [None, ob.Automatic()], ids=["by default", "by the launcher"])
def test_a_run_is_resumed(clock, named):
    run = clock.serve(RunConfig(named, beat=0.05))
    replica = make(run, 0)
    for x, y in replica.shard(DATA):
        (replica.model(x) - y).square().mean().backward()
        replica.step()
    replica.leave(done=False)
    run.stop()
    run = clock.serve(RunConfig(named, beat=0.05), resume=True)
    resumed = make(run, 0)
    assert torch.equal(resumed.model.weight, replica.model.weight)
    train(resumed, 3)
    run.join()
    assert error(run.folder / "model.pt") < 1e-2


WIDE = [(x.repeat(1, 8), y) for x, y in DATA]
OPTIMIZERS = {
    "SGD": lambda parameters: torch.optim.SGD(parameters, 0.002, momentum=0.9, nesterov=True),
    "AdamW": lambda parameters: torch.optim.AdamW(parameters, 0.003),
    "Adadelta": torch.optim.Adadelta,
}
CODED = {"bits": 2, "overlap": True}


@pytest.fixture(params=["small", "in blocks"])
def _sizes(request, monkeypatch):
    if request.param == "in blocks":
        use_small_blocks(monkeypatch, 256)
        monkeypatch.setattr(compression, "CHUNK", 512)


def wide(kind="AdamW"):
    """A model that is large enough for codecs, and its optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))
    return model, OPTIMIZERS[kind](model.parameters())


def joined(run, worker, barrier, method=None, kind="AdamW"):
    model, optimizer = wide(kind)
    replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(worker))
    barrier()
    return replica, model, optimizer


def steps(replica, seconds=0.002):
    """One pass. It yields after each step."""
    for x, y in replica.shard(WIDE):
        (replica.model(x) - y).square().mean().backward()
        compute(replica, seconds)
        replica.step()
        yield


@pytest.mark.usefixtures("_sizes")
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_one_launched_worker_is_the_optimizer_bit_for_bit(clock, kind):
    compare_with_the_optimizer(clock.serve(RunConfig(beat=0.05, transport="tcp")), kind)


@pytest.mark.usefixtures("_sizes")
def test_one_worker_with_shared_memory_is_the_optimizer_bit_for_bit(serve):
    compare_with_the_optimizer(serve(RunConfig(beat=0.05, transport="shared")), "AdamW")


def compare_with_the_optimizer(run, kind):
    replica, model, _ = joined(run, 0, lambda: None, kind=kind)
    plain, optimizer = wide(kind)
    for _ in range(3):
        for k, _ in enumerate(steps(replica)):
            if k % 9 == 0:
                torch.testing.assert_close(replica.model_state(), dict(model.state_dict()), rtol=0, atol=0)
        for x, y in WIDE:
            (plain(x) - y).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
    replica.leave()
    run.join()
    torch.testing.assert_close(torch.load(run.folder / "model.pt"), dict(plain.state_dict()), rtol=0, atol=0)


@pytest.mark.usefixtures("_sizes")
def test_after_a_pass_all_workers_have_the_model_of_the_host(clock):
    method = ob.AddedMoves(seconds=1000.0, bits=32, overlap=False)  # so that only the end of the pass ends the round
    run, barrier = clock.serve(RunConfig(method, workers=2, beat=0.05)), clock.barrier(2)

    def work(worker):
        replica, model, _ = joined(run, worker, barrier, method)
        ours = steps(replica)
        next(ours)
        clock.wait_until(lambda: all(run.state.records.steps.get(w) for w in range(2)), "the first messages")
        if (
            len(run.state.mode.model.server.state.timetable.round.turns) < 2
        ):  # the other was late, and waits for this round
            next(ours)
            replica.model_state()
        next(ours)
        barrier()  # both have a step in this round
        list(ours)
        barrier()
        same = torch.equal(vector(model), run.x())
        barrier()
        replica.leave()
        return same

    assert together(run, work) == [True, True]


@pytest.mark.usefixtures("_sizes")
def test_a_worker_goes_on_from_the_model_that_it_has_asked_for_within_a_round(clock):
    method = ob.AddedMoves(seconds=0.05, bits=2, overlap=True)
    run, barrier = clock.serve(RunConfig(method, workers=2, beat=0.05)), clock.barrier(2)

    def work(worker):
        replica, model, _ = joined(run, worker, barrier, method)
        for k, _ in enumerate(steps(replica)):
            if k % 5 == 0 and replica.main:
                torch.testing.assert_close(replica.model_state(), dict(model.state_dict()), rtol=0, atol=0)
        replica.leave()

    together(run, work)
    assert len(run.trace()) == len(WIDE)


def test_a_scheduler_does_not_make_a_worker_wait_for_its_reply(clock):
    """Its first step leaves a note at the host. No reply can come, because the host is paused."""
    run = clock.serve(RunConfig(method := ob.AddedMoves(**CODED), beat=0.05))
    model, optimizer = wide()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
    replica = ob.Replica(model, method, optimizer=optimizer, scheduler=scheduler, rendezvous=run.rendezvous(0))
    loop = steps(replica)
    next(loop)
    run.process.pause(1.0)
    scheduler.step()
    assert run.process.paused
    for _ in loop:
        scheduler.step()
    assert run.state.dispatcher.notes.texts["scheduler 1"] == "1"
    replica.leave()


@pytest.mark.parametrize("launched", [False, True], ids=["alone", "launched"])
def test_an_edit_after_the_last_step_is_in_the_result(clock, launched):
    run = clock.serve(RunConfig(ob.AddedMoves(), beat=0.05)) if launched else None
    model, optimizer = wide()
    replica = ob.Replica(model, ob.AddedMoves(), optimizer=optimizer, rendezvous=run and run.rendezvous(0))
    list(steps(replica))
    model[0].weight.data.clamp_(-0.1, 0.1)
    edited = vector(model)
    replica.finish()
    assert torch.equal(vector(model), edited)


@pytest.mark.usefixtures("_sizes")
@pytest.mark.parametrize("settings", [{}, CODED], ids=["as planned", "coded"])
def test_frozen_weights_stay_and_an_edit_by_all_workers_counts_once(clock, settings):
    method = ob.AddedMoves(**settings)
    run, barrier = clock.serve(RunConfig(method, workers=3, beat=0.05)), clock.barrier(3)

    def work(worker):
        replica, model, _ = joined(run, worker, barrier, method)
        model[0].weight.requires_grad_(False)
        model[2].bias.requires_grad_(False)
        for epoch in range(6):
            list(steps(replica))
            if epoch == 2:
                barrier()
                model[2].bias.data.fill_(50.0)
        replica.leave()

    together(run, work, 3)
    result = torch.load(run.folder / "model.pt")
    assert torch.equal(result["0.weight"], wide()[0][0].weight)
    assert float(result["2.bias"]) == pytest.approx(50.0, rel=0.3)


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.usefixtures("no_warm_up")  # it would last for most of the run
def test_the_optimizer_steps_at_the_tempo_of_the_run_and_keeps_its_own_settings_and_state(clock, kind):
    run, barrier = clock.serve(RunConfig(workers=2, beat=0.05)), clock.barrier(2)

    def work(worker):
        replica, _, optimizer = joined(run, worker, barrier, kind=kind)
        own, used, count = copy.deepcopy(optimizer.state_dict()["param_groups"]), [], 0
        watch_steps(optimizer, lambda: used.append(dict(optimizer.param_groups[0])))
        for _ in range(4):
            for _ in steps(replica):
                assert optimizer.state_dict()["param_groups"] == own
                count += 1
        replica.leave()
        assert {int(state.get("step", count)) for state in optimizer.state.values()} == {count}
        return own[0], used

    for own, used in together(run, work):
        assert max(group["lr"] for group in used) > own["lr"]
        if kind != "Adadelta":
            key = "momentum" if kind == "SGD" else "betas"
            assert min(group[key] for group in used) < own[key]


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_momentum_of_unknown_meaning_limits_the_gain(clock, is_declared):
    run, barrier = clock.serve(RunConfig(workers=3, beat=0.05)), clock.barrier(3)

    def work(worker):
        model = nn.Linear(1000, 1)
        optimizer = torch.optim.SGD([{"params": model.parameters(), "mu": 0.9}], 0.01)
        optimizer.offbeat_momentum = {"mu": "sum"} if is_declared else None
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker))
        barrier()
        for _ in replica.steps(150):
            model(torch.randn(1000)).sum().backward()
            compute(replica, 0.005)
            replica.step()
        replica.leave()

    together(run, work, 3)
    assert (max(event.extra["gain"] for event in run.trace() if event.extra["gain"] > 0) > 2) == is_declared


@pytest.mark.parametrize("launched", [False, True], ids=["alone", "launched"])
def test_a_gradient_that_is_not_finite_does_not_reach_the_optimizer(clock, launched):
    run = clock.serve(RunConfig(beat=0.05)) if launched else None
    replica = make(run, 0)

    def spoil(replica):
        if replica.passes.minibatches == 20:
            replica.model.bias.grad.fill_(torch.nan)

    assert train(replica, 2, spoil) == 2 * len(DATA) + 1  # that minibatch is tried again
    assert float((replica.model.weight.detach() - torch.tensor([1.0, -2.0, 0.5, 3.0])).abs().max()) < 1e-2


def ruin_after_a_good_snapshot(run, is_ruinous=lambda: True):
    """A function for `train` that lets the gradients point uphill, once a snapshot of a good model has been judged."""
    ruined = []

    def before_step(replica):
        if run.state.records.kept.standing > 1e-7:
            compute(replica, 0.003)  # snapshots go by the clock
        elif is_ruinous():
            ruined.append(True)
            for p in replica.model.parameters():
                p.grad = torch.full_like(p, 20.0)

    return before_step, ruined


@pytest.mark.parametrize("method", [ob.GapAware(), ob.LocalSGD(period=2)], ids=lambda method: method.name)
def test_a_run_that_collapses_says_so_and_keeps_its_best_model(clock, method):
    run = clock.serve(RunConfig(method, beat=0.05, every=0.05))
    before_step, _ = ruin_after_a_good_snapshot(run)

    together(run, lambda worker: train(make(run, worker, lr=0.01), 15, before_step), 1)
    trace = run.trace()
    assert [notice.what for notice in trace.notices] == ["alarm", "failed"]
    assert "training has collapsed" in trace.verdict
    assert "best-model.pt has the best snapshot's model" in trace.verdict
    assert error(run.folder / "best-model.pt") < 0.1 < 3 < error(run.folder / "model.pt")
    assert snapshot.path_of(run.folder / "snapshots", run.state.records.kept.best).exists()


def uphill(replica):
    for p in replica.model.parameters() if replica.passes.minibatches > 100 else ():
        p.grad = torch.full_like(p, 20.0)


@pytest.mark.parametrize("method", [ob.GapAware(), ob.LocalSGD(period=2)], ids=lambda method: method.name)
def test_without_the_watchdog_the_same_run_says_nothing(clock, method):
    for watchdog in True, False:
        run = clock.serve(RunConfig(method, beat=0.05), folder=str(watchdog))
        together(run, lambda worker, run=run, on=watchdog: train(make(run, worker, watchdog=on), 4, uphill), 1)
        assert bool(run.trace().verdict) == watchdog


@pytest.mark.parametrize("method", [ob.ASGD(), ob.AllReduce(), ob.LocalSGD()], ids=lambda method: method.name)
def test_a_collapse_is_found_without_a_loss(clock, method):
    run = clock.serve(RunConfig(method, beat=0.05))
    together(run, lambda worker: train(make(run, worker, lr=0.75), 2, passes_loss=False), 1)
    assert "training has collapsed" in run.trace().verdict


@pytest.mark.parametrize("method", [ob.ASGD(), ob.LocalSGD(period=2)], ids=lambda method: method.name)
def test_a_loss_that_rises_on_purpose_fails_no_run(clock, method):
    run = clock.serve(RunConfig(method, beat=0.05))
    replica = make(run, 0, lr=0.01)
    for epoch in replica.epochs(12):
        for x, y in replica.shard(DATA):
            loss = (replica.model(x) - y).square().mean() + 20 * (epoch >= 4)
            loss.backward()
            replica.step(loss)
    replica.leave()
    run.join()
    assert [notice.what for notice in run.trace().notices] == ["rise", "rise"]
    assert not run.server.finalizer.verdict


def test_going_back_is_undone_if_the_script_has_changed_its_loss(clock):
    run = clock.serve(RunConfig(beat=0.05, every=0.05))
    replica, is_switched = make(run, 0, lr=0.02), False
    for _ in replica.epochs(1000):
        for x, y in replica.shard(DATA):
            clock.wait_until(lambda: run.state.run.change is None, "the host to change the model")
            is_switched |= run.state.records.kept.standing < 1e-4
            error = (replica.model(x) - (1 + 2 * is_switched) * y).square().mean()
            error.backward()
            replica.step(error + 100 * is_switched)
            compute(replica, STEP)  # snapshots and rounds go by the clock
        if run.state.records.pilot.was_mistaken:
            break
    replica.stop()
    replica.leave()
    run.join()
    trace = run.trace()
    back, undone = trace.notices
    assert ("goes back" in back.text, "has not helped" in undone.text) == (True, True)
    assert (type(back), type(undone)) == (ob.trace.Rollback, ob.trace.Undo)
    assert all(trace[k].loss < 100.01 for k in range(undone.gradients, len(trace)))
    assert run.state.admission.method.scale == 1
    torch.testing.assert_close(
        torch.load(run.folder / "model.pt")["weight"][0], torch.tensor([3.0, -6.0, 1.5, 9.0]), atol=0.01, rtol=0
    )


def test_an_automatic_run_without_a_saved_model_raises_the_alarm_and_does_not_go_back(clock, monkeypatch):
    monkeypatch.setattr(BestModel, "offer", lambda *_: None)  # else the snapshot of the start is one
    run = clock.serve(RunConfig(beat=0.05, every=1000.0))
    together(run, lambda worker: train(make(run, worker, lr=0.5), 8, before_step=uphill), 1)
    # the first leap may be taken for a fault of the machine, depending on where a round ends
    assert [notice.what for notice in run.trace().notices if notice.what != "warning"] == ["alarm", "failed"]


def test_an_automatic_run_goes_back_to_its_best_model_with_a_smaller_rate(clock):
    run = clock.serve(RunConfig(beat=0.05, every=0.05))
    before_step, ruined = ruin_after_a_good_snapshot(run, lambda: not run.state.records.pilot.rollbacks)
    after, earlier = [], set()

    def observed(replica):
        if not run.state.records.pilot.rollbacks:
            earlier.add(replica.worker.joins)  # a worker that does not wait for replies learns of the change later
        if replica.worker.joins not in earlier and replica.worker.joins == run.state.run.joins[0]:
            after.append(replica.model.weight.detach().clone())
        elif run.state.run.change is not None:
            clock.wait_until(lambda: run.state.run.change is None, "the host to go back")
        before_step(replica)

    together(run, lambda worker: train(make(run, worker, lr=0.01), 30, observed), 1)
    trace = run.trace()
    assert ruined
    assert [notice.what for notice in trace.notices] == ["choice"]
    assert "goes back to its last good model" in trace.notices[0].text
    assert float((after[0] - torch.tensor([1.0, -2.0, 0.5, 3.0])).abs().max()) < 0.1
    assert len(trace) == 30 * len(DATA)
    assert error(run.folder / "model.pt") < 0.1
