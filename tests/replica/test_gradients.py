"""The optimizer gets the gradients of the plain loop: whatever their strides, scale and origin, and only finite ones."""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from tests.support import fake_device
from tests.support.loaders import run_config
from tests.support.small import vector
from tests.support.virtual_runs import Clock

pytestmark = pytest.mark.usefixtures("each_size")
DEVICE = fake_device.install()
AUTOMATIC, PEERS = None, ob.methods.LocalSGD(period=2)
ALL_REDUCE, SERVER = ob.methods.AllReduce(), ob.methods.ASGD()
X = torch.randn(10, 8, 5, generator=torch.Generator().manual_seed(0))


def each(*methods: ob.Method | None) -> Any:
    return pytest.mark.parametrize("method", methods, ids=lambda method: getattr(method, "name", "auto"))


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 3))


@pytest.mark.parametrize("scaled", [False, True])
def test_a_fused_optimizer_gets_averaged_gradients_with_the_strides_of_the_parameters(scaled: bool) -> None:
    torch.manual_seed(0)
    first, x = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last), torch.randn(2, 3, 4, 4)

    def trained(is_plain: bool) -> Tensor:
        model, scaler = copy.deepcopy(first), torch.amp.GradScaler("cpu", enabled=scaled)
        optimizer = torch.optim.AdamW(model.parameters(), 0.1, fused=True)
        stepper = optimizer if is_plain else ob.Replica(model, ALL_REDUCE, optimizer=optimizer)
        for _ in range(3):
            scaler.scale(model(x).square().mean()).backward()
            scaler.step(stepper)
            scaler.update()
            stepper.zero_grad()
        return vector(model)

    assert torch.equal(trained(False), trained(True))


# gradient scalers


@each(AUTOMATIC, PEERS, ALL_REDUCE, SERVER)
@pytest.mark.parametrize("named", ["nothing", "the replica", "the optimizer"])
def test_gradients_are_unscaled_once(method: ob.Method | None, named: str) -> None:
    """The gradient of the third step overflows, and clipping by value hides that."""

    def trained(is_plain: bool) -> tuple[Tensor, float]:
        model, scaler = net(), torch.amp.GradScaler("cpu")
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        stepper = optimizer if is_plain else ob.Replica(model, method, optimizer=optimizer)
        for k, x in enumerate(X):
            scaler.scale(model(x).square().mean() + (k == 2) * 1e38 * model[2].bias.sum()).backward()
            if named != "nothing":
                scaler.unscale_(stepper if named == "the replica" else optimizer)
                nn.utils.clip_grad_value_(model.parameters(), 0.05)
            scaler.step(stepper)
            scaler.update()
            stepper.zero_grad()
        return vector(model), scaler.get_scale()

    torch.testing.assert_close(trained(False), trained(True), rtol=0, atol=1e-6)


def test_a_script_may_unscale_one_of_its_optimizers() -> None:
    def trained(is_plain: bool) -> Tensor:
        model, scaler = net(), torch.amp.GradScaler("cpu")
        optimizers = [torch.optim.SGD(model[k].parameters(), 0.1) for k in (0, 2)]
        steppers = optimizers if is_plain else [ob.Replica(model, optimizer=optimizers)]
        for x in X:
            scaler.scale(model(x).square().mean()).backward()
            scaler.unscale_(optimizers[1])
            for stepper in steppers:
                scaler.step(stepper)
            scaler.update()
            model.zero_grad()
        return vector(model)

    assert torch.equal(trained(False), trained(True))


@pytest.mark.parametrize("is_of_another_model", [False, True])
def test_unscaling_by_an_unknown_optimizer_is_refused_unless_that_steps(is_of_another_model: bool) -> None:
    model, other, scaler = net(), net(), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD((other if is_of_another_model else model).parameters(), 0.1)
    replica = ob.Replica(model, ob.methods.ASGD(lr=0.1))

    def train() -> None:
        for x in X:
            scaler.scale(model(x).square().mean() + other(x).square().mean()).backward()
            scaler.unscale_(optimizer)
            scaler.step(replica)
            if is_of_another_model:
                scaler.step(optimizer)
            scaler.update()
            other.zero_grad()

    if is_of_another_model:
        train()
        torch.testing.assert_close(vector(model), vector(other))
    else:
        with pytest.raises(RuntimeError, match=r"write scaler.unscale_\(replica\)"):
            train()
    replica.leave()


@each(AUTOMATIC, ALL_REDUCE, SERVER)
@pytest.mark.parametrize("fused", [False, True])
def test_a_scale_beyond_the_range_of_float16_is_divided_out(method: ob.Method | None, fused: bool) -> None:
    model, scaler = nn.Linear(4, 1, bias=False).half(), torch.amp.GradScaler("cpu", init_scale=2.0**17)
    nn.init.zeros_(model.weight)
    with ob.Replica(model, method, optimizer=torch.optim.SGD(model.parameters(), 1.0, fused=fused)) as replica:
        scaler.scale(model.weight.float().sum() / 128).backward()
        scaler.step(replica)
    assert model.weight.unique().tolist() == [-1 / 128]


def test_a_scaler_that_sets_attributes_is_obeyed() -> None:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 1.0)) as replica:
        for found in 0.0, 1.0:
            model.weight.sum().backward()
            replica.grad_scale, replica.found_inf = torch.tensor(4.0), torch.tensor(found)
            replica.step()
    assert model.weight.item() == -0.25


# gradients that stay in the same tensors


def replayed(model: nn.Module, stepper: Any) -> Tensor:
    """Train as with a CUDA graph, which writes into the gradients of its capture."""
    parameters = list(model.parameters())
    model(X[0]).sum().backward()
    static = [p.grad for p in parameters]
    for x in X:
        torch._foreach_copy_(static, torch.autograd.grad(model(x).square().mean(), parameters))
        stepper.step()
    return vector(model)


@each(AUTOMATIC, PEERS, ALL_REDUCE, SERVER)
@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_static_gradients_train_if_they_are_kept(method: ob.Method | None, is_launched: bool, clock: Clock) -> None:
    model, plain = net(), net()
    rendezvous = clock.serve(run_config(None, workers=1)).rendezvous(0) if is_launched else None
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ob.Replica(model, method, optimizer=optimizer, rendezvous=rendezvous, keep_gradients=True) as replica:
        torch.testing.assert_close(replayed(model, replica), replayed(plain, torch.optim.SGD(plain.parameters(), 0.1)))


@each(PEERS, SERVER)
def test_static_gradients_that_were_dropped_are_an_error(method: ob.Method) -> None:
    with ob.Replica(model := net(), method) as replica, pytest.raises(RuntimeError, match="keep_gradients=True"):
        replayed(model, replica)


# gradients that are not finite


def by_step(replica: Any, optimizer: Any, closure: Callable[[], Tensor]) -> None:
    closure()
    replica.step()


def by_closure(replica: Any, optimizer: Any, closure: Callable[[], Tensor]) -> None:
    replica.step(closure)


def by_itself(replica: Any, optimizer: Any, closure: Callable[[], Tensor]) -> None:
    closure()
    optimizer.step()
    if replica is not optimizer:
        replica.exchange()


@each(AUTOMATIC, PEERS)
@pytest.mark.parametrize(
    ("step", "kind", "device"),
    [
        (by_step, torch.optim.Adam, "cpu"),
        (by_step, torch.optim.Adam, DEVICE),
        (by_closure, torch.optim.Adam, "cpu"),
        (by_closure, torch.optim.LBFGS, "cpu"),
        (by_itself, torch.optim.Adam, "cpu"),
    ],
)
@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_a_broken_sample_does_not_reach_the_scripts_optimizer(
    method: ob.Method | None, step: Any, kind: Any, device: Any, is_launched: bool, clock: Clock, caplog: Any
) -> None:
    rendezvous = clock.serve(run_config(None, workers=1)).rendezvous(0) if is_launched else None

    @contextmanager
    def training(is_plain: bool) -> Iterator[tuple[nn.Module, Any, Any]]:
        model = net().to(device)
        optimizer = kind(model.parameters(), 0.01)
        if is_plain:
            yield model, optimizer, optimizer
        else:
            with ob.Replica(model, method, optimizer=optimizer, rendezvous=rendezvous) as replica:
                yield model, replica, optimizer

    def trained(is_plain: bool) -> Tensor:
        with training(is_plain) as (model, stepper, optimizer):
            for x in X[:3] if is_plain else (X[0], X[1] * torch.nan, X[1], X[2]):

                def closure(x: Tensor = x) -> Tensor:
                    model.zero_grad()
                    (loss := model(x.to(device)).square().mean()).backward()
                    return loss.detach()

                step(stepper, optimizer, closure)
        return vector(model).cpu()

    assert torch.equal(trained(False), trained(True))
    assert caplog.text.count("this gradient is skipped") == 1


# a step after its pass


@pytest.mark.parametrize("step", [by_step, by_itself])
def test_a_step_after_the_end_of_its_pass_is_not_lost(step: Any) -> None:
    """The model then holds the server's weights, which lack the steps since the last push."""
    model = nn.Linear(16, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with ob.Replica(model, ob.methods.AsyncLocalSGD(period=4, outer_lr=1.0), optimizer=optimizer) as replica:
        for _ in range(2):
            for _ in replica.steps(1):
                step(replica, optimizer, lambda: model.weight.sum().backward())
            step(replica, optimizer, lambda: model.weight.sum().backward())
        assert model.weight.unique().tolist() == [-4.0]


def test_a_server_says_that_it_does_not_use_a_loaded_state(caplog: pytest.LogCaptureFixture) -> None:
    model = net()
    optimizer = torch.optim.Adam(model.parameters())
    model(X[0]).sum().backward()
    optimizer.step()
    with ob.Replica(model, SERVER, optimizer=optimizer) as replica:
        replica.step()
    assert "the state of Adam, such as its momentum, is not used" in caplog.text


def test_a_bad_gradient_stays_in_its_tensor_after_the_scripts_own_step() -> None:
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ob.Replica(model, optimizer=optimizer, keep_gradients=True) as replica:
        model(X[0] * torch.nan).sum().backward()
        static = model[0].weight.grad
        optimizer.step()
        replica.exchange()
        assert model[0].weight.grad is static
        assert torch.equal(vector(model), vector(net()))
