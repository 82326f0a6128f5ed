"""The items of a stream go to whichever worker is free, also to one that joins late."""

from itertools import count, islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat.replica.data import leased_pass
from offbeat.runtime.protocol.accounts.allocation import LeaseGranter, PassOpener
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Opening
from offbeat.storage.migrations import unnumbered
from tests.support.loaders import (
    flatten,
    leave_run,
    make_replicas,
    run_config,
    standalone_replica,
    train_by_turns,
    train_on,
)
from tests.support.virtual_runs import Clock


class Numbers(IterableDataset):
    def __init__(self, length: int | None) -> None:
        self.length = length

    def __iter__(self):
        return (torch.tensor([float(k)]) for k in islice(count(), self.length))


@pytest.mark.parametrize("method", [ob.methods.ASGD(lr=1e-4), ob.methods.AsyncLocalSGD(period=3)], ids=str)
def test_a_guest_shares_each_pass_of_a_stream(clock: Clock, method) -> None:
    run = clock.serve(run_config(method, workers=1, has_invitation=True))
    replicas, loader = make_replicas(run), DataLoader(Numbers(23), 2)
    for epoch in range(2):
        examples = train_by_turns(*(train_on(replica, replica.shard(loader, epoch)) for replica in replicas))
        assert sorted(flatten(examples)) == list(range(23))
        assert all(examples)
        assert [replica.global_step for replica in replicas] == [12 * (epoch + 1)] * 2
    leave_run(run, *replicas)


@pytest.mark.parametrize("kept", [2, 100], ids=["by reading again", "from memory"])
def test_the_item_of_a_lost_guest_is_trained_and_an_endless_stream_ends(clock: Clock, kept, monkeypatch) -> None:
    monkeypatch.setattr(leased_pass, "KEPT_ITEMS", kept)
    run, loader = clock.serve(run_config(workers=1, has_invitation=True)), DataLoader(Numbers(None))
    first, guest = (ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(k), max_steps=20) for k in range(2))
    run.let_others_begin()
    next(held := iter(guest.shard(loader)))
    loop = train_on(first, first.shard(loader))
    examples = flatten(islice(loop, 10))
    guest.leave(done=False)
    assert sorted(examples + flatten(loop)) == list(range(20))
    assert first.global_step == 20
    held.close()


def test_a_stopped_run_does_not_read_an_endless_stream_to_its_end(clock: Clock) -> None:
    (replica,) = make_replicas(run := clock.serve(run_config(workers=1, has_invitation=True)), 1)
    for (number,) in train_on(replica, replica.shard(DataLoader(Numbers(None)))):
        if number == 5:
            replica.stop()
    assert 5 < replica.global_step < 10
    leave_run(run, replica)


def steps_of(replica, epochs=3):
    """Train on a stream of 24 numbers, two in a step. Yields them, plus 100 for each epoch."""
    for epoch in replica.epochs(epochs):
        for micro_batches in replica.shard(DataLoader(Numbers(24)), accumulate=2):
            for x in micro_batches:
                replica.model(x / 24).square().mean().backward()
            replica.step()
            yield [100 * epoch + int(x) for x in getattr(micro_batches, "all", micro_batches)]


EACH_ONCE = [100 * epoch + k for epoch in range(3) for k in range(24)]


def stopped_after(clock, steps, **settings):
    """The numbers that workers have used in this many ``steps`` each, and the `data_state` after that."""
    run = clock.serve(run_config(workers=len(steps), **settings), folder="first")
    replicas = make_replicas(run, len(steps))
    loops = [steps_of(replica) for replica in replicas]
    seen = flatten(flatten(islice(loop, count)) for loop, count in zip(loops, steps, strict=True))
    return seen, replicas[0].data_state()


@pytest.mark.parametrize("steps", [(15,), (10, 7), (4, 0)], ids=str)
def test_a_stream_continues_exactly_with_other_workers_also_after_a_later_restart(clock, steps):
    seen, state = stopped_after(clock, steps)
    run = clock.serve(run_config(workers=1, has_invitation=True))
    (replica,) = make_replicas(run, 1)
    replica.load_data_state(state)
    seen += flatten(islice(steps_of(replica), 30 - sum(steps)))
    replica.leave(done=False)
    (replica,) = make_replicas(run, 1)
    assert replica.passes.host.run_epoch() == 2
    assert sorted(seen + flatten(steps_of(replica))) == EACH_ONCE


def test_a_lone_script_continues_the_stream_of_a_run(clock):
    seen, state = stopped_after(clock, (15,), has_invitation=True)
    replica = standalone_replica()
    replica.load_data_state(state)
    assert seen + flatten(steps_of(replica)) == EACH_ONCE


@pytest.mark.parametrize(
    ("streamed", "used"), [({(0, 1): 3}, {0, 1, 2}), ({(0, 2): 7, (1, 2): 2}, {0, 2, 4, 6, 1}), ({(2, 3): 6}, {2, 5})]
)
def test_a_stream_that_was_stored_in_partitions_has_exactly_its_unused_items(streamed, used):
    leases, resumed, stream = Leases(), Leases(), Opening(0, 0, None, "stream a")
    leases.join(0)
    PassOpener(leases).open(0, stream)
    state = leases.state_dict()
    state["passes"][0]["streamed"] = streamed
    resumed.load_state_dict(unnumbered.leases_without_partitions(state))
    resumed.join(0)
    PassOpener(resumed).open(0, stream)
    assert [lease.minibatch for lease in LeaseGranter(resumed).take(0, 10 - len(used)).leases] == sorted(
        set(range(10)) - used
    )


def test_a_stored_pass_of_a_stream_is_over_if_all_its_partitions_have_begun_the_next_one():
    stored = [[(0, 2, 9), (1, 2, 8)], [(0, 2, 3), (1, 2, 6)], [(0, 2, 1)]]
    rests = unnumbered.rests_without_partitions([{"number": k, "streamed": each} for k, each in enumerate(stored)])
    assert rests == [{"number": 1, "next": 6, "left": [4]}, {"number": 2, "next": 1, "left": []}]
    passes = [
        {"key": [0, k], "drained": False, "streamed": {(i, n): end for i, n, end in each}}
        for k, each in enumerate(stored)
    ]
    leases = unnumbered.leases_without_partitions({"passes": passes, "first": {}, "over": {}})
    assert (leases["first"], leases["over"]) == ({0: 1}, {0: []})
    assert [(each["next"], each["returned"], each["drained"]) for each in leases["passes"]] == [
        (6, [4], True),
        (1, [], False),
    ]


@pytest.mark.parametrize("method", [ob.methods.ASGD(lr=1e-4), ob.AddedMoves()], ids=lambda method: method.name)
@pytest.mark.parametrize("steps", [None, 0, 5], ids=["never started", "lost at once", "lost later"])
def test_the_items_of_a_launched_worker_that_is_lost_are_trained(clock, method, steps):
    run = clock.serve(run_config(method, linger=1.0))
    replicas, seen = make_replicas(run, 1 if steps is None else 2), []
    if steps is not None:
        run.let_others_begin()
        seen = flatten(islice(loop := train_on(replicas[1], replicas[1].shard(DataLoader(Numbers(24)))), steps))
        loop.close()
        replicas[1].leave(done=False)
    seen += flatten(train_on(replicas[0], replicas[0].shard(DataLoader(Numbers(24)))))
    assert sorted(seen) == list(range(24))


def test_a_worker_with_a_generator_trains_on_after_it_has_lost_its_connection(clock):
    """It needs the items of its void round again."""
    run = clock.serve(run_config(ob.methods.AsyncLocalSGD(period=3), workers=1))
    (replica,) = make_replicas(run, 1)
    loop = train_on(replica, replica.shard(iter(Numbers(24))))
    seen = flatten(islice(loop, 5))
    run.cut(0)
    assert seen + flatten(loop) == [*range(6), *range(3, 24)]
    assert replica.worker.joins > 1
