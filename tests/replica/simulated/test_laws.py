"""A simulated script ends with the weights of a launched one, for each way in."""

from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import offbeat as ob
from offbeat.core.lr import local_rule
from offbeat.names import method_of
from offbeat.runtime.protocol.config import RunConfig
from tests.replica.simulated import methods_for
from tests.support.cases import matrix_except
from tests.support.simulated import Simulated
from tests.support.small import vector
from tests.system.twins.pcs import own_globals

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")

TABLE = torch.randn(4, 100, 8, 3, generator=torch.Generator().manual_seed(0))
"""The minibatches of each worker."""
ADAMW = partial(torch.optim.AdamW, lr=0.02, weight_decay=0.1)
SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.8, weight_decay=0.01)


class Net(nn.Module):
    """Its k-th minibatch at a worker is the same in a simulated and in a launched run, whatever the loader yields."""

    def __init__(self, dtype=torch.float32, pause=lambda: None):
        super().__init__()
        with torch.random.fork_rng([]):
            torch.manual_seed(0)
            self.layers = nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 1)).to(dtype)
        self.counts, self.points, self.pause, self.replica = Counter(), {}, pause, None

    def forward(self, x=None):
        worker = self.replica().worker.node.id
        inputs = TABLE[worker, self.counts[worker]].to(self.layers[0].weight.dtype)
        self.points[worker, self.counts[worker]] = vector(self)
        self.counts[worker] += 1
        self.pause()
        return {"loss": (self.layers(inputs) - inputs.prod(1, keepdim=True)).float().square().mean()}


def decay(optimizer, steps):
    return LambdaLR(optimizer, lambda step: 1 - step / (steps + 1) if steps else 1.0)


def loop(net, rendezvous, steps, make, decays, folder, clip=None, **options):
    optimizer = make and make(net.parameters())
    if clip:  # as the manual says for all-reduce
        optimizer.register_step_pre_hook(lambda *_: (nn.utils.clip_grad_norm_(net.parameters(), clip), None)[1])
    scheduler = optimizer and decay(optimizer, decays * steps)
    replica = ob.Replica(net, optimizer=optimizer, scheduler=scheduler, rendezvous=rendezvous, **options)
    net.replica = lambda: replica
    for _ in replica.steps(steps):
        (loss := net()["loss"]).backward()
        replica.step(loss)
        if scheduler is not None:
            scheduler.step()
    replica.finish()


def with_accelerate(net, rendezvous, steps, make, decays, folder, clip=None, **options):
    pytest.importorskip("accelerate")
    from offbeat.integrations.accelerate import Accelerator

    accelerator, optimizer = Accelerator(cpu=True, rendezvous=rendezvous, **options), make(net.parameters())
    parts = net, optimizer, DataLoader(range(steps)), decay(optimizer, decays * steps)
    model, optimizer, loader, scheduler = accelerator.prepare(*parts)
    net.replica, accelerator.max_steps = lambda: accelerator.replica, steps
    for _ in accelerator.epochs(1):
        for _ in loader:
            accelerator.backward(model()["loss"])
            if clip:
                accelerator.clip_grad_norm_(model.parameters(), clip)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    accelerator.end_training()


def with_trainer(net, rendezvous, steps, make, decays, folder, clip=None, **options):
    transformers = pytest.importorskip("transformers")
    from offbeat.integrations.huggingface import distribute

    quiet = {"report_to": "none", "disable_tqdm": True, "save_strategy": "no", "use_cpu": True}
    args = transformers.TrainingArguments(
        folder, per_device_train_batch_size=1, max_steps=steps, max_grad_norm=clip or 0, **quiet
    )
    optimizers = (optimizer := make(net.parameters())), decay(optimizer, decays * steps)
    trainer = transformers.Trainer(net, args, train_dataset=[{"x": 0}] * steps, optimizers=optimizers)
    net.replica = lambda: trainer.replica
    distribute(trainer, rendezvous=rendezvous, **options).train()


def with_lightning(net, rendezvous, steps, make, decays, folder, clip=None, **options):
    lightning = pytest.importorskip("lightning")
    from offbeat.integrations.lightning import OffbeatStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net()["loss"]

        def configure_optimizers(self):
            optimizer = make(self.parameters())
            return [optimizer], [{"scheduler": decay(optimizer, decays * steps), "interval": "step"}]

    strategy = OffbeatStrategy(rendezvous=rendezvous, **options)
    net.replica = lambda: strategy.replica
    quiet = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    lightning.Trainer(strategy=strategy, max_epochs=1, accelerator="cpu", gradient_clip_val=clip, **quiet).fit(
        Module(), DataLoader(range(steps))
    )


WAYS = {"loop": loop, "accelerate": with_accelerate, "trainer": with_trainer, "lightning": with_lightning}


@pytest.fixture
def runs(clock, tmp_path, monkeypatch):
    """Returns the final weights of a simulated run and of a launched one, or those of worker 0 ``after`` some steps."""

    def both(way, method, workers, steps, make=ADAMW, decays=True, dtype=torch.float32, after=None, clip=None, **terms):
        def train(rendezvous, pause=lambda: None):
            WAYS[way](net := Net(dtype, pause), rendezvous, steps, make, decays, str(tmp_path), clip)
            return (vector(net) if after is None else net.points.get((0, after), torch.empty(0))).float()

        simulated = train(Simulated(tmp_path, method, workers, **terms).rendezvous)
        run = clock.serve(RunConfig(method, workers=workers, **terms))
        places = [run.rendezvous(worker) for worker in range(workers)]
        launched = clock.map(lambda place: train(place, lambda: clock.sleep(0.05)), places)[0]
        assert (launched - vector(Net(dtype)).float()).norm() > 0.01
        return simulated, launched

    with own_globals(monkeypatch):
        yield both


def optimizer_for(method):
    """AdamW, or what else the method takes."""
    for make in ADAMW, SGD, partial(torch.optim.SGD, lr=0.05):
        try:
            ob.Replica(net := Net(), method, optimizer=make(net.parameters())).leave()
            return make
        except ValueError:
            continue
    return None


STEADY = {"decays": False, "adapts": False}
EVERY = methods_for(1)
PAPERS = "auto", "dana-ga", "gem", "slowmo", "pull-gossip", "easgd", "all-reduce"


@pytest.mark.parametrize(
    "name", matrix_except(EVERY, *(name for name in PAPERS if name in EVERY), "dana-slim", "downpour")
)
def test_one_simulated_worker_is_one_launched_worker(runs, name):
    method = method_of(name)
    make = optimizer_for(method)
    torch.testing.assert_close(*runs("loop", method, 1, 29, make), rtol=0, atol=2e-6)


@pytest.mark.parametrize("way", list(WAYS)[1:])
@pytest.mark.parametrize("name", ["auto", "dana-ga", "slowmo"])
def test_so_it_is_in_each_library(runs, way, name):
    torch.testing.assert_close(*runs(way, method_of(name), 1, 29), rtol=0, atol=2e-6)


@pytest.mark.parametrize("name", ["auto", "dana-ga", "slowmo", "all-reduce"])
def test_so_it_is_in_bfloat16(runs, name):
    torch.testing.assert_close(*runs("loop", method_of(name), 1, 29, dtype=torch.bfloat16), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["dana-ga", "slowmo"])
def test_so_it_is_with_a_large_model(runs, small_blocks, name):
    torch.testing.assert_close(*runs("loop", method_of(name), 1, 29), rtol=0, atol=2e-6)


@pytest.mark.parametrize("name", matrix_except(methods_for(4), "dana-ga", "gem", "easgd", "slowmo", "pull-gossip"))
def test_a_large_model_is_simulated_like_a_small_one(tmp_path, monkeypatch, name):
    def train():
        simulated = Simulated(tmp_path, method := method_of(name), 4)
        loop(net := Net(), simulated.rendezvous, 60, optimizer_for(method), True, None)
        columns = {"gap", "normalised_gap", "consensus"}.intersection((trace := simulated.trace).columns)
        return {"model": vector(net)} | {column: trace.column(column) for column in columns}

    monkeypatch.setattr("offbeat.simulator.population.SAMPLE", 4)  # as for any large model, the gap is sampled
    small = train()
    monkeypatch.setattr("offbeat.kernels.blocks.BLOCK", 8)
    monkeypatch.setattr("offbeat.kernels.blocks.LARGE", 8)
    torch.testing.assert_close(train(), small, rtol=1e-3, atol=1e-5, equal_nan=True)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["all-reduce", "slowmo(period=4)"])
def test_synchronous_workers_are_launched_ones_with_the_same_minibatches(runs, way, name):
    """A library's workers lease their last minibatches ahead, so they need not take equally many of those. Which worker
    gets which step differs too, so the rates follow no schedule."""
    steps, after = (36, None) if way == "loop" else (60, 12)
    torch.testing.assert_close(*runs(way, method_of(name), 3, steps, **STEADY, after=after), rtol=0, atol=2e-6)


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("slowmo(period=4)", SGD),  # which resets the momentum
        ("slowmo(period=4)", None),
        ("local-sgd(period=4, buffering='average')", ADAMW),
        ("slowmo(SGP(), period=4)", ADAMW),
        ("slowmo(AllReduce(), period=4)", ADAMW),
    ],
)
def test_each_has_its_own_optimizer_state(runs, name, make):
    torch.testing.assert_close(*runs("loop", method_of(name), 3, 36, make, **STEADY), rtol=0, atol=2e-6)


def test_all_reduce_steps_with_the_mean_of_its_workers_rates(tmp_path):
    loop(net := Net(), Simulated(tmp_path, "all-reduce", 3).rendezvous, 36, ADAMW, True, None, adapt=False)
    optimizer = ADAMW((plain := Net()).parameters())
    for step in range(12):
        optimizer.param_groups[0]["lr"], inputs = 0.02 * (1 - (3 * step + 1) / 37), TABLE[:3, step].flatten(0, 1)
        (plain.layers(inputs) - inputs.prod(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(vector(net), vector(plain), rtol=0, atol=2e-6)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", ["auto", "dana-ga", "pull-gossip"])
def test_a_second_run_repeats_the_first_bit_for_bit(tmp_path, monkeypatch, way, name):
    def train(seed):
        simulated = Simulated(tmp_path, name, ob.Cluster(4, network=ob.Network(0.2)), seed=seed)
        with own_globals(monkeypatch):
            WAYS[way](net := Net(), simulated.rendezvous, 60, ADAMW, True, str(tmp_path))
        return vector(net).tolist(), (simulated.folder / "trace.jsonl").read_text("utf-8")

    assert train(0) == train(0) != train(1)


@pytest.mark.parametrize("make", [ADAMW, None], ids=["adamw", "own rule"])
@pytest.mark.parametrize("name", ["auto", "dana-ga", "gem", "slowmo", "all-reduce"])
def test_a_gain_is_a_factor_of_the_learning_rate(runs, tmp_path, name, make):
    method = method_of(name)
    if make is None:
        lr = (local_rule(method) or method).lr
        same = Simulated(tmp_path, method_of(f"{name}(lr={0.5 * lr})"))
    else:
        same = Simulated(tmp_path, method)
    loop(net := Net(), same.rendezvous, 29, make and partial(make, lr=0.01), True, None)
    for weights in runs("loop", method, 1, 29, make, gain=0.5):
        torch.testing.assert_close(weights, vector(net), rtol=0, atol=2e-6)


@pytest.mark.parametrize("way", WAYS)
def test_all_reduce_clips_the_mean_as_one_machine_with_the_larger_batch_does(runs, way):
    optimizer = SGD((plain := Net()).parameters())
    for step in range(12):
        inputs = TABLE[:3, step].flatten(0, 1)
        (plain.layers(inputs) - inputs.prod(1, keepdim=True)).square().mean().backward()
        assert nn.utils.clip_grad_norm_(plain.parameters(), 0.1) > 0.1
        optimizer.step()
        optimizer.zero_grad()
    for weights in runs(way, ob.AllReduce(), 3, 60, SGD, **STEADY, after=12, clip=0.1):
        torch.testing.assert_close(weights, vector(plain), rtol=0, atol=2e-6)


SHORTENED = partial(ADAMW, betas=(0.9**4, 0.999))


def ramp_by_hand(monkeypatch, gain):
    """Let the scripts' schedule have the ramp of four adapted workers, which is shortened to 20 steps."""

    def ramped(optimizer, steps):
        return LambdaLR(optimizer, lambda k: (1 + (gain - 1) * min(1, k / 20)) * (1 - k / (steps + 1) if steps else 1))

    monkeypatch.setattr(f"{__name__}.decay", ramped)


@pytest.mark.parametrize(
    ("way", "name", "gain"),
    [
        *[(way, "dana-ga", 3) for way in WAYS],
        *[("loop", name, 3) for name in ("gem", "slowmo", "all-reduce", "easgd", "pull-gossip")],
        ("loop", "dana-zero", 1),
    ],
)
def test_adapting_is_a_change_of_the_optimizers_settings(tmp_path, monkeypatch, way, name, gain):
    def train(make, order, **options):
        with own_globals(monkeypatch):
            rendezvous = Simulated(tmp_path, name, 4, **order).rendezvous
            decays = name != "all-reduce"  # it averages the workers' rates and their gains separately
            WAYS[way](net := Net(), rendezvous, 48, make, decays, str(tmp_path), **options)
        return vector(net)

    monkeypatch.setattr("offbeat.core.adaptation.RAMP", 5)
    results = train(ADAMW, {"adapts": True}), train(ADAMW, {}, adapt=True)
    ramp_by_hand(monkeypatch, gain)
    torch.testing.assert_close(results, (train(SHORTENED, {}, adapt=False),) * 2, rtol=0, atol=2e-5)


@pytest.mark.parametrize("adapts", [True, None])
def test_so_it_is_in_a_launched_run(runs, tmp_path, monkeypatch, adapts):
    monkeypatch.setattr("offbeat.core.adaptation.RAMP", 5)
    results = runs("loop", ob.AllReduce(), 4, 48, decays=False, adapts=adapts)
    ramp_by_hand(monkeypatch, 3)
    loop(net := Net(), Simulated(tmp_path, "all-reduce", 4).rendezvous, 48, SHORTENED, False, None, adapt=False)
    torch.testing.assert_close(results, (vector(net),) * 2, rtol=0, atol=2e-5)
