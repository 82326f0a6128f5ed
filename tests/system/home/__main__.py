"""``python -m tests.system.home SEED`` plays one schedule and prints what happens. ``python -m tests.system.home FIRST
LAST`` plays those from ``FIRST`` to ``LAST`` - 1 on all cores, and prints how they differ from the script alone."""

from __future__ import annotations

import gc
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import torch
from rich.progress import track

from offbeat._base.cpus import cpus

from .schedule import Schedule, play


def differences(seed: int) -> list[str]:
    return play(Schedule.drawn(seed))


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    if len(argv) == 1:
        print(schedule := Schedule.drawn(int(argv[0])))
        print("\n".join(found := play(schedule, print)) or "all is as alone")
        return bool(found)
    first, last = map(int, argv)
    start, failed = time.perf_counter(), 0
    differences(first)  # imports what the processes need
    gc.freeze()
    with ProcessPoolExecutor(cpus()) as pool:
        results = enumerate(pool.map(differences, range(first, last), chunksize=5), first)
        for seed, found in track(results, "schedules", last - first):
            if found:
                failed += 1
                print(f"{seed}: {'; '.join(found)[:300]}", flush=True)
    print(f"{last - first} schedules, {failed} with differences, {time.perf_counter() - start:.1f} s")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
