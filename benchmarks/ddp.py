"""What does an unchanged script for DDP gain with the five papers' methods, against DDP and PyTorch's post-local SGD?

    python -m benchmarks.ddp [--part NAME ...] [--way METHOD ...] [--seeds N] [--store]

The script is `peers/ddp_job.py`, and each method has its defaults. Post-local SGD averages every 12 steps, as SlowMo does.

- `loss`: four ranks on a fast link, with three seeds. `conv` has 3 epochs of 30,000 images, and `gpt` 2 of 40,000 windows.
- `steps`: two ranks with a core each, at 100 Mbit/s, on `conv` with 10,000 images. A step's time is the slower rank's mean, and
  includes joining the run. Its *need* is the processor's time for a gradient, and the link's time for the method's bytes.
- `varying`: the same at 1 Gbit/s, and each rank pauses in each step for a random time, exponential with a mean of 40 ms.
- `race`: the time to the accuracy that DDP has after 2 epochs of `steps`. Each way gets further epochs, and a schedule of that
  length, until it is there. The time includes an evaluation after each epoch.

With `--store`, each cell replaces its earlier one in `benchmarks/results` as soon as it ends.

This benchmark needs root, `ip`, `tc` and `taskset`, two idle cores, and the data of CIFAR-10 and Shakespeare.
"""

import argparse
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from offbeat.core.method import ServerMethod
from offbeat.names import method_of

from .support.fleet import fleet
from .support.links import rate_of
from .support.measure import Row
from .support.record import RESULTS, Record, present_origin

SCRIPT = Path(__file__).parent / "peers" / "ddp_job.py"
DDP, POST_LOCAL, PERIOD = "DDP", "post-local SGD", 12
PAPERS = "dana-zero", "dana-ga", "gem", "slowmo", "pull-gossip"
JOBS = {"conv": (3, 30_000, "accuracy", "%"), "gpt": (2, 40_000, "loss", "loss")}
"""The epochs and examples for four ranks, the score, and its unit."""
SLOW, FAST, SMALL, PAUSE, MOST_EPOCHS = 100.0, 1000.0, 10_000, 0.04, 5
PAYLOAD = 1448 / 1514
"""The share of a link's bytes that is left beside the headers of Ethernet, IP and TCP."""


def train(way: str, *words: object, ranks: int = 2, megabits: float | None = None) -> list[dict[str, Any]]:
    """The result of each rank for the script with these ``words``. With a link of so many ``megabits``, ranks are pinned."""
    with fleet(ranks, "10gbit", 1800, is_pinned=megabits is not None) as machines:
        script = [str(SCRIPT), *map(str, words), *(["--post-local", str(PERIOD)] if way == POST_LOCAL else [])]
        if way not in (DDP, POST_LOCAL):
            script = ["-m", "offbeat.ddp", "--method", way, "--out", str(machines.folder / "run"), *script]
        return machines.with_gloo(script) if megabits is None else machines.with_torchrun(script, rate_of(megabits))


def _row(way: str, what: str, unit: str, *values: float) -> Row:
    return Row(what, unit, values, way, less=unit != "%", peer=way in (DDP, POST_LOCAL))


def loss(ways: Sequence[str], seeds: int) -> Iterator[list[Row]]:
    for way in ways:
        for job, (epochs, examples, score, unit) in JOBS.items():
            results = [train(way, job, epochs, examples, seed, ranks=4)[0] for seed in range(seeds)]
            yield [_row(way, f"loss: {job}", unit, *(result[score] for result in results))]


def need(way: str, gradient: float, transfer: float) -> float:
    """The seconds that a step takes at least, from those of a ``gradient`` and of the model's ``transfer`` in one direction."""
    method = None if way in (DDP, POST_LOCAL) else method_of(way)
    share = 1 / (PERIOD if way == POST_LOCAL else getattr(method, "period", 1))
    if isinstance(method, ServerMethod):  # the model returns only when the gradient has arrived
        return gradient + 2 * share * transfer
    hidden = min(gradient, transfer) if getattr(method, "overlaps", False) else 0.0
    return gradient + share * (transfer - hidden)


def _steps(part: str, way: str, seeds: int, megabits: float, *words: object) -> list[Row]:
    runs = (train(way, "conv", 2, SMALL, seed, *words, megabits=megabits) for seed in range(seeds))
    slowest = [max(ranks, key=lambda result: result["step"]) for ranks in runs]
    transfer = 8 * slowest[0]["bytes"] / (PAYLOAD * 1e6 * megabits)
    rows = [
        _row(way, f"{part}: step", "ms", *(1000 * result["step"] for result in slowest)),
        _row(way, f"{part}: accuracy", "%", *(result["accuracy"] for result in slowest)),
    ]
    needs = (1000 * need(way, result["gradient"], transfer) for result in slowest)
    return rows if words else [*rows, _row(way, f"{part}: need", "ms", *needs)]


def steps(ways: Sequence[str], seeds: int) -> Iterator[list[Row]]:
    return (_steps("steps", way, seeds, SLOW) for way in ways)


def varying(ways: Sequence[str], seeds: int) -> Iterator[list[Row]]:
    return (_steps("varying", way, seeds, FAST, "--pause", PAUSE) for way in ways)


def race(ways: Sequence[str], seeds: int) -> Iterator[list[Row]]:
    """A way has arrived when its mean accuracy over the ``seeds`` is DDP's."""
    target = None
    for way in DDP, *(way for way in ways if way != DDP):
        for epochs in range(2, MOST_EPOCHS + 1):
            results = [train(way, "conv", epochs, SMALL, seed, megabits=SLOW)[0] for seed in range(seeds)]
            accuracies = [result["accuracy"] for result in results]
            target = target or statistics.mean(accuracies)
            if has_arrived := statistics.mean(accuracies) >= target:
                break
        seconds = [result["seconds"] for result in results] if has_arrived else [math.nan]
        figures = ("epochs", "", [epochs]), ("accuracy", "%", accuracies), ("time", "s", seconds)
        yield [_row(way, f"race: {what}", unit, *values) for what, unit, values in figures]


PARTS: dict[str, tuple[Callable[[Sequence[str], int], Iterator[list[Row]]], Sequence[str]]] = {
    "steps": (steps, (DDP, POST_LOCAL, "slowmo", "pull-gossip", "dana-ga")),
    "varying": (varying, (DDP, POST_LOCAL, "slowmo", "pull-gossip", "dana-ga")),
    "race": (race, (DDP, POST_LOCAL, "slowmo", "added-moves")),
    "loss": (loss, (DDP, POST_LOCAL, *PAPERS)),
}


def measure(parts: Sequence[str], ways: Sequence[str] = (), seeds: int = 3, folder: Path | None = None) -> list[Row]:
    """The rows of these ``parts``, for their own ways or these. Each cell is merged into the record in ``folder``."""
    rows, origin, began = list[Row](), present_origin(), time.perf_counter()
    for function, usual in map(PARTS.get, parts):
        for cell in function(ways or usual, seeds):
            cell = [replace(row, origin=origin) for row in cell]
            print(
                f"{cell[0].group}: {'; '.join(f'{row.what} {[round(x, 3) for x in row.values]}' for row in cell)}",
                flush=True,
            )
            rows += cell
            if folder:
                record = Record.new("ddp", __doc__.splitlines()[0], cell, time.perf_counter() - began)
                record.merge_into(folder, lambda row: (row.group, row.what))
            began = time.perf_counter()
    return rows


def run() -> list[Row]:
    return measure(list(PARTS))


def _lines(record: Record, part: str) -> Iterator[tuple[str, dict[str, Row]]]:
    for way in PARTS[part][1]:
        rows = {
            row.what.removeprefix(f"{part}: "): row
            for row in record.rows
            if row.group == way and row.what.startswith(part)
        }
        if rows:
            yield way if way in (DDP, POST_LOCAL) else f"`{way}`", rows


def _mean(row: Row, digits: int) -> str:
    return f"**{statistics.mean(row.values):.{digits}f}** ({row.low:.{digits}f} to {row.high:.{digits}f})"


def losses(record: Record) -> list[Sequence[str]]:
    lines = ((way, _mean(rows["conv"], 1), _mean(rows["gpt"], 3)) for way, rows in _lines(record, "loss"))
    return [("method", "`conv`, accuracy in %", "`gpt`, loss"), *lines]


def step_times(record: Record) -> list[Sequence[str]]:
    lines: list[Sequence[str]] = [
        ("method", "step at 100 Mbit/s", "its need", "step with varying speeds", "accuracy then")
    ]
    for (way, slow), (_, varied) in zip(_lines(record, "steps"), _lines(record, "varying"), strict=True):
        times = (f"{row.median:.0f} ms" for row in (slow["step"], slow["need"], varied["step"]))
        lines.append((way, *times, f"{varied['accuracy'].median:.1f} %"))
    return lines


def summary(record: Record) -> list[Sequence[str]]:
    lines: list[Sequence[str]] = [("method", "epochs", "accuracy in %", "seconds", "times as soon as DDP")]
    ways = dict(_lines(record, "race"))
    for way, rows in ways.items():
        ratio = statistics.mean(ways[DDP]["time"].values) / statistics.mean(rows["time"].values)
        lines.append(
            (way, f"{rows['epochs'].median:g}", _mean(rows["accuracy"], 1), _mean(rows["time"], 1), f"{ratio:.2f}")
        )
    return lines


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--part", nargs="+", choices=PARTS, default=list(PARTS), help="default: all")
    parser.add_argument("--way", nargs="+", default=(), help=f"methods, {DDP} or '{POST_LOCAL}'; default: the manual's")
    parser.add_argument("--seeds", type=int, default=3, help="runs for each cell; default: %(default)s")
    parser.add_argument("--store", action="store_true", help="replace these cells in the manual's results")
    args = parser.parse_args(argv)
    if args.seeds < 1:
        parser.error(f"--seeds {args.seeds}: must be at least 1")
    end_on_sigterm()
    report("ddp", __doc__, lambda: measure(args.part, args.way, args.seeds, RESULTS if args.store else None), False)


if __name__ == "__main__":
    main()
