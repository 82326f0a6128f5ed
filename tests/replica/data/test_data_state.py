"""A script's own checkpoint knows which minibatches its model has. Here minibatch k of the run moves weight k alone."""

import json
from itertools import islice

import pytest
import torch
from torch import nn

import offbeat as ob
from tests.support.loaders import run_config
from tests.support.virtual_runs import Clock

LENGTH, EPOCHS = 12, 3
METHODS = [ob.AddedMoves(seconds=0.05), ob.methods.ASGD(), ob.methods.AsyncLocalSGD(period=4)]


def join(run, worker, method, checkpoint=None):
    model = nn.ParameterDict({"w": torch.zeros(EPOCHS, LENGTH)})
    if checkpoint is not None:
        model.load_state_dict(checkpoint["model"])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    replica = ob.Replica(model, method, optimizer=optimizer, rendezvous=run and run.rendezvous(worker))
    if checkpoint is not None:
        replica.load_data_state(json.loads(json.dumps(checkpoint["data"])))
    return replica


def steps(replica):
    for epoch in replica.epochs(EPOCHS):
        for k in replica.shard(range(LENGTH)):
            (-replica.model["w"][replica.worker.book.last_begun.lease.number, k]).backward()
            replica.step()
            yield epoch, k


def saved(replica):
    return {"data": replica.data_state(), "model": replica.model_state()}


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.name)
@pytest.mark.parametrize("taken", [5, LENGTH + 3], ids=["in the same epoch", "in the next epoch"])
def test_a_new_run_trains_exactly_what_the_checkpoint_lacks(clock: Clock, method, taken) -> None:
    """When the checkpoint is taken, a slow worker holds minibatches of the first epoch."""
    run = clock.serve(run_config(method))
    main, slow = (join(run, worker, method) for worker in range(2))
    run.let_others_begin()
    next(held := iter(slow.shard(range(LENGTH), 0)))
    list(islice(loop := steps(main), taken))
    checkpoint = saved(main)
    lacking = int((checkpoint["model"]["w"] == 0).sum())
    assert checkpoint["model"]["w"][0, 0] == 0
    for replica, left in (main, loop), (slow, held):
        left.close()
        replica.leave(done=False)
    run.stop()

    again = clock.serve(run_config(method, workers=1), folder="again")
    replica = join(again, 0, method, checkpoint)
    assert replica.global_step == checkpoint["data"]["step"]
    assert len(list(steps(replica))) == lacking
    replica.finish()
    again.join()
    assert replica.model["w"].all()
    assert (again.state.leases.expected, again.trace().shortfalls) == (lacking, [])


@pytest.mark.parametrize("taken", [5, LENGTH, LENGTH + 3, EPOCHS * LENGTH])
def test_alone_a_script_continues_with_its_next_minibatch(taken) -> None:
    with join(None, 0, METHODS[0]) as first:
        before = list(islice(loop := steps(first), taken))
        checkpoint = saved(first)
        loop.close()
    with join(None, 0, METHODS[0], checkpoint) as second:
        assert before + list(steps(second)) == [(epoch, k) for epoch in range(EPOCHS) for k in range(LENGTH)]


def test_a_finished_training_continues_with_more_steps() -> None:
    def train(stop, state=None):
        replica, numbers = join(None, 0, METHODS[0]), []
        if state is not None:
            replica.load_data_state(state)
        for number in replica.steps(stop):
            replica.model["w"].sum().backward()
            replica.step()
            numbers.append(number)
        replica.finish()
        return numbers, replica.data_state()

    assert train(8, train(5)[1])[0] == [5, 6, 7]


def test_a_restarted_worker_does_not_take_the_run_back_to_its_checkpoint(clock: Clock) -> None:
    run, method = clock.serve(run_config(METHODS[1], workers=1)), METHODS[1]
    first = join(run, 0, method)
    before = list(islice(loop := steps(first), 3))
    checkpoint = saved(first)
    before += islice(loop, 2 * LENGTH)
    loop.close()
    first.leave(done=False)
    with join(run, 0, method, checkpoint) as second:
        assert len(before) + len(list(steps(second))) == EPOCHS * LENGTH
