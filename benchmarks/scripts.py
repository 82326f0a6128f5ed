"""What does it cost to simulate a user's script? ``offbeat simulate`` against the script alone.

Both are whole commands with one thread, and take turns. The time is the processor's, of all their processes, so it includes
their start and the page of a simulation. The memory is the peak of the largest process, which is the script's.

``python -m benchmarks.scripts --workers 32 train.py ARGUMENT ...`` measures a script of your own. It runs in a temporary folder.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.support.footprint import watch
from benchmarks.support.measure import Row
from benchmarks.support.systems import Start

EXAMPLES = Path(__file__).parents[1] / "examples"
METHODS = "dana-ga", "slowmo"
AIM = 1.3
ANY_VERDICT = "sh", "-c", '"$@" || grep -qs \'"failure": "Watchdog"\' runs/*/summary.json', "sh"
"""Runs a command. A complete simulation counts even if the watchdog finds it too short for its workers."""


class Cost(NamedTuple):
    seconds: float
    megabytes: float


def cost(*words: str) -> Cost:
    """That of Python with these arguments."""
    before = os.times()
    with tempfile.TemporaryDirectory() as folder:
        footprint = watch([Start([*ANY_VERDICT, sys.executable, *words], {})], Path(folder))
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    return Cost(seconds, max(footprint.each.values()) / 1e6)


def measure(
    script: Sequence[str], workers: int, methods: Sequence[str], repeats: int, is_trainer: bool = False
) -> list[Row]:
    path, group = str(Path(script[0]).resolve()), f"{Path(script[0]).name}, {workers} workers"
    flags = ["-m", "offbeat", "simulate", "--workers", str(workers), *["--trainer"] * is_trainer]
    commands = {"alone": [], **{method: [*flags, "--method", method] for method in methods}}
    costs = {name: list[Cost]() for name in commands}
    for repeat in range(repeats):
        for name, words in commands.items():
            costs[name].append(found := cost(*words, path, *script[1:]))
            print(
                f"{group}, {name}, {repeat + 1} of {repeats}: {found.seconds:.1f} s, {found.megabytes:,.0f} MB",
                flush=True,
            )
    alone = costs.pop("alone")
    rows = [Row("alone: time", "s", tuple(one.seconds for one in alone), group, less=True)]
    rows.append(Row("alone: memory", "MB", tuple(one.megabytes for one in alone), group, less=True))
    for name, each in costs.items():
        pairs = list(zip(each, alone, strict=True))
        ratios = tuple(ours.seconds / one.seconds for ours, one in pairs)
        rows.append(Row(f"{name}: time / alone", "x", ratios, group, aim=AIM, less=True))
        more = tuple(ours.megabytes - one.megabytes for ours, one in pairs)
        rows.append(Row(f"{name}: further memory", "MB", more, group, less=True))
    return rows


def run() -> list[Row]:
    """Neither example is ported."""
    rows = measure([str(EXAMPLES / "mnist_plain.py"), "--epochs", "4"], 8, METHODS, 1)
    return rows + measure([str(EXAMPLES / "lora.py")], 16, METHODS[:1], 1)


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--method", action="append", help=f"may be repeated; default: {' and '.join(METHODS)}")
    parser.add_argument("--workers", type=int, default=32, help="default: %(default)s")
    parser.add_argument("--repeats", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--trainer", action="store_true", help="as for offbeat simulate")
    parser.add_argument("script", nargs=argparse.REMAINDER, help="with its arguments; default: two of the examples")
    args = parser.parse_args(argv)
    rows = partial(measure, args.script, args.workers, args.method or METHODS, args.repeats, args.trainer)
    report("scripts", __doc__, rows if args.script else run, not args.script)


if __name__ == "__main__":
    main()
