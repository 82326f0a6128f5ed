"""Learning-rate schedulers follow the progress of the run: all workers together take the steps of one plain script."""

import copy
import io
import pickle
from collections.abc import Callable, Iterator
from itertools import islice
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
    train_by_turns,
    train_step,
)
from tests.support.virtual_runs import Clock, VirtualRun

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


def test_two_workers_follow_one_schedule(clock: Clock) -> None:
    """A slow worker's learning rate also follows the steps of the fast one."""
    run, rates = clock.serve(run_config()), plain_rates(one_cycle, 2 * PASS_LENGTH)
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


def test_a_scheduler_that_steps_after_passes_counts_passes(clock: Clock) -> None:
    """Also at a worker that joins late."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    first, second = (r.schedule(schedulers.ExponentialLR(r, 0.5)) for r in (a, b))
    for epoch in islice(a.epochs(4), 3):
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


def test_epochs_advances_the_scheduler_to_the_current_epoch(clock: Clock) -> None:
    """Also at a worker that joins late, and in a script that continues from its own checkpoint."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    first, second = (schedulers.ExponentialLR(r, 0.5) for r in (a, b))
    epochs = []
    for epoch in islice(a.epochs(2, 5, scheduler=first), 2):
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


def test_a_scheduler_counts_the_steps_of_streams_and_of_loops_without_passes(clock: Clock) -> None:
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    scheduler = b.schedule(schedulers.ExponentialLR(b, 0.9))
    run.let_others_begin()
    for k, x in enumerate(b.shard(Stream()), 1):
        train_step(b, x)
        scheduler.step()
        assert scheduler.last_epoch == b.passes.position == k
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


# ---------------------------------------------------------------- schedulers that are given to the replica

STEPS = 3 * PASS_LENGTH


def of_transformers(optimizer: Any) -> Any:
    return pytest.importorskip("transformers").get_linear_schedule_with_warmup(optimizer, 4, STEPS)


def parts(optimizer: Any) -> list[Any]:
    return [schedulers.LinearLR(optimizer, 0.1, total_iters=2), schedulers.ExponentialLR(optimizer, 0.9)]


KINDS: dict[str, Callable[[Any], Any]] = {
    "cosine": lambda o: schedulers.CosineAnnealingLR(o, STEPS),
    "one cycle": lambda o: schedulers.OneCycleLR(o, 25 * SGD.lr, total_steps=STEPS, cycle_momentum=False),
    "sequential": lambda o: schedulers.SequentialLR(o, parts(o), [2]),
    "chained": lambda o: schedulers.ChainedScheduler(parts(o)),
    "transformers": of_transformers,
    "list": parts,
}


class Script:
    """A script of three epochs that gives its schedulers to the replica. Without a ``run`` it is the plain script."""

    def __init__(self, make: Callable[[Any], Any], run: VirtualRun | None = None, worker: int = 0) -> None:
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), SGD.lr)
        self.scheduler = given = make(self.optimizer)
        self.replica: Any = run and ob.Replica(
            self.model, optimizer=self.optimizer, scheduler=given, rendezvous=run.rendezvous(worker)
        )
        self.rates: dict[int, float] = {}  # of each step, by its position in the run

    def train(self, when: str) -> Iterator[list[int]]:
        replica = self.replica
        for epoch in replica.epochs(3) if replica else range(3):
            self.step_schedulers(when == "before each epoch")
            for _ in replica.shard(loader()) if replica else loader():
                self.model(torch.ones(1)).sum().backward()
                (replica or self.optimizer).step()
                position = replica.passes.position if replica else len(self.rates) + 1
                self.rates[position] = self.optimizer.param_groups[0]["lr"]
                self.step_schedulers(when == "step")
                yield []
            self.step_schedulers(when == "epoch" or (when == "later epochs" and epoch > 0))

    def step_schedulers(self, is_due: bool) -> None:
        for scheduler in self.scheduler if isinstance(self.scheduler, list) else [self.scheduler]:
            if is_due:
                scheduler.step()


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("kind", "when"),
    [(kind, "step") for kind in KINDS] + [("list", when) for when in ("epoch", "later epochs", "before each epoch")],
)
def test_each_minibatch_has_the_rate_of_the_plain_script(kind: str, when: str, clock: Clock) -> None:
    """Worker 1 joins late, and worker 0 is restarted in the last epoch."""
    plain, run = Script(KINDS[kind]), clock.serve(run_config())
    list(plain.train(when))
    first = Script(KINDS[kind], run)
    loop = first.train(when)
    list(islice(loop, PASS_LENGTH + 3))
    late = Script(KINDS[kind], run, 1)
    late_loop = late.train(when)
    train_by_turns(islice(loop, 7), islice(late_loop, 7))
    first.replica.leave(done=False)
    again = Script(KINDS[kind], run)
    train_by_turns(again.train(when), late_loop)
    leave_run(run, again.replica, late.replica)
    assert late.rates
    assert again.rates
    assert first.rates | late.rates | again.rates == plain.rates


def test_a_worker_that_has_no_step_of_an_epoch_does_not_count_it_twice(clock: Clock) -> None:
    """A restarted script without `epochs` goes through the earlier passes again."""
    run = clock.serve(run_config(workers=1))
    for steps in (2 * PASS_LENGTH + 1, 4):
        script, rates = Script(lambda o: schedulers.ExponentialLR(o, 0.5), run), []
        for _ in range(3):
            for (x,) in islice(script.replica.shard(loader()), steps - len(rates)):
                rates.append(script.optimizer.param_groups[0]["lr"])
                train_step(script.replica, x)
            if len(rates) < steps:
                script.scheduler.step()
        script.replica.leave(done=False)
    assert rates == [SGD.lr / 4] * 4


@pytest.mark.parametrize("kind", KINDS)
def test_alone_a_given_scheduler_makes_the_weights_of_the_plain_loop(kind: str) -> None:
    """Also with steps of three minibatches that do not fill a pass."""
    weights = []
    for is_plain in (True, False):
        torch.manual_seed(0)
        script, data = Script(KINDS[kind]), [torch.randn(2, 1) for _ in range(10)]
        model, optimizer = script.model, script.optimizer
        replica = None if is_plain else ob.Replica(model, optimizer=optimizer, scheduler=script.scheduler)
        for _ in range(3):
            for k, x in enumerate(replica.shard(data) if replica else data):
                model(x).square().mean().backward()
                if k % 3 == 0:
                    (replica or optimizer).step()
                    optimizer.zero_grad()
                    script.step_schedulers(True)
        weights.append(torch.cat([model.weight[0], model.bias]))
    assert torch.equal(*weights)


@pytest.mark.parametrize("kind", ["cosine", "sequential", "chained"])
def test_a_given_scheduler_is_saved_and_copied_as_a_plain_one(kind: str, clock: Clock) -> None:
    run = clock.serve(run_config(workers=1))
    plain, script = Script(KINDS[kind]), Script(KINDS[kind], run)
    for one in (plain, script):
        list(islice(one.train("step"), 5))
    assert isinstance(script.scheduler, type(plain.scheduler))
    assert script.replica.schedule(script.scheduler) is script.scheduler

    def saved(value: Any, weights_only: bool) -> Any:
        torch.save(value, file := io.BytesIO())
        return torch.load(io.BytesIO(file.getvalue()), weights_only=weights_only)

    assert saved(script.scheduler.state_dict(), True) == plain.scheduler.state_dict()
    for twin in (
        saved(script.scheduler, False),
        pickle.loads(pickle.dumps(script.scheduler)),
        copy.deepcopy(script.scheduler),
    ):
        assert type(twin) is type(plain.scheduler)
        assert twin.state_dict() == plain.scheduler.state_dict()
    script.replica.leave()


def test_one_cycle_is_not_stepped_beyond_its_end(clock: Clock) -> None:
    """The script's steps of five minibatches leave two of each pass over, which the run counts too."""
    run = clock.serve(run_config(workers=1))
    script = Script(lambda o: schedulers.OneCycleLR(o, 25 * SGD.lr, total_steps=6, cycle_momentum=False), run)
    for _ in range(3):
        for k, (x,) in enumerate(script.replica.shard(loader())):
            if k % 5 == 0 and k:
                train_step(script.replica, x)
                script.scheduler.step()
    assert script.scheduler.last_epoch == 6
    script.replica.leave()


def test_what_is_no_scheduler_of_the_optimizer_is_refused() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer, other = (torch.optim.SGD(model.parameters(), 0.1) for _ in range(2))
    own, inner = schedulers.StepLR(optimizer, 1), parts(optimizer)
    for given, scheduler, message in [
        (None, own, r"scheduler = StepLR without an optimizer: pass optimizer="),
        (other, own, r"scheduler = StepLR: it sets the learning rate of another SGD .* create it for the optimizer"),
        (optimizer, "cosine", r"scheduler = 'cosine': must be a scheduler.*such as"),
        (optimizer, [own, None], r"scheduler = None: must be a scheduler"),
        (optimizer, schedulers.StepLR, r"scheduler = <class .*StepLR'>: must be a scheduler"),
        (optimizer, optimizer, r"scheduler = SGD \(.*must be a scheduler"),
        (optimizer, [*inner, schedulers.ChainedScheduler(inner)], r"LinearLR: it is a part of the ChainedScheduler"),
    ]:
        with pytest.raises(ValueError, match=message):
            ob.Replica(model, ob.methods.LocalSGD(), optimizer=given, scheduler=scheduler)


def test_each_of_several_optimizers_may_have_a_scheduler(clock: Clock) -> None:
    run, model = clock.serve(run_config(ob.methods.LocalSGD(period=2), workers=1)), torch.nn.Linear(1, 1)
    optimizers = [torch.optim.SGD([p], 0.1) for p in model.parameters()]
    given = [schedulers.ExponentialLR(optimizer, 0.5) for optimizer in optimizers]
    with ob.Replica(model, optimizer=optimizers, scheduler=given, rendezvous=run.rendezvous(0)) as replica:
        for (x,) in islice(replica.shard(loader(), 0, skip=3), 1):
            train_step(replica, x)
            for scheduler in given:
                scheduler.step()
        assert [scheduler.last_epoch for scheduler in given] == [4, 4]
