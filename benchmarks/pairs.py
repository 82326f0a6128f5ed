"""Two PCs train real models, and nothing sleeps: how fast are offbeat and the same Trainer program under torchrun?

    python -m benchmarks.pairs [--row NAME ...] [--pairs N] [--steps N] [--store | --add] [--keep FOLDER]

The PCs, the program and the times are those of `benchmarks.real`: each PC has one core behind a link of a real rate, and a
run's time lasts from its first step until the first PC has the final model. Under torchrun, each PC has half of the
accumulation, and DDP sends uncompressed gradients. In two rows, other programs compete for the cores.

A machine's speed drifts. So a *pair* is one run of each, in an order that alternates, with a run of the first PC alone between
them. A *speed* is the time alone divided by a run's in the same pair, and the *reported* one is the last on offbeat's terminal.
The *time on gradients* is the share of a run's time that a PC's core spends on forward and backward passes, including
any that are dropped. It does not depend on the machine's speed. No held-out loss is measured, only the mean training loss.

With `--store`, a row's pairs replace its earlier ones in `benchmarks/results` as soon as each ends. `--add` keeps those,
if they are from the same day, machine and commit. `python -m benchmarks.support.page` then writes them into the manual.

This benchmark needs root, `ip`, `tc` and `taskset`, two idle cores, the extra `trainers`, and the jobs' data.
"""

import argparse
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from .real import Contest, Result, trained_parameters
from .support.fleet import FAILURES
from .support.jobs import JOBS
from .support.measure import Row
from .support.record import RESULTS, Record, present_origin

LOADS = {"none": "", "guest": ", the second PC is busy", "spells": ", both PCs are busy at times"}
PAIRS = 3
OURS, THEIRS, REPORTED, AHEAD = "offbeat's speed", "torchrun's speed", "offbeat's reported speed", "steps ahead"
ENCODER = Contest("encoder-8", 48, 1000.0, evaluates=False)
CONTESTS = {
    "encoder-8": ENCODER,
    "busy-guest": replace(ENCODER, load="guest"),
    "spells": replace(ENCODER, load="spells"),
    "full-8": Contest("full-8", 40, 1000.0, evaluates=False),
    "lora-8": Contest("lora-8", 24, 20.0, evaluates=False),
}


def title(contest: Contest) -> str:
    return f"{JOBS[contest.job].about}, {contest.steps} steps, {contest.megabits:,g} Mbit/s{LOADS[contest.load]}"


def run_pair(contest: Contest, number: int, keep: Path | None = None) -> dict[str, Result]:
    """The results of offbeat, of one PC and of torchrun. The latter runs first in a pair with an odd ``number``."""
    contest = replace(contest, spells=number)
    ways = {"offbeat": contest.with_offbeat, "alone": contest.alone}
    ways["torchrun"] = partial(contest.with_torchrun, contest.steps)
    order = reversed(ways) if number % 2 else ways
    return {name: ways[name](keep and keep / f"{contest.job}-{contest.load}-{number}-{name}") for name in order}


def rows_of(results: Mapping[str, Result], group: str) -> list[Row]:
    """The figures of one pair."""
    ours, alone = results["offbeat"], results["alone"].seconds
    rows = [
        Row(OURS, "x", (alone / ours.seconds,), group, aim=1.0),
        Row(THEIRS, "x", (alone / results["torchrun"].seconds,), group, peer=True),
        Row(REPORTED, "x", (ours.reported or math.nan,), group),
        Row(AHEAD, "%", (100 * ours.ahead,), group),
    ]
    for name, result in sorted(results.items()):
        row = partial(Row, group=group, peer=result is not ours)
        rows.append(row(f"time on gradients, {name}", "%", (100 * result.computed / result.seconds,)))
        rows.append(row(f"time, {name}", "s", (result.seconds,), less=True))
        rows.append(row(f"training loss, {name}", "loss", (result.loss,), less=True))
    return rows


def measure(
    contest: Contest, pairs: int, folder: Path | None = None, adds: bool = False, keep: Path | None = None
) -> list[Row]:
    """The rows of a ``contest``, with a value for each pair. They are merged into the record in ``folder`` after each one.
    If it ``adds``, they begin with that record's pairs of the same origin."""
    trained_parameters(contest.job)  # downloads the model, which the machines cannot do
    group, origin, rows = title(contest), present_origin(), list[Row]()
    if folder and adds and (path := folder / "pairs.json").exists():
        rows = [row for row in Record.read(path).rows if (row.group, row.origin) == (group, origin)]
    for _ in range(pairs):
        began, earlier = time.perf_counter(), {row.what: row.values for row in rows}
        try:
            new = rows_of(run_pair(contest, len(earlier.get(OURS, ())), keep), group)
        except FAILURES as error:
            return [*rows, Row("a further pair", "x", (math.nan,), group, str(error))]
        print(f"{group}: {'; '.join(f'{row.what} {row.median:.3g}' for row in new)}", flush=True)
        rows = [replace(row, values=earlier.get(row.what, ()) + row.values, origin=origin) for row in new]
        if folder:
            record = Record.new("pairs", __doc__.splitlines()[0], rows, time.perf_counter() - began)
            record.merge_into(folder, lambda row: row.group)
    return [replace(row, note=", ".join(f"{value:.3g}" for value in row.values)) for row in rows]


def run() -> list[Row]:
    return [row for contest in CONTESTS.values() for row in measure(contest, PAIRS)]


def _by_contest(record: Record) -> Iterator[tuple[str, dict[str, Row]]]:
    for contest in CONTESTS.values():
        if found := {row.what: row for row in record.rows if row.group == title(contest)}:
            yield title(contest), found


def summary(record: Record) -> list[Sequence[str]]:
    def speeds(row: Row) -> str:
        spread = f"{row.low:.2f} to {row.high:.2f}" if len(row.values) > 1 else "one pair"
        return f"**{row.median:.2f}** ({spread})"

    lines: list[Sequence[str]] = [("job and link", "alone", "DDP", "offbeat", "reported", "steps ahead")]
    for group, rows in _by_contest(record):
        alone, reported, ahead = (rows[what].median for what in ("time, alone", REPORTED, AHEAD))
        cells = speeds(rows[THEIRS]), speeds(rows[OURS]), f"{reported:.2f}", f"{ahead:.0f} %"
        lines.append((group, f"{alone:.0f} s", *cells))
    return lines


def brief(record: Record) -> list[Sequence[str]]:
    """Only the medians."""
    lines: list[Sequence[str]] = [("job and link", "alone", "stock DDP", "offbeat")]
    for group, rows in _by_contest(record):
        speeds = (f"**{rows[what].median:.2f}**" for what in (THEIRS, OURS))
        lines.append((group, f"{rows['time, alone'].median:.0f} s", *speeds))
    return lines


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--row", "--job", nargs="+", choices=CONTESTS, default=list(CONTESTS), help="default: all")
    parser.add_argument("--pairs", type=int, default=PAIRS, help="for each row; default: %(default)s")
    parser.add_argument("--steps", type=int, help="default: the manual's")
    storing = parser.add_mutually_exclusive_group()
    storing.add_argument("--store", action="store_true", help="replace the rows' pairs in the manual's results")
    storing.add_argument("--add", action="store_true", help="add to the pairs there that have the same origin")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each run")
    args = parser.parse_args(argv)
    if args.pairs < 1:
        parser.error(f"--pairs {args.pairs}: must be at least 1")
    if args.steps is not None and args.steps < 2:
        parser.error(f"--steps {args.steps}: must be at least 2")
    if args.steps and (args.store or args.add):
        parser.error("--steps does not go with --store or --add: the manual's results have their own steps")
    end_on_sigterm()
    contests = [replace(CONTESTS[name], steps=args.steps or CONTESTS[name].steps) for name in args.row]
    folder = RESULTS if args.store or args.add else None

    def rows() -> list[Row]:
        return [row for contest in contests for row in measure(contest, args.pairs, folder, args.add, args.keep)]

    report("pairs", __doc__, rows, vars(args) | {"keep": None} == vars(parser.parse_args([])))


if __name__ == "__main__":
    main()
