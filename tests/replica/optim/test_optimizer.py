"""The learning rate that a script sets in the ``param_groups`` of its `Replica`, by hand or with a scheduler."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.optim import lr_scheduler as schedulers

import offbeat as ob
from offbeat.core.lr import dial_of, lr_of, with_lr
from offbeat.core.schedule import Schedule
from offbeat.entry import join_server
from offbeat.replica.optim.optimizer import OptionalOptimizer
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.worker.reports import Remarks
from offbeat.simulator.replay import replay
from tests.support.cases import matrix_except_every
from tests.support.runs import make_logger, remote_server
from tests.support.virtual_runs import Clock

STEPS = 96
PROBLEM = ob.tasks.Quadratic(d=11, noise=0.3)


@dataclass(frozen=True)
class Decay(Schedule):
    """The learning rates of ``torch.optim.lr_scheduler.ExponentialLR``."""

    start: float

    def at(self, step: Tensor) -> Tensor:
        return self.start * 0.97**step


def net() -> nn.Linear:
    torch.manual_seed(0)
    return nn.Linear(4, 1).double()


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, schedule: Callable[[Any], Any] = lambda o: None
) -> Tensor:
    """Train for ``STEPS`` steps in an ordinary loop. Returns the parameters."""
    scheduler = schedule(optimizer)
    draw = torch.Generator().manual_seed(1)
    for _ in range(STEPS):
        x = torch.randn(8, 4, generator=draw).double()
        optimizer.zero_grad()
        loss = (model(x) - x[:, :1].sin()).square().mean()
        loss.backward()
        optimizer.step()
        if scheduler is not None:
            scheduler.step(*([loss.detach()] if isinstance(scheduler, schedulers.ReduceLROnPlateau) else []))
    if isinstance(optimizer, ob.Replica):
        optimizer.leave()
    return parameters_to_vector(model.parameters()).detach()


def exponential(optimizer: torch.optim.Optimizer) -> Any:
    return schedulers.ExponentialLR(optimizer, 0.97)


@pytest.mark.parametrize("cls", matrix_except_every(4, ob.methods.all_methods()), ids=lambda cls: cls.__name__)
def test_a_scheduler_equals_a_schedule_of_the_method(cls: type[ob.Method]) -> None:
    method, model, other = cls(), net(), net()
    expected = train(other, ob.Replica(other, with_lr(method, Decay(float(lr_of(method))))))  # type: ignore[arg-type]
    torch.testing.assert_close(train(model, ob.Replica(model, method), exponential), expected, rtol=1e-12, atol=1e-13)
    constant = net()
    assert not torch.allclose(train(constant, ob.Replica(constant, method)), expected, rtol=1e-3), (
        "the learning rate makes no difference"
    )


SCHEDULES: dict[str, Callable[[Any], Any]] = {
    "a warm-up from 0": lambda o: schedulers.LambdaLR(o, lambda k: min(1.0, k / 5)),
    "steps": lambda o: schedulers.MultiStepLR(o, [3, 9]),
    "a cosine": lambda o: schedulers.CosineAnnealingLR(o, STEPS),
    "one cycle": lambda o: schedulers.OneCycleLR(o, 0.1, STEPS + 1, cycle_momentum=False),
    "one after another": lambda o: schedulers.SequentialLR(
        o, [schedulers.LinearLR(o, 0.1, total_iters=4), schedulers.ExponentialLR(o, 0.9)], [4]
    ),
    "a plateau": lambda o: schedulers.ReduceLROnPlateau(o, factor=0.5, patience=1),
}


@pytest.mark.parametrize("schedule", SCHEDULES.values(), ids=SCHEDULES)
@pytest.mark.parametrize(
    ("method", "momentum", "nesterov"),
    [
        (ob.methods.ASGD(0.05), 0.0, False),
        (ob.methods.MultiASGD(0.05, momentum=0.9), 0.9, False),
        (ob.methods.LocalSGD(ob.Local(ob.SGD(0.05, momentum=0.9, nesterov=True))), 0.9, True),
        (ob.methods.SGP(ob.SGD(0.05, momentum=0.9, nesterov=True)), 0.9, True),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, ob.Method) else "",
)
def test_schedulers_work_as_with_a_plain_optimizer(
    schedule: Callable[[Any], Any], method: ob.Method, momentum: float, nesterov: bool
) -> None:
    plain, model = net(), net()
    sgd = torch.optim.SGD(plain.parameters(), 0.05, momentum=momentum, nesterov=nesterov)
    expected = train(plain, sgd, schedule)
    torch.testing.assert_close(train(model, ob.Replica(model, method), schedule), expected, rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize(
    "method", [ob.methods.ASGD(0.05), ob.methods.LocalSGD(ob.Local(ob.SGD(0.05)), period=5)], ids=lambda m: m.name
)
def test_a_gradient_is_sent_with_its_learning_rate(clock: Clock, method: ob.Method) -> None:
    """The server steps with it and records it, from the first gradient on for which the script has set one."""
    run = clock.serve(RunConfig(method, workers=1, beat=0.05))
    model, plain = net(), net()
    actual = train(model, ob.Replica(model, rendezvous=run.rendezvous(0)), exponential)
    expected = train(plain, torch.optim.SGD(plain.parameters(), 0.05), exponential)
    torch.testing.assert_close(actual, expected, rtol=1e-12, atol=1e-14)
    clock.wait_until(lambda: not run.server.state.sessions, "the worker to leave")
    rates = run.trace().column("lr").tolist()
    assert math.isnan(rates[0]), "a learning rate was recorded before the script had set one"
    assert rates[1:] == pytest.approx([0.05 * 0.97**k for k in range(1, STEPS)])


def test_each_worker_has_its_own_learning_rate(clock: Clock) -> None:
    """Even if only one of the two scripts has set one."""
    run = clock.serve(RunConfig(ob.methods.ASGD(0.5), workers=2, beat=0.05))
    models = [nn.Linear(1, 1, bias=False).double() for _ in range(2)]
    a, b = (ob.Replica(model, rendezvous=run.rendezvous(i)) for i, model in enumerate(models))
    a.param_groups[0]["lr"] = 0.125
    before, steps = float(run.x()), []
    for replica in (a, b, a, b, b):
        replica.model.weight.sum().backward()
        replica.step()
        steps.append(before - float(run.x()))
        before = float(run.x())
    assert steps == pytest.approx([0.125, 0.5, 0.125, 0.5, 0.5], abs=1e-12)
    a.leave()
    b.leave()


def test_the_server_refuses_invalid_learning_rates(clock: Clock) -> None:
    run = clock.serve(RunConfig(ob.methods.ASGD(0.05), workers=1, beat=0.05))
    model = net()
    replica = ob.Replica(model, rendezvous=run.rendezvous(0))
    for wrong in (float("nan"), -1, True, "high", [0.1, None, []]):
        with pytest.raises(ValueError, match=r"the learning rate .*: must be a number, at least 0"):
            run.server.state.mode.model.server.set_lr(wrong)
    assert run.server.state.mode.model.server.dial is None
    replica.leave()


@pytest.mark.parametrize(
    ("method", "lr", "message"),
    [
        (ob.methods.ASGD(0.1 * ob.Warmup(5)), 0.3, "the learning rate of ASGD follows its own schedule"),
        (ob.methods.LocalSGD(), float("nan"), "must be a finite number, at least 0"),
        (ob.methods.ASGD(), -0.1, "lr = -0.1 in param_groups"),
    ],
)
def test_a_replica_refuses_learning_rates_that_cannot_apply(method: ob.Method, lr: float, message: str) -> None:
    model = net()
    replica = ob.Replica(model, method)
    replica.param_groups[0]["lr"] = lr
    model(torch.ones(3, 4).double()).sum().backward()
    with pytest.raises(ValueError, match=message):
        replica.step()
    replica.leave(done=False)


@dataclass(frozen=True)
class Steady(ob.GradientServer):
    """Its rate is no field, so a script cannot set it."""

    def init_server(self, x: Tensor) -> Tensor:
        return x

    def admit(self, s: Tensor) -> tuple[Tensor, tuple[()], Tensor]:
        return s, (), s

    def leave(self, s: Tensor, own: tuple[()]) -> Tensor:
        return s

    def serve(self, s: Tensor, own: tuple[()], msg: Tensor) -> tuple[Tensor, tuple[()], Tensor]:
        return s - 0.05 * msg, own, s - 0.05 * msg

    def master(self, s: Tensor) -> Tensor:
        return s


def test_a_method_without_a_learning_rate_trains_a_script() -> None:
    model, plain = net(), net()
    expected = train(plain, torch.optim.SGD(plain.parameters(), 0.05))
    torch.testing.assert_close(train(model, ob.Replica(model, Steady())), expected, rtol=1e-12, atol=1e-14)


def test_the_missing_learning_rate_of_a_method_cannot_be_set() -> None:
    for change in (exponential, lambda replica: replica.param_groups[0].update(lr=0.1)):
        model = net()
        replica = ob.Replica(model, Steady())
        change(replica)
        model(torch.ones(3, 4).double()).sum().backward()
        with pytest.raises(ValueError, match="Steady has no field `lr` that a script or its scheduler could set"):
            replica.step()
        replica.leave(done=False)


def test_a_replica_has_what_an_optimizer_has() -> None:
    model = net()
    replica = ob.Replica(model, ob.methods.DanaZero(0.05))
    assert isinstance(replica, torch.optim.Optimizer)
    assert replica.param_groups[0]["params"] == list(model.parameters())
    assert replica.param_groups[0]["lr"] == replica.defaults["lr"] == 0.05
    replica.param_groups[0]["lr"] = 0.01
    saved = replica.state_dict()
    replica.leave()
    other = ob.Replica(model, ob.methods.DanaZero(0.05))
    other.load_state_dict(saved)
    assert other.param_groups[0]["lr"] == 0.01
    with pytest.raises(ValueError, match=r"pass it as Replica\(model, optimizer="):
        other.add_param_group({"params": [nn.Parameter(torch.zeros(2))]})
    other.leave()


def test_a_replica_shares_the_groups_of_the_scripts_optimizer() -> None:
    """Even after a checkpoint was loaded into either of them."""
    model = net()
    groups = [{"params": [model.weight], "lr": 0.1}, {"params": [model.bias], "lr": 0.2}]
    sgd = torch.optim.SGD(groups, 0.3, momentum=0.9)
    replica = ob.Replica(model, ob.methods.LocalSGD(period=2), optimizer=sgd)
    for load in (replica.load_state_dict, sgd.load_state_dict):
        model(torch.ones(3, 4).double()).sum().backward()
        replica.step()
        assert replica.param_groups is sgd.param_groups
        assert replica.state is sgd.state
        assert set(replica.state[model.weight]) == {"momentum_buffer"}
        load(replica.state_dict())
    model(torch.ones(3, 4).double()).sum().backward()
    scheduler = schedulers.ExponentialLR(replica, 0.5)
    replica.step()
    scheduler.step()
    assert [group["lr"] for group in sgd.param_groups] == [0.05, 0.1]
    replica.leave()


def test_an_optional_optimizer_is_used_if_workers_take_steps() -> None:
    results = []
    for wrap in (lambda sgd: sgd, OptionalOptimizer):
        model = net()
        sgd = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        results.append(train(model, ob.Replica(model, ob.methods.LocalSGD(period=2), optimizer=wrap(sgd)), exponential))
        assert len(sgd.state) == 2
    assert torch.equal(*results)


@pytest.mark.filterwarnings("ignore:Detected call of")  # the scheduler notices that its optimizer takes no steps
def test_the_server_uses_the_learning_rate_of_an_optional_optimizer_that_is_plain_sgd(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Whether the scheduler changes the rate of the replica or of the optimizer."""
    plain = net()
    expected = train(plain, torch.optim.Adam(plain.parameters(), 0.02), exponential)
    for scheduled in ("replica", "optimizer"):
        model = net()
        own = torch.optim.SGD(model.parameters(), 0.02)
        replica = ob.Replica(model, ob.methods.AsyncAdam(), optimizer=OptionalOptimizer(own))
        assert replica.param_groups is own.param_groups
        actual = train(
            model, replica, lambda o, own=own, scheduled=scheduled: exponential(o if scheduled == "replica" else own)
        )  # type: ignore[misc]
        torch.testing.assert_close(actual, expected, rtol=1e-12, atol=1e-12)
        assert not own.state
    assert (
        caplog.text.count(
            "AsyncAdam takes the steps: it uses the learning rate of SGD (0.02), and none of its other settings"
        )
        == 2
    )


def test_optional_optimizers_that_contradict_the_method_are_refused() -> None:
    model = net()
    weight, bias = model.parameters()
    adam = torch.optim.AdamW([weight, bias], 0.02)
    two = [torch.optim.SGD([p], 0.1) for p in (weight, bias)]
    for method, optimizer, message in (
        (
            ob.methods.DanaZero(0.3),
            OptionalOptimizer(adam),
            "DanaZero has the learning rate 0.3, and AdamW has 0.02: leave out the method's",
        ),
        (
            ob.methods.Overlap(ob.methods.DanaZero(0.3)),
            OptionalOptimizer(adam),
            "Overlap has the learning rate 0.3, and AdamW has 0.02",
        ),
        (
            ob.methods.DanaZero(),
            OptionalOptimizer(*two),
            "this script has 2 optimizers: use a method whose workers take the steps",
        ),
        (
            ob.methods.DanaZero(),
            OptionalOptimizer(torch.optim.SGD([{"params": [weight], "lr": 0.1}, {"params": [bias], "lr": 0.2}])),
            r"DanaZero steps all parameters at one learning rate, and the groups of param_groups have \[0.1, 0.2\]",
        ),
        (
            ob.methods.ASGD(0.1 * ob.Warmup(5)),
            OptionalOptimizer(torch.optim.SGD([weight, bias], 0.02)),
            "the learning rate of ASGD follows its own schedule",
        ),
        (
            ob.methods.DanaGA(),
            OptionalOptimizer(torch.optim.RMSprop([weight, bias])),
            "RMSprop is not supported, since a server",
        ),
        (ob.methods.DanaGA(), OptionalOptimizer(torch.optim.AdamW([weight, bias], amsgrad=True)), "amsgrad"),
    ):
        with pytest.raises(ValueError, match=message):
            ob.Replica(model, method, optimizer=optimizer)
    ob.Replica(model, ob.methods.DanaZero(0.02), optimizer=OptionalOptimizer(adam)).leave()


@pytest.mark.parametrize(
    "method",
    [ob.methods.DanaZero(0.05), ob.methods.Downpour(0.05, period=3), ob.methods.SSP(ob.methods.ASGD(0.05))],
    ids=lambda m: m.name,
)
def test_a_replay_uses_the_learning_rate_of_each_gradient(clock: Clock, method: ob.Method) -> None:
    run = clock.serve(RunConfig(method, workers=1, beat=0.05))
    dial = dial_of(method)
    assert dial is not None
    worker = join_server(
        remote_server(run.rendezvous(0), PROBLEM), make_logger(run.log_lines), lambda method: with_lr(method, dial)
    )
    for k in range(12):
        if k >= 4:
            dial.value = 0.05 / k
        g, loss = PROBLEM.grad(worker.x, 0, worker.node.step)
        worker.step(g, float(loss), Remarks(lr=dial.value if k >= 4 else None))
    worker.leave(done=True)
    run.join()
    again = replay(run.trace(), method, PROBLEM)
    torch.testing.assert_close(again.x, run.x(), rtol=1e-12, atol=1e-14)


def adamw(model: nn.Linear) -> torch.optim.AdamW:
    return torch.optim.AdamW(
        [{"params": [model.bias], "weight_decay": 0.0, "lr": 0.05}, {"params": [model.weight]}], 0.02
    )


def one_cycle(optimizer: Any) -> Any:
    """It changes beta1 too."""
    return schedulers.OneCycleLR(optimizer, [0.05, 0.02], total_steps=STEPS + 1)


@pytest.mark.parametrize("servers", [0, 1, 2])
def test_the_server_steps_with_the_groups_and_the_schedule_of_the_optimizer(clock: Clock, servers: int) -> None:
    runs = [clock.serve(RunConfig(ob.DanaGA(), beat=0.05, shard=(k, servers)), folder=f"{k}") for k in range(servers)]
    where = runs[0].rendezvous(0, servers=tuple(run.address for run in runs)) if runs else None
    model, plain = net(), net()
    own = adamw(model)
    replica = ob.Replica(model, None if runs else ob.DanaGA(), optimizer=own, rendezvous=where)
    actual = train(model, replica, lambda _: one_cycle(own))
    torch.testing.assert_close(actual, train(plain, adamw(plain), one_cycle), rtol=0, atol=1e-9)
    assert not own.state


def test_a_run_keeps_its_optimizer_and_the_moments_when_it_resumes(clock: Clock) -> None:
    def step(model: nn.Module, optimizer: Any) -> None:
        model(torch.ones(4).double()).square().backward()
        optimizer.step()
        optimizer.zero_grad()

    plain = net()
    run, expected = clock.serve(RunConfig(ob.GapAware(), beat=0.05)), adamw(plain)
    for _ in range(2):
        model = net()
        replica = ob.Replica(model, optimizer=adamw(model), rendezvous=run.rendezvous(0))
        for _ in range(3):
            step(model, replica)
            step(plain, expected)
        torch.testing.assert_close(model.weight, plain.weight, rtol=0, atol=1e-9)
        replica.leave(done=False)
        run.stop()
        run = clock.serve(run.server.config, resume=True)
    for other, name in ((torch.optim.AdamW(model.parameters()), "AdamW"), (None, "none")):
        with pytest.raises(ValueError, match=f"optimizer is {name}, and the run's is AdamW in 2 groups"):
            ob.Replica(model, optimizer=other, rendezvous=run.rendezvous(0))


def test_a_run_without_an_optimizer_takes_only_the_rate_of_an_optional_one(clock: Clock) -> None:
    run, models = clock.serve(RunConfig(ob.ASGD(), workers=2, beat=0.05)), [net(), net()]
    first, own = ob.Replica(models[0], rendezvous=run.rendezvous(0)), torch.optim.Adam(models[1].parameters(), 0.25)
    with pytest.raises(ValueError, match="the run has begun without the settings of this optimizer"):
        ob.Replica(models[1], optimizer=own, rendezvous=run.rendezvous(1))
    second, before = ob.Replica(models[1], optimizer=OptionalOptimizer(own), rendezvous=run.rendezvous(2)), run.x()
    (3 * models[1].bias).sum().backward()
    second.step()
    assert float((before - run.x())[-1]) == pytest.approx(0.75)
    first.leave(), second.leave()


@pytest.mark.parametrize(("how", "move"), [("default", 0.25), ("scheduler", 0.125), ("by hand", 0.3)])
def test_a_default_rate_follows_the_workers_and_a_rate_of_the_script_does_not(
    clock: Clock, how: str, move: float
) -> None:
    run, models = clock.serve(RunConfig(ob.ASGD(ob.ByWorkers(0.5, 1)), workers=2, beat=0.05)), [net(), net()]
    replicas = [ob.Replica(model, rendezvous=run.rendezvous(i)) for i, model in enumerate(models)]
    if how == "scheduler":
        schedulers.ConstantLR(replicas[0], 0.5)
    elif how == "by hand":
        replicas[0].param_groups[0]["lr"] = move
    before = run.x()
    models[0].bias.sum().backward()
    replicas[0].step()
    assert float((before - run.x())[-1]) == pytest.approx(move)
    for replica in replicas:
        replica.leave()
