"""What a script sees, and what it is told, when simulated workers take its steps."""

import copy
import gc
import logging
import math
from functools import partial

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.names import method_of
from offbeat.replica.simulated.driver import WHOLE_STEPS
from tests.replica.simulated import methods_for
from tests.support import fake_device
from tests.support.cases import matrix_except
from tests.support.optimizers import MastersInState, watch_steps
from tests.support.simulated import Simulated
from tests.support.small import net, random_inputs, vector

ADAMW = partial(torch.optim.AdamW, lr=0.02)
SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.5)
DEVICE = fake_device.install()
KINDS = "auto", "dana-ga", "slowmo", "pull-gossip", "all-reduce"


class Script:
    """A regression. ``each`` is called with the script after each step."""

    def __init__(self, simulated, make=ADAMW, model=None, **options):
        torch.manual_seed(0)
        self.model = model or nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
        self.optimizer = make and make(self.model.parameters())
        self.replica = ob.Replica(self.model, optimizer=self.optimizer, rendezvous=simulated.rendezvous, **options)

    def loss(self, step, size=8):
        inputs = random_inputs(step, size).to(next(self.model.parameters()))
        return (self.model(inputs) - inputs.sum(1, keepdim=True)).square().mean()

    def train(self, steps, each=lambda script: None):
        for step in self.replica.steps(steps):
            (loss := self.loss(step)).backward()
            self.replica.step(loss)
            each(self)
        return self

    def finished(self):
        self.replica.finish()
        return vector(self.model)

    @property
    def workers(self):
        return self.replica.worker._simulation.workers.values()

    @property
    def points(self):
        return torch.stack([worker.node.method.params(worker.node.state) for worker in self.workers])


NAMES = methods_for(4)
ROUGH = ob.Cluster(
    4, ob.Gamma(machine_cv=0.3), network=ob.Network(0.2, 1e4), faults=(ob.Crashes(1 / 60, 3.0), ob.Straggler(1, 2.0))
)


@pytest.mark.parametrize("name", matrix_except(NAMES, "dana-ga", "slowmo", "pull-gossip", "easgd", "added-moves"))
def test_each_method_learns_on_a_slow_network_with_crashes(tmp_path, name):
    for make in SGD, partial(SGD, nesterov=True), partial(torch.optim.SGD, lr=0.02), None:
        try:
            script = Script(simulated := Simulated(tmp_path, name, ROUGH), make)
            break
        except ValueError:
            continue
    before = script.loss(-1, 100).item()
    script.train(301).finished()
    assert script.loss(-1, 100) < before / 2
    assert "crashed" in {incident.what for incident in simulated.trace.incidents}
    assert {event.worker for event in simulated.trace} == {0, 1, 2, 3}
    assert 285 < len(simulated.trace) <= 301 == simulated.status.steps


def test_speeds_decide_who_takes_the_steps_and_how_long_the_run_takes(tmp_path):
    Script(simulated := Simulated(tmp_path, "dana-zero", ob.Cluster(2, ob.Fixed((1.0, 3.0))))).train(20).finished()
    assert simulated.trace.column("worker").long().bincount().tolist() == [15, 5]
    assert simulated.status.figures["seconds"] == 15


@pytest.mark.parametrize("name", KINDS)
def test_the_schedule_and_the_counters_run_as_they_do_alone(tmp_path, name):
    script = Script(Simulated(tmp_path, name, 4))
    replica, seen = script.replica, []
    scheduler = replica.schedule(torch.optim.lr_scheduler.LambdaLR(script.optimizer, lambda step: 1 / (1 + step)))
    for _ in replica.epochs(2):
        for step in replica.shard(range(10)):
            script.loss(step).backward()
            replica.step()
            scheduler.step()
            seen.append(
                (step, replica.global_step, replica.main, replica.workers, script.optimizer.param_groups[0]["lr"])
            )
    assert seen == [(k % 10, k + 1, True, 1, pytest.approx(0.02 / (k + 2))) for k in range(20)]


def test_a_script_without_passes_counts_all_steps(tmp_path):
    script = Script(Simulated(tmp_path, "slowmo", 4))
    for step in range(9):
        script.loss(step).backward()
        script.replica.step()
    assert script.replica.global_step == 9


def test_evaluations_and_files_have_the_mean_of_the_peers(tmp_path):
    script = Script(simulated := Simulated(tmp_path, "slowmo(period=100)", 4))

    def evaluate(script):
        own = vector(script.model)
        with script.replica.shipped():
            torch.testing.assert_close(vector(script.model), script.points.mean(0))
        assert torch.equal(vector(script.model), own)

    script.train(30, evaluate)
    mean = script.points.mean(0)
    assert script.points.std(0).min() > 0
    torch.testing.assert_close(vector(script.model), mean)
    torch.testing.assert_close(script.finished(), mean)
    torch.testing.assert_close(torch.load(simulated.folder / "model.pt"), script.model.state_dict())


def test_they_have_the_servers_model_and_no_look_ahead(tmp_path):
    script = Script(Simulated(tmp_path, "dana-zero", 4)).train(30)
    server = script.replica.worker._simulation.population.server
    assert torch.equal(vector(script.model), server.x())
    assert not any(torch.equal(point, server.x()) for point in script.points)


@pytest.mark.parametrize("name", ["dana-ga", "slowmo", "pull-gossip"])
def test_an_evaluation_does_not_change_the_run(tmp_path, name):
    def evaluate(script):
        with script.replica.shipped():
            script.loss(0)

    plain = Script(Simulated(tmp_path, name, 4)).train(50).finished()
    assert torch.equal(Script(Simulated(tmp_path, name, 4)).train(50, evaluate).finished(), plain)


def test_after_a_pass_the_model_has_all_whole_steps(tmp_path):
    cluster = ob.Cluster(3, network=ob.Network(2.0))
    script = Script(Simulated(tmp_path, "added-moves(seconds=40, bits=32, use_all=True)", cluster)).train(200)
    shown = vector(script.model)
    torch.testing.assert_close(script.finished(), shown)


@pytest.mark.parametrize("name", ["dana-zero", "slowmo"])
def test_batch_norm_is_recomputed_for_the_runs_model(tmp_path, name):
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    Script(Simulated(tmp_path, name, 4), model=model).train(30).finished()
    expected = model[0](torch.cat([random_inputs(step) for step in range(10, 30)]).float()).mean(0)
    torch.testing.assert_close(model[1].running_mean, expected.detach())


def test_all_workers_begin_with_what_the_script_has_loaded(tmp_path):
    trained = Script(Simulated(tmp_path)).train(7)
    weights, state = copy.deepcopy((trained.model.state_dict(), trained.optimizer.state_dict()))
    script = Script(Simulated(tmp_path, "local-sgd(period=50)", ob.Cluster(3, ob.Fixed())))
    script.model.load_state_dict(weights)
    script.optimizer.load_state_dict(state)
    seen = []

    def look(script):
        seen.append((int(next(iter(script.optimizer.state.values()))["step"]), vector(script.model)))

    script.train(6, look)
    assert [age for age, _ in seen] == [7, 7, 8, 8, 8, 9]
    assert torch.equal(seen[1][1], vector(trained.model))


def test_an_edit_after_a_pass_reaches_all_workers(tmp_path):
    script = Script(Simulated(tmp_path, "local-sgd(period=50)", 4)).train(20)
    nn.init.constant_(script.model[2].bias, 5.0)
    script.train(4)
    assert (script.points[:, -1] - 5).abs().max() < 0.1


@pytest.mark.parametrize("name", ["auto", "slowmo", "pull-gossip"])
def test_a_constraint_after_each_step_holds_all_workers(tmp_path, name):
    def largest(limit):
        script = Script(Simulated(tmp_path, name, 4))
        script.train(80, lambda script: script.model[2].weight.data.clamp_(-limit, limit))
        return max(script.points[:, -9:-1].abs().max(), script.finished()[-9:-1].abs().max())

    assert largest(0.1) < 0.25 < largest(9.0)  # they are a few steps beyond it


class Counting(torch.optim.SGD):
    """It counts its steps in its group, as schedule-free optimizers do, and wraps another one, as SAM does."""

    def __init__(self, parameters):
        super().__init__(parameters := list(parameters), lr=0.01)
        self.inner, self.seen = torch.optim.Adam(parameters), []

    def step(self):
        self.inner.step()
        group = self.param_groups[0]
        group["k"] = group.get("k", 0) + 1
        self.seen.append((group["k"], int(next(iter(self.inner.state.values()))["step"])))


def test_counters_in_groups_and_inner_optimizers_are_each_workers_own(tmp_path):
    script = Script(Simulated(tmp_path, "local-sgd", ob.Cluster(3, ob.Fixed())), Counting).train(9)
    assert script.optimizer.seen == [(1 + step // 3,) * 2 for step in range(9)]


def test_a_state_that_refers_to_the_rate_does_not_overwrite_it(tmp_path):
    model = net()
    optimizer = torch.optim.LBFGS(model.parameters(), torch.tensor(0.1), max_iter=3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
    run = Simulated(tmp_path, "local-sgd(period=4)", 4)

    def closure():
        optimizer.zero_grad()
        (loss := (model(inputs) - inputs[:, :1]).square().mean()).backward()
        return loss

    with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous) as replica:
        for _ in replica.steps(32):
            inputs = torch.randn(16, model[0].in_features, dtype=torch.float64)
            replica.step(closure)
            scheduler.step()
    assert float(optimizer.param_groups[0]["lr"]) == pytest.approx(0.1 * 0.97**32, rel=1e-4)


def test_master_weights_follow_their_workers(tmp_path):
    def final(dtype):
        make = partial(MastersInState, lr=0.02)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).to(dtype)
        return Script(Simulated(tmp_path, "local-sgd(period=4)", 3), make, model).train(60).finished().float()

    torch.testing.assert_close(final(torch.bfloat16), final(torch.float32), rtol=0, atol=0.02)


def test_a_worker_that_returns_begins_without_a_state_and_warms_up(tmp_path):
    events = ob.Crash(1, at=20.5), ob.Join(1, at=22.0)
    script, rates = Script(Simulated(tmp_path, "pull-gossip", ob.Cluster(2, ob.Fixed(), events), adapts=False)), []
    group = script.optimizer.param_groups[0]

    def look():
        if script.replica.worker.node.id == 1:
            rates.append((int(script.optimizer.state[group["params"][0]]["step"]), group["lr"] / 0.02))

    watch_steps(script.optimizer, look)
    script.train(60)
    assert rates[19:22] == [(20, 1.0), (1, pytest.approx(1 / 21)), (2, pytest.approx(2 / 21))]


@pytest.mark.parametrize("name", KINDS)
def test_a_gradient_that_is_not_finite_is_skipped(tmp_path, name):
    script, failed = Script(Simulated(tmp_path, name, 3)), []
    for step in script.replica.steps(40):
        is_bad = step == 17 and not failed
        failed += [step] * is_bad
        (script.loss(step) * (math.nan if is_bad else 1)).backward()
        script.replica.step()
    assert script.finished().isfinite().all()


@pytest.mark.parametrize("name", KINDS)
def test_many_of_them_end_the_run_with_its_trace(tmp_path, name):
    script = Script(simulated := Simulated(tmp_path, name, 3))

    def train():
        with script.replica:
            for step in script.replica.steps(400):
                (script.loss(step) * (math.nan if step > 20 else 1)).backward()
                script.replica.step()

    with pytest.raises(ob.Diverged, match="not finite"):
        train()
    assert simulated.status.failure == "Diverged"
    assert len(simulated.trace) >= 20


def test_a_run_without_workers_says_so(tmp_path):
    script = Script(Simulated(tmp_path, "gem", ob.Cluster(1, events=(ob.Leave(0, at=3.0),))))
    with pytest.raises(ob.WorkerLost, match=r"no worker is left at .* after \d gradients"):
        script.train(10)
    script.replica.leave(done=False)


@pytest.mark.parametrize(
    ("name", "make"),
    [("dana-zero", torch.optim.RMSprop), ("dana-zero", torch.optim.SGD), ("dana-zero(momentum=0.3)", SGD)],
)
def test_an_optimizer_is_refused_as_in_a_real_run(tmp_path, name, make):
    with pytest.raises(ValueError, match=r"DanaZero|RMSprop") as real:
        ob.Replica(model := net(), method_of(name), optimizer=make(model.parameters()))
    with pytest.raises(ValueError, match=r"DanaZero|RMSprop") as simulated:
        Script(Simulated(tmp_path, name, 4), make)
    assert str(simulated.value) == str(real.value)


def test_a_second_training_is_refused(tmp_path):
    Script(simulated := Simulated(tmp_path, "gem", 2)).train(4).finished()
    with pytest.raises(RuntimeError, match="has trained a model in this simulation already"):
        Script(simulated)
    assert len(simulated.trace) == 4


@pytest.mark.parametrize(("name", "accumulate", "is_told"), [(None, 4, True), (None, 1, True), ("slowmo", 4, False)])
def test_a_script_that_could_share_its_steps_is_told_once(tmp_path, caplog, name, accumulate, is_told):
    script = Script(Simulated(tmp_path, name, 4))
    script.replica.share_steps()
    with caplog.at_level(logging.WARNING, "offbeat"):
        for _ in script.replica.epochs(2):
            for micro_batches in script.replica.shard(range(16), accumulate=accumulate):
                for step in micro_batches:
                    script.loss(step).backward()
                script.replica.step()
    assert caplog.messages.count(WHOLE_STEPS) == is_told


def test_the_memory_is_announced_and_what_cannot_fit_is_refused(tmp_path, capsys):
    wide = partial(nn.Linear, 3, 250_000)  # 4 MB
    Script(Simulated(tmp_path, "local-sgd", 10), model=wide()).replica.leave()
    assert "10 workers need about 224 MB of main memory (16 MB for each)" in capsys.readouterr().err
    with pytest.raises(
        ValueError, match=r"10,000 workers need about 160.1 GB.* of 100.0 GB are left. Simulate at most"
    ):
        Script(Simulated(tmp_path, "local-sgd", 10_000, memory=100.0), model=wide())


def live_bytes(is_counted):
    gc.collect()
    tensors = [t for t in gc.get_objects() if isinstance(t, torch.Tensor) and is_counted(t)]
    return sum({t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors}.values())


@pytest.mark.parametrize(
    ("name", "vectors"), [("dana-ga", 3), ("gem", 3), ("slowmo", 5), ("pull-gossip", 4), ("all-reduce", 1), ("auto", 6)]
)
def test_memory_grows_only_by_each_workers_state(tmp_path, name, vectors):
    def peak(workers):
        script, sizes = Script(Simulated(tmp_path, name, workers), model=nn.Linear(3, 2500)), []
        steps = iter(range(1, 1000))
        script.train(
            14 * workers,
            lambda _: (
                next(steps) == 14 * workers - 1 and sizes.append(live_bytes(lambda t: t.is_cpu and t.numel() > 2000))
            ),
        ).finished()
        return sizes[0]

    assert 0 < round((peak(9) - peak(3)) / 6 / 40_000) <= vectors


@pytest.mark.skipif(not fake_device.AVAILABLE, reason=fake_device.WHY_NOT)
@pytest.mark.parametrize("name", KINDS)
def test_a_device_needs_room_for_one_worker_and_gives_the_result_of_the_cpu(tmp_path, name):
    def train(device, workers):
        torch.manual_seed(0)
        model, most = nn.Sequential(nn.Linear(3, 200), nn.Tanh(), nn.Linear(200, 1)).to(device), [0]

        def look(script):
            starts = set(fake_device._allocations) - set(fake_device._freed)
            most[0] = max(most[0], sum(fake_device._allocations[start].stop - start for start in starts))

        script = Script(Simulated(tmp_path, name, workers), partial(ADAMW, lr=0.002, foreach=False), model)
        return script.train(40, look).finished().cpu(), most[0]

    gc.collect()
    _, for_one = train(DEVICE, 1)
    gc.collect()
    weights, for_eight = train(DEVICE, 8)
    assert 0 < for_eight <= for_one
    assert torch.equal(weights, train("cpu", 8)[0])
