"""Passes over data in training loops: each takes every example once, or is refused with the cure."""

import itertools
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    TensorDataset,
    random_split,
)

import offbeat as ob
from offbeat.replica.data.orders import AHEAD, WINDOW, GeneratorStates, Order
from offbeat.runtime.protocol.accounts.minibatches import COUNTED, Lease
from tests.support.loaders import (
    DATASET_SIZE,
    SGD,
    ShuffledBatches,
    flatten,
    leave_run,
    loader,
    make_replicas,
    number_dataset,
    run_config,
    standalone_replica,
    train_by_turns,
    train_on,
    train_step,
)
from tests.support.virtual_runs import Clock, VirtualRun

# minibatches of several workers


def test_replica_steps_counts_the_steps_of_all_workers(clock: Clock) -> None:
    """For scripts that draw their own minibatches. If a worker leaves early, others take the rest of its steps."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)

    def train(replica: ob.Replica) -> Iterator[list[int]]:
        for number in replica.steps(DATASET_SIZE):
            train_step(replica, torch.tensor([[float(number)]]))
            yield [number]

    first, second = train(a), train(b)
    seen = [*next(first), *next(second), *next(second)]
    a.leave(done=False)
    seen += flatten(second)
    b.leave()
    assert sorted(seen) == list(range(DATASET_SIZE))
    assert [replica.main for replica in (a, b)] == [True, False]


@pytest.mark.parametrize(
    "method", [SGD, ob.methods.LocalSGD(ob.Local(ob.SGD(1e-4)), period=2)], ids=["server", "peers"]
)
def test_a_pass_after_an_interrupted_one_is_complete(method: ob.Method) -> None:
    replica = standalone_replica(method)
    for stop in (3, 1, None, None):
        seen = [n for batch in itertools.islice(train_on(replica, replica.shard(loader())), stop) for n in batch]
        assert len(seen) == len(set(seen)) == (DATASET_SIZE if stop is None else 2 * stop)
        assert replica._manager.guard.unfinished == (stop is not None)
    replica.leave()


def test_other_workers_take_the_minibatches_of_an_interrupted_pass(clock: Clock) -> None:
    """When a loop ends early, all minibatches without a step return, even if they were begun. An iterator that is kept
    but not continued blocks no other worker."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    first = list(itertools.islice(train_on(a, a.shard(loader())), 3))
    for _ in a.shard(loader()):  # its second pass, without a step
        break
    held = iter(a.shard(loader()))  # its third pass, which it continues at the end
    kept = next(held)
    train_step(a, kept[0])
    rest = list(train_on(b, b.shard(loader())))
    assert sorted(n for batch in first + rest for n in batch) == list(range(DATASET_SIZE))
    assert sorted(n for batch in train_on(b, b.shard(loader())) for n in batch) == list(range(DATASET_SIZE))
    seen = train_by_turns(train_on(b, b.shard(loader())), train_on(a, iter(lambda: next(held, None), None)))
    assert sorted(flatten(seen) + kept[0].flatten().int().tolist()) == list(range(DATASET_SIZE))
    leave_run(run, a, b)
    assert [i.lost for i in run.trace().incidents] == [0] * 4


def test_validation_can_be_shared_during_or_after_a_pass_of_training(clock: Clock) -> None:
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    validated = [Counter[int](), Counter[int]()]

    def train(replica: ob.Replica, inside: bool) -> Iterator[list[int]]:
        for k, batch in enumerate(train_on(replica, replica.shard(loader()))):
            if inside and k == 2:
                validated[0].update(int(n) for (x,) in replica.shard(loader(11, shuffle=False)) for n in x)
            yield batch
        if not inside:
            validated[1].update(int(n) for (x,) in replica.shard(loader(9, shuffle=False)) for n in x)

    for inside in (True, False):
        seen = train_by_turns(*(train(replica, inside) for replica in replicas))
        assert sorted(flatten(seen)) == list(range(DATASET_SIZE))
        assert all(seen)
    assert (validated[0], validated[1]) == (Counter(range(11)), Counter(range(9)))
    leave_run(run, *replicas)


def test_two_passes_at_once_are_refused() -> None:
    """Workers load ahead, so the two minibatches of a pair could go to different workers."""
    replica = standalone_replica()
    pairs = zip(replica.shard(loader()), replica.shard(loader()), strict=True)
    assert next(pairs)
    with pytest.raises(ValueError, match=r"pass 0 continues before the end of pass 1, .*StackDataset.* plain loader"):
        next(pairs)
    del pairs
    assert len(list(replica.shard(loader()))) == DATASET_SIZE // 2
    replica.leave()


def test_a_late_worker_begins_with_the_current_epoch(clock: Clock) -> None:
    run = clock.serve(run_config())
    (a,) = make_replicas(run, 1)
    epochs, late_epochs = a.epochs(5), []
    for epoch in itertools.islice(epochs, 3):
        batches = train_on(a, a.shard(loader()))
        seen = list(batches) if epoch < 2 else list(itertools.islice(batches, 5))
        assert list(a.shard(loader(3, shuffle=False), epoch=epoch))  # a second pass of the same epoch
    assert run.server.status()["total"] == 5 * (len(loader()) + len(loader(3)))
    a.leave(done=False)
    b = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(1))
    for epoch in b.epochs(5):
        late_epochs.append(epoch)
        late_batches = list(train_on(b, b.shard(loader())))
        if epoch == 2:
            assert sorted(flatten(seen + late_batches)) == list(range(DATASET_SIZE))
    assert late_epochs == [2, 3, 4]
    assert list(b.epochs(5)) == []
    b.leave()
    run.stop()


def test_a_script_that_resumes_from_its_own_checkpoint_can_name_the_epoch(clock: Clock) -> None:
    """All workers then share the pass of this epoch, however many passes each has begun."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    seen = train_by_turns(train_on(a, a.shard(loader(), epoch=7)), train_on(b, b.shard(loader(), epoch=7)))
    assert sorted(flatten(seen)) == list(range(DATASET_SIZE))
    assert all(seen)
    with pytest.raises(ValueError, match="epoch = -1: it must be an integer of at least 0"):
        a.shard(loader(), epoch=-1)
    leave_run(run, a, b)


def test_a_slow_worker_gets_minibatches_of_each_pass(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    """The last ones of a pass are reserved for workers that have had none, until the run is two passes ahead. After
    that, a loop over the missed pass gets one of the current pass."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    counts = [Counter[int](), Counter[int]()]
    for _ in range(3):
        counts[0].update(flatten(train_on(a, a.shard(loader(8)))))
    for number in range(2):
        before = counts[1].total()
        counts[1].update(flatten(train_on(b, b.shard(loader(8)))))
        assert counts[1].total() > before, number
    assert sum(counts, Counter()) == Counter(dict.fromkeys(range(8), 3))
    assert caplog.text.count("was over before this worker began it") == 1
    assert "replica.epochs(n)" in caplog.text
    leave_run(run, a, b)


def test_a_script_that_loops_over_epochs_is_not_advised_to(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    run.let_others_begin()
    epochs = b.epochs(3)
    assert next(epochs) == 0
    for _ in a.epochs(3):
        list(train_on(a, a.shard(loader(8))))
    list(train_on(b, b.shard(loader(8))))
    assert "was over before this worker began it" in caplog.text
    assert "replica.epochs(n)" not in caplog.text
    leave_run(run, a, b)


# orders


class OwnGenerator(ShuffledBatches):
    """Shuffles with a generator of its own."""

    def __init__(self, generator: Any) -> None:
        super().__init__(lambda batches: None)
        self.generator = generator

    def __iter__(self) -> Iterator[list[int]]:
        batches = list(self.batches)
        self.generator.shuffle(batches)
        return iter(batches)


def by_numpy(batches: list[Any]) -> None:
    sys.modules["numpy"].random.shuffle(batches)


@pytest.mark.parametrize("kind", ["random", "numpy", "own random", "own numpy", "torch", "weights"])
def test_all_workers_have_the_same_order_whatever_generator_draws_it(clock: Clock, kind: str) -> None:
    """It follows from the seed of the run, and differs between passes. The script's generators keep their states."""
    np = pytest.importorskip("numpy")
    weights = torch.utils.data.WeightedRandomSampler([1.0] * DATASET_SIZE, DATASET_SIZE, replacement=False)
    loaders: dict[str, Callable[[], DataLoader[Any]]] = {
        "random": lambda: DataLoader(number_dataset(), batch_sampler=ShuffledBatches(random.shuffle)),
        "numpy": lambda: DataLoader(number_dataset(), batch_sampler=ShuffledBatches(by_numpy)),
        "own random": lambda: DataLoader(number_dataset(), batch_sampler=OwnGenerator(random.Random())),
        "own numpy": lambda: DataLoader(number_dataset(), batch_sampler=OwnGenerator(np.random.default_rng())),
        "torch": lambda: loader(generator=torch.Generator()),
        "weights": lambda: loader(sampler=weights, shuffle=None),
    }
    run = clock.serve(run_config(seed=5))
    replicas = make_replicas(run)
    orders = []
    for number in range(2):
        walks = []
        for i, replica in enumerate(replicas):
            random.seed(i), np.random.seed(i), torch.manual_seed(i)
            states = random.getstate(), np.random.get_state()[2], torch.get_rng_state().tolist()
            batches = iter(replica.shard(loaders[kind]()))
            walks.append(train_on(replica, itertools.chain([next(batches)], batches)))
            assert states[:2] == (random.getstate(), np.random.get_state()[2])
            if kind == "numpy":  # else the loader draws a seed of its own
                assert len(states[2]) == len(torch.get_rng_state())
        seen = train_by_turns(*walks)
        assert sorted(flatten(seen)) == list(range(DATASET_SIZE)), number
        orders.append(seen)
    assert orders[0] != orders[1]
    leave_run(run, *replicas)


def test_passes_that_differ_among_workers_are_refused(clock: Clock) -> None:
    """The run goes on without a worker that has other data after a restart."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    b.leave(done=False)
    b = ob.Replica(b.model, rendezvous=run.rendezvous(1))
    secret = random.Random()
    by_time = ShuffledBatches(lambda batches: secret.shuffle(batches))
    cases: list[tuple[Any, Any, str]] = [
        (
            loader(batch=4),
            loader(batch=2),
            "pass 0 has 12 minibatches at this worker and 6 at others: all workers need",
        ),
        (loader(), loader(DATASET_SIZE + 1, drop_last=True), "pass 1 begins with other minibatches at this worker"),
        (
            DataLoader(number_dataset(), batch_sampler=by_time),
            DataLoader(number_dataset(), batch_sampler=by_time),
            "pass 2 begins with other",
        ),
        (
            loader(),
            number_dataset(),
            "pass 3 has 24 minibatches|pass 3 is over a sequence at this worker and over a loader",
        ),
        (list(loader()), list(loader(generator=torch.Generator().manual_seed(9))), "pass 4 begins with another item"),
        (
            torch.randperm(DATASET_SIZE).split(2),
            torch.randperm(DATASET_SIZE).split(2),
            r"pass 5 begins with another item .* such as those of torch.randperm\(n, generator=",
        ),
        (
            iter([1, 2]),
            iter([2, 1]),
            "pass 6 begins with another item at this worker .* pass the DataLoader itself",
        ),
        (
            DataLoader(random_split(number_dataset(), [18, 6])[0], 2),  # without a seed
            DataLoader(random_split(number_dataset(), [18, 6])[0], 2),
            "pass 7 is over other examples at this worker .* one would train on what another one tests on",
        ),
    ]
    for one, other, message in cases:
        assert list(a.shard(one))
        with pytest.raises(ValueError, match=message):
            list(b.shard(other))
    assert run.server.state.records.refused == len(cases)
    leave_run(run, a, b)


def test_only_a_window_of_an_order_is_in_memory() -> None:
    """Older entries are drawn again, with the same result."""
    sampler = BatchSampler(RandomSampler(number_dataset(), replacement=True, num_samples=10**10), 4, False)

    def listed(seed: int) -> Order:
        return Order(lambda: iter(sampler), lambda: GeneratorStates(seed, [sampler]), [sampler])

    order = listed(3)
    early, digest = [order[k] for k in range(200)], order.digest()
    for k in range(200, 3 * WINDOW):
        order[k]
    assert len(order.window) <= WINDOW + AHEAD
    assert [order[k] for k in range(0, 200, 7)] == early[::7]
    assert listed(3).digest() == digest != listed(4).digest()
    short = Order(lambda: iter([[0], [1]]), lambda: GeneratorStates(0), [])
    assert short[1] == [1]
    with pytest.raises(IndexError):
        short[2]
    assert short.length == 2


def test_drawing_another_pass_leaves_a_sampler_that_shuffles_in_place_unchanged(clock: Clock) -> None:
    class InPlace(ShuffledBatches):
        def __iter__(self) -> Iterator[list[int]]:
            random.shuffle(self.batches)
            return iter(list(self.batches))

    run = clock.serve(run_config(workers=1))
    (a,) = make_replicas(run, 1)
    loaders = [DataLoader(number_dataset(), batch_sampler=InPlace(random.shuffle)) for _ in range(2)]
    assert sorted(flatten(train_on(a, a.shard(loaders[0])))) == list(range(DATASET_SIZE))
    seen = flatten(itertools.islice(train_on(a, a.shard(loaders[0])), 3))
    a.leave(done=False)
    b = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0))
    for _ in range(2):  # its first pass is over, so it draws the second one and gets one minibatch of it
        seen += flatten(train_on(b, b.shard(loaders[1])))
    assert sorted(seen) == list(range(DATASET_SIZE))
    leave_run(run, b)


def test_generator_states_continue_where_they_stopped() -> None:
    whole, parts = GeneratorStates(7), GeneratorStates(7)
    with whole():
        expected = [random.random() for _ in range(4)]
    actual = []
    for _ in range(4):
        random.seed(1)
        with parts():
            actual.append(random.random())
        assert random.getstate() == random.Random(1).getstate()
    assert actual == expected


# values that are not finite


@pytest.mark.parametrize(
    "method",
    [
        SGD,
        ob.methods.DanaZero(lr=1e-4),
        ob.methods.EASGD(lr=1e-4, period=2),
        None,
        ob.methods.LocalSGD(ob.Local(ob.SGD(1e-4)), period=100),
        ob.Automatic(ob.SGD(1e-4)),
    ],
    ids=["asgd", "dana", "easgd", "peer", "long blocks", "auto"],
)
@pytest.mark.parametrize("launched", [True, False], ids=["run", "alone"])
def test_one_broken_sample_does_not_end_a_run(
    clock: Clock, caplog: pytest.LogCaptureFixture, method: ob.Method | None, launched: bool
) -> None:
    """Its minibatch is logged, tried again at the end of the pass, and then set aside. All others are used."""
    data = torch.arange(float(DATASET_SIZE))[:, None]
    data[5] = torch.nan
    broken = DataLoader(TensorDataset(data), 2, shuffle=True)
    method = method or ob.methods.LocalSGD(ob.Local(ob.SGD(1e-4)), period=2)
    run = clock.serve(run_config(method, workers=1)) if launched else None
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0)) if run else standalone_replica(method)
    seen = [[int(n) for n in x.nan_to_num(5.0).flatten()] for (x,) in train(replica, replica.shard(broken))]
    counts = Counter(flatten(seen))
    assert set(counts) == set(range(DATASET_SIZE))
    assert counts[5] == 2
    seen = [[int(n) for n in x.nan_to_num(5.0).flatten()] for (x,) in train(replica, replica.shard(broken))]
    log = caplog.text
    assert "look for values that are not finite in the data of minibatch" in log
    assert "has the examples" in log
    assert ", 5" in log or " 5," in log
    assert all(bool(p.isfinite().all()) for p in replica.model.parameters())
    replica.leave()
    if run:
        clock.wait_until(run.server.over, "the end")
        assert [i.what for i in run.trace().incidents].count("set aside") == 2
        assert any("set aside, because its gradient was not finite twice: minibatch" in line for line in run.log_lines)


def train(replica: ob.Replica, batches: Any) -> Iterator[Any]:
    for batch in batches:
        train_step(replica, batch[0])
        yield batch


@pytest.mark.parametrize("launched", [True, False], ids=["run", "alone"])
def test_a_run_without_any_finite_data_diverges(clock: Clock, launched: bool) -> None:
    run = clock.serve(run_config(SGD, workers=1)) if launched else None
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0)) if run else standalone_replica()
    no_data = DataLoader(TensorDataset(torch.full((40, 1), torch.nan)), 2)
    with pytest.raises(ob.Diverged, match=r"data of minibatch \d+ of pass 0, or lower the .*; 9 gradients in a row"):
        list(train(replica, replica.shard(no_data)))
    replica.leave()
    if run:
        run.stop()


# how a run ends


def test_a_finished_run_that_is_resumed_trains_further_passes(clock: Clock) -> None:
    def epochs(replica: ob.Replica, count: int) -> int:
        return sum(len(list(train_on(replica, replica.shard(loader())))) for _ in range(count))

    run = clock.serve(run_config(workers=1))
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0))
    assert epochs(replica, 2) == DATASET_SIZE
    leave_run(run, replica)
    run.stop()
    again = clock.serve(run_config(workers=1), resume=True, restarted=True)
    assert not again.server.over()
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=again.rendezvous(0))
    assert epochs(replica, 4) == DATASET_SIZE
    leave_run(again, replica)
    assert len(again.trace()) == 2 * DATASET_SIZE


def test_a_run_that_is_resumed_with_more_gradients_continues_in_its_epoch(clock: Clock) -> None:
    """The loop over the epochs ends with the last minibatch, not with many empty passes."""
    length = len(loader())

    def epochs(run: VirtualRun) -> list[int]:
        replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0))
        numbers = []
        for epoch in replica.epochs(5):
            numbers.append(epoch)
            list(train_on(replica, replica.shard(loader())))
        leave_run(run, replica)
        run.stop()
        return numbers

    assert epochs(clock.serve(run_config(workers=1, gradients=length + 1))) == [0, 1]
    again = clock.serve(run_config(workers=1, gradients=4 * length), resume=True, restarted=True)
    assert epochs(again) == [1, 2, 3]
    assert len(again.trace()) == 4 * length


def test_only_minibatches_that_were_begun_count_as_lost(clock: Clock) -> None:
    run = clock.serve(run_config(workers=1))
    replica = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(0))
    batches = iter(replica.shard(loader(num_workers=2)))
    for (x,) in itertools.islice(batches, 2):
        train_step(replica, x)
    assert len(run.server.state.leases.held_by(0)) > 1
    replica.worker.exchange._disconnect()
    (crash,) = clock.wait_until(
        lambda: [i for i in run.trace().incidents if i.what == "crashed"], "the crash in the trace"
    )
    assert crash.lost == 1
    assert Lease(COUNTED, 0, 0) not in run.server.state.leases.held_by(0)
    del batches
    run.stop()
    replica.leave()


@pytest.mark.parametrize("method", [ob.methods.ASGD(lr=1.0), ob.methods.AddedMoves(ob.SGD(1.0))], ids=lambda m: m.name)
def test_workers_may_divide_a_step_into_minibatches_of_their_own_size(clock: Clock, method: ob.Method) -> None:
    """The loss is linear, so a gradient is the mean of its step's examples, whoever takes it and whenever. The last
    step is short, and so is one of its minibatches."""
    results = []
    for name, shapes in ("equal", [(6, None)] * 3), ("mixed", [(6, None), (2, 3), (3, 2)]):
        run, steps = clock.serve(run_config(method, workers=1), folder=name), []
        torch.manual_seed(0)
        for worker, (batch, accumulate) in enumerate(shapes):
            model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
            nn.init.zeros_(model.weight)
            replica = ob.Replica(model, rendezvous=run.rendezvous(worker))
            items = replica.shard(loader(35, batch), epoch=0, accumulate=accumulate)
            for item in itertools.islice(items, 2):
                parts = [x.double() for (x,) in (item if accumulate else [item])]
                for x in parts:
                    (model(x).sum() / sum(map(len, parts))).backward()
                replica.step()
                steps.append(torch.cat(parts).flatten())
            replica.model_state()  # ends its round
            replica.leave(done=worker == 2)
        run.join()
        assert sorted(torch.cat(steps).tolist()) == list(range(35))
        assert float(run.x()) == pytest.approx(-sum(float(step.mean()) for step in steps), abs=1e-9)
        results.append(sorted(step.tolist() for step in steps))
    assert results[0] == results[1]


def test_minibatches_that_make_steps_of_another_size_are_refused_with_the_cure(clock: Clock) -> None:
    run = clock.serve(run_config())
    first, second = make_replicas(run)
    shards = first.shard(loader(batch=4)), second.shard(loader(batch=2), accumulate=2)
    examples = train_by_turns(
        train_on(first, shards[0]), train_on(second, (torch.cat([x for (x,) in xs]) for xs in shards[1]))
    )
    assert (sorted(flatten(examples)), all(examples)) == (list(range(DATASET_SIZE)), True)
    next(iter(first.shard(loader(batch=4))))
    with pytest.raises(ValueError, match=r"divide batch_size by a whole number n, .*accumulate= in your own loop"):
        next(iter(second.shard(loader(batch=2))))
    leave_run(run, first, second)


def test_a_launched_worker_with_other_data_ends_the_run(clock: Clock) -> None:
    a, b = make_replicas(clock.serve(run_config()))
    assert list(a.shard(loader(batch=4)))
    for replica in b, a:
        with pytest.raises(ob.RunRefused, match="pass 0 has 12 minibatches at this worker and 6 at others"):
            list(replica.shard(loader(batch=2)))


def test_a_worker_beyond_the_launched_ones_shares_a_stream(clock: Clock) -> None:
    run = clock.serve(run_config(workers=1))
    replicas = make_replicas(run)
    assert replicas[1].id < replicas[1].workers
    seen = train_by_turns(
        *(train_on(replica, replica.shard(iter(torch.arange(6.0).view(6, 1)))) for replica in replicas)
    )
    assert sorted(flatten(seen)) == list(range(6))
    leave_run(run, *replicas)


def test_a_loop_over_steps_tells_the_run_its_length(clock: Clock) -> None:
    run = clock.serve(run_config())
    (replica,) = make_replicas(run, 1)
    totals = [run.server.status()["total"] for _ in train_on(replica, (torch.ones(1) for _ in replica.steps(7)))]
    assert totals[0] == 7
    replica.leave()


def test_an_iterator_that_is_never_read_uses_up_no_pass() -> None:
    replica = standalone_replica()
    for _ in replica.epochs(3):
        minibatches = enumerate(replica.shard(loader()))
        minibatches = enumerate(replica.shard(loader()))  # as when a script adds a progress bar
        for _, (x,) in minibatches:
            train_step(replica, x)
    assert replica.global_step == 3 * len(loader())
