"""A learning rate that a script sets by hand or by a metric is that of all workers."""

import copy
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

import offbeat as ob
from offbeat.runtime.protocol.accounts.requests import ShareLRs
from tests.support.loaders import DATASET_SIZE, leave_run, loader, run_config, train_by_turns, train_step
from tests.support.virtual_runs import Clock, VirtualRun

ASGD = ob.methods.ASGD()
LR, LENGTH = 0.01, DATASET_SIZE // 2
"""The first rate, and the minibatches of a pass."""


class Script:
    """A worker with two groups, of which the second has half the rate."""

    def __init__(self, run: VirtualRun | None, worker: int = 0, make: Any = None, saved: Any = None) -> None:
        model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD([{"params": [model.weight]}, {"params": [model.bias], "lr": LR / 2}], LR)
        self.scheduler = make and make(self.optimizer)
        if saved is not None:
            self.optimizer.load_state_dict(saved[0])
            self.scheduler.load_state_dict(saved[1])
        place = run and run.rendezvous(worker)
        self.replica = ob.Replica(model, optimizer=self.optimizer, scheduler=self.scheduler, rendezvous=place)
        self.rates: dict[int, float] = {}  # of each step, as a share of `LR`, by its position in the run

    @property
    def share(self) -> float:
        first, second = (float(group["lr"]) for group in self.optimizer.param_groups)
        assert second == pytest.approx(first / 2)
        return first / LR

    def set(self, share: float) -> None:
        for group, rate in zip(self.optimizer.param_groups, (LR, LR / 2), strict=True):
            group["lr"] = rate * share

    def train(self, epochs: int, after_epoch: Any = None, before_step: Any = None) -> Iterator[list[int]]:
        replica, data = self.replica, loader(shuffle=False)
        for epoch in replica.epochs(epochs):
            for (x,) in replica.shard(data):
                if before_step is not None:
                    before_step(self)
                train_step(replica, x)
                self.rates[replica.passes.position] = self.share
                if self.scheduler is not None:
                    self.scheduler.step()
                yield []
            if after_epoch is not None:
                after_epoch(self, epoch)


def cuts_after(*epochs: int) -> Callable[[Script, int], None]:
    return lambda script, epoch: script.set(script.share / 2) if epoch in epochs else None


def plateau_after(*epochs: int) -> Callable[[Script, int], None]:
    """Steps ``ReduceLROnPlateau`` with a metric that stalls in these epochs."""
    made: list[Any] = []

    def after_epoch(script: Script, epoch: int) -> None:
        if not made:
            made.append(schedulers.ReduceLROnPlateau(script.optimizer, factor=0.5, patience=0))
            made[0].step(1.0)
        made[0].step(2.0 if epoch in epochs else 0.5 ** (epoch + 1))

    return after_epoch


def at_ends(*scripts: Script) -> list[float]:
    """The share of the rate in the last steps of each epoch, which must be the same at all workers."""
    last = [{(position - 1) // LENGTH: share for position, share in script.rates.items()} for script in scripts]
    assert all(shares == pytest.approx(last[0]) for shares in last)
    return list(last[0].values())


@pytest.mark.parametrize(
    ("first", "second", "cuts"),
    [
        pytest.param((0, 2), (), cuts_after, id="worker 0"),
        pytest.param((), (0, 2), cuts_after, id="worker 1"),
        pytest.param((0, 2), (0, 2), cuts_after, id="both"),
        pytest.param((0, 2), (1, 3), cuts_after, id="one of them later"),
        pytest.param((0, 3), (1, 2), cuts_after, id="in turn"),
        pytest.param((0, 3), (1, 2), plateau_after, id="in turn, by a scheduler"),
    ],
)
@pytest.mark.parametrize("method", [ASGD, ob.methods.LocalSGD(period=1)], ids=["server", "peers"])
def test_each_cut_reaches_all_workers_once(method: Any, first: Any, second: Any, cuts: Any, clock: Clock) -> None:
    run, joined = clock.serve(run_config(method)), clock.barrier(2)

    def work(worker: int) -> Script:
        script = Script(run, worker)
        with script.replica:
            joined()
            list(script.train(6, cuts(*(first, second)[worker])))
        return script

    if isinstance(method, ob.ServerMethod):
        scripts = [Script(run, 0), Script(run, 1)]
        train_by_turns(scripts[0].train(6, cuts(*first)), scripts[1].train(6, cuts(*second)))
        leave_run(run, *(script.replica for script in scripts))
    else:
        scripts = clock.map(work, range(2))
    assert [script.share for script in scripts] == pytest.approx([0.25, 0.25])
    assert all(min(script.rates.values()) == pytest.approx(0.25) for script in scripts)


def test_a_change_within_a_pass_comes_with_the_replies_of_a_server(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD))
    a, b = Script(run, 0), Script(run, 1)
    loops = a.train(1), b.train(1)
    train_by_turns(*(islice(loop, 2) for loop in loops))
    a.set(0.1)
    train_by_turns(*(islice(loop, 2) for loop in loops))
    shares = a.share, b.share
    a.replica.leave(), b.replica.leave()
    assert shares == pytest.approx((0.1, 0.1))


def test_a_change_reaches_peers_without_passes(clock: Clock) -> None:
    run, joined = clock.serve(run_config(ob.methods.LocalSGD(period=2))), clock.barrier(2)

    def work(worker: int) -> float:
        script = Script(run, worker)
        joined()
        for step in range(400):
            if (worker, step) in ((0, 50), (0, 100)):  # the second change has no request of its own
                script.set(script.share / 2)
            train_step(script.replica, torch.ones(1, 1))
        script.replica.leave()
        return script.share

    assert clock.map(work, range(2)) == pytest.approx([0.25, 0.25])


def test_a_schedule_by_hand_is_not_disturbed_and_costs_no_requests(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD))
    a, b = Script(run, 0), Script(run, 1)
    sent: list[object] = []
    request = a.replica.passes.host.request
    a.replica.passes.host.request = lambda asked: (sent.append(asked), request(asked))[1]  # type: ignore[method-assign]

    def decay(script: Script) -> None:
        script.set(0.9**script.replica.passes.position)

    train_by_turns(a.train(3, before_step=decay), b.train(3, before_step=decay))
    leave_run(run, a.replica, b.replica)
    assert a.rates | b.rates == pytest.approx({k: 0.9**k for k in range(1, 3 * LENGTH + 1)})
    assert sum(isinstance(asked, ShareLRs) for asked in sent) == 3, "one for each pass"


def test_a_slow_worker_keeps_the_rate_of_its_own_epoch(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD))
    a, b = Script(run, 0), Script(run, 1)
    by_epoch = lambda script, epoch: script.set(0.5 ** (epoch + 1))  # noqa: E731
    fast, slow = a.train(3, by_epoch), b.train(3, by_epoch)
    run.let_others_begin()
    next(slow)
    list(islice(fast, LENGTH + 2))
    train_by_turns(slow, fast)
    leave_run(run, a.replica, b.replica)
    assert a.rates | b.rates == pytest.approx({k + 1: 0.5 ** (k // LENGTH) for k in range(3 * LENGTH)})


@pytest.mark.parametrize("method", [ASGD, ob.methods.LocalSGD(period=1)], ids=["server", "peers"])
@pytest.mark.parametrize("resumes", [False, True], ids=["restarted", "resumed"])
def test_a_new_process_begins_with_the_rate_of_the_run_and_cuts_that(resumes: bool, method: Any, clock: Clock) -> None:
    config = run_config(method, workers=1)
    run = clock.serve(config)
    script = Script(run)
    list(islice(script.train(4, plateau_after(0)), LENGTH + 3))
    script.replica.leave(done=False)
    if resumes:
        run.stop()
        run = clock.serve(config, resume=True)
    script = Script(run)
    list(script.train(4, plateau_after(2)))
    leave_run(run, script.replica)
    assert next(iter(script.rates.values())) == pytest.approx(0.5)
    assert at_ends(script) == pytest.approx([0.5, 0.5, 0.25])


def test_a_restarted_script_without_passes_begins_with_the_rate_of_the_run(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD, workers=1))
    for is_first in (True, False):
        script = Script(run)
        if is_first:
            train_step(script.replica, torch.ones(1, 1))
            script.set(0.3)
        train_step(script.replica, torch.ones(1, 1))
        script.replica.leave(done=False)
    assert script.share == pytest.approx(0.3)


def test_a_script_that_goes_through_earlier_passes_again_does_not_set_their_rates(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD, workers=1))
    for steps in (2 * LENGTH + 1, 4):
        script, shares = Script(run), []
        for epoch in range(3):
            script.set(0.5**epoch)
            for (x,) in islice(script.replica.shard(loader(shuffle=False)), steps - len(shares)):
                train_step(script.replica, x)
                shares.append(script.share)
        script.replica.leave(done=False)
    assert shares == pytest.approx([0.25] * 4)


@pytest.mark.parametrize("loads", [False, True], ids=["anew", "from a checkpoint"])
def test_a_cut_multiplies_the_rates_of_a_scheduler_that_counts(loads: bool, clock: Clock) -> None:
    """Worker 0 cuts after the first epoch, and worker 1 is restarted in the third."""
    run, make = clock.serve(run_config(ASGD)), lambda optimizer: schedulers.ExponentialLR(optimizer, 0.9)
    a, b = Script(run, 0, make), Script(run, 1, make)
    loop = a.train(4, cuts_after(0))
    train_by_turns(islice(loop, LENGTH + 2), islice(b.train(4), LENGTH + 2))
    b.replica.leave(done=False)
    saved = copy.deepcopy((a.optimizer.state_dict(), a.scheduler.state_dict())) if loads else None
    again = Script(run, 1, make, saved)
    train_by_turns(loop, again.train(4))
    leave_run(run, a.replica, again.replica)
    for script in (a, b, again):
        late = {k: share for k, share in script.rates.items() if k > 2 * LENGTH + 4 or k == max(script.rates)}
        assert late == pytest.approx({k: 0.5 * 0.9 ** (k - 1) for k in late})


def test_a_rate_that_is_a_tensor_stays_the_same_tensor(clock: Clock) -> None:
    run = clock.serve(run_config(ASGD))
    a = Script(run, 0)
    next(loop := a.train(1))
    a.set(0.5)
    next(loop)
    b = Script(run, 1)
    rate = b.optimizer.param_groups[0]["lr"] = torch.tensor(LR)
    train_by_turns(loop, b.train(1))
    leave_run(run, a.replica, b.replica)
    assert b.optimizer.param_groups[0]["lr"] is rate
    assert b.share == pytest.approx(0.5)


def test_a_warm_up_by_hand_from_0_leaves_no_worker_at_0(clock: Clock) -> None:
    """Worker 1 pauses during the warm-up, which worker 0 begins and ends."""
    run, make = clock.serve(run_config(ASGD)), lambda optimizer: schedulers.ExponentialLR(optimizer, 1.0)
    a, b = Script(run, 0, make), Script(run, 1, make)

    def warm_up(script: Script) -> None:
        if script is a and not a.rates:  # both begin together
            next(second)
        if (step := script.replica.global_step) <= 6:
            script.set(step / 6)

    first, second = a.train(2, before_step=warm_up), b.train(2, before_step=warm_up)
    list(islice(first, 9))
    train_by_turns(first, second)
    leave_run(run, a.replica, b.replica)
    for script in a, b:
        late = [share for position, share in script.rates.items() if position > LENGTH + 2]
        assert late
        assert late == pytest.approx([1.0] * len(late))
