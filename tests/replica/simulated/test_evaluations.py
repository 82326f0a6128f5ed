"""Evaluations and saved files of a simulated script see the run's model, and do not change its training."""

import copy
import io

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import offbeat as ob
from offbeat.replica import evaluations
from tests.support.simulated import Simulated

pytestmark = pytest.mark.quick

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _no_earlier_watches():
    """``torch.save`` goes to any one watch, which could be that of a replica that an earlier test has not left."""
    for watch in list(evaluations._watches):
        watch.close()


def begin(tmp_path, method, norm=nn.Identity):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), norm(8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.8)
    return model, ob.Replica(model, optimizer=optimizer, rendezvous=Simulated(tmp_path, method, 4).rendezvous)


def loss_of(model):
    rows = X[torch.randint(len(X), (8,))]
    return (model(rows) - rows.prod(1, keepdim=True)).square().mean()


def train(model, replica, steps=10):
    for _ in range(steps):
        loss_of(model).backward()
        replica.step()


def in_eval_mode(model):
    model.eval()
    with torch.inference_mode():
        outputs = model(X)
    model.train()
    return outputs


def in_eval_mode_with_gradients(model):
    outputs = model.eval()(X)
    model.train()
    return outputs


def by_a_part(model):
    with torch.no_grad():
        return model[0](X)


def by_a_parameter(model):
    return model.eval()[0].weight.clone(), model.train()


def saved(thing):
    torch.save(thing, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


LOOKS = {
    "eval": in_eval_mode,
    "eval with gradients": in_eval_mode_with_gradients,
    "no_grad": by_a_part,
    "parameter": lambda model: by_a_parameter(model)[0],
    "state_dict": lambda model: model.state_dict()["0.weight"].clone(),
    "saved tensor": lambda model: saved(model[0].weight),
    "pickle": lambda model: saved(model)[0].weight,
    "copy": lambda model: copy.deepcopy(model)[0].weight,
}


@pytest.mark.parametrize("method", ["easgd", "dana-zero", "pull-gossip"])
@pytest.mark.parametrize("look", LOOKS)
def test_a_look_in_the_loop_sees_the_runs_model_and_changes_no_step(look, method, tmp_path):
    results = []
    for looks in False, True:
        model, replica = begin(tmp_path, method)
        for _ in replica.steps(24):
            if replica.every(10) == [10] and looks:
                own, seen = model[0].weight.clone(), LOOKS[look](model)
                with replica.shipped():
                    assert not torch.equal(model[0].weight, own)
                    assert torch.equal(LOOKS[look](model), seen)
            loss_of(model).backward()
            replica.step()
        replica.finish()
        results.append(model[0].weight)
    assert torch.equal(*results)


@pytest.mark.parametrize("look", ["eval", "state_dict"])
def test_a_look_between_the_forward_and_the_backward_pass_changes_no_gradient(look, tmp_path):
    gradients = []
    for looks in False, True:
        model, replica = begin(tmp_path, "dana-zero")
        train(model, replica)
        loss = loss_of(model)
        if looks:
            LOOKS[look](model)
            assert look == "eval" or torch.equal(model[0].weight, replica.model_state()["0.weight"])
        loss.backward()
        gradients.append(model[0].weight.grad)
        replica.leave()
    assert torch.equal(*gradients)


def test_calls_without_gradients_within_a_step_are_the_workers_own(tmp_path):
    model, replica = begin(tmp_path, "dana-zero")
    for _ in replica.steps(10):
        own = model[0].weight.clone()
        by_a_part(model)  # a target, as in self-distillation
        assert torch.equal(model[0].weight, own)
        loss_of(model).backward()
        replica.step()
    replica.leave()


def test_a_checkpoint_at_the_start_of_a_step_is_no_evaluation(tmp_path):
    model, replica = begin(tmp_path, "dana-zero")
    train(model, replica)
    own = model[0].weight.clone()
    checkpoint(model, X.clone().requires_grad_(), use_reentrant=True)
    assert torch.equal(model[0].weight, own)
    replica.leave()


def test_an_evaluation_has_the_batch_norm_of_the_runs_model(tmp_path):
    model, replica = begin(tmp_path, "dana-zero", nn.BatchNorm1d)
    train(model, replica)
    own, seen = model[1].running_mean.clone(), in_eval_mode(model)
    assert not torch.equal(model[1].running_mean, own)
    with replica.shipped():
        assert torch.equal(in_eval_mode(model), seen)
    replica.leave()


def test_a_look_at_each_step_does_not_compute_batch_norm_again(tmp_path):
    model, replica = begin(tmp_path, "dana-zero", nn.BatchNorm1d)
    calls = []
    model[3].register_forward_hook(lambda *_: calls.append(None))
    for _ in range(30):
        train(model, replica, 1)
        model.state_dict()
    assert len(calls) <= 31
    replica.leave()


@pytest.mark.parametrize("method", ["dana-zero", "pull-gossip"])
def test_weights_that_the_script_has_set_are_those_that_it_evaluates(method, tmp_path):
    model, replica = begin(tmp_path, method)
    train(model, replica, 6)
    best, expected = copy.deepcopy(model.state_dict()), in_eval_mode(model)
    train(model, replica, 6)
    own = [p.detach().clone() for p in model.parameters()]
    for weights in best.values(), own:  # as a moving average borrows the model
        for p, value in zip(model.parameters(), weights, strict=True):
            p.data.copy_(value)
        assert weights is own or torch.equal(in_eval_mode(model), expected)
    train(model, replica, 6)
    model.load_state_dict(best)
    assert torch.equal(in_eval_mode(model.train()), expected)
    assert torch.equal(model.double()[0].weight, best["0.weight"].double())
    replica.leave()


def test_a_script_that_has_left_has_the_runs_model_and_torch_is_as_it_was(tmp_path):
    for watch in list(evaluations._watches):  # of other tests
        watch.close()
    call = nn.Module.__call__
    model, replica = begin(tmp_path, "easgd")
    with replica:
        train(model, replica)
        expected = replica.model_state()["0.weight"]
    assert torch.equal(model[0].weight, expected)
    assert nn.Module.__call__ is call
