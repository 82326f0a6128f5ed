"""A learning rate that follows a worker's own count of steps is refused, and one that follows the run is not."""

import contextlib
import math

import pytest
import torch
from torch import nn

import offbeat as ob
from tests.support.loaders import run_config, train_step
from tests.support.virtual_runs import Clock

STEPS = 60


class Told:
    """A scheduler that is told the step."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        optimizer.param_groups[0].setdefault("initial_lr", 0.01)

    def step(self, t):
        self.optimizer.param_groups[0]["lr"] = 0.005 * (1 + math.cos(math.pi * t / STEPS))


class Updates(Told):
    """The interface of timm's schedulers with ``t_in_epochs=False``."""

    t_in_epochs = False

    def step(self, epoch, metric=None):
        pass

    def step_update(self, num_updates, metric=None):
        super().step(num_updates)


def train(run, kind, before=lambda *_: None, after=lambda *_: None):
    """Worker 0's steps and rates, beside a worker that takes 0 to 2 steps between two of them."""
    replicas = []
    for worker in range(2):
        optimizer = torch.optim.SGD((model := nn.Linear(1, 1)).parameters(), 0.01)
        scheduler = kind and kind(optimizer)
        replica = ob.Replica(model, optimizer=optimizer, scheduler=scheduler, rendezvous=run.rendezvous(worker))
        replicas.append((replica, scheduler))
    (replica, scheduler), (other, _) = replicas
    others, rates = iter(other.steps(STEPS)), {}
    for i, number in enumerate(replica.steps(STEPS)):
        before(replica, scheduler, i)
        rates[number] = replica.param_groups[0]["lr"]
        train_step(replica, torch.ones(1))
        after(scheduler, i)
        for _ in zip(range(i % 3), others, strict=False):
            train_step(other, torch.ones(1))
    others.close()
    return rates


def refused(is_due):
    return pytest.raises(ob.RunRefused, match="global_step") if is_due else contextlib.nullcontext()


@pytest.mark.parametrize("kind", [None, Told], ids=["by hand", "by a scheduler's argument"])
@pytest.mark.parametrize("is_own", [True, False])
def test_only_a_rate_from_enumerate_is_refused(clock: Clock, kind, is_own) -> None:
    def set_rate(replica, scheduler, i):
        t = i if is_own else replica.global_step
        scheduler.step(t) if scheduler else replica.param_groups[0].update(lr=0.01 * (1 - t / STEPS))

    with refused(is_own):
        train(clock.serve(run_config(ob.methods.ASGD())), kind, before=set_rate)


def test_a_script_can_say_that_it_means_such_a_rate(clock: Clock) -> None:
    ob.per_worker("rate")
    rates = train(clock.serve(run_config(ob.methods.ASGD())), Told, before=lambda _, scheduler, i: scheduler.step(i))
    assert 10 < len(rates) < STEPS


def test_a_scheduler_of_timm_gets_the_runs_number_of_updates(clock: Clock, caplog) -> None:
    run = clock.serve(run_config(ob.methods.ASGD()))
    rates = train(run, Updates, after=lambda scheduler, i: scheduler.step_update(num_updates=i + 1))
    assert len(rates) < 0.7 * STEPS
    assert rates == pytest.approx({t: 0.005 * (1 + math.cos(math.pi * t / STEPS)) for t in rates})
    assert "schedule" not in caplog.text


@pytest.mark.parametrize("is_own", [True, False], ids=["enumerate", "the number from steps"])
def test_minibatches_that_come_out_of_order_mislead_no_refusal(clock: Clock, is_own, monkeypatch) -> None:
    """The reserve of a round may begin with minibatches that lie before the last one of the round before."""
    optimizer = torch.optim.SGD((model := nn.Linear(1, 1)).parameters(), 0.01)
    replica = ob.Replica(
        model, optimizer=optimizer, rendezvous=clock.serve(run_config(ob.methods.ASGD())).rendezvous(0)
    )
    order = [first + k for first in range(0, 25, 5) for k in (1, 0, 2, 4)]
    order += [number for number in range(25, STEPS) if number % 3]  # uneven jumps, which show the script's own count
    draw = replica.passes.worker.draw

    def reordered(*arguments):
        leases = [draw(*arguments) for _ in range(STEPS)]
        monkeypatch.setattr(replica.passes.worker, "draw", lambda *_: next(rest, None))
        rest = iter([leases[number] for number in order])
        return next(rest)

    monkeypatch.setattr(replica.passes.worker, "draw", reordered)
    numbers = []
    with refused(is_own):
        for i, number in enumerate(replica.steps(STEPS)):
            optimizer.param_groups[0]["lr"] = 0.01 * (1 - (i if is_own else number) / STEPS)
            train_step(replica, torch.ones(1))
            numbers.append(number)
    assert is_own or numbers == order
