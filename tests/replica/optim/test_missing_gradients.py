"""A tensor without a gradient stays as it would under the script's optimizer."""

from functools import partial

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.names import method_of
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.simulated import Simulated
from tests.support.small import random_inputs, vector

OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.1),
    "adam": partial(torch.optim.Adam, lr=0.01, weight_decay=0.1),
    "adamw": partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1),
}
NAMES = "dana-zero", "dana-ga", "gap-aware", "gem", "all-reduce", "slowmo", "pull-gossip"


def model_of(dtype=torch.float32):
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(3, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 1)).to(dtype)


def train(rendezvous, make, is_frozen=lambda replica, step: True, pause=lambda: None, dtype=torch.float32):
    """Returns the model. Its middle layer has no gradient while it ``is_frozen``."""
    model = model_of(dtype)
    optimizer = make(model.parameters())
    replica = None if rendezvous is None else ob.Replica(model, optimizer=optimizer, rendezvous=rendezvous)
    for step in range(24) if replica is None else replica.steps(24):
        model[2].requires_grad_(not is_frozen(replica, step))
        (model(random_inputs(step, 8).to(dtype)) - 1).square().mean().backward()
        pause()
        (replica or optimizer).step()
        optimizer.zero_grad()
    if replica is not None:
        replica.finish()
    return model.requires_grad_()


def assert_only_the_frozen_layer_stays(model, dtype=torch.float32):
    torch.testing.assert_close(vector(model[2]), vector(model_of(dtype)[2]), rtol=0, atol=1e-6)
    assert (vector(model[4]) - vector(model_of(dtype)[4])).abs().max() > 0.01


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("name", NAMES)
def test_a_frozen_layer_keeps_its_weights_in_a_simulation(tmp_path, name, optimizer):
    assert_only_the_frozen_layer_stays(train(Simulated(tmp_path, name, 3).rendezvous, OPTIMIZERS[optimizer]))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", ["dana-ga", "gem", "all-reduce"])
def test_and_in_a_launched_run(clock, each_size, name, dtype):
    run = clock.serve(RunConfig(method_of(name), workers=2))
    work = partial(train, make=OPTIMIZERS["adamw"], pause=lambda: clock.sleep(0.05), dtype=dtype)
    assert_only_the_frozen_layer_stays(clock.map(work, [run.rendezvous(worker) for worker in range(2)])[0], dtype)


@pytest.mark.parametrize("name", NAMES)
def test_and_without_a_launcher(name):
    assert_only_the_frozen_layer_stays(train(Rendezvous(method=name), OPTIMIZERS["adamw"]))


def test_and_if_two_servers_have_a_part_of_it_each(clock):
    runs = [clock.serve(RunConfig(ob.DanaGA(), workers=1, shard=(k, 2)), str(k)) for k in range(2)]
    rendezvous = runs[0].rendezvous(0, servers=tuple(run.address for run in runs))
    assert_only_the_frozen_layer_stays(clock.together(lambda: train(rendezvous, OPTIMIZERS["adamw"]))[0])


@pytest.mark.parametrize(("name", "optimizer"), [("multi-asgd", "sgd"), ("all-reduce", "sgd"), ("all-reduce", "adamw")])
def test_a_layer_that_rests_for_a_while_keeps_its_momentum(tmp_path, name, optimizer):
    work = partial(train, make=OPTIMIZERS[optimizer], is_frozen=lambda replica, step: 8 <= step < 16)
    simulated = work(Simulated(tmp_path, name, 1).rendezvous)
    torch.testing.assert_close(vector(simulated), vector(work(None)), rtol=0, atol=2e-6)


def test_all_reduce_trains_a_layer_that_only_one_worker_has_used(clock):
    run = clock.serve(RunConfig(ob.AllReduce(), workers=2))
    work = partial(train, make=OPTIMIZERS["adamw"], is_frozen=lambda replica, step: replica.id == 0)
    first, second = clock.map(partial(work, pause=lambda: clock.sleep(0.05)), [run.rendezvous(k) for k in range(2)])
    assert torch.equal(vector(first), vector(second))
    assert (vector(first[2]) - vector(model_of()[2])).abs().max() > 0.01
