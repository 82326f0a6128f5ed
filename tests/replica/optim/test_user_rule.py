"""A method can take its local steps with the user's own optimizer and learning rate scheduler."""

import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.core.lr import with_rule
from offbeat.core.server import ParameterServer
from offbeat.core.tree import finite, leaves, rebuild
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.virtual_runs import Clock

pytestmark = pytest.mark.usefixtures("each_size")


OPTIMIZERS: dict[str, tuple[Callable[..., Any], ob.Rule]] = {
    "SGD": (
        lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9, nesterov=True),
        ob.SGD(0.05, momentum=0.9, nesterov=True),
    ),
    "AdamW": (lambda p: torch.optim.AdamW(p, lr=0.01), ob.AdamW(0.01)),
}


@pytest.mark.parametrize("buffering", ["maintain", "reset", "average"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_users_optimizer_equals_the_rule_of_the_same_name(name: str, buffering: str) -> None:
    torch.manual_seed(0)
    make, rule = OPTIMIZERS[name]
    optimizer_model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3)).double()
    rule_model = copy.deepcopy(optimizer_model)
    settings = {"period": 4, "beta": 0.5, "buffering": buffering}
    a = ob.Replica(optimizer_model, ob.methods.SlowMo(**settings), optimizer=make(optimizer_model.parameters()))
    b = ob.Replica(rule_model, ob.methods.SlowMo(ob.Local(rule), **settings))
    for _ in range(30):
        x = torch.randn(8, 5).double()
        for model, replica in ((optimizer_model, a), (rule_model, b)):
            model(x).square().mean().backward()
            replica.step()
    for p, q in zip(optimizer_model.parameters(), rule_model.parameters(), strict=True):
        torch.testing.assert_close(p, q, rtol=0, atol=1e-12)


def test_the_users_optimizer_gets_gradients_unchanged() -> None:
    """Sparse gradients stay sparse, and a parameter without a gradient is left alone, as in plain torch."""
    replicated = nn.ModuleList([nn.Embedding(6, 4, sparse=True), nn.Embedding(6, 4, sparse=True)])
    plain = copy.deepcopy(replicated)
    optimizers = [torch.optim.SparseAdam(list(m.parameters()), lr=0.1) for m in (replicated, plain)]
    replica = ob.Replica(replicated, ob.methods.LocalSGD(period=2), optimizer=optimizers[0])
    for step in range(6):
        words = torch.tensor([step % 3, 4])
        for model in (replicated, plain):
            model[step == 4](words).square().sum().backward()
        assert replicated[step == 4].weight.grad.is_sparse
        replica.step()
        optimizers[1].step()
        optimizers[1].zero_grad()
        assert replicated[0].weight.grad is None
        for p, q in zip(replicated.parameters(), plain.parameters(), strict=True):
            assert torch.equal(p, q)


@dataclass(frozen=True)
class HalfSteps(ob.Local):
    """From its second step on, it reads the parameters from before the step."""

    def local(self, w: Any, g: Tensor) -> Any:
        rule, x = self.rule.step(w.rule, w.x, g)
        return w._replace(x=(x + w.x) / 2 if w.rule.step else x, rule=rule)


@dataclass(frozen=True)
class DoubledGradients(ob.Local):
    def local(self, w: Any, g: Tensor) -> Any:
        return super().local(w, 2 * g if w.rule.step else g)


def steps_of_one(method: ob.Method) -> Tensor:
    """The weights after six steps of size 1 from 0."""
    model = nn.Linear(100, 1, bias=False)
    nn.init.zeros_(model.weight)
    with ob.Replica(model, method, optimizer=torch.optim.SGD(model.parameters(), 1.0)) as replica:
        for _ in range(6):
            model.weight.sum().backward()
            replica.step()
    return model.weight.detach()


@pytest.mark.parametrize("method", [HalfSteps(), ob.methods.LocalSGD(HalfSteps(), period=4)], ids=["plain", "inner"])
def test_a_method_may_read_the_parameters_from_before_any_step(method: ob.Method) -> None:
    assert steps_of_one(method).unique().tolist() == [-3.5]


def test_a_method_that_begins_to_change_gradients_later_is_not_ignored() -> None:
    with pytest.raises(RuntimeError, match="changes the gradient of step 1, which SGD has used already"):
        steps_of_one(DoubledGradients())


@dataclass(frozen=True)
class Spoiler(ob.SGD):
    """Ruins the parameters and the gradient from which it has stepped."""

    def step(self, state: Any, x: Tensor, g: Tensor) -> tuple[Any, Tensor]:
        state, moved = super().step(state, x.clone(), g.clone())
        x.fill_(torch.nan)
        g.fill_(torch.nan)
        return state, moved


def test_the_methods_that_declare_in_place_are_those_that_can_step_so() -> None:
    for method in (cls() for cls in ob.methods.all_methods()):
        if (spoiled := with_rule(method, Spoiler())) is not None:
            x = torch.zeros(8)
            w = spoiled.init(
                ParameterServer.start(spoiled.for_probe(8), x).join(0) if isinstance(spoiled, ob.ServerMethod) else x
            )
            for _ in range(3):
                w = spoiled.local(rebuild(w, [t.clone() for t in leaves(w)]), torch.ones(8))
                if isinstance(spoiled, ob.methods.AllReduce):
                    w = spoiled.absorb(w, spoiled.contribute(w))
            assert finite(w) == spoiled.in_place, method


def test_an_optimizer_that_cannot_take_the_steps_is_refused() -> None:
    model, other = nn.Linear(3, 2), nn.Linear(3, 2)
    for method in ob.methods.ASGD(), ob.methods.BackupWorkers():
        with pytest.raises(ValueError, match=r"RMSprop is not supported, .* such as LocalSGD"):
            ob.Replica(model, method, optimizer=torch.optim.RMSprop(model.parameters()))
    with pytest.raises(ValueError, match="the optimizer has 2 trainable parameters, of which 0 are the model's"):
        ob.Replica(model, ob.methods.LocalSGD(), optimizer=torch.optim.SGD(other.parameters(), lr=0.1))


def test_replicas_are_equal_after_an_average_even_if_a_scaler_skips_steps(clock: Clock) -> None:
    """In each block, one of the two workers has an overflow. It skips this step, but not the average."""
    run = clock.serve(RunConfig(ob.methods.LocalSGD(period=3), workers=2, seed=1))
    models: dict[int, list[Tensor]] = {0: [], 1: []}

    def train(worker: int) -> None:
        torch.manual_seed(0)
        model = nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        place = run.rendezvous(worker)
        replica = ob.Replica(model, run.server.config.method, optimizer=optimizer, rendezvous=place)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=1000)
        for k in range(12):
            x = torch.full((3, 4), 0.1 * (k + 1) * (worker + 1))
            loss = model(x).square().mean() * (float("inf") if worker == 1 and k % 3 == 1 else 1.0)
            scaler.scale(loss).backward()
            scaler.step(replica)
            scaler.update()
            if k % 3 == 2:
                models[worker].append(replica.flat.held.clone())
        replica.leave()

    clock.map(train, range(2))
    run.join()
    assert len(models[0]) == len(models[1]) == 4
    for a, b in zip(models[0], models[1], strict=True):
        torch.testing.assert_close(a, b, rtol=0, atol=1e-7)
    assert not torch.equal(models[0][0], models[0][1])


# ---------------------------------------------------------------- learning rate schedulers


PERIOD, BLOCKS, WORKERS = 3, 4, 2


def slowmo_reference(model: nn.Module, data: Tensor, gamma_of: Callable[[list[float]], float]) -> Tensor:
    """The final parameters of SlowMo (alpha = 0.8, beta = 0.5, buffers reset) with workers that train as
    `ScheduledTraining`. ``gamma_of`` computes gamma from the learning rates of a block."""
    x = nn.utils.parameters_to_vector(model.parameters()).detach()
    u = torch.zeros_like(x)
    workers = [ScheduledTraining(copy.deepcopy(model)) for _ in range(WORKERS)]
    for block in range(BLOCKS):
        steps = range(block * PERIOD, (block + 1) * PERIOD)
        rates = [[worker.step(data[i, k], worker.optimizer.step) for k in steps] for i, worker in enumerate(workers)]
        assert rates[0] == rates[1]
        gamma = gamma_of(rates[0])
        ends = [nn.utils.parameters_to_vector(worker.model.parameters()).detach() for worker in workers]
        u = 0.5 * u + (x - torch.stack(ends).mean(0)) / gamma
        x = x - 0.8 * gamma * u
        for worker in workers:
            nn.utils.vector_to_parameters(x.clone(), worker.model.parameters())
            worker.optimizer.state.clear()
    return x


class ScheduledTraining:
    """Training as in a user's script: momentum, a learning rate that changes with each step, gradients that are
    accumulated over two minibatches, and clipping."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda k: min(k + 1, 5) / 5 / (1 + 0.1 * k))

    def step(self, minibatches: Tensor, take: Callable[[], object]) -> float:
        """Take a step by calling ``take``. Returns its learning rate."""
        for x in minibatches:
            (self.model(x).square().mean() / len(minibatches)).backward()
        assert nn.utils.clip_grad_norm_(self.model.parameters(), 0.05) > 0.05
        rate = self.scheduler.get_last_lr()[0]
        take()
        self.optimizer.zero_grad()
        self.scheduler.step()
        return rate


def test_slowmo_uses_the_learning_rates_of_the_users_scheduler(clock: Clock) -> None:
    torch.manual_seed(0)
    model = nn.Linear(5, 3).double()
    data = 1 + torch.randn(WORKERS, PERIOD * BLOCKS, 2, 4, 5, dtype=torch.float64)  # two minibatches of 4 for each step
    run = clock.serve(RunConfig(ob.methods.SlowMo(alpha=0.8, beta=0.5, period=PERIOD), workers=WORKERS, seed=1))
    ends: dict[int, Tensor] = {}

    def train(worker: int) -> None:
        own = copy.deepcopy(model)
        training = ScheduledTraining(own)
        replica = ob.Replica(
            own, run.server.config.method, optimizer=training.optimizer, rendezvous=run.rendezvous(worker), adapt=False
        )
        for minibatches in data[worker]:
            training.step(minibatches, replica.step)
        ends[worker] = nn.utils.parameters_to_vector(own.parameters()).detach().clone()
        replica.leave()

    clock.map(train, range(WORKERS))
    run.join()
    expected = slowmo_reference(model, data, lambda rates: sum(rates) / len(rates))
    for i in range(WORKERS):
        torch.testing.assert_close(ends[i], expected, rtol=0, atol=1e-9)
    assert (slowmo_reference(model, data, lambda rates: rates[0]) - expected).abs().max() > 1e-4, (
        "the first learning rate of a block would do as well"
    )


@pytest.mark.parametrize("alone", [True, False], ids=["alone", "remote"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_users_optimizer_steps_between_visits_to_a_server(name: str, alone: bool, clock: Clock) -> None:
    make, rule = OPTIMIZERS[name]
    torch.manual_seed(0)
    optimizer_model = nn.Linear(5, 3).double()
    rule_model = copy.deepcopy(optimizer_model)
    method = ob.methods.AsyncLocalSGD(rule, period=3)
    run = None if alone else clock.serve(RunConfig(method, workers=1, seed=1))
    place = Rendezvous() if run is None else run.rendezvous(0)
    optimizer = make(optimizer_model.parameters())
    a = ob.Replica(optimizer_model, method, optimizer=optimizer, rendezvous=place)
    b = ob.Replica(rule_model, method, rendezvous=Rendezvous())
    for _ in range(12):
        x = torch.randn(8, 5).double()
        for model, replica in ((optimizer_model, a), (rule_model, b)):
            model(x).square().mean().backward()
            replica.step()
    a.leave()
    if run is not None:
        run.join()
    torch.testing.assert_close(optimizer_model.weight, rule_model.weight, rtol=0, atol=1e-12)
    assert optimizer.state, "the optimizer has taken no step"
