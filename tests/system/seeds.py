"""Plays a range of seeded schedules on all cores, for the commands of `disaster` and `home`."""

import gc
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor

from rich.progress import track

from offbeat._base.machine import cpus

PER_PROCESS = 100
"""Schedules after which a process is replaced. It keeps the memory of their worlds, and becomes slow."""


def play_all(play: Callable[[int], list[str]], seeds: range, chunk: int, faults: str) -> bool:
    """Print what ``play`` finds for each seed, and how many schedules have such ``faults``. Returns whether any has."""
    gc.freeze()  # each full collection would visit all objects of torch
    start, failed = time.perf_counter(), 0
    for seed, found in track(_results(play, seeds, chunk), "schedules", len(seeds)):
        if found:
            failed += 1
            print(f"{seed}: {'; '.join(found)[:300]}", flush=True)
    print(f"{len(seeds)} schedules, {failed} with {faults}, {time.perf_counter() - start:.1f} s")
    return bool(failed)


def _results(play: Callable[[int], list[str]], seeds: range, chunk: int) -> Iterator[tuple[int, list[str]]]:
    size = PER_PROCESS * cpus()
    for some in (seeds[first : first + size] for first in range(0, len(seeds), size)):
        # a process that is not forked cannot import a function of a package's `__main__`
        with ProcessPoolExecutor(cpus(), multiprocessing.get_context("fork")) as pool:
            yield from zip(some, pool.map(play, some, chunksize=chunk), strict=True)
