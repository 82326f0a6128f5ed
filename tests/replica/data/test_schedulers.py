"""Learning-rate schedulers follow the progress of the run: all workers together take the steps of one plain script."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import IterableDataset

import offbeat as ob
from tests.support.loaders import (
    DATASET_SIZE,
    SGD,
    leave_run,
    loader,
    make_replicas,
    run_config,
    standalone_replica,
    train_step,
)
from tests.support.runs import ServerThread

Serve = Callable[..., ServerThread]
PASS_LENGTH = DATASET_SIZE // 2
"""The number of minibatches in a pass."""


def plain_rates(make: Callable[[Any], Any], steps: int) -> list[float]:
    """The learning rates of a plain script: at each step, and after the last one."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=SGD.lr)
    scheduler, rates = make(optimizer), []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return [*rates, optimizer.param_groups[0]["lr"]]


def one_cycle(optimizer: Any) -> Any:
    return schedulers.OneCycleLR(optimizer, max_lr=0.1, total_steps=2 * PASS_LENGTH + 1, cycle_momentum=False)


def test_two_workers_follow_one_schedule(serve: Serve) -> None:
    """A slow worker's learning rate also follows the steps of the fast one."""
    run, rates = serve(run_config()), plain_rates(one_cycle, 2 * PASS_LENGTH)
    replicas = make_replicas(run)
    progress: list[list[tuple[int, float]]] = [[], []]

    def train(i: int) -> Iterator[None]:
        replica = replicas[i]
        scheduler = replica.schedule(one_cycle(replica))
        for _ in range(2):
            for batch in replica.shard(loader()):
                train_step(replica, batch[0])
                scheduler.step()
                progress[i].append((replica.passes.position, replica.param_groups[0]["lr"]))
                yield

    fast, slow = train(0), train(1)
    training = True
    while training:
        training = next(fast, 0) is None
        training = next(fast, 0) is None or training
        training = next(slow, 0) is None or training
    leave_run(run, *replicas)
    assert len(progress[0]) + len(progress[1]) == 2 * PASS_LENGTH
    assert len(progress[1]) < len(progress[0])
    assert all(lr == pytest.approx(rates[position]) for steps in progress for position, lr in steps)
    assert max(position for steps in progress for position, _ in steps) == 2 * PASS_LENGTH


def test_a_single_worker_has_the_learning_rates_of_a_plain_script() -> None:
    for accumulated in (1, 3):
        rates = plain_rates(lambda o: schedulers.StepLR(o, 2, 0.5), PASS_LENGTH // accumulated)
        replica = standalone_replica()
        scheduler = replica.schedule(schedulers.StepLR(replica, 2, 0.5))
        assert scheduler.step_size == 2
        found = []
        for k, batch in enumerate(replica.shard(loader(batch=2)), 1):
            replica.model(batch[0] / DATASET_SIZE).square().mean().backward()
            if not k % accumulated:
                found.append(replica.param_groups[0]["lr"])
                replica.step()
                scheduler.step()
        assert [*found, replica.param_groups[0]["lr"]] == pytest.approx(rates)
        replica.leave()


def test_a_scheduler_that_steps_after_passes_counts_passes(serve: Serve) -> None:
    """Also at a worker that joins late."""
    run = serve(run_config())
    a, b = make_replicas(run)
    first, second = (r.schedule(schedulers.ExponentialLR(r, 0.5)) for r in (a, b))
    for epoch in a.epochs(3):
        for batch in a.shard(loader()):
            train_step(a, batch[0])
        first.step()
        assert a.param_groups[0]["lr"] == pytest.approx(SGD.lr * 0.5 ** (epoch + 1))
    # It begins at epoch 2, whose last minibatches are reserved for this worker.
    for _ in b.epochs(4):
        for batch in b.shard(loader()):
            train_step(b, batch[0])
        second.step()
    assert b.param_groups[0]["lr"] == pytest.approx(SGD.lr * 0.5**4)
    leave_run(run, a, b)


def test_epochs_advances_the_scheduler_to_the_current_epoch(serve: Serve) -> None:
    """Also at a worker that joins late, and in a script that continues from its own checkpoint."""
    run = serve(run_config())
    a, b = make_replicas(run)
    first, second = (schedulers.ExponentialLR(r, 0.5) for r in (a, b))
    epochs = []
    for epoch in a.epochs(2, 4, scheduler=first):
        epochs.append(epoch)
        assert a.param_groups[0]["lr"] == pytest.approx(SGD.lr * 0.5**epoch)
        for batch in a.shard(loader()):
            train_step(a, batch[0])
        first.step()
    assert epochs == [2, 3]
    # It begins at epoch 3, whose last minibatches are reserved for this worker.
    for epoch in b.epochs(2, 5, scheduler=second):
        epochs.append(epoch)
        assert second.last_epoch == epoch
        for batch in b.shard(loader()):
            train_step(b, batch[0])
    assert epochs == [2, 3, 3, 4]
    leave_run(run, a, b)
    with pytest.raises(ValueError, match="must go up by one"):
        next(a.epochs(4, 2, -1))


class Stream(IterableDataset[Tensor]):
    def __iter__(self) -> Iterator[Tensor]:
        return iter(torch.arange(float(DATASET_SIZE))[:, None, None])


def test_a_scheduler_counts_the_steps_of_streams_and_of_loops_without_passes(serve: Serve) -> None:
    run = serve(run_config())
    a, b = make_replicas(run)
    scheduler = b.schedule(schedulers.ExponentialLR(b, 0.9))
    for k, x in enumerate(b.shard(Stream()), 1):
        train_step(b, x)
        scheduler.step()
        assert scheduler.last_epoch == b.passes.position == 2 * k
    leave_run(run, a, b)
    replica = standalone_replica()
    scheduler = replica.schedule(schedulers.ExponentialLR(replica, 0.9))
    for k in range(3):
        train_step(replica, torch.ones(1, 1))
        scheduler.step()
        assert scheduler.last_epoch == k + 1
    replica.leave()


def test_a_scheduler_that_takes_a_metric_steps_once_for_each_call() -> None:
    replica = standalone_replica()
    scheduler = replica.schedule(schedulers.ReduceLROnPlateau(replica, factor=0.5, patience=0))
    for metric in (1.0, 1.0):
        scheduler.step(metric)
    assert replica.param_groups[0]["lr"] == 0.5 * SGD.lr
    assert isinstance(scheduler.state_dict(), dict)
    replica.leave()


def test_epochs_refuses_a_scheduler_that_takes_a_metric() -> None:
    replica = standalone_replica()
    scheduler = schedulers.ReduceLROnPlateau(replica)
    for given in (scheduler, replica.schedule(scheduler)):
        with pytest.raises(ValueError, match=r"ReduceLROnPlateau.*leave out scheduler="):
            replica.epochs(3, scheduler=given)
    replica.leave()


def test_a_chained_scheduler_follows_the_run() -> None:
    def chained(optimizer: Any) -> Any:
        parts = [schedulers.LinearLR(optimizer, 0.1, total_iters=2), schedulers.ExponentialLR(optimizer, 0.5)]
        return schedulers.ChainedScheduler(parts)

    rates, replica = plain_rates(chained, 4), standalone_replica()
    scheduler = chained(replica)
    assert [replica.param_groups[0]["lr"] for _ in replica.epochs(1, 5, scheduler=scheduler)] == pytest.approx(
        rates[1:]
    )
    replica.leave()
    replica = standalone_replica()
    scheduler, found = replica.schedule(chained(replica)), []
    for _ in range(4):
        found.append(replica.param_groups[0]["lr"])
        train_step(replica, torch.ones(1, 1))
        scheduler.step()
    assert found == pytest.approx(rates[:-1])
    replica.leave()


def test_a_scheduler_can_set_the_learning_rate_of_the_scripts_own_optimizer() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    replica = ob.Replica(model, ob.methods.LocalSGD(), optimizer=optimizer)
    scheduler = replica.schedule(schedulers.ExponentialLR(optimizer, 0.5))
    for k, batch in enumerate(replica.shard(loader()), 1):
        train_step(replica, batch[0])
        scheduler.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1 * 0.5**k)
    replica.leave()
