"""Each worker has random numbers of its own, and a run refuses workers that compute the same gradients."""

import random
from collections.abc import Hashable, Iterator
from contextlib import nullcontext

import numpy
import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.errors import RunRefused
from offbeat.replica.joining import seed_streams
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.protocol.hosting.records import IN_A_ROW, DuplicateDetector
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.virtual_runs import Clock, compute


@pytest.fixture(autouse=True)
def _restore_random_states() -> Iterator[None]:
    states = torch.get_rng_state(), random.getstate(), numpy.random.get_state()
    yield
    torch.set_rng_state(states[0])
    random.setstate(states[1])
    numpy.random.set_state(states[2])


def draw(seed: int, *numbers: int) -> tuple[float, ...]:
    """One value of each generator in a script that sets ``seed``, after `seed_streams` with ``numbers``."""
    torch.manual_seed(seed)
    random.seed(seed)
    numpy.random.seed(seed)
    seed_streams(*numbers)
    return float(torch.rand(())), random.random(), float(numpy.random.rand())


def test_random_numbers_follow_from_the_script_and_the_worker() -> None:
    """The seed of the script and each number, such as that of the worker, change the values of all generators."""
    cases = [(1, 0, 0, 0, 0), (1, 0, 1, 0, 0), (1, 0, 0, 9, 0), (1, 0, 0, 0, 1), (1, 5, 0, 0, 0), (2, 0, 0, 0, 0)]
    drawn = [draw(*case) for case in cases]
    assert drawn == [draw(*case) for case in cases]
    for values in zip(*drawn, strict=True):
        assert len(set(values)) == len(cases)


def duplicates(steps: list[tuple[int, int, Hashable]]) -> list[tuple[int, int]]:
    detector = DuplicateDetector()
    return [pair for worker, step, mark in steps if (pair := detector.compare(worker, step, mark))]


STEPS = 3 * IN_A_ROW


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([(w, k, k) for k in range(STEPS) for w in (0, 1)], [(0, 1)]),
        ([(w, k, k) for w in (1, 0) for k in range(STEPS)], [(0, 1)]),  # one worker after the other
        ([(w, k, k) for k in range(STEPS) for w in (0, 1, 2)], [(0, 1), (0, 2)]),
        ([(w, k, (k, w)) for k in range(STEPS) for w in (0, 1)], []),
        ([(w, k, 0.0) for k in range(STEPS) for w in (0, 1)], []),  # a constant loss
        ([(w, k, k if k % IN_A_ROW else (k, w)) for k in range(STEPS) for w in (0, 1)], []),  # not in a row
        ([(w, k + w, k) for k in range(STEPS) for w in (0, 1)], []),  # not at the same steps
        ([(0, k, k // 2) for k in range(STEPS)], []),  # a single worker
    ],
)
def test_workers_with_equal_steps_are_detected(
    steps: list[tuple[int, int, Hashable]], expected: list[tuple[int, int]]
) -> None:
    assert duplicates(steps) == expected


@pytest.mark.parametrize(
    ("method", "has_loss"),
    [(ob.DanaZero(), True), (ob.AllReduce(), True), (ob.LocalSGD(period=8), True), (ob.ASGD(), False)],
)
@pytest.mark.parametrize("cure", ["none", "a seed of its own", "it is meant"])
def test_workers_that_draw_the_same_examples_are_refused(clock: Clock, method, has_loss: bool, cure: str) -> None:
    """The host compares the losses of the workers, or their messages if they have no losses."""
    run = clock.serve(RunConfig(method, workers=2))
    ob.per_worker(*["data"] * (cure == "it is meant"))

    def script(worker):
        model = nn.Linear(4, 1, bias=False)
        with ob.Replica(model, rendezvous=run.rendezvous(worker)) as replica:
            generator = torch.Generator().manual_seed(replica.id * (cure == "a seed of its own"))
            for _ in replica.steps(8 * IN_A_ROW):
                compute(replica, 0.1)
                x = torch.randn(4, generator=generator)
                model(x).sum().backward()
                replica.step(x.sum() if has_loss else None)

    with pytest.raises(RunRefused, match="the same gradients as worker") if cure == "none" else nullcontext():
        clock.map(script, range(2))


def test_a_replica_gives_its_script_random_numbers_of_its_own(clock: Clock) -> None:
    """In a run, two scripts with the same seed draw different numbers. The main worker draws those of the script alone."""

    def script(rendezvous: Rendezvous | None) -> tuple[float, ob.Replica]:
        torch.manual_seed(1337)
        model = nn.Linear(2, 1).double()
        replica = ob.Replica(model, ob.methods.ASGD(lr=0.1), rendezvous=rendezvous)
        return float(torch.rand(())), replica

    run = clock.serve(RunConfig(workers=2, beat=0.05))
    drawn, replicas = zip(*(script(run.rendezvous(i)) for i in range(2)), strict=True)
    alone, replica = script(None)
    for each in (*replicas, replica):
        each.leave()
    torch.manual_seed(1337)
    nn.Linear(2, 1).double()
    assert alone == float(torch.rand(()))
    assert alone == drawn[0] != drawn[1]
