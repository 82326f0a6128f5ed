"""A minibatch without a step goes to the other workers, or is counted. Other ways to use minibatches are no skips."""

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import offbeat as ob
from offbeat.replica.data.guesses import MAX_IDLE
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Lease, Opening
from offbeat.runtime.protocol.accounts.pass_table import KEPT
from offbeat.runtime.protocol.accounts.requests import CheckIn, Handback, LeaseRequest
from tests.support.loaders import SGD, flatten, leave_run, make_replicas, run_config, train_by_turns
from tests.support.virtual_runs import Clock

SIZE = 2 * MAX_IDLE + 12
DATA = [torch.tensor([float(k)]) for k in range(SIZE)]
Loop = Callable[[ob.Replica, Iterable[Tensor]], Iterator[list[int]]]
"""Trains on minibatches, and yields the examples of each step."""


def loss(replica: ob.Replica, x: Tensor) -> Tensor:
    return replica.model(x / SIZE).square().sum()


def skipping(is_skipped: Callable[[int], bool], how: str = "before backward") -> Loop:
    def loop(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
        for x in minibatches:
            replica.zero_grad()
            if not is_skipped(int(x)) or how == "after backward":
                loss(replica, x).backward()
            if not is_skipped(int(x)) or how == "by an empty step":
                replica.step()
            yield [] if is_skipped(int(x)) else [int(x)]

    return loop


plain = skipping(lambda k: False)


def epochs(replica: ob.Replica, loop: Loop, count: int = 2, data: Any = DATA) -> Iterator[list[int]]:
    for _ in replica.epochs(count):
        yield from loop(replica, replica.shard(data))


def each(count: int, numbers: Iterable[int] = range(SIZE)) -> Counter[int]:
    return Counter(dict.fromkeys(numbers, count))


@pytest.mark.parametrize("how", ["before backward", "after backward", "by an empty step"])
def test_another_worker_trains_what_one_skips(how: str, clock: Clock) -> None:
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    first = epochs(a, skipping(lambda k: k % 3 == 0, how))
    second = epochs(b, plain)
    run.let_others_begin()
    seen = flatten(itertools.islice(second, 1))
    main = clock.start(flatten, first)
    clock.sleep(10.0)
    assert not main.done()  # it waits for the minibatches that the other one holds
    assert Counter(seen + flatten(second) + main.result()) == each(2)
    leave_run(run, a, b)
    assert (run.state.leases.passes.stepless(), run.state.leases.used) == (0, 2 * SIZE)


@pytest.mark.parametrize(
    "method", [None, ob.methods.LocalSGD(period=3), ob.methods.ASGD()], ids=["auto", "peers", "server"]
)
@pytest.mark.parametrize("healthy", [0, 5])
def test_a_worker_that_skips_everything_does_not_use_up_the_run(method: Any, healthy: int, clock: Clock) -> None:
    """It fails after this many ``healthy`` steps, and the other worker joins only when it has left."""
    run, calls = clock.serve(run_config(None)), itertools.count()

    def train(worker: int, loop: Loop) -> list[int]:
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        with ob.Replica(model, method, optimizer=optimizer, rendezvous=run.rendezvous(worker)) as replica:
            return flatten(epochs(replica, loop))

    def failing(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
        yield from plain(replica, (x for x in minibatches if next(calls) < healthy))

    first = clock.start(train, 0, failing)
    if isinstance(method, ob.methods.LocalSGD):  # a peer that is done waits for the others
        clock.wait_until(lambda: run.state.sessions, "worker 0")
    else:
        first.result()
    seen = train(1, plain) + first.result()
    assert Counter(seen) == each(2)
    assert run.state.leases.passes.stepless() == 0


@pytest.mark.parametrize("data", [DATA, iter], ids=["leased", "stream"])
def test_minibatches_that_all_workers_skip_are_counted(data: Any, clock: Clock, caplog: Any) -> None:
    run, loop = clock.serve(run_config()), skipping(lambda k: k % 5 == 0)
    replicas = make_replicas(run)
    seen = train_by_turns(*(loop(one, one.shard(iter(DATA) if data is iter else data)) for one in replicas))
    leave_run(run, *replicas)
    assert Counter(flatten(seen)) == each(1, (k for k in range(SIZE) if k % 5))
    assert run.state.leases.passes.stepless() == SIZE // 5
    assert caplog.text.count("minibatches that led to no step at this worker") == 2


@pytest.mark.parametrize("method", [SGD, ob.methods.LocalSGD()], ids=["server", "peers"])
def test_alone_a_skipped_minibatch_is_counted_and_not_repeated(method: ob.Method, caplog: Any) -> None:
    with ob.Replica(nn.Linear(1, 1), method) as replica:
        assert len(list(epochs(replica, skipping(lambda k: k % 5 == 0)))) == 2 * SIZE
    assert caplog.messages == [f"worker 0: minibatches that led to no step at this worker: {2 * SIZE // 5}"]


def test_a_minibatch_that_is_skipped_while_gradients_accumulate_is_counted(caplog: Any) -> None:
    with ob.Replica(nn.Linear(1, 1), SGD) as replica:
        for x in replica.shard(DATA):
            if x != 9:
                loss(replica, x).backward()
            if x % 4 == 3:
                replica.step()
    assert caplog.messages == ["worker 0: minibatches that led to no step at this worker: 1"]


def groups(minibatches: Iterable[Tensor], size: int = 5) -> Iterator[list[Tensor]]:
    remaining = iter(minibatches)
    return iter(lambda: list(itertools.islice(remaining, size)), [])


def accumulating(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
    seen = []
    for x in minibatches:
        loss(replica, x).backward()
        seen.append(int(x))
        if len(seen) == 5:
            replica.step()
            yield seen
            seen = []
    if seen:
        replica.step()
        yield seen


def gathering(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
    for group in groups(minibatches):
        sum(loss(replica, x) for x in group).backward()
        replica.step()
        yield list(map(int, group))


def reading_ahead(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
    return plain(replica, (x for x, _ in itertools.pairwise(itertools.chain(minibatches, [None]))))


def reading_in_chunks(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
    return plain(replica, itertools.chain.from_iterable(groups(minibatches)))


def evaluating_too(replica: ob.Replica, minibatches: Iterable[Tensor]) -> Iterator[list[int]]:
    yield from plain(replica, minibatches)
    for x in replica.shard(DATA[:7]):
        loss(replica, x)
        yield []


@pytest.mark.parametrize("loop", [accumulating, gathering, reading_ahead, reading_in_chunks, evaluating_too])
def test_other_loops_skip_nothing(loop: Loop, clock: Clock, caplog: Any) -> None:
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    assert Counter(flatten(train_by_turns(*(epochs(replica, loop) for replica in replicas)))) == each(2)
    leave_run(run, *replicas)
    assert run.state.leases.passes.stepless() == 0
    assert "no step" not in caplog.text


def test_steps_of_the_scripts_own_between_exchanges_use_their_minibatches(caplog: Any) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    with ob.Replica(model, optimizer=optimizer) as replica:
        for x in replica.shard(DATA):
            loss(replica, x).backward()
            optimizer.step()
            optimizer.zero_grad()
            if x < 3 or x % 4 == 3:
                replica.exchange()
    assert not caplog.messages


@pytest.mark.parametrize("switch", ["no_grad", "eval"])
def test_an_evaluation_on_the_training_data_is_shared(switch: str, clock: Clock) -> None:
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    train_by_turns(*(plain(replica, replica.shard(DATA)) for replica in replicas))
    for replica in replicas:
        replica.model.train(switch != "eval")
    with torch.set_grad_enabled(switch != "no_grad"):
        seen = train_by_turns(*(([int(x)] for x in replica.shard(DATA)) for replica in replicas))
    assert Counter(flatten(seen)) == each(1)
    leave_run(run, *replicas)


def test_a_snapshot_has_the_count_and_returns_the_offers() -> None:
    leases, resumed, opening = Leases(workers=2), Leases(workers=2), Opening(0, 0, 2, "loader a")
    for worker, count in (0, 2), (1, 1):
        leases.join(worker)
        grant = Dispatcher(leases).answer(
            worker, LeaseRequest(opening, minibatches=count, handback=Handback(trained=[opening]))
        )
        Dispatcher(leases).answer(worker, CheckIn(handback=Handback(skipped=grant.leases)))
    assert leases.passes.stepless() == 2
    resumed.load_state_dict(leases.state_dict())
    resumed.join(0)
    assert Dispatcher(resumed).answer(0, LeaseRequest(opening, minibatches=2)).leases == [Lease(0, 0, 1)]
    assert resumed.passes.stepless() == 1


def test_offers_wait_for_a_worker_that_is_many_passes_behind() -> None:
    leases = Leases(workers=2)
    leases.join(0)
    leases.join(1)
    for number in range(2 * KEPT):
        opening = Opening(0, number, 3, "loader a")
        grant = Dispatcher(leases).answer(
            0, LeaseRequest(opening, minibatches=3, this_pass_only=True, handback=Handback(trained=[opening]))
        )
        Dispatcher(leases).answer(0, CheckIn(handback=Handback(skipped=grant.leases)))
    for number in range(2 * KEPT):
        grant = Dispatcher(leases).answer(1, LeaseRequest(Opening(0, number, 3, "loader a"), minibatches=3))
        leases.use(1, grant.leases)
    assert (leases.used, leases.passes.stepless(), leases.passes) == (6 * KEPT, 0, {})


def test_a_skip_is_seen_although_the_gradients_of_the_last_step_are_kept(caplog: Any) -> None:
    with ob.Replica(nn.Linear(1, 1), SGD, keep_gradients=True) as replica:
        for x in replica.shard(DATA):
            if x != 9:
                loss(replica, x).backward()
                replica.step()
    assert caplog.messages == ["worker 0: minibatches that led to no step at this worker: 1"]
