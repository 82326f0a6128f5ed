"""``python -m tests.system.habits SEED`` runs one script, and prints its habits and its terminal. ``python -m
tests.system.habits FIRST LAST`` runs those from ``FIRST`` to ``LAST`` - 1, and prints what does not hold."""

import gc
import logging
import os
import sys
import tempfile
import time
import traceback
import warnings
from pathlib import Path

import torch

from offbeat.replica.exit import _process

from .checks import violations
from .draws import draw
from .runs import run_twins


def play(seed: int, shows: bool = False) -> list[str]:
    _process.done.clear()  # a host may get the address of an earlier one
    with tempfile.TemporaryDirectory() as folder:
        os.environ["OFFBEAT_ORDERS"] = folder
        try:
            twins = run_twins(draw(seed), Path(folder))
        except Exception as error:
            if shows:
                traceback.print_exc()
            return [f"the run has ended with {error!r}"]
    for notice in twins.trace.notices if shows else ():
        print(f"step {notice.gradients}, {notice.what}: {notice.text}")
    return violations(draw(seed), twins)


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    if len(argv) == 1:
        print(draw(int(argv[0])))
        print("\n".join(found := play(int(argv[0]), shows=True)) or "all holds")
        return bool(found)
    seeds, start, failed = range(*map(int, argv)), time.perf_counter(), 0
    gc.freeze()  # each full collection would visit all objects of torch
    for seed in seeds:
        if found := play(seed):
            failed += 1
            print(f"{seed}: {draw(seed)}", *(text[:300] for text in found), sep="\n    ", flush=True)
    print(f"{len(seeds)} scripts, {failed} with violations, {time.perf_counter() - start:.1f} s")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
