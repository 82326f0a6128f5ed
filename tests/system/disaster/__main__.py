"""Run schedules of failures.

``python -m tests.system.disaster SEED`` runs one schedule and prints all its events. ``python -m tests.system.disaster FIRST LAST``
runs those from ``FIRST`` to ``LAST`` - 1 on all cores, and prints the violated guarantees. A last word, such as
``automatic``, limits both to the kinds of method whose names begin with it. The word ``ledger`` selects
the schedules of `accounted` instead.
"""

import sys
from functools import partial

import torch

from tests.system.seeds import play_all

from . import accounted
from .schedule import METHODS, Run, play


def main(argv: list[str]) -> int:
    torch.set_num_threads(1)
    word = argv.pop() if argv and not argv[-1].isdecimal() else ""
    kinds = [kind for kind in METHODS if word and kind.startswith(word)]
    is_ledger = word == "ledger"
    if word and not (kinds or is_ledger):
        raise SystemExit(f"no kind of method begins with {word!r}: take one of {', '.join(METHODS)}")
    if len(argv) == 1:
        run = (accounted.AccountedRun if is_ledger else Run)(int(argv[0]), print, kinds)
        print(f"{run.kind}: {run.method!r}, {run.workers} workers, {run.gradients} minibatches")
        violations = run.play()
        print("\n".join(violations) or "all guarantees hold")
        return bool(violations)
    first, last = map(int, argv)
    play_one = accounted.play if is_ledger else partial(play, kinds=kinds)
    return play_all(play_one, range(first, last), 100, "violated guarantees")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
