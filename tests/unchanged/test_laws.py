"""A script without a port has its lone weights with one worker of all-reduce, and those of its port with several."""

import contextlib
import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import LBFGS, SGD, Adam, AdamW, SparseAdam
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat.unchanged.interception import Interception
from tests.support.simulated import Simulated

pytestmark = pytest.mark.quick

X = torch.randn(128, 4, generator=torch.Generator().manual_seed(0))
Y = X.prod(1, keepdim=True).tanh()


@contextlib.contextmanager
def intercepted(run: Simulated):
    with contextlib.closing(Interception(lambda: False, run.rendezvous)):
        yield


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(0.1), nn.Linear(8, 1))


def loss_of(model, rows=slice(None)):
    return (model(X[rows]) - Y[rows]).square().mean()


def drawn():
    return torch.randint(len(X), (16,))


def kept(model):
    return torch.cat([t.flatten().float() for t in model.state_dict().values()])


class Unported:
    """Takes the place of a replica in the scripts below, which are so their own ports."""

    def __init__(self, model, optimizer):
        self.optimizer = optimizer

    def shard(self, loader):
        return loader

    def exchange(self):
        pass

    def step(self, closure=None):
        for optimizer in self.optimizer if isinstance(self.optimizer, list) else [self.optimizer]:
            optimizer.step(closure)
            optimizer.zero_grad()


def with_loader(port):
    model = net()
    optimizer = SGD(model.parameters(), 0.05, momentum=0.8)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    run = port(model, optimizer)
    for _ in range(3):
        for x, y in run.shard(DataLoader(TensorDataset(X, Y), 8)):
            (model(x) - y).square().mean().backward()
            run.step()
        scheduler.step()
    return kept(model)


def with_accumulation_clipping_and_rates_by_hand(port):
    model = net()
    optimizer = AdamW(model.parameters(), 0.01)
    run = port(model, optimizer)
    for step in range(32):
        optimizer.param_groups[0]["lr"] = 0.02 / (1 + step)
        for _ in range(3):
            (loss_of(model, drawn()) / 3).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        run.step()
    return kept(model)


def with_scaler(port, fused=False):
    model, scaler = net(), torch.GradScaler("cpu", init_scale=2.0**20)
    optimizer = AdamW(model.parameters(), 0.01, fused=fused)
    run = port(model, optimizer)
    for _ in range(32):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = loss_of(model, drawn())
        scaler.scale(loss).backward()
        scaler.step(optimizer if isinstance(run, Unported) else run)
        scaler.update()
    assert scaler.get_scale() < 2.0**20
    return kept(model)


def with_two_optimizers(port):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(len(X), 4, sparse=True), nn.Linear(4, 1))
    run = port(model, [SparseAdam(model[0].parameters(), 0.05), Adam(model[1].parameters(), 0.01)])
    for _ in range(32):
        rows = drawn()
        (model(rows) - Y[rows]).square().mean().backward()
        run.step()
    return kept(model)


def with_closure(port, kind=Adam):
    model = net().eval()
    optimizer = kind(model.parameters(), 0.02)
    run = port(model, optimizer)
    for _ in range(16):

        def closure(rows=drawn()):  # noqa: B008
            optimizer.zero_grad()
            (loss := loss_of(model, rows)).backward()
            return loss

        run.step(closure)
    return kept(model)


def with_rivals(port):
    critic, maker = net(), nn.Linear(4, 4)
    optimizers = [Adam(critic.parameters(), 0.01), Adam(maker.parameters(), 0.01)]
    run = port([critic, maker], optimizers)
    for _ in range(32):
        fake = maker(torch.randn(16, 4))
        optimizers[0].zero_grad()
        (critic(fake.detach()).mean() - critic(X[drawn()]).mean()).backward()
        optimizers[0].step()
        optimizers[1].zero_grad()
        (-critic(fake).mean()).backward()
        optimizers[1].step()
        run.exchange()
    return torch.cat([kept(critic), kept(maker)])


def with_new_optimizers(port):
    model = net()
    for epoch in range(4):
        optimizer = SGD(model.parameters(), 0.1 / (1 + epoch), momentum=0.9)
        for _ in range(8):
            optimizer.zero_grad()
            loss_of(model, drawn()).backward()
            optimizer.step()
    return kept(model)


def with_part_of_a_copy(port):
    """The first layer gets gradients that nothing uses, and a factor belongs to no module."""
    model, factor = copy.deepcopy(net()), torch.ones((), requires_grad=True)
    optimizer = Adam([*model[3].parameters(), factor], 0.01)
    for _ in range(16):
        optimizer.zero_grad()
        (model(X) * factor - Y).square().mean().backward()
        optimizer.step()
    return torch.cat([kept(model), factor.detach()[None]])


def with_compiler(port):
    model = net()
    compiled = torch.compile(model, backend="aot_eager", fullgraph=True)
    run = port(model, AdamW(compiled.parameters(), 0.01))
    for _ in range(16):
        loss_of(compiled, drawn()).backward()
        run.step()
    with torch.no_grad():
        return compiled(X)


with_fused_scaler = partial(with_scaler, fused=True)
ANY = [with_loader, with_accumulation_clipping_and_rates_by_hand, with_scaler, with_fused_scaler, with_closure]
ANY += [pytest.param(with_compiler, marks=pytest.mark.further)]


def name(value):
    return getattr(value, "__name__", None)


@pytest.mark.parametrize("method", ["all-reduce", None])
@pytest.mark.parametrize("script", [*ANY, with_two_optimizers, with_new_optimizers, with_part_of_a_copy], ids=name)
def test_one_worker_has_the_weights_of_the_script_alone(script, method, tmp_path):
    alone = script(Unported)
    with intercepted(run := Simulated(tmp_path, method)):
        assert torch.equal(script(Unported), alone)
    assert run.status.steps in (16, 32, 48)
    assert 0 < run.status.loss < 1


@pytest.mark.parametrize(
    ("script", "method"),
    [
        *((script, method) for script in ANY[:-1] for method in ("all-reduce", "dana-ga", "slowmo(period=2)")),
        pytest.param(with_compiler, "gem", marks=pytest.mark.further),
        (with_loader, "pull-gossip"),
        (with_two_optimizers, "all-reduce"),
        (with_two_optimizers, "local-sgd(period=2)"),
        (with_rivals, "local-sgd(period=2)"),
        (partial(with_closure, kind=LBFGS), "local-sgd(period=2)"),
    ],
    ids=name,
)
def test_eight_workers_have_the_weights_of_the_port(script, method, tmp_path):
    replicas = []

    def port(model, optimizer):
        replicas.append(ob.Replica(model, optimizer=optimizer, rendezvous=Simulated(tmp_path, method, 8).rendezvous))
        return replicas[0]

    ported = script(port)
    replicas[0].leave()
    with intercepted(Simulated(tmp_path, method, 8)):
        unchanged = script(Unported)
    assert torch.equal(unchanged, ported)
    assert not torch.equal(unchanged, script(Unported))


def test_a_new_optimizer_empties_the_state_of_every_worker(tmp_path):
    with intercepted(Simulated(tmp_path, "local-sgd(period=8)", 4)):
        model, firsts = net(), []
        for _ in range(2):
            optimizer = Adam(model.parameters(), 0.01)
            for _ in range(8):
                optimizer.zero_grad()
                loss_of(model).backward()
                optimizer.step()
                firsts.append(int(optimizer.state.get(model[0].bias, {}).get("step", 0)))
    assert firsts[:8] == firsts[8:] == [0, 0, 0, 1, 1, 1, 1, 2]


def unfreezes(port):
    model = net()
    model[0].requires_grad_(False)
    optimizer = Adam(model.parameters())
    for _ in range(2):
        loss_of(model).backward()
        optimizer.step()
        model.requires_grad_(True)


def changes_its_optimizer(port):
    model = net()
    for kind in Adam, SGD:
        loss_of(model).backward()
        kind(model.parameters(), 0.1).step()


def has_folds(port):
    with_new_optimizers(port), with_new_optimizers(port)


def has_no_module(port):
    weights = torch.ones(4, requires_grad=True)
    (X @ weights).sum().backward()
    SGD([weights], 0.1).step()


def steps_by_hand(port):
    model = net()
    for _ in range(5):
        loss_of(model).backward()
        for p in model.parameters():
            p.data -= 0.1 * p.grad


@pytest.mark.parametrize(
    ("script", "method", "said"),
    [
        (with_rivals, "all-reduce", "take turns, as in a GAN, and all-reduce needs"),
        (with_two_optimizers, "dana-ga", "has 2 optimizers, and a server"),
        (unfreezes, "gem", "further parameters in step 2"),
        (changes_its_optimizer, "slowmo", "from Adam to another SGD in step 2"),
        (has_folds, "slowmo", "trains another model in step 33"),
        (has_no_module, "slowmo", "belong to no torch.nn.Module"),
        (steps_by_hand, "slowmo", "without an optimizer"),
    ],
    ids=name,
)
def test_what_cannot_be_simulated_is_refused_with_its_reason(script, method, said, tmp_path):
    with intercepted(Simulated(tmp_path, method, 2)), pytest.raises(ValueError, match=said):
        script(Unported)


def test_a_limit_of_steps_is_refused(tmp_path):
    with intercepted(Simulated(tmp_path, "gem", 2, gradients=5)), pytest.raises(ValueError, match="--gradients ends"):
        with_loader(Unported)


def test_a_ported_script_takes_the_steps_before_its_replica_alone(tmp_path):
    run, step = Simulated(tmp_path, "gem", 4), SGD(net().parameters()).step.__func__
    alone = with_loader(Unported)
    with contextlib.closing(Interception(lambda: True, run.rendezvous)):
        assert torch.equal(with_loader(Unported), alone)
        assert SGD.step is step
    assert run.status is None
