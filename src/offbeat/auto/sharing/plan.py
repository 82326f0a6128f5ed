"""Plans a shared step from measured times.

A micro-batch has a *size*, such as its number of tokens, and is expected to take a time in proportion to that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

MAIN = 0
"""The number of the worker that takes the steps."""


class WorkerSpeed(NamedTuple):
    """How long a worker takes for its part of a step, in seconds."""

    pace: float  # for each unit of size
    delay: float = 0.0  # besides computing and `wire`
    wire: float = 0.0  # of its messages, if they had the host's link to themselves

    def seconds(self, size: float, helpers: int) -> float:
        """Until the main worker has its gradient of this ``size``, if this number of ``helpers`` use the link."""
        return self.delay + helpers * self.wire + size * self.pace


class Split(NamedTuple):
    """The indices of each worker's micro-batches, and the seconds until all gradients are there."""

    shares: dict[int, list[int]]
    seconds: float


def split(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> Split:
    """Divide micro-batches with these ``sizes``, by index. A helper gets none if the step is no shorter with it.

    The main worker gets the first one, because its script needs a loss of its own.
    """
    mean = sum(sizes.values()) / len(sizes)
    helpers = sorted(speeds.keys() - {MAIN}, key=lambda worker: (speeds[worker].seconds(mean, 1), worker))
    crews = ([MAIN, *helpers[:count]] for count in range(min(len(speeds), len(sizes))))
    splits = (_longest_first(sizes, {worker: speeds[worker] for worker in crew}) for crew in crews)
    return min(splits, key=lambda each: each.seconds)


def _longest_first(sizes: Mapping[int, float], speeds: Mapping[int, WorkerSpeed]) -> Split:
    """Give each micro-batch, from the largest on, to the worker that would be done with it first."""
    first, *rest = sizes
    shares = {MAIN: [first]}
    ends = {worker: speed.seconds(0.0, len(speeds) - 1) for worker, speed in speeds.items()}
    ends[MAIN] += sizes[first] * speeds[MAIN].pace
    for index in sorted(rest, key=sizes.__getitem__, reverse=True):
        end, worker = min((ends[each] + sizes[index] * speed.pace, each) for each, speed in speeds.items())
        ends[worker] = end
        shares.setdefault(worker, []).append(index)
    return Split({worker: sorted(share) for worker, share in shares.items()}, max(ends[each] for each in shares))


def shared_speedup(sizes: Sequence[float], speeds: Mapping[int, WorkerSpeed]) -> float:
    """How many times as fast these workers compute the gradient of a step as the fastest of them alone."""
    fastest = min(speed.pace for speed in speeds.values())
    return sum(sizes) * fastest / split(dict(enumerate(sizes)), speeds).seconds
