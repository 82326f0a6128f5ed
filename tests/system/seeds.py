"""Plays a range of seeded schedules on all cores, for the commands of `disaster` and `home`."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from rich.progress import track

from offbeat._base.cpus import cpus


def play_all(play: Callable[[int], list[str]], seeds: range, chunk: int, faults: str) -> bool:
    """Print what ``play`` finds for each seed, and how many schedules have such ``faults``. Returns whether any has."""
    gc.freeze()  # each full collection would visit all objects of torch
    start, failed = time.perf_counter(), 0
    with ProcessPoolExecutor(cpus()) as pool:
        results = zip(seeds, pool.map(play, seeds, chunksize=chunk), strict=True)
        for seed, found in track(results, "schedules", len(seeds)):
            if found:
                failed += 1
                print(f"{seed}: {'; '.join(found)[:300]}", flush=True)
    print(f"{len(seeds)} schedules, {failed} with {faults}, {time.perf_counter() - start:.1f} s")
    return bool(failed)
