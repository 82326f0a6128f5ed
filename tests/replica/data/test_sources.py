"""What `shard` can iterate over: loaders of all kinds, sequences, data sets and streams."""

import itertools
import random
import resource
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    RandomSampler,
    Sampler,
)

import offbeat as ob
from tests.support.loaders import (
    DATASET_SIZE,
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
from tests.support.virtual_runs import Clock


class Scaled(DataLoader[Any]):
    """A loader that changes its minibatches in `__iter__`."""

    def __iter__(self) -> Any:
        for (x,) in super().__iter__():
            yield {"x": x / 2, "n": len(x)}


class Prefetched(DataLoader[Any]):
    """A loader that creates its only iterator at once, and so never uses the sampler of `shard`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.iterator = super().__iter__()

    def __iter__(self) -> Any:
        return (next(self.iterator) for _ in range(len(self)))


class Filtered(DataLoader[Any]):
    """A loader that omits some minibatches."""

    def __iter__(self) -> Any:
        return (batch for batch in super().__iter__() if int(batch[0][0]) % 3)


class Split(DataLoader[Any]):
    """A loader that splits each minibatch into two."""

    def __iter__(self) -> Any:
        return (half for (x,) in super().__iter__() for half in x.chunk(2))


def plus_one(rows: list[tuple[Tensor]]) -> Tensor:
    return torch.stack([x for (x,) in rows]) + 1


def test_minibatches_are_made_by_the_loader_itself() -> None:
    replica = standalone_replica()
    scaled = list(replica.shard(Scaled(number_dataset(8), batch_size=4)))
    assert [batch["n"] for batch in scaled] == [4, 4]
    assert sorted(float(x) for batch in scaled for x in batch["x"]) == [k / 2 for k in range(8)]
    collated = list(replica.shard(loader(4, collate_fn=plus_one)))
    assert sorted(int(x) for batch in collated for x in batch) == [1, 2, 3, 4]
    single = list(replica.shard(loader(4, batch=None)))
    assert sorted(int(x) for (x,) in single) == [0, 1, 2, 3]
    assert len(list(replica.shard(Filtered(number_dataset(DATASET_SIZE), batch_size=1)))) == 16
    assert len(list(replica.shard(Split(number_dataset(8), batch_size=4)))) == 4
    train_step(replica, torch.ones(1, 1))
    assert replica.worker.exchange.leases.leased == 0
    with pytest.raises(
        ValueError, match="the Prefetched yields minibatches that it has not drawn from its batch_sampler"
    ):
        list(replica.shard(Prefetched(number_dataset(8), batch_size=4)))
    replica.leave()


def read_ahead(items: Iterable[Any]) -> Iterator[Any]:
    """Fetch the next item before each one is yielded, like loaders that copy it to a GPU meanwhile."""
    source = iter(items)
    current = next(source)
    for item in source:
        yield current
        current = item
    yield current


@pytest.mark.parametrize(
    "data", [loader(22), [*range(11)], loader(22, num_workers=1)], ids=["loader", "list", "process"]
)
def test_the_minibatches_of_a_step_are_leased_together(clock: Clock, data: Any) -> None:
    """A step has three minibatches, the last one two. A worker that leaves during a step returns all of them."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    shards = [replica.shard(data, accumulate=3) for replica in (a, b)]
    assert [len(shard) for shard in shards] == [4, 4]
    first, second = map(iter, shards)
    run.let_others_begin()
    seen = [next(second), next(second)]
    for _ in seen:
        train_step(b, torch.ones(1, 1))
        assert b.passes.position in (1, 2, 3)
    next(first)
    a.leave(done=False)
    run.wait_until(lambda: 0 not in run.state.sessions, "the host to take its minibatches back")
    for found in second:
        train_step(b, torch.ones(1, 1))
        seen.append(found)
    b.leave()
    assert sorted(len(found) for found in seen) == [2, 3, 3, 3]
    assert b.passes.position == 4
    items = [x for found in seen for x in found]
    numbers = items if isinstance(data, list) else flatten(x.flatten().int().tolist() for (x,) in items)
    assert sorted(numbers) == [*range(11 if isinstance(data, list) else 22)]


def test_streams_are_divided_by_steps_as_well(clock: Clock) -> None:
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    first, second = (iter(replica.shard(iter(range(7)), accumulate=2)) for replica in (a, b))
    assert sorted([next(first), next(second), *first, *second]) == [[0, 1], [2, 3], [4, 5], [6]]
    leave_run(run, a, b)


def test_a_pass_continues_after_the_minibatches_of_a_checkpoint(clock: Clock) -> None:
    """No worker gets the skipped minibatches. The others keep the order of a whole pass, and the next pass is whole."""

    def seeded(epoch: int) -> DataLoader[Any]:
        return DataLoader(number_dataset(), 2, shuffle=True, generator=torch.Generator().manual_seed(epoch))

    whole = standalone_replica()
    order = [flatten(train_on(whole, whole.shard(seeded(epoch), epoch=epoch))) for epoch in (2, 3)]
    whole.leave()
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    seen = train_by_turns(
        train_on(a, a.shard(seeded(2), epoch=2, skip=5)), train_on(b, b.shard(seeded(2), epoch=2, skip=5))
    )
    assert sorted(flatten(seen)) == sorted(order[0][10:])
    assert a.passes.host.run_epoch() == 3
    b.leave()
    shard = a.shard(seeded(3), epoch=3, skip=2)
    seen = [flatten(train_on(a, shard))]
    assert sorted(seen[0]) == sorted(order[1][4:])
    assert len(flatten(train_on(a, shard))) == DATASET_SIZE, "the skip has shortened the next pass as well"
    for wrong in ({"skip": -1}, {"skip": 1.5}, {"accumulate": 0}, {"accumulate": "2"}):
        ((name, value),) = wrong.items()
        with pytest.raises(ValueError, match=f"shard: {name} = {value!r}: it must be an integer of at least"):
            a.shard(loader(), **wrong)  # type: ignore[call-overload]
    leave_run(run, a)


def test_one_worker_can_stop_the_run_for_all(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    run = clock.serve(run_config())
    a, b = make_replicas(run)

    def epochs(replica: ob.Replica) -> Iterator[list[int]]:
        for epoch in replica.epochs(50):
            yield from train_on(replica, replica.shard(loader()))
            if replica.main and epoch == 1:
                replica.stop()

    seen = train_by_turns(epochs(a), epochs(b))
    assert len(flatten(seen)) in range(2 * DATASET_SIZE, 2 * DATASET_SIZE + 8)  # plus what b already had
    assert list(b.shard(loader())) == []
    assert "nothing is left" not in caplog.text
    leave_run(run, a, b)


def test_a_pass_that_is_read_ahead_ends_with_the_shipped_parameters() -> None:
    """Such a loop reaches the end of the pass before it takes the last step."""
    replica = standalone_replica(ob.methods.DanaZero(lr=0.1))
    for _ in range(2):
        for (x,) in read_ahead(replica.shard(loader())):
            train_step(replica, x)
        parameters = torch.cat([p.detach().reshape(-1) for p in replica.model.parameters()])
        assert torch.equal(parameters, replica.worker.master())
        assert not torch.equal(parameters, replica.worker.x)
    replica.leave()


def test_persistent_processes_of_a_loader_serve_all_passes() -> None:
    replica = standalone_replica()
    persistent, processes = loader(8, num_workers=1, persistent_workers=True), set()
    for stop in (None, 1, None):
        seen = list(itertools.islice(train_on(replica, replica.shard(persistent)), stop))
        assert len(seen) == (stop or 4)
        clone, _ = replica.passes.clones[persistent]
        processes.update(worker.pid for worker in clone._iterator._workers)
    assert len(processes) == 1
    assert persistent._iterator is None  # a copy of the user's loader was used
    replica.leave()


class Curriculum(DataLoader[Any]):
    """A loader whose minibatches depend on an attribute that the script sets, and on one that it changes itself."""

    difficulty, passes = 0, 0

    def __iter__(self) -> Any:
        self.passes += 1
        return ((self.difficulty, self.passes, *batch) for batch in super().__iter__())


class Wrapper(DataLoader[Any]):
    """A loader around another one, as in accelerate."""

    def __init__(self, inside: DataLoader[Any]) -> None:
        super().__init__(inside.dataset, inside.batch_size)
        self.inside = inside

    def __iter__(self) -> Any:
        return iter(self.inside)


@pytest.mark.parametrize("wrapped", [False, True])
def test_changes_of_a_loader_between_passes_have_an_effect(wrapped: bool) -> None:
    replica = standalone_replica()
    changing = Curriculum(number_dataset(2), 2)
    given = Wrapper(changing) if wrapped else changing
    for number in range(3):
        changing.difficulty = 10 * number
        changing.collate_fn = lambda rows, number=number: [number]
        assert list(replica.shard(given)) == [(10 * number, number + 1, number)]
    replica.leave()


class Counting(Sampler[int]):
    """Yields 0, 1, 2, ... up to ``count`` (None: endless). Its `__len__` may differ from that."""

    def __iter__(self) -> Iterator[int]:
        return itertools.count() if self.count is None else iter(range(self.count))

    def __init__(self, count: int | None, length: int | None = None) -> None:
        self.count, self.length = count, length

    def __len__(self) -> int:
        if self.length is None:
            raise TypeError("no length")
        return self.length


def test_a_pass_ends_with_its_sampler_whatever_length_that_claims() -> None:
    replica = standalone_replica()
    for sampler in (Counting(9), Counting(9, 20)):
        seen = flatten(train_on(replica, replica.shard(DataLoader(number_dataset(), 2, sampler=sampler))))
        assert seen == list(range(9))
    endless = DataLoader(number_dataset(10**6), 2, sampler=Counting(None))
    assert next(iter(replica.shard(endless)))[0].flatten().tolist() == [0, 1]
    long = loader(sampler=RandomSampler(number_dataset(), replacement=True, num_samples=10**10), shuffle=None)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    assert len(replica.shard(long)) == 5 * 10**9
    assert len(next(iter(replica.shard(long)))[0]) == 2
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 200_000  # kilobytes
    replica.leave()


class Squares(Dataset[Tensor]):
    def __len__(self) -> int:
        return 5

    def __getitem__(self, index: int) -> Tensor:
        return torch.tensor([float(index**2)])


@pytest.mark.parametrize(
    "data", [range(5), Squares(), [torch.tensor([1.0])] * 5, torch.arange(5.0)], ids=lambda d: type(d).__name__
)
def test_sequences_and_data_sets_are_shared_item_by_item(clock: Clock, data: Any) -> None:
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    seen = [0, 0]
    walks = [iter(replica.shard(data)) for replica in replicas]
    for i in itertools.islice(itertools.cycle((0, 1)), 12):
        for item in itertools.islice(walks[i], 1):
            train_step(replicas[i], torch.as_tensor(item, dtype=torch.float32).reshape(1, 1))
            seen[i] += 1
    assert sum(seen) == 5
    assert min(seen) >= 1
    assert list(replicas[0].shard([])) == []
    leave_run(run, *replicas)


def test_a_shard_has_the_attributes_of_its_loader() -> None:
    replica, plain = standalone_replica(), loader(8)
    view = replica.shard(plain)
    assert (len(view), view.dataset, view.batch_size, view.sampler) == (4, plain.dataset, 2, plain.sampler)
    with pytest.raises(AttributeError, match="nothing_of_the_kind"):
        _ = view.nothing_of_the_kind
    first, second = ([x.flatten().tolist() for (x,) in view] for _ in range(2))
    assert sorted(flatten(first)) == sorted(flatten(second)) == list(range(8))
    assert first != second
    with pytest.raises(ValueError, match="sharded already"):
        replica.shard(view)
    replica.leave()


class Bar:
    """Wraps an iterable as a progress bar does."""

    def __init__(self, iterable: Any) -> None:
        self.iterable = iterable

    def __iter__(self) -> Iterator[Any]:
        return iter(self.iterable)


def test_data_that_cannot_be_sharded_are_refused_with_a_cure(clock: Clock) -> None:
    replica = standalone_replica()
    with pytest.raises(ValueError, match=r"inside of a Bar \(its iterable\).*as in tqdm\(replica.shard\(loader\)\)"):
        replica.shard(Bar(loader()))
    parts = DistributedSampler(number_dataset(), num_replicas=2, rank=0)
    for nested in (BatchSampler(parts, 2, False), Nested(BatchSampler(parts, 2, False))):
        with pytest.raises(ValueError, match="has a DistributedSampler: remove it"):
            replica.shard(DataLoader(number_dataset(), batch_sampler=nested))
    assert len(list(Bar(replica.shard(loader())))) == DATASET_SIZE // 2
    replica.leave()


class Nested(ShuffledBatches):
    """A batch sampler around another one, as in accelerate."""

    def __init__(self, inside: Any) -> None:
        super().__init__(lambda batches: None)
        self.batch_sampler = inside


def test_workers_share_the_items_of_a_stream(clock: Clock) -> None:
    """All workers see the same random numbers in a stream, even those that are drawn during the iteration."""
    run = clock.serve(run_config())
    replicas = make_replicas(run)

    def drawn() -> Iterator[float]:
        for _ in range(9):
            yield random.random() + float(torch.rand(()))

    def islice() -> Iterator[int]:
        return (int(n) for (x,) in loader() for n in x)

    for kind in (drawn, islice):
        items, loops = [], []
        for i, replica in enumerate(replicas):
            random.seed(i), torch.manual_seed(i)
            loops.append(iter(replica.shard(kind())))
            items.append(next(loops[-1]))
        items += flatten(loops)
        assert len(items) == len(set(items)) == (9 if kind is drawn else DATASET_SIZE)
    leave_run(run, *replicas)


class Again:
    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.sampler


class Lasting(DataLoader):  # type: ignore[type-arg]
    """Keeps one iterator over an endless sampler, as the loaders of image libraries do."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        vars(self)["batch_sampler"] = Again(self.batch_sampler)
        self.stream = super().__iter__()

    def __len__(self) -> int:
        return len(self.batch_sampler.sampler)

    def __iter__(self) -> Any:
        for _ in range(len(self)):
            yield next(self.stream)


@pytest.mark.parametrize("processes", [0, pytest.param(1, marks=pytest.mark.matrix)])
def test_a_loader_with_an_endless_sampler_has_passes_of_its_own_length(clock: Clock, processes: int) -> None:
    replicas = make_replicas(run := clock.serve(run_config()))
    loaders = [Lasting(number_dataset(), 2, shuffle=True, num_workers=processes) for _ in replicas]
    for _ in range(3):
        loops = (train_on(replica, replica.shard(one)) for replica, one in zip(replicas, loaders, strict=True))
        assert sorted(flatten(train_by_turns(*loops))) == list(range(DATASET_SIZE))
    leave_run(run, *replicas)
