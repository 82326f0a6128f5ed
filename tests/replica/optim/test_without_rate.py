"""An optimizer may find its learning rate itself, and have None in its groups."""

import copy
from typing import Any

import pytest
import torch

import offbeat as ob
from offbeat.replica.optim.optimizer import OptionalOptimizer
from tests.support.loaders import run_config
from tests.support.optimizers import WithoutRate
from tests.support.virtual_runs import Clock


def adafactor() -> tuple[torch.nn.Module, Any]:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    return model, pytest.importorskip("transformers.optimization").Adafactor(model.parameters())


def train(model: torch.nn.Module, stepper: Any) -> float:
    for _ in range(15):
        model(torch.ones(3, 4)).square().mean().backward()
        stepper.step()
        stepper.zero_grad()
    return model(torch.ones(4)).square().mean().item()


def test_alone_it_takes_the_steps_of_the_plain_loop() -> None:
    model, optimizer = adafactor()
    with ob.Replica(model, optimizer=optimizer) as replica:
        assert train(model, replica) == train(*adafactor())


def test_a_restarted_worker_goes_on_with_it(clock: Clock) -> None:
    run, losses = clock.serve(run_config(ob.methods.SlowMo(period=5), workers=1)), []
    for _ in range(2):
        model, optimizer = adafactor()
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0))
        losses.append(train(model, replica))
        replica.leave(done=False)
    assert losses[1] < losses[0]


def test_a_server_that_needs_its_rate_refuses_it() -> None:
    model, optimizer = adafactor()
    with pytest.raises(ValueError, match=r"Adafactor, which has lr = None: set it to a number"):
        ob.Replica(model, ob.methods.ASGD(), optimizer=OptionalOptimizer(optimizer))


@pytest.mark.parametrize("group", [{"lr": None}, {}], ids=["None", "no key"])
@pytest.mark.parametrize(
    "method", [None, ob.methods.LocalSGD(), ob.methods.AllReduce(), ob.methods.AsyncLocalSGD(period=99)]
)
@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_a_group_needs_no_rate(group: Any, method: Any, is_launched: bool, clock: Clock) -> None:
    model = torch.nn.Linear(4, 2)
    plain, rendezvous = (
        copy.deepcopy(model),
        clock.serve(run_config(None, workers=1)).rendezvous(0) if is_launched else None,
    )
    with ob.Replica(
        model, method, optimizer=WithoutRate(model.parameters(), **group), rendezvous=rendezvous
    ) as replica:
        assert train(model, replica) == train(plain, WithoutRate(plain.parameters(), **group))
