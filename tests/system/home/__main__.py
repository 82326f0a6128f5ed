"""``python -m tests.system.home SEED`` plays one schedule and prints what happens. ``python -m tests.system.home FIRST
LAST`` plays those from ``FIRST`` to ``LAST`` - 1 on all cores, and prints how they differ from the script alone. With
``shared`` as a last word, the schedules are those with shared steps, and with ``ahead`` their helpers work ahead."""

import sys

import torch

from tests.system.seeds import play_all

from . import schedule, shared

KINDS = {"shared": (shared.drawn, shared.play), "ahead": (shared.drawn_ahead, shared.play)}
drawn, play = KINDS.get(sys.argv[-1], (schedule.Schedule.drawn, schedule.play))


def differences(seed: int) -> list[str]:
    return play(drawn(seed))


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    if len(argv) == 1:
        print(chosen := drawn(int(argv[0])))
        print("\n".join(found := play(chosen, print)) or "all is as alone")
        return bool(found)
    first, last = map(int, argv)
    differences(first)  # imports what the processes need
    return play_all(differences, range(first, last), 5, "differences")


if __name__ == "__main__":
    sys.exit(main([word for word in sys.argv[1:] if word not in KINDS]))
