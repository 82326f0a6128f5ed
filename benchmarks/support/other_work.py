"""Other programs that compete with the training for the cores of a pinned `Fleet`.

They begin when the scripts have reached their starting line, so all runs with one seed meet the same spells.
"""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

Load = Literal["none", "guest", "spells"]
"""With "guest", a program computes on the second PC all the time. With "spells", each PC has one for half of the time."""
SPELL = 2.0, 8.0
"""The least and the most seconds of a spell, and of the pause after it."""


@contextmanager
def other_work(load: Load, seed: int, folder: Path, size: int) -> Iterator[None]:
    """Inside of ``with``, the ``size`` PCs of the fleet in ``folder`` have this ``load``."""
    busy = {"none": [], "guest": [1], "spells": [0, 1]}[load]
    command = [sys.executable, "-I", __file__, load, str(seed), str(folder), str(size)]
    programs = [subprocess.Popen([*command, str(pc)]) for pc in busy if pc < size]
    try:
        yield
    finally:
        for program in programs:
            program.kill()
            program.wait()


def compete(load: str, seed: str, folder: str, size: str, pc: str) -> None:
    """Keep the core of a ``pc`` busy, for as long as the parent process lives."""
    os.sched_setaffinity(0, {sorted(os.sched_getaffinity(0))[int(pc)]})
    parent, draws = os.getppid(), random.Random(f"{seed} {pc}")
    while os.getppid() == parent and len(list(Path(folder).glob("ready-*"))) < int(size):
        time.sleep(0.02)
    is_busy = draws.random() < 0.5
    while os.getppid() == parent:
        end, is_busy = time.perf_counter() + draws.uniform(*SPELL), load == "guest" or not is_busy
        while (left := end - time.perf_counter()) > 0:
            if not is_busy:
                time.sleep(left)


if __name__ == "__main__":
    compete(*sys.argv[1:])
