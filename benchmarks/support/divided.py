"""DDP with divided accumulation: the rival for jobs that accumulate. It takes exactly the steps of one machine."""

import math
from collections.abc import Sequence
from itertools import product

BACKWARD = 2 / 3
"""The share of a micro-batch's time that its backward pass takes. DDP sends during the last one of a step."""


def share_of(rank: int, micro_batches: int, speeds: Sequence[float]) -> range:
    """The micro-batches of a step for one machine, if they are divided so that the slowest ends soonest. DDP needs at
    least one on each machine."""
    counts = [1] * len(speeds)
    for _ in range(micro_batches - len(speeds)):
        counts[min(range(len(speeds)), key=lambda k: (counts[k] + 1) / speeds[k])] += 1
    return range(sum(counts[:rank]), sum(counts[: rank + 1]))


def balanced(seconds: Sequence[Sequence[float]]) -> list[list[int]]:
    """The micro-batches of each machine, if micro-batch ``k`` takes ``seconds[k][rank]``. All divisions are tried in which
    each machine has at least one, and the slowest machine ends soonest in this one. Each has its longest micro-batch last,
    because DDP sends during that one."""
    ranks = range(len(seconds[0]))
    if len(seconds) < len(ranks):
        raise ValueError(f"{len(seconds)} micro-batches are too few for {len(ranks)} machines: split them first")
    owners = product(ranks, repeat=len(seconds))
    divisions = ([[k for k, owner in enumerate(each) if owner == rank] for rank in ranks] for each in owners)

    def ends(division: list[list[int]]) -> list[float]:
        return sorted((sum(seconds[k][rank] for k in division[rank]) for rank in ranks), reverse=True)

    best = min(filter(all, divisions), key=ends)
    return [sorted(best[rank], key=lambda k: seconds[k][rank]) for rank in ranks]


def derived_speed_up(micro_batches: int, workers: int, link: float) -> float:
    """The speed-up of equal workers with a perfect ring, if sending the model takes ``link`` steps."""
    exchange = 2 * (workers - 1) / workers * link
    return 1 / (math.ceil(micro_batches / workers) / micro_batches + max(0.0, exchange - BACKWARD / micro_batches))
