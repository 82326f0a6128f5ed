"""Other programs that compete with the training for the cores of a pinned `Fleet`."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

Load = Literal["none", "guest", "spells"]
"""With "guest", a program computes on the second PC all the time. With "spells", each PC has one for half of the time."""
SPELL = 2.0, 8.0
"""The least and the most seconds of a spell, and of the pause after it."""


@contextmanager
def other_work(load: Load, seed: int) -> Iterator[None]:
    """Inside of ``with``, the first two cores have this ``load``."""
    busy = {"none": [], "guest": [1], "spells": [0, 1]}[load]
    cores = [sorted(os.sched_getaffinity(0))[pc] for pc in busy]
    programs = [subprocess.Popen([sys.executable, "-I", __file__, load, str(core), str(seed)]) for core in cores]
    try:
        yield
    finally:
        for program in programs:
            program.kill()
            program.wait()


def compete(load: str, core: str, seed: str) -> None:
    """Keep a ``core`` busy, for as long as the parent process lives."""
    os.sched_setaffinity(0, {int(core)})
    parent, draws = os.getppid(), random.Random(f"{seed} {core}")
    while os.getppid() == parent:
        end = time.perf_counter() + draws.uniform(*SPELL)
        while time.perf_counter() < end:
            pass
        if load == "spells":
            time.sleep(draws.uniform(*SPELL))


if __name__ == "__main__":
    compete(*sys.argv[1:])
