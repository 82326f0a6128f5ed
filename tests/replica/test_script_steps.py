"""How `Replica.step` and `Replica.exchange` work with the optimizers and closures of a script."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.model.parameters import Parameters
from offbeat.replica.optim.user_rule import with_user_optimizer
from offbeat.replica.weights_state import StepMonitor
from offbeat.runtime.protocol.config import RunConfig
from tests.support.small import LOCAL_STEP_METHODS, config, net, random_inputs, vector, with_blocks_of_three
from tests.support.virtual_runs import Clock

# ---------------------------------------------------------------- steps of the script's own optimizers


@pytest.mark.parametrize(
    ("method", "given", "message"),
    [
        (
            ob.methods.LocalSGD(period=2),
            True,
            r"replica\.step\(\) calls it: leave optimizer\.step\(\) out, or call .*exchange",
        ),
        (ob.methods.LocalSGD(period=2), False, r"LocalSGD steps by a rule of its own: pass optimizer=... to Replica"),
        (ob.methods.DanaZero(), False, r"DanaZero takes the steps: leave optimizer\.step\(\) out"),
        (ob.methods.EASGD(0.1), False, r"EASGD takes the steps: leave optimizer\.step\(\) out"),
    ],
    ids=["its own", "another", "gradients", "a rate"],
)
def test_a_step_of_an_optimizer_beside_replica_step_is_refused(method: ob.Method, given: bool, message: str) -> None:
    model, other = net(), net()
    optimizers = [torch.optim.SGD(m.parameters(), lr=0.1) for m in (model, other)]
    replica = ob.Replica(model, method, optimizer=optimizers[0] if given else None)
    for m in (model, other):
        m(random_inputs(0)).square().mean().backward()
    optimizers[1].step()  # this model has no replica
    replica.step()
    optimizers[0].step()  # without gradients it changes nothing
    model(random_inputs(0)).square().mean().backward()
    replica.step()
    model(random_inputs(0)).square().mean().backward()
    optimizers[0].step()
    with pytest.raises(RuntimeError, match=rf"SGD\.step\(\) was called in addition to replica\.step\(\).*{message}"):
        replica.step()
    replica.leave()


class CustomOptimizer:
    """An optimizer class of a script, which leaves the steps to others."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        self.param_groups = [group for o in optimizers for group in o.param_groups]
        self.state: dict[Any, Any] = {}

    def step(self) -> None:
        pass


@pytest.mark.parametrize("way", ["exchange", "an object", "several"])
@pytest.mark.parametrize("cls", LOCAL_STEP_METHODS, ids=lambda cls: cls.name)
def test_an_exchange_after_the_scripts_own_steps_equals_a_step_of_the_replica(cls: type[ob.Method], way: str) -> None:
    """Two optimizers that the script steps before an exchange give the same bits as `Replica.step` with one for all."""
    models, rates = [net(), net()], (0.05, 0.02)
    groups = [[{"params": m[i].parameters(), "lr": lr} for i, lr in zip((0, 2), rates, strict=True)] for m in models]
    joint = torch.optim.SGD(groups[0], momentum=0.9)
    parts = [torch.optim.SGD([group], momentum=0.9) for group in groups[1]]
    given: Any = {"an object": CustomOptimizer(*parts), "several": parts}.get(way) or torch.optim.SGD(groups[1])
    method = with_blocks_of_three(cls)
    if isinstance(method, ob.methods.SlowMo) and way != "several":
        method = replace(method, buffering="maintain")
    a, b = ob.Replica(models[0], method, optimizer=joint), ob.Replica(models[1], method, optimizer=given)
    for k in range(10):
        for model in models:
            model(random_inputs(k)).square().mean().backward()
        a.step(loss=1.0)
        for part in parts:
            part.step()
        if way != "an object":
            b.exchange(loss=1.0)
        else:
            b.step()
        assert torch.equal(vector(models[0]), vector(models[1]))
    for replica in (a, b):
        replica.leave()


def test_a_replica_that_must_take_the_steps_refuses_an_exchange() -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for method, given, message in (
        (ob.methods.DanaZero(), False, "DanaZero takes the steps"),
        (ob.methods.AllReduce(), True, r"AllReduce averages gradients.*LocalSGD\(period=1\)"),
        (ob.methods.LocalSGD(), False, "create the Replica with optimizer="),
    ):
        replica = ob.Replica(model, method, optimizer=optimizer if given else None)
        with pytest.raises(RuntimeError, match=message):
            replica.exchange()
        replica.leave()


def test_a_step_monitor_ends_with_its_replica() -> None:
    from offbeat.replica import weights_state

    model = net()
    monitor = StepMonitor(list(model.parameters()))
    assert weights_state._monitors is not None
    assert monitor in weights_state._monitors
    del monitor
    assert not [other for other in weights_state._monitors if other._ids & {id(p) for p in model.parameters()}]


# ---------------------------------------------------------------- closures


def closure_of(model: nn.Module, optimizer: Any, losses: list[float]) -> Callable[[], Tensor]:
    def closure() -> Tensor:
        optimizer.zero_grad()
        loss: Tensor = (model(random_inputs(0)) - 1).square().mean()
        loss.backward()
        losses.append(loss.item())
        return loss

    return closure


def test_an_optimizer_that_evaluates_the_loss_itself_gets_a_closure() -> None:
    models = [net(), net()]
    optimizers = [torch.optim.LBFGS(m.parameters(), max_iter=4) for m in models]
    replica = ob.Replica(models[0], ob.methods.LocalSGD(period=2), optimizer=optimizers[0])
    losses: list[list[float]] = [[], []]
    closures = [closure_of(m, o, s) for m, o, s in zip(models, optimizers, losses, strict=True)]
    for k in range(3):
        loss = replica.step(closures[0]) if k else replica.step(closure=closures[0])
        assert isinstance(loss, Tensor)
        assert loss.item() == optimizers[1].step(closures[1]).item()
        assert torch.equal(vector(models[0]), vector(models[1]))
    assert losses[0] == losses[1]
    assert len(losses[0]) > 6
    closures[0]()
    with pytest.raises(RuntimeError, match=r"LBFGS evaluates the loss itself.*replica\.step\(closure\)"):
        replica.step()
    replica.leave()
    with pytest.raises(ValueError, match=r"LBFGS .* AllReduce averages one gradient.*LocalSGD\(period=1\)"):
        ob.Replica(models[0], ob.methods.AllReduce(), optimizer=optimizers[0])


@pytest.mark.parametrize("own_optimizer", [True, False], ids=["torch.optim", "rule"])
def test_a_closure_is_called_once_if_one_gradient_is_needed(own_optimizer: bool, clock: Clock) -> None:
    method = ob.methods.AsyncLocalSGD(ob.SGD(0.1), period=1) if own_optimizer else ob.methods.ASGD(lr=0.1)
    run = clock.serve(config(method, None, workers=1))
    models = [net(), net()]
    optimizers = [torch.optim.SGD(m.parameters(), lr=0.1) for m in models]
    replica = ob.Replica(models[0], optimizer=optimizers[0] if own_optimizer else None, rendezvous=run.rendezvous(0))
    losses: list[float] = []
    closure = closure_of(models[0], replica, losses)
    with torch.no_grad():
        loss = replica.step(closure)
    assert isinstance(loss, Tensor)
    assert [loss.item()] == losses
    closure_of(models[1], optimizers[1], [])()
    before = vector(models[1])
    optimizers[1].step()
    outer_rate = 0.25 if own_optimizer else 1.0
    torch.testing.assert_close(
        vector(models[0]), before + outer_rate * (vector(models[1]) - before), rtol=0, atol=1e-12
    )
    replica.leave()
    run.join()
    assert run.trace().column("loss").tolist() == losses


# ---------------------------------------------------------------- the optimizer's state in averages


class UnevenModel(nn.Module):
    """Its parameters have different shapes, the first one is a scalar, and the table may remain unused."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.scale, self.matrix = nn.Parameter(torch.tensor(1.5)), nn.Parameter(torch.randn(3, 4))
        self.shift, self.table = nn.Parameter(torch.zeros(3)), nn.Parameter(torch.randn(5, 3))

    def forward(self, x: Tensor, use_table: bool) -> Tensor:
        y = self.scale * (x @ self.matrix.T) + self.shift
        return y + self.table[2] if use_table else y


def momentum_on_weights_only(model: UnevenModel) -> torch.optim.Optimizer:
    groups = [
        {"params": [model.shift, model.scale], "momentum": 0.0},
        {"params": [model.matrix, model.table], "momentum": 0.9},
    ]
    return torch.optim.SGD(groups, lr=0.05)


OPTIMIZERS: dict[str, Callable[[UnevenModel], torch.optim.Optimizer]] = {
    "groups": momentum_on_weights_only,
    "Adafactor": lambda model: torch.optim.Adafactor(model.parameters()),
    "a scalar first": lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9),
    "Adam": lambda model: torch.optim.Adam(model.parameters(), amsgrad=True),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer_states_are_averaged_entry_by_entry(name: str, clock: Clock) -> None:
    """One of two workers never uses the table. Its missing entries count as 0, and the average creates none."""
    run = clock.serve(RunConfig(ob.methods.LocalSGD(period=2, buffering="average"), workers=2, seed=1))
    before: dict[int, dict[tuple[str, str], Tensor]] = {}
    after: dict[int, dict[tuple[str, str], Tensor]] = {}

    def train(worker: int) -> None:
        model = UnevenModel()
        optimizer = OPTIMIZERS[name](model)
        replica = ob.Replica(model, run.server.config.method, optimizer=optimizer, rendezvous=run.rendezvous(worker))

        def entries() -> dict[tuple[str, str], Tensor]:
            return {
                (parameter, entry): value.clone()
                for parameter, p in model.named_parameters()
                for entry, value in optimizer.state[p].items()
                if isinstance(value, Tensor) and value.shape == p.shape and entry != "step"
            }

        rule = replica._manager.binding.rule
        assert rule is not None
        take = rule.take

        def take_and_record(closure: Any = None) -> None:
            take(closure)
            before[worker] = entries()

        object.__setattr__(rule, "take", take_and_record)
        for k in range(4):
            model(torch.full((2, 4), 0.1 * (k + 1) * (worker + 1)), worker == 0).square().mean().backward()
            replica.step()
        after[worker] = entries()
        assert all(int(s["step"]) == 4 for s in optimizer.state.values() if "step" in s)
        replica.leave()

    clock.map(train, range(2))
    run.join()
    assert set(after[1]) == {key for key in after[0] if key[0] != "table"}
    assert (name == "Adafactor") == (set(after[1]) == set(after[0])), (
        "only Adafactor must have no entry of a matrix's shape"
    )
    assert name != "a scalar first" or ("scale", "momentum_buffer") in after[0]
    for key, value in after[0].items():
        other = before[1].get(key)
        expected = before[0][key] / 2 if other is None else (before[0][key] + other) / 2
        torch.testing.assert_close(value, expected)
        if other is not None:
            assert not torch.equal(before[0][key], other)
            assert torch.equal(after[1][key], value)


def test_the_averaged_entries_do_not_depend_on_the_steps_so_far() -> None:
    """So all workers send messages of the same form. AuditResult the entries takes no step and leaves no state."""
    for make in OPTIMIZERS.values():
        model = UnevenModel()
        optimizer = make(model)
        scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)  # wraps optimizer.step
        flat = Parameters(model)
        method, _ = with_user_optimizer(ob.methods.LocalSGD(), optimizer, flat, StepMonitor(flat.tensors))
        fresh = method.slots(method.init(flat.held))  # type: ignore[attr-defined]
        assert flat.touched() == []
        assert not optimizer.state
        assert scheduler.last_epoch == 0
        model(torch.ones(2, 4), True).sum().backward()
        optimizer.step()
        used, _ = with_user_optimizer(ob.methods.LocalSGD(), optimizer, flat, StepMonitor(flat.tensors))
        later = used.slots(used.init(flat.held))  # type: ignore[attr-defined]
        assert [(t.shape, t.dtype) for t in fresh] == [(t.shape, t.dtype) for t in later] != []
        assert all(len(t) == len(flat.held) for t in later)


def test_a_table_without_gradients_gets_no_state_from_sparse_averages() -> None:
    tables = nn.ModuleList([nn.Embedding(6, 4, sparse=True) for _ in range(2)])
    optimizer = torch.optim.SparseAdam(list(tables.parameters()), lr=0.1)
    replica = ob.Replica(tables, ob.methods.LocalSGD(period=2, buffering="average"), optimizer=optimizer)
    for _ in range(4):
        tables[0](torch.tensor([1, 4])).square().sum().backward()
        replica.step()
    assert list(optimizer.state) == [tables[0].weight]
    replica.leave()
