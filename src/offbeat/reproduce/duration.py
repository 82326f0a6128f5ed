"""How long the runs of a study will take on this machine."""

import time
from collections import Counter
from collections.abc import Iterable
from statistics import median

from ..core.problem import Problem
from ..experiment.threads import torch_threads

PROBES, PROBE_SECONDS = 15, 3.0
"""A task is timed for this many gradients, or until this time is over."""


def expected_seconds(runs: Iterable[tuple[Problem, int]]) -> float:
    """The time that one process needs for the gradients of ``runs``, each a task and their number."""
    gradients = Counter[Problem]()
    for task, count in runs:
        gradients[task] += count
    with torch_threads(1):  # as in a run
        return sum(count * _gradient_seconds(task) for task, count in gradients.items())


def _gradient_seconds(task: Problem) -> float:
    x, times = task.x0(), list[float]()
    task.grad(x, 0, 0)  # the first one allocates, and chooses kernels
    while len(times) < PROBES and sum(times) < PROBE_SECONDS:
        began = time.perf_counter()
        float(task.grad(x, 0, len(times))[1])  # waits for a GPU
        times.append(time.perf_counter() - began)
    return median(times)


def in_words(seconds: float) -> str:
    """A rough duration, such as "5 hours"."""
    for unit, duration in ("days", 86_400), ("hours", 3600), ("minutes", 60):
        if seconds >= 1.5 * duration:
            return f"{seconds / duration:,.0f} {unit}"
    return "1 minute"
