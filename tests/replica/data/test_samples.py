"""Workers whose data differ are noticed by a sample of the content, and random augmentation raises no alarm."""

import contextlib
import itertools
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, TensorDataset

import offbeat as ob
from offbeat.replica.data import comparison
from offbeat.replica.data.sources import sample_of
from offbeat.runtime.protocol.accounts.samples import certainly_differ, differences, may_differ
from tests.support.loaders import leave_run, make_replicas, run_config, train_step
from tests.support.virtual_runs import Clock

SIZE = 200
IMAGES = torch.randn(SIZE, 3, 32, 32, generator=torch.Generator().manual_seed(0))
DIFFER = "the same indices give other examples at this worker than at worker 0"


class Files(Dataset[Any]):
    """A folder whose files the ``machine`` lists in an order of its own. ``read`` makes an example from its number."""

    def __init__(self, read: Callable[[int], Any], machine: int = 0) -> None:
        self.read, self.numbers = read, random.Random(machine).sample(range(SIZE), SIZE)

    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, k: int) -> Any:
        return self.read(self.numbers[k])


def flipped(k: int, chance: float = 0.5) -> Tensor:
    """By a generator that no seed reaches."""
    return -IMAGES[k].flip(2) if random.SystemRandom().random() < chance else IMAGES[k]


def as_array(k: int) -> Any:
    pytest.importorskip("numpy")
    return IMAGES[k].mul(40).add(128).byte().numpy()[::-1]


READERS: dict[str, Callable[[int], Any]] = {
    "number": int,
    "image": IMAGES.__getitem__,
    "array": as_array,
    "text": lambda k: f"sentence {k}",
    "tokens": lambda k: {"input_ids": list(range(k, 2 * k + 9)), "other": object()},
    "noisy": lambda k: IMAGES[k] + 0.01 * torch.randn(3, 32, 32),
    "flipped, with a label": lambda k: (flipped(k), k % 2),
    "with a constant": lambda k: (IMAGES[k], torch.ones(3)),
}


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_another_order_of_the_files_shows_in_all_parts(read: Callable[[int], Any]) -> None:
    ours = sample_of(Files(read))
    assert set(differences(ours, sample_of(Files(read, machine=1)))) == {True}
    assert set(differences(ours, sample_of(Files(read)))) == {False}


@pytest.mark.parametrize("chance", [0.02, 0.1, 0.5, 0.98])
def test_augmentation_is_no_difference(chance: float) -> None:
    def sample(seed: int) -> Any:
        draws = random.Random(seed)
        return sample_of(Files(lambda k: -IMAGES[k, 0, 0] if draws.random() < chance else IMAGES[k, 0, 0]))

    samples = [sample(seed) for seed in range(25)]
    assert not any(any(differences(a, b)) for a in samples for b in samples)


def test_rounding_and_folders_are_no_difference() -> None:
    ours = sample_of(Files(lambda k: (IMAGES[k], f"/home/a/{k}.jpg")))
    theirs = sample_of(Files(lambda k: (IMAGES[k].bfloat16().float(), f"D:\\data\\{k}.jpg")))
    assert differences(ours, theirs) == [False, False]


class Noise:
    def __init__(self) -> None:
        self.generator = torch.Generator()

    def __call__(self, k: int) -> Tensor:
        return torch.rand(1, generator=self.generator) + torch.rand(1) + random.random()


def test_no_random_generator_changes() -> None:
    data = Files(noise := Noise())

    def states() -> Any:
        return noise.generator.get_state().tolist(), torch.get_rng_state().tolist(), random.getstate()

    before = states()
    assert sample_of(data)
    assert states() == before


def process_id(k: int) -> Tensor:
    return torch.tensor(os.getpid())


def test_a_loader_with_processes_is_not_read_in_this_one() -> None:
    data = Files(process_id)
    assert sample_of(data, DataLoader(data), None) == sample_of(data, None, None)
    assert differences(sample_of(data, DataLoader(data, num_workers=1)), sample_of(data)) == [True]


def test_data_that_cannot_be_read_by_number_have_no_sample() -> None:
    assert sample_of(Files({"a": 1}.__getitem__)) == []


@pytest.mark.parametrize("accumulate", [None, 2])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_worker_with_other_data_is_refused(accumulate: int | None, is_late: bool, clock: Clock) -> None:
    """If it ``is_late``, the pass is over."""
    run = clock.serve(run_config())
    a, b = make_replicas(run)
    ours, theirs = (DataLoader(Files(int, machine), 50, shuffle=True) for machine in range(2))
    for _ in range(3 if is_late else 1):
        for _ in a.shard(ours, accumulate=accumulate):
            train_step(a, torch.ones(1))
    with pytest.raises(ValueError, match=f"{DIFFER}.* sort the names of files"):
        next(iter(b.shard(theirs, accumulate=accumulate)))
    leave_run(run, a, b)


def test_a_worker_whose_data_may_have_changed_with_the_epoch_is_warned(clock, caplog, monkeypatch):
    monkeypatch.setattr(comparison, "VERDICT", 0.0)  # the other worker does not answer
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    for k, replica in enumerate(replicas):
        for _ in replica.shard(DataLoader(Files(int, k), 50), epoch=k):
            train_step(replica, torch.ones(1))
    assert caplog.text.count(DIFFER) == 1
    leave_run(run, *replicas)


@pytest.mark.parametrize("is_meant", [False, True])
def test_other_images_with_the_same_labels_are_refused_unless_they_are_meant(is_meant, clock):
    run = clock.serve(run_config())
    (a,) = make_replicas(run, 1)
    b = ob.Replica(torch.nn.Linear(1, 1), rendezvous=run.rendezvous(1, may_differ=("examples",) * is_meant))
    ours, theirs = (DataLoader(Files(lambda n, k=k: (n, IMAGES[n] + k)), 50) for k in range(2))
    loop = iter(a.shard(ours, epoch=0))
    next(loop)
    train_step(a, torch.ones(1))
    with contextlib.nullcontext() if is_meant else pytest.raises(ValueError, match=f"{DIFFER}.*MAY_DIFFER=examples"):
        next(iter(b.shard(theirs, epoch=0)))
    leave_run(run, a, b)


def test_one_other_example_shows_in_two_readings_of_slow_data():
    read, now = [], partial(next, itertools.count(0.0, 100.0))
    ours = sample_of([f"text {k}" for k in range(16)], now=now)
    assert certainly_differ(ours, sample_of([f"text {k or 'other'}" for k in range(16)], now=now))
    sample_of(Files(read.append), now=now)
    assert len(read) == 2 * 16


@dataclass
class Example:
    tokens: Tensor


@pytest.mark.parametrize("has_digests", [False, True])
@pytest.mark.parametrize(
    "read",
    [
        lambda k, other: f"{'dogs' if other else 'cats'} {k}</s>",
        lambda k, other: Example(torch.tensor([k, other])),
        lambda k, other: (*[str(k)] * 20, other),
    ],
    ids=["a text with a slash", "a dataclass", "a late field"],
)
def test_other_examples_show_however_slowly_they_load(read, has_digests):
    now = partial(next, itertools.count(0.0, 100.0)) if has_digests else None
    ours, theirs = (sample_of(Files(partial(read, other=other)), now=now) for other in (0, 1))
    assert certainly_differ(ours, theirs)
    assert not may_differ(ours, sample_of(Files(partial(read, other=0))))


@pytest.mark.parametrize("changes", [False, True], ids=["constant", "changed in place"])
def test_a_worker_that_joins_in_a_later_epoch_is_refused_once_another_one_shows_the_present_data(
    changes: bool, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "VERDICT", 0.0)
    run, machine = clock.serve(run_config()), [0]
    a, b = make_replicas(run)
    ours = DataLoader(Files(lambda k: k + 1000 * machine[0]), 10)
    for _ in a.shard(ours, epoch=0):
        train_step(a, torch.ones(1))
    machine[0] = int(changes)
    late, present = iter(b.shard(DataLoader(Files(lambda k: k + 1000), 10), epoch=1)), iter(a.shard(ours, epoch=1))
    for loop, replica in (late, b), (present, a), (present, a):
        next(loop)
        train_step(replica, torch.ones(1))
    with contextlib.nullcontext() if changes else pytest.raises(ValueError, match=DIFFER):
        for _ in late:
            train_step(b, torch.ones(1))
    assert any("worker 1: it is refused" in notice for notice in run.notices()) != changes
    leave_run(run, a, b)


def test_a_late_worker_with_other_data_takes_no_step_also_after_its_restart(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "VERDICT", 60.0)
    run, (ours, theirs) = clock.serve(run_config()), (DataLoader(Files(int, machine), 10) for machine in range(2))
    a, b = make_replicas(run)
    for _ in a.shard(ours, epoch=0):
        train_step(a, torch.ones(1))
    first = clock.start(next, iter(b.shard(theirs, epoch=1)))
    clock.wait_until(lambda: run.state.dispatcher.samples.wants(0), "the doubt")
    for _ in a.shard(ours, epoch=1):
        train_step(a, torch.ones(1))
    with pytest.raises(ValueError, match=DIFFER):
        first.result()
    b.leave(done=False)
    b = ob.Replica(torch.nn.Linear(1, 1), rendezvous=run.rendezvous(1))
    with pytest.raises(ValueError, match=DIFFER):
        next(iter(b.shard(theirs, epoch=2)))
    leave_run(run, a, b)


def test_a_worker_that_comes_after_the_end_with_longer_data_fails_the_run(clock: Clock) -> None:
    run = clock.serve(run_config())
    (a,) = make_replicas(run, 1)
    for _ in a.shard(list(range(2)), epoch=0):
        train_step(a, torch.ones(1))
    b = ob.Replica(torch.nn.Linear(1, 1), rendezvous=run.rendezvous(1))
    with pytest.raises(ValueError, match="320 minibatches in epoch 0, after the run had trained on 2"):
        next(iter(b.shard(list(range(320)), epoch=0)))
    assert [each.is_failure for each in run.state.records.checks.shortfalls()] == [True]
    leave_run(run, a, b)


def test_a_data_set_is_sampled_once(clock: Clock) -> None:
    run, read = clock.serve(run_config(workers=1)), list[int]()
    (replica,), data = make_replicas(run, 1), Files(lambda k: read.append(k) or k)
    for _ in replica.epochs(3):
        for _ in replica.shard(DataLoader(data, 50)):
            train_step(replica, torch.ones(1))
    assert len(read) == 3 * SIZE + 16 + 2 * SIZE
    leave_run(run, replica)


def test_data_that_are_made_anew_in_each_epoch_may_change(clock: Clock, caplog: Any) -> None:
    run = clock.serve(run_config())
    replicas = make_replicas(run)
    for epoch in range(3):
        for replica in replicas[:: (-1) ** epoch]:
            for _ in replica.shard(DataLoader(Files(int, epoch), 50), epoch=epoch):
                train_step(replica, torch.ones(1))
    assert "differ" not in caplog.text
    leave_run(run, *replicas)


@pytest.mark.parametrize(
    "change",
    [lambda x: x.flip(0), lambda x: x.transpose(1, 2), lambda x: x[:, :, [1, 0, *range(2, 32)]]],
    ids=["channels", "transposed", "two columns"],
)
def test_the_same_values_in_another_order_differ_and_rounded_ones_do_not(change: Callable[[Tensor], Tensor]) -> None:
    ours = sample_of(Files(IMAGES.__getitem__))
    assert differences(ours, sample_of(Files(lambda k: change(IMAGES[k])))) == [True]
    assert differences(ours, sample_of(Files(lambda k: IMAGES[k].bfloat16().float()))) == [False]


@pytest.mark.parametrize(("change", "differs"), [("last bits", False), ("a row", True)])
def test_floats_that_differ_in_a_few_last_bits_are_the_same_data(change, differs):
    ours = torch.randn(512, 20, generator=torch.Generator().manual_seed(0))
    theirs = ours.clone()
    if change == "a row":
        theirs[77, 3] += 0.001
    else:
        theirs[::5, 3] = ours[::5, 3].nextafter(torch.tensor(9.0))
    samples = [sample_of(TensorDataset(each), now=lambda: 0.0) for each in (ours, theirs)]
    assert may_differ(*samples) == differs
