"""Scripts that read their minibatches with ``next`` come to their end, although the others have taken the last ones."""

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.replica.data import position
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import compute

DATA = [torch.ones(1)] * 12
METHODS = {"automatic": ob.Automatic(), "server": ob.ASGD(lr=1.0), "peers": ob.LocalSGD(period=2)}


def remade(shard):
    iterator = iter(shard)
    while True:
        try:
            yield next(iterator)
        except StopIteration:
            iterator = iter(shard)
            yield next(iterator)


def cycled(shard):
    while True:
        yield from shard


def join(run, worker, max_steps):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    rendezvous = run.rendezvous(worker, "guest" * worker)
    return ob.Replica(model, optimizer=optimizer, max_steps=max_steps, rendezvous=rendezvous)


def learn(replica, minibatches):
    for x in minibatches:
        replica.model(x).backward()
        compute(replica, 0.1 + 0.03 * replica.id)
    replica.step()


@pytest.fixture(autouse=True)
def _few_empty_passes(monkeypatch):
    monkeypatch.setattr(position, "CYCLING", 3)
    monkeypatch.setattr(position, "MAX_EMPTY", 6)


@pytest.mark.parametrize("steps", [24, 25, 30])
@pytest.mark.parametrize("read", [remade, cycled])
@pytest.mark.parametrize("method", METHODS)
def test_each_worker_ends_and_the_run_has_its_steps_and_no_more(clock, method, read, steps):
    run = clock.serve(RunConfig(METHODS[method], workers=3))

    def script(worker):
        replica = join(run, worker, steps)
        minibatches = read(replica.shard(DATA))
        saved = []
        while replica.global_step < steps:
            learn(replica, [next(minibatches)])
            saved += replica.every(100)
        replica.finish()
        return replica.global_step, replica.model.weight.item(), saved

    ends, weights, saved = zip(*clock.map(script, range(3)), strict=True)
    run.join()
    assert (ends, saved) == ((steps,) * 3, ([steps], [], []))
    assert (run.state.leases.used, run.trace().shortfalls) == (steps, [])
    assert set(weights) == {-steps if method == "server" else weights[0]}


@pytest.mark.parametrize("max_steps", [None, 10])
@pytest.mark.parametrize("read", [remade, cycled])
def test_shared_steps_end_with_the_lone_weights(clock, read, max_steps):
    run = clock.serve(RunConfig(ob.Automatic(), workers=2))

    def script(worker):
        replica = join(run, worker, max_steps)
        replica.share_steps()
        scheduler = replica.schedule(torch.optim.lr_scheduler.LambdaLR(replica, lambda step: step + 1))
        items = read(replica.shard(DATA, accumulate=4))
        while replica.global_step < 10:
            learn(replica, next(items))
            scheduler.step()
        replica.finish()
        return replica.model.weight.item()

    assert clock.map(script, range(2)) == [-4 * 55] * 2


def test_a_step_with_minibatches_and_fillers_is_taken(clock):
    run = clock.serve(RunConfig(METHODS["server"], workers=2))

    def script(worker):
        with join(run, worker, 25) as replica:
            minibatches = remade(replica.shard(DATA))
            while replica.global_step < 25:
                learn(replica, (next(minibatches) for _ in range(3)))

    clock.map(script, range(2))
    run.join()
    assert (run.state.leases.used, run.trace().shortfalls) == (25, [])
    assert -25 - 2 * 2 <= run.x().item() <= -25


def test_a_for_loop_gets_no_filler_and_an_endless_one_is_refused(clock, monkeypatch):
    monkeypatch.setattr(position, "CYCLING", 100)
    run = clock.serve(RunConfig(METHODS["server"], workers=2))

    def script(worker):
        with join(run, worker, 13) as replica:
            return len([learn(replica, [x]) for _ in range(epochs) for x in replica.shard(DATA)])

    epochs = 4
    assert sum(clock.map(script, range(2))) == 13
    run, epochs = clock.serve(RunConfig(METHODS["server"], workers=2), "endless"), 10**6
    with pytest.raises(ob.RunRefused, match="keeps asking for minibatches"):
        clock.map(script, range(2))


def test_a_filler_is_in_no_sum(clock):
    run = clock.serve(RunConfig(METHODS["server"], workers=2))

    def script(worker):
        with join(run, worker, 13) as replica:
            totals = []
            for _ in range(2):
                numbered = enumerate(replica.shard(DATA))
                totals.append(replica.reduce(len([learn(replica, [x]) for _, x in numbered])))
            return totals

    assert clock.map(script, range(2)) == [[12, 1]] * 2
