"""``python -m tests.system.home SEED`` plays one schedule and prints what happens. ``python -m tests.system.home FIRST
LAST`` plays those from ``FIRST`` to ``LAST`` - 1 on all cores, and prints how they differ from the script alone."""

from __future__ import annotations

import sys

import torch

from tests.system.seeds import play_all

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
    differences(first)  # imports what the processes need
    return play_all(differences, range(first, last), 5, "differences")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
