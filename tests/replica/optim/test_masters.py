"""An optimizer with master weights of its own does not undo what the method writes into the model."""

import copy
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.replica.optim.mixed_precision import MasterWeights
from offbeat.replica.optim.user_rule import UserRule
from tests.support.cases import matrix_pairs
from tests.support.loaders import run_config
from tests.support.optimizers import HiddenMasters, MastersInList, MastersInOptimizer, MastersInState, MastersInVector
from tests.support.small import random_inputs, vector
from tests.support.virtual_runs import Clock

pytestmark = pytest.mark.usefixtures("each_size")
KINDS = MastersInState, MastersInList, MastersInOptimizer, MastersInVector
METHODS = ob.methods.LocalSGD(period=3), ob.methods.DPSGD(), ob.methods.AllReduce()


def trained(run: Any, kind: Any, steps: int = 9) -> list[Tensor]:
    """The models of two workers with different data."""

    def train(worker: int) -> Tensor:
        model = copy.deepcopy(first)
        optimizer = kind(model.parameters(), 0.01)
        with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker)) as replica:
            for step in range(steps):
                (model(random_inputs(step)) - 4 * worker).square().mean().backward()
                replica.step()
            return vector(model)

    torch.manual_seed(0)
    first = nn.Linear(3, 4).double()
    return run.clock.map(train, range(2))


@pytest.mark.parametrize(("kind", "method"), matrix_pairs(KINDS, METHODS))
def test_it_equals_the_optimizer_without_masters(kind: Any, method: ob.Method, clock: Clock) -> None:
    ours, plain = (
        trained(clock.serve(run_config(method), folder=one.__name__), one) for one in (kind, torch.optim.SGD)
    )
    torch.testing.assert_close(ours, plain, rtol=0, atol=1e-9)


def test_masters_follow_a_round_that_the_end_of_a_pass_has_ended(clock: Clock) -> None:
    run, opened = clock.serve(run_config(ob.AddedMoves(seconds=1000.0))), clock.barrier(2)

    def train(worker: int) -> list[float]:
        model, distances = nn.Linear(3, 4).double(), []
        optimizer = MastersInList(model.parameters(), 0.01)
        with ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker)) as replica:
            for _ in range(3):
                for step, _ in enumerate(replica.shard(range(40))):
                    if not distances:  # in later passes, one worker may wait for the other's round
                        opened()
                    (model(random_inputs(step)) - 4 * worker).square().mean().backward()
                    masters = torch.cat([master.reshape(-1) for master in optimizer.weights])
                    distances.append(float((vector(model) - masters).abs().max()))
                    replica.step()
        return distances[1:]  # before the first step, a script may still load its optimizer

    assert max(distance for distances in clock.map(train, range(2)) for distance in distances) < 1e-9


@pytest.mark.parametrize("kind", KINDS)
def test_masters_forget_a_step_that_an_exception_has_undone(kind, clock, monkeypatch):
    run, model = clock.serve(run_config(ob.AddedMoves(), workers=1)), nn.Linear(16, 1, bias=False)
    nn.init.zeros_(model.weight)
    with ob.Replica(model, optimizer=kind(model.parameters(), 1.0), rendezvous=run.rendezvous(0)) as replica:
        model.weight.sum().backward()
        with monkeypatch.context() as patch:
            patch.setattr(UserRule, "step", Mock(side_effect=torch.OutOfMemoryError))
            with pytest.raises(torch.OutOfMemoryError):
                replica.step()
        for _ in replica.steps(3):
            replica.zero_grad()
            model.weight.sum().backward()
            replica.step()
    assert model.weight.unique().tolist() == [-3.0]


class NamedMasters(MastersInState):
    key = "master_param"


@pytest.mark.parametrize("kind", [MastersInList, MastersInOptimizer, MastersInVector, NamedMasters])
@pytest.mark.parametrize("method", [None, ob.methods.AllReduce()], ids=["auto", "all-reduce"])
def test_a_restarted_worker_goes_on_from_the_runs_model(kind: Any, method: Any, clock: Clock) -> None:
    """Its masters are those of the first model, or of an old checkpoint."""
    run, checkpoint = clock.serve(run_config(None, workers=1)), None
    for expected in -3.0, -7.0:
        model = nn.Linear(16, 1, bias=False)
        nn.init.ones_(model.weight)
        optimizer = kind(model.parameters(), 1.0)
        replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(0))
        if checkpoint is not None:
            replica.load_state_dict(checkpoint)
        for _ in replica.steps(4) if checkpoint is None else range(4):
            model.weight.sum().backward()
            replica.step()
            checkpoint = checkpoint or copy.deepcopy(replica.state_dict())
        assert model.weight.unique().tolist() == [expected]
        replica.leave(done=False)


def test_masters_keep_what_bfloat16_rounds_off() -> None:
    """No single step changes the model, and the method writes it after each."""
    model = nn.Linear(16, 1, bias=False).bfloat16()
    nn.init.ones_(model.weight)
    with ob.Replica(
        model, ob.methods.DiLoCo(period=1), optimizer=MastersInState(model.parameters(), 2**-11)
    ) as replica:
        for _ in range(8):
            model.weight.sum().backward()
            replica.step()
    assert model.weight.max() < 1


def test_an_optimizer_that_hides_its_masters_is_refused(clock: Clock) -> None:
    with pytest.raises(RuntimeError, match=r"HiddenMasters undoes what the run puts into the model"):
        trained(clock.serve(run_config(ob.methods.LocalSGD(period=8))), HiddenMasters, steps=40)


def test_hidden_masters_do_not_replace_the_model_of_a_run(clock: Clock) -> None:
    run, models = (
        clock.serve(run_config(ob.methods.AsyncLocalSGD(period=1), workers=1)),
        [nn.Linear(16, 1) for _ in range(2)],
    )
    ob.Replica(models[0], rendezvous=run.rendezvous(0)).leave(done=False)
    replica = ob.Replica(models[1], optimizer=HiddenMasters(models[1].parameters(), 1e-3), rendezvous=run.rendezvous(0))
    models[1](torch.ones(16)).sum().backward()
    with pytest.raises(RuntimeError, match="HiddenMasters undoes"):
        replica.step()
    replica.leave(done=False)
    assert torch.equal(run.x()[:], vector(models[0]))


def test_masters_round_to_the_weights_that_the_method_has_written() -> None:
    p = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([p], 0.1)
    master = optimizer.state[p]["master"] = torch.full((2,), 1 + 2**-9)
    masters = MasterWeights(optimizer)
    p.data.copy_(torch.tensor([1.5, 0.25]))
    masters.follow()
    assert master.tolist() == [1.5 + 2**-9, 0.25]


def test_masters_of_zeros_follow_the_model_after_their_first_search_has_failed(monkeypatch):
    def failing():
        raise torch.OutOfMemoryError

    weight = torch.zeros(3, dtype=torch.bfloat16, requires_grad=True)
    optimizer = torch.optim.SGD([weight])
    optimizer.masters = [torch.zeros(3)]
    masters = MasterWeights(optimizer)
    monkeypatch.setattr(masters, "_compare", failing)
    with pytest.raises(torch.OutOfMemoryError):
        masters.after_step()
    weight.detach().fill_(2.0)
    masters.follow()
    assert optimizer.masters[0].tolist() == [2.0] * 3
