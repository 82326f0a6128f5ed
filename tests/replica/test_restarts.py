"""A restarted worker continues everything: its stream, its script's epoch, its learning rate and its loader."""

import copy
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import offbeat as ob
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Lease, Opening
from offbeat.runtime.protocol.accounts.notes import MAX_NOTE
from offbeat.runtime.protocol.accounts.requests import AskPlace, LeaseRequest, ReadNote, WriteNote
from offbeat.runtime.protocol.config import RunConfig
from tests.support.loaders import (
    DATASET_SIZE,
    flatten,
    loader,
    make_replicas,
    number_dataset,
    run_config,
    standalone_replica,
    train_by_turns,
    train_on,
)
from tests.support.virtual_runs import Clock

ALL = list(range(DATASET_SIZE))


class Numbers(IterableDataset):  # type: ignore[type-arg]
    def __iter__(self) -> Iterator[torch.Tensor]:
        return (torch.tensor([float(k)]) for k in ALL)


def restarted(run: Any, replica: ob.Replica, model: nn.Module | None = None, **options: Any) -> ob.Replica:
    replica.leave(done=False)
    return ob.Replica(model or nn.Linear(1, 1), rendezvous=run.rendezvous(replica.id), **options)


def test_a_stream_goes_on_where_the_worker_was(clock: Clock) -> None:
    run, stream = clock.serve(run_config()), DataLoader(Numbers(), 2)
    a, b = make_replicas(run)

    def train(replica: ob.Replica) -> Iterator[list[int]]:
        for _ in replica.epochs(3):
            yield from train_on(replica, replica.shard(stream))

    first = train(a)
    seen = flatten(islice(first, 12 + 3)) + flatten(islice(train(b), 2))
    b = restarted(run, b)
    loop = train(b)
    seen += next(loop)
    assert b.passes.position > 12 + 5
    seen += flatten(train_by_turns(first, loop))
    assert sorted(seen) == sorted(3 * ALL)
    a.leave()
    b.leave()


def test_the_loop_over_a_stream_that_is_over_repeats_nothing(clock: Clock) -> None:
    run, stream = clock.serve(run_config(workers=1)), DataLoader(Numbers(), 2)
    (replica,) = make_replicas(run, 1)
    flatten(train_on(replica, replica.shard(stream)))
    flatten(islice(train_on(replica, replica.shard(stream)), 5))
    replica = restarted(run, replica)
    assert [flatten(train_on(replica, replica.shard(stream))) for _ in range(2)] == [[], ALL[10:]]
    replica.leave()


def test_a_snapshot_has_the_place_of_a_stream_and_notes() -> None:
    run, resumed = Dispatcher(Leases()), Dispatcher(Leases())
    stream = Opening(0, 1, None, "stream a", first=7)
    run.join(1)
    run.answer(1, AskPlace(stream))
    run.answer(1, WriteNote("best", "a"))
    assert "not kept" in run.answer(1, WriteNote("best", MAX_NOTE * "b")).bulletin.warning
    run.leases.use(1, run.granter.take(1, 4).leases[1::2])
    resumed.load_state_dict(run.state_dict())
    resumed.join(2)
    place = resumed.answer(2, AskPlace(stream._replace(first=0)))
    assert place.first == 7
    assert list(resumed.granter.take(2, 3).leases) == [Lease(0, 1, index) for index in (0, 2, 4)]
    assert resumed.answer(2, ReadNote("best")).text == "a"


def test_a_resumed_run_refuses_another_order() -> None:
    leases, resumed = Leases(), Leases()
    Dispatcher(leases).opener.open(0, Opening(0, 0, 5, "loader a"))
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    resumed.join(1)
    assert "another order" in Dispatcher(resumed).answer(0, LeaseRequest(Opening(0, 0, 5, "loader b"))).bulletin.refused
    assert Dispatcher(resumed).answer(1, LeaseRequest(Opening(0, 0, 5, "loader c"))).bulletin.refused


@pytest.mark.parametrize(("passes", "start"), [(1, 3), (1, 0), (2, 3), (2, 2)])
def test_a_script_goes_on_from_the_epoch_that_it_names(passes: int, start: int, clock: Clock) -> None:
    """It ends in the fourth of five epochs, and begins again at ``start``."""
    run = clock.serve(run_config(workers=1))
    (replica,) = make_replicas(run, 1)

    def train(replica: ob.Replica, start: int) -> Iterator[list[int]]:
        for epoch in range(start, 5):
            for _ in range(passes):
                yield from train_on(replica, replica.shard(loader(), epoch=epoch))

    seen = flatten(islice(train(replica, 0), 3 * passes * 12 + 4))
    replica = restarted(run, replica)
    seen += flatten(train(replica, start))
    replica.leave()
    assert sorted(seen) == sorted(5 * passes * ALL)


@pytest.mark.parametrize("loads", ["nothing", "weights", "weights after the replica", "the optimizer"])
def test_a_script_that_resumes_itself_without_naming_its_epoch_is_refused_before_it_trains(loads, clock):
    """Each start loads a pretrained model. Only one epoch of five is over, so the script would end like a complete one."""
    run = clock.serve(run_config(ob.methods.LocalSGD(period=2), workers=1))

    def start(loads="nothing"):
        model = nn.Linear(1, 1)
        model.load_state_dict(nn.Linear(1, 1).state_dict())
        optimizer = torch.optim.Adam(model.parameters())
        if loads == "weights":
            model.load_state_dict(saved[0])
        if loads == "the optimizer":
            optimizer.load_state_dict(saved[1])
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0))
        if loads == "weights after the replica":
            model.load_state_dict(saved[0])
        return replica

    replica = start()
    seen = flatten(train_on(replica, replica.shard(loader())))
    saved = copy.deepcopy((replica.model.state_dict(), replica.state_dict()))
    seen += flatten(islice(train_on(replica, replica.shard(loader())), 4))
    replica.leave(done=False)
    replica = start(loads)
    if loads == "nothing":
        seen += [k for _ in range(5) for k in flatten(train_on(replica, replica.shard(loader())))]
        assert sorted(seen) == sorted(5 * ALL)
    else:
        with pytest.raises(ob.RunRefused, match=r"checkpoint of its own.*replica.epochs\(start, stop\)"):
            next(iter(replica.shard(loader())))
    replica.leave(done=loads == "nothing")


def test_a_shard_can_be_copied():
    replica = standalone_replica()
    shard = copy.copy(replica.shard(loader()))
    assert (shard.batch_size, sorted(flatten(train_on(replica, shard)))) == (2, ALL)
    replica.leave()


@pytest.mark.parametrize("start", [0, 3])
def test_a_run_fails_if_its_scripts_end_before_the_pass_that_it_had_come_to(start: int, clock: Clock) -> None:
    """It loads no checkpoint. A script that begins at 0 again comes to that pass."""
    run = clock.serve(run_config(workers=1))
    (replica,) = make_replicas(run, 1)

    def train(replica: ob.Replica, start: int) -> Iterator[list[int]]:
        for _ in range(start, 5):
            yield from train_on(replica, replica.shard(loader()))

    flatten(islice(train(replica, 0), 3 * 12 + 4))
    replica = restarted(run, replica)
    flatten(train(replica, start))
    replica.leave()
    run.join()
    assert run.succeeded is (start == 0)
    assert any("ended in pass 1, and it had come to pass 3" in line for line in run.log_lines) is (start == 3)


@pytest.mark.parametrize("unit", ["step", "two minibatches", "pass", "no pass"])
def test_the_first_step_has_the_rate_of_the_run(unit: str, clock: Clock) -> None:
    run = clock.serve(run_config(workers=1))

    def rates(replica: ob.Replica) -> Iterator[float]:
        scheduler = replica.schedule(torch.optim.lr_scheduler.ExponentialLR(replica, 0.9))
        for _ in [0] if unit == "no pass" else replica.epochs(4):
            batches = [torch.ones(1, 1)] * 48 if unit == "no pass" else (x for (x,) in replica.shard(loader()))
            for k, x in enumerate(batches):
                replica.model(x).sum().backward()
                if unit != "two minibatches" or k % 2:
                    rate = replica.param_groups[0]["lr"]
                    replica.step()
                    if unit != "pass":
                        scheduler.step()
                    yield rate
            if unit == "pass":
                scheduler.step()

    expected = list(islice(rates(standalone_replica()), 18))
    (replica,) = make_replicas(run, 1)
    before = list(islice(rates(replica), 15))
    replica = restarted(run, replica)
    assert before + list(islice(rates(replica), 3)) == pytest.approx(expected)
    assert expected[15] < expected[0]
    replica.leave()


@pytest.mark.usefixtures("each_size")
def test_an_empty_adam_causes_no_spike(clock: Clock) -> None:
    """Without a warm-up its first step moves each weight by 0.02, which makes a loss of about 0.02."""
    run = clock.serve(run_config(ob.methods.LocalSGD(period=5), workers=1))
    x = torch.randn(200, 64, generator=torch.Generator().manual_seed(0))

    def train(steps: int) -> list[float]:
        torch.manual_seed(0)
        model, losses = nn.Linear(64, 1), []
        optimizer = torch.optim.AdamW(model.parameters(), 0.02, weight_decay=0)
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=run.rendezvous(0))
        for _ in range(steps):
            loss = (model(x)[:, 0] - x.sum(1) / 8).square().mean()
            loss.backward()
            replica.step()
            losses.append(loss.item())
            assert optimizer.param_groups[0]["lr"] == 0.02
        replica.leave(done=False)
        return losses

    assert train(200)[-1] < 1e-5
    assert max(train(150)) < 1e-3


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("saved_by", ["shard", "the loader"])
def test_a_stateful_loader_goes_on_from_its_state(saved_by: str) -> None:
    """With ``shard`` the state is from a shuffled second pass."""
    stateful = pytest.importorskip("torchdata.stateful_dataloader")
    first, second = (stateful.StatefulDataLoader(number_dataset(), 2, shuffle=saved_by == "shard") for _ in "ab")
    replica = standalone_replica()
    flatten(train_on(replica, replica.shard(first)) if saved_by == "shard" else [])
    loop = train_on(replica, replica.shard(first) if saved_by == "shard" else first)
    seen = flatten(islice(loop, 7))
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    replica.leave()
    replica = standalone_replica()
    assert sorted(seen + flatten(train_on(replica, replica.shard(second)))) == ALL
    assert sorted(flatten(train_on(replica, replica.shard(second)))) == ALL
    replica.leave()


def test_the_time_that_a_worker_was_out_of_the_run_is_no_wait(clock: Clock) -> None:
    run = clock.serve(RunConfig(ob.ASGD(), beat=1.0, timeout=5.0))
    model, rendezvous = torch.nn.Linear(1, 1), run.rendezvous(0)

    def script() -> None:
        with ob.Replica(model, ob.ASGD(), rendezvous=rendezvous) as replica:
            for _ in replica.steps(20):
                model(torch.ones(1)).backward()
                replica.step()

    started = clock.start(script)
    run.wait_until(lambda: run.state.gradients, "a step")
    rendezvous.system.pause(30.0)
    started.result()
    assert run.state.run.joins[0] == 2
    assert max(waited for *_, waited in run.trace().times()) < 1.0


def test_a_worker_that_is_not_done_leaves_only_when_the_host_has_its_buffers(clock):
    """Its launcher stops the host next."""
    clock.world.random_delay = lambda: 0.5
    run, model = clock.serve(RunConfig(ob.ASGD(lr=0.1))), torch.nn.BatchNorm1d(2)
    replica = ob.Replica(model, rendezvous=run.rendezvous(0))
    model(torch.randn(4, 2)).sum().backward()
    replica.step()
    replica.leave(done=False)
    assert torch.equal(run.server.model()["running_mean"], model.running_mean)
