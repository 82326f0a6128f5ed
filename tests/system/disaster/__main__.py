"""Run schedules of failures.

``python -m tests.system.disaster SEED`` runs one schedule and prints all its events. ``python -m tests.system.disaster FIRST LAST``
runs those from ``FIRST`` to ``LAST`` - 1 on all cores, and prints the violated guarantees.
"""

from __future__ import annotations

import gc
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import torch
from rich.progress import track

from offbeat._base.cpus import cpus

from .schedule import Run, play, unmeasured


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    if len(argv) == 1:
        with unmeasured():
            run = Run(int(argv[0]), print)
            print(f"{run.kind}: {run.method!r}, {run.workers} workers, {run.gradients} minibatches")
            violations = run.play()
        print("\n".join(violations) or "all guarantees hold")
        return bool(violations)
    first, last = map(int, argv)
    gc.freeze()  # each full collection would visit all objects of torch
    start, failed = time.perf_counter(), 0
    with ProcessPoolExecutor(cpus()) as pool:
        results = enumerate(pool.map(play, range(first, last), chunksize=100), first)
        for seed, violations in track(results, "schedules", last - first):
            if violations:
                failed += 1
                print(f"{seed}: {'; '.join(violations)[:300]}", flush=True)
    print(f"{last - first} schedules, {failed} with violated guarantees, {time.perf_counter() - start:.1f} s")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
