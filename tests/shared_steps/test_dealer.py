"""The plan of a shared step, and the main worker's decisions during it."""

import math
from random import Random

import pytest
import torch

from offbeat.shared_steps.codings import codings
from offbeat.shared_steps.dealer import Add, Compute, Deal, Dealer, Wait
from offbeat.shared_steps.plan import WorkerSpeed, split
from offbeat.shared_steps.times import Timing

EIGHT = dict.fromkeys(range(8), 1.0)


@pytest.mark.parametrize(
    ("helpers", "counts"),
    [
        ([WorkerSpeed(1)], [4, 4]),
        ([WorkerSpeed(2, 0.1)], [6, 2]),
        ([WorkerSpeed(1, wire=2)], [5, 3]),
        ([WorkerSpeed(9)], [8]),
        ([WorkerSpeed(0.01)], [1, 7]),
        ([WorkerSpeed(1)] * 20, [1] * 8),
        ([WorkerSpeed(1, wire=3)] * 3, [6, 2]),
    ],
)
def test_shares_follow_speeds_and_links(helpers, counts):
    shares = split(EIGHT, dict(enumerate([WorkerSpeed(1), *helpers]))).shares
    assert [len(shares[worker]) for worker in sorted(shares)] == counts


def test_shares_follow_the_lengths_of_texts():
    assert split(dict(enumerate([1, 1, 3, 1])), {0: WorkerSpeed(1), 1: WorkerSpeed(1)}) == ({0: [0, 1, 3], 1: [2]}, 3)


def with_helpers(count):
    dealer = Dealer(codings(1000, torch.float32), is_forced=False)
    for worker in range(1, count + 1):
        dealer.join(worker, is_near=False)
    return dealer


def test_a_silent_helper_costs_one_wait_as_long_as_its_share():
    dealer, now = with_helpers(1), 0.0
    for _ in range(3):
        dealer.begin([1.0] * 8)
        while (action := dealer.next(now)) is not None:
            now = action.until if isinstance(action, Wait) else now + isinstance(action, Compute)
    assert now == 3 * 8 + 4
    assert dealer.verdict() is None


@pytest.mark.parametrize("seed", range(10))
def test_each_micro_batch_counts_once_whatever_the_helpers_do(seed):
    rng, dealer, now, jobs, added = Random(seed), with_helpers(3), 0.0, {}, 0
    for _ in range(100):
        counted, arrived, count = [], {}, rng.randint(1, 9)
        dealer.begin([rng.uniform(1, 3) for _ in range(count)])
        while (action := dealer.next(now)) is not None:
            now += rng.random()
            match action:
                case Compute(index):
                    counted.append(index)
                case Deal(new):
                    assert not new.keys() & jobs.keys()
                    jobs |= {worker: (dealer.step, indices) for worker, indices in new.items()}
                case Add(worker):
                    if dealer.accepts(worker, length := rng.choice([1.0, 1.0, 1.0, 1e9, math.nan]), 1.0):
                        assert length == 1
                        counted += arrived[worker]
                        added += 1
            worker, chance = rng.randint(1, 3), rng.random()
            if chance < 0.1:
                jobs.pop(worker, None)
                dealer.leave(worker) if chance < 0.03 else dealer.join(worker, is_near=False)
            elif worker in jobs:
                step, indices = jobs.pop(worker)
                if dealer.report(worker, step, Timing(now, 0.1, 0.0) if chance < 0.9 else None):
                    assert step == dealer.step
                    arrived[worker] = indices
        assert sorted(counted) == list(range(count))
    assert added > 10
