"""Datasets, loaders and training loops for tests of passes over the data. Example k of a dataset is the number k."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import (
    DataLoader,
    Sampler,
    TensorDataset,
)

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.runs import ServerThread
from tests.support.virtual_runs import VirtualRun

Serve = Callable[..., ServerThread]
SGD = ob.methods.ASGD(lr=1e-4)
DATASET_SIZE = 24


def run_config(method: ob.Method = SGD, **other: Any) -> RunConfig:
    """The settings of a run with two workers. ``other`` settings override the defaults."""
    return RunConfig(**{"method": method, "workers": 2, "beat": 0.05, "timeout": 20.0} | other)


def number_dataset(count: int = DATASET_SIZE) -> TensorDataset:
    return TensorDataset(torch.arange(float(count))[:, None])


def loader(count: int = DATASET_SIZE, batch: int | None = 2, **options: Any) -> DataLoader[Any]:
    return DataLoader(number_dataset(count), batch, **{"shuffle": True} | options)


def make_replicas(run: ServerThread | VirtualRun, count: int = 2) -> list[ob.Replica]:
    """Replicas that have joined the run as workers 0, 1, ..."""
    return [ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(i)) for i in range(count)]


def train_step(replica: ob.Replica, x: Tensor) -> None:
    replica.model(x / DATASET_SIZE).square().mean().backward()
    replica.step()


def train_on(replica: ob.Replica, batches: Any) -> Iterator[list[int]]:
    """Train on minibatches, and yield the examples of each."""
    for batch in batches:
        x = batch[0] if isinstance(batch, list | tuple) else batch
        train_step(replica, x)
        yield x.flatten().int().tolist()


def train_by_turns(*loops: Iterator[list[int]]) -> list[list[int]]:
    """Take one step of each loop in turn until all have ended. Returns the examples of each loop."""
    examples: list[list[int]] = [[] for _ in loops]
    active = set(range(len(loops)))
    while active:
        for i in sorted(active):
            batch = next(loops[i], None)
            if batch is None:
                active.discard(i)
            else:
                examples[i] += batch
    return examples


def flatten(batches: Iterable[list[int]]) -> list[int]:
    return list(itertools.chain.from_iterable(batches))


def leave_run(run: ServerThread | VirtualRun, *replicas: ob.Replica) -> None:
    """Have all replicas leave, and wait until the run is over."""
    for replica in replicas:
        replica.leave()
    run.wait_until(run.server.over, f"the end of the run: {run.log_lines}")


def standalone_replica(method: ob.Method = SGD) -> ob.Replica:
    """A replica that trains without a server or other workers."""
    return ob.Replica(nn.Linear(1, 1), method)


class ShuffledBatches(Sampler[list[int]]):
    """A batch sampler that ``shuffle`` puts in order, like samplers that users write to group examples by length."""

    def __init__(self, shuffle: Callable[[list[Any]], Any], count: int = DATASET_SIZE) -> None:
        self.shuffle, self.batches = shuffle, [[k, k + 1] for k in range(0, count, 2)]

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[list[int]]:
        batches = list(self.batches)
        self.shuffle(batches)
        return iter(batches)
