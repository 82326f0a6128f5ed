"""Twins of a script's own loop. Alone, it is plain PyTorch."""

import random
from itertools import islice

import numpy
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

import offbeat as ob
from tests.system.twins.rows import Outcome, Row, compare, run_row, table

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = [(x, (x.sum() > 0).long()) for x in X]


def shuffled(**options):
    return DataLoader(DATA, 2, shuffle=True, **options)


def own_generator(**options):
    return shuffled(generator=torch.Generator().manual_seed(3), **options)


class Buckets:
    """A batch sampler that shuffles its own list when a loop begins, so that each order depends on the one before."""

    def __init__(self, shuffle):
        self.rng, self.batches = shuffle, [[k, k + 1] for k in range(0, len(DATA), 2)]

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        self.rng.shuffle(self.batches)
        return iter(self.batches)


class Chunks(Buckets):
    """Draws from torch's generator before the loader does."""

    def __iter__(self):
        return iter(torch.randperm(len(DATA)).view(-1, 2).tolist())


class Noisy(list):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + 0.1 * torch.randn(4), y


class Counting(Buckets):
    """Seeds a generator with the number of loops so far."""

    loops = 0

    def __iter__(self):
        self.loops += 1
        yield from random.Random(self.loops).sample(self.batches, len(self.batches))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(random.sample(DATA, len(DATA)))


def loop(seat, loader=shuffled, seed=0, steps=None, validates=False, layer=nn.Identity, by_card=False):
    """Three epochs, each of which may end after some ``steps``."""
    torch.manual_seed(seed)
    model = seat.paced(nn.Sequential(nn.Linear(4, 8), nn.Tanh(), layer(), nn.Linear(8, 2)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    data, logs = loader(), []
    scaler = torch.amp.GradScaler("cpu", 1024.0, enabled=by_card and seat.is_guest)
    if seat.rendezvous is not None:
        optimizer = ob.Replica(model, optimizer=optimizer, rendezvous=seat.rendezvous)
        optimizer.share_steps(scaler)
    for epoch in range(3) if seat.rendezvous is None else optimizer.epochs(3):
        groups = PlainStep.all_of(data) if seat.rendezvous is None else optimizer.shard(data, accumulate=4)
        for step in islice(groups, steps):
            for x, y in step:
                with torch.autocast("cpu", torch.float16 if seat.is_guest else torch.bfloat16, enabled=by_card):
                    loss = nn.functional.cross_entropy(model(x), y) / len(step)
                scaler.scale(loss).backward()
                step.record(loss=loss)
            scaler.unscale_(optimizer)
            logs += [float(nn.utils.clip_grad_norm_(model.parameters(), 0.5)), step.total("loss")]
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        with torch.no_grad():
            logs += [float(model(x).sum()) for x, _ in DataLoader(DATA, 32, shuffle=True)] if validates else []
        torch.save(model.state_dict(), seat.folder / f"epoch {epoch}.pt")
    if seat.rendezvous is not None:
        optimizer.finish()
    return Outcome(model, logs)


class PlainStep(list):
    """What `MicroBatches` is without offbeat."""

    loss = 0.0

    @classmethod
    def all_of(cls, loader):
        minibatches = iter(loader)
        while step := cls(islice(minibatches, 4)):
            yield step

    def record(self, loss):
        self.loss += float(loss.detach())

    def total(self, name):
        return self.loss


def sampled(name, loader, **options):
    return Row(name, loop, {"loader": loader}, **options)


@table(
    Row("global generator", loop),
    Row("another seed", loop, {"seed": 7}),
    Row("a validation draws too", loop, {"validates": True}),
    Row("a late guest", loop, {"loader": own_generator}, helped=0.15, pcs={"delay": 10}),
    Row("a guest stalls", loop, pcs={"stalls": (5,)}),
    Row("batch norm", loop, {"layer": lambda: nn.BatchNorm1d(8, eps=0.1)}),
    Row("float16 at the guest, bfloat16 at the main worker", loop, {"by_card": True}, tolerance=0.03),
    sampled("own generator", own_generator),
    sampled("loader processes", lambda: shuffled(num_workers=1)),
    sampled("persistent processes", lambda: own_generator(num_workers=1, persistent_workers=True)),
    sampled("with replacement", lambda: DataLoader(DATA, 2, sampler=RandomSampler(DATA, True))),
    sampled("weighted", lambda: DataLoader(DATA, 2, sampler=WeightedRandomSampler(range(1, 65), 64))),
    sampled("random in place", lambda: DataLoader(DATA, batch_sampler=Buckets(random))),
    sampled("numpy in place", lambda: DataLoader(DATA, batch_sampler=Buckets(numpy.random.default_rng(1)))),
    sampled("eager sampler", lambda: DataLoader(DATA, batch_sampler=Chunks(None))),
    sampled("eager sampler with processes", lambda: DataLoader(DATA, batch_sampler=Chunks(None), num_workers=1)),
    sampled("counts its loops", lambda: DataLoader(DATA, batch_sampler=Counting(None))),
    sampled("a subset", lambda: DataLoader(DATA, 2, sampler=SubsetRandomSampler(range(8, 64)), drop_last=True)),
    sampled("no batches", lambda: DataLoader(list(DataLoader(DATA, 2)), None, shuffle=True)),
    sampled("noise", lambda: DataLoader(Noisy(DATA), 2, shuffle=True)),
    sampled("noise in processes", lambda: DataLoader(Noisy(DATA), 2, shuffle=True, num_workers=1)),
    Row("epochs end by break", loop, {"loader": own_generator, "steps": 5}),
    sampled("shuffled stream", lambda: DataLoader(Stream(), 2)),
)
def test_a_loop_is_its_twin(row, pcs, tmp_path):
    compare(row, pcs, tmp_path)


@pytest.mark.parametrize("loader", [shuffled, lambda: DataLoader(Stream(), 2)], ids=["a list", "a stream"])
def test_a_typed_seed_gives_another_order_and_the_run_says_so(loader, pcs, tmp_path):
    assert run_row(sampled("", loader, pcs={"seed": 5}), pcs, tmp_path).distance > 0.01
    assert any("--seed 5" in text for text in pcs.run.notices())
