"""What is left of DDP in a script gets a message with the cure, and never hangs. The other rank is torch's fake."""

import os
import traceback
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from torch.distributed import all_reduce
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed import fake_pg  # noqa: F401 (it registers the backend)
from torch.utils.data import DataLoader, DistributedSampler

import offbeat as ob
from offbeat.launcher.records import ProcessRecord
from offbeat.runtime.protocol.config import RunConfig


@pytest.fixture
def store():
    dist.init_process_group("fake", store=dist.HashStore(), rank=0, world_size=2)
    yield dist.distributed_c10d._get_default_store()
    dist.destroy_process_group()


def replica_of(rendezvous):
    model = torch.nn.Linear(1, 1)
    return ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=rendezvous)


def step(replica):
    replica.model(torch.ones(1)).sum().backward()
    replica.step()


def test_collectives_are_refused_in_the_loop_and_work_outside(store, clock):
    run, x = clock.serve(RunConfig(ob.Automatic())), torch.ones(1)
    with replica_of(run.rendezvous(0)) as replica:
        wrapped = DistributedDataParallel(replica.model, init_sync=False)
        calls = [
            ("all_reduce", lambda: all_reduce(x)),
            ("barrier", dist.barrier),
            ("broadcast", lambda: dist.broadcast_object_list([1], 0)),
            ("all_gather", lambda: dist.all_gather([x.clone(), x.clone()], x)),
            ("DistributedDataParallel", lambda: wrapped(x)),
        ]
        for k in replica.steps(len(calls)):
            with pytest.raises(ValueError, match=f"{calls[k][0]} inside of its loop.* remove init_process_group"):
                calls[k][1]()
            step(replica)
        for _, call in calls:
            call()
        with pytest.raises(ValueError, match=r"has a DistributedSampler.* remove init_process_group"):
            replica.shard(DataLoader(x, sampler=DistributedSampler(x)))
    assert sum("still has a process group" in text for text in run.notices()) == 1


def test_with_rounds_a_collective_is_refused_when_the_others_do_not_come(store, clock):
    run = clock.serve(RunConfig(ob.methods.LocalSGD(period=2)))
    with replica_of(replace(run.rendezvous(0), patience=0.1)) as replica:
        for _ in replica.steps(1):
            step(replica)
        store.add(f"offbeat {dist.group.WORLD.group_name} 1 torch.distributed.barrier 0", 1)
        dist.barrier()
        with pytest.raises(ValueError, match=r"have not come to the script's torch\.distributed\.barrier"):
            dist.barrier()


def test_spawned_ranks_are_neither_one_worker_nor_apart_in_silence(store, clock, caplog):
    store.set("offbeat worker 0", "1")
    with pytest.raises(ValueError, match=r"several ranks .* are worker 0"):
        replica_of(clock.serve(RunConfig(ob.Automatic())).rendezvous(0))
    replica_of(None).leave()
    assert "trains its own model on all data" in caplog.text


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        (lambda: dist.init_process_group("gloo"), "remove init_process_group"),
        (lambda: os.environ["LOCAL_RANK"], "remove init_process_group"),
        (dist.barrier, "remove init_process_group"),
        (lambda: DataLoader([1], shuffle=True).sampler.set_epoch(0), "Remove the call of set_epoch"),
        (lambda: next(iter(())), "use a for loop over the data"),
    ],
)
def test_the_launcher_adds_the_cure_to_the_error(line, cure):
    with pytest.raises((ValueError, KeyError, AttributeError, StopIteration)) as failure:
        line()
    lines = tuple("".join(traceback.format_exception(failure.value)).splitlines())
    assert cure in ProcessRecord("worker 0", 0, False, "", code=1, lines=lines).output.splitlines()[-1]
