"""Run drawn scripts.

``python -m tests.system.differential SEED`` runs one, and prints its traits and the workers' log. ``python -m
tests.system.differential FIRST LAST`` runs those from ``FIRST`` to ``LAST`` - 1, and prints what does not hold.
"""

import gc
import sys
import time

import torch

from .checks import play, ported
from .draws import draw


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    if len(argv) == 1:
        print(d := draw(int(argv[0])), *ported(d, int(argv[0])).log, sep="\n")
        print("\n".join(violations := play(int(argv[0]))) or "all holds")
        return bool(violations)
    seeds, start, failed = range(*map(int, argv)), time.perf_counter(), 0
    gc.freeze()  # each full collection would visit all objects of torch
    for seed in seeds:
        if violations := play(seed):
            failed += 1
            print(f"{seed}: {draw(seed)}\n    {'; '.join(violations)[:400]}", flush=True)
    print(f"{len(seeds)} scripts, {failed} with violations, {time.perf_counter() - start:.1f} s")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
