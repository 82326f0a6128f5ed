"""In a run with an invitation, the items of a stream go to whichever worker is free, also to one that joins late."""

from __future__ import annotations

from itertools import count, islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat.replica.data import leased_stream
from tests.support.loaders import flatten, leave_run, make_replicas, run_config, train_by_turns, train_on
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
    monkeypatch.setattr(leased_stream, "KEPT_ITEMS", kept)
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
