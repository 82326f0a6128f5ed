"""Workers of a run with an invitation may have their own batch size: each example is used once, and counts the same."""

import itertools

import pytest
import torch
from torch import nn

import offbeat as ob
from tests.support.loaders import (
    flatten,
    leave_run,
    loader,
    make_replicas,
    run_config,
    train_by_turns,
    train_on,
)
from tests.support.virtual_runs import Clock


def joined(items):
    return ((torch.cat([x for (x,) in item]),) for item in items)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.matrix)])
@pytest.mark.parametrize("shapes", [[(6, None), (4, None)], [(2, None), (7, None)], [(3, 2), (2, 2)]], ids=str)
def test_each_example_is_used_once_in_steps_of_the_workers_own_size(clock: Clock, shapes, workers) -> None:
    run = clock.serve(run_config(has_invitation=True))
    replicas = make_replicas(run)
    for epoch in range(2):
        sizes, loops = [[], []], []

        def noted(items, seen):
            for (x,) in items:
                seen.append(len(x))
                yield (x,)

        for replica, (batch, accumulate), seen in zip(replicas, shapes, sizes, strict=True):
            items = replica.shard(loader(101, batch, num_workers=workers), epoch=epoch, accumulate=accumulate)
            loops.append(train_on(replica, noted(joined(items) if accumulate else items, seen)))
        examples = train_by_turns(*loops[:: 1 - 2 * epoch])  # the other worker opens the second pass
        assert sorted(flatten(examples)) == list(range(101))
        for (batch, accumulate), seen in zip(shapes, sizes, strict=True):
            assert set(seen[:-1]) == {batch * (accumulate or 1)}
    leave_run(run, *replicas)
    assert run.server.state.leases.is_exhausted


def test_a_loader_that_drops_short_minibatches_gets_none(clock: Clock) -> None:
    run = clock.serve(run_config(has_invitation=True, linger=0.0))
    first, second = make_replicas(run)
    list(train_on(first, itertools.islice(first.shard(loader(30, 6, drop_last=True), epoch=0), 2)))
    first.leave(done=False)
    steps = [(x, list(train_on(second, [(x,)]))) for (x,) in second.shard(loader(30, 4, drop_last=True), epoch=0)]
    assert [len(x) for x, _ in steps] == [4] * 4  # of 18 examples
    leave_run(run, second)


def test_the_rest_of_a_minibatch_goes_to_another_worker(clock: Clock) -> None:
    run = clock.serve(run_config(has_invitation=True, linger=0.0))
    first, second = make_replicas(run)
    large = train_on(first, first.shard(loader(24, 6), epoch=0))
    seen = [next(large)]
    small = second.shard(loader(24, 4), epoch=0)
    for (x,) in itertools.islice(small, 2):  # one minibatch of the run, and a third of the next
        seen += train_on(second, [(x,)])
    second.leave(done=False)
    seen += large
    assert (sorted(set(flatten(seen))), len(flatten(seen))) == (list(range(24)), 26)
    leave_run(run, first)


@pytest.mark.usefixtures("each_size")
@pytest.mark.parametrize(
    ("method", "has_optimizer"),
    [
        (ob.methods.ASGD(lr=1.0), False),
        (ob.methods.AddedMoves(ob.SGD(1.0)), False),
        (None, True),
        (ob.methods.AllReduce(ob.SGD(1.0)), False),
        (ob.methods.AllReduce(), True),
        (ob.methods.LocalSGD(period=1), True),
    ],
    ids=["server", "own rule", "optimizer", "peers", "peers with an optimizer", "local steps"],
)
def test_an_example_moves_the_model_equally_far_at_each_worker(clock: Clock, method, has_optimizer) -> None:
    """The loss is linear, so each example adds itself to the result, divided by the batch size of worker 0."""
    run = clock.serve(run_config(method, workers=1, has_invitation=True))
    for worker, (batch, steps) in enumerate([(6, 2), (2, 3), (3, None)]):
        model = nn.Linear(1, 9, bias=False, dtype=torch.float64)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1.0) if has_optimizer else None
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(worker))
        for (x,) in itertools.islice(replica.shard(loader(36, batch), epoch=0), steps):
            model(x.double()).mean(0).sum().backward()
            replica.step()
        replica.model_state()  # ends its round
        replica.leave(done=worker == 2)
    run.join()
    assert run.x().tolist() == pytest.approx([-sum(range(36)) / 6] * 9, abs=1e-9)


@pytest.mark.parametrize("examples", [36, 6], ids=["once each", "drawn repeatedly"])
def test_a_scheduler_follows_the_run_in_the_workers_own_steps(clock: Clock, examples) -> None:
    run = clock.serve(run_config(ob.methods.AddedMoves(), workers=1, has_invitation=True))
    rates = []
    for worker, (batch, steps) in enumerate([(6, 3), (2, None)]):
        model, data = nn.Linear(1, 1), loader(examples, batch, shuffle=False, sampler=[k % examples for k in range(36)])
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k, n=len(data): 1 - k / n)  # noqa: B008
        replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler, rendezvous=run.rendezvous(worker))
        for item in itertools.islice(replica.shard(data, epoch=0), steps):
            rates.append(optimizer.param_groups[0]["lr"])
            list(train_on(replica, [item]))
            scheduler.step()
        replica.model_state()
        replica.leave(done=worker == 1)
    run.join()
    assert rates == pytest.approx([0.1 * (1 - used / 36) for used in (0, 6, 12, *range(18, 36, 2))])
