"""Home PCs share the median fine-tuning: how much faster are they than one PC alone, and than DDP?

    python -m benchmarks.median [--row NAME ...] [--way NAME ...] [--steps N] [--seed N] [--cores N] [--keep FOLDER]

The job is an unchanged program for a Hugging Face Trainer. It trains 42 M parameters, and a step has four micro-batches of
two texts. The texts are as long as Alpaca's, or packed to 1,024 tokens. Without accumulation, it trains 21 M parameters on
eight texts at once. Each layer sleeps for as long as a home GPU is assumed to need for the padded micro-batch, so a step
alone takes two to three seconds.

Each PC is a network namespace behind a link of a real rate: see `support/links.py` for Wi-Fi and separate homes. The first
runs `offbeat launch --invite --trainer`, the others `offbeat join --trainer`. The way `default` has no further flag, and
`lockstep` has `--ahead never`. All PCs share this machine's cores. `--cores 8`, the default, therefore divides the size of
the model and the rate of the link by 8. That hides most of the processor time of an exchange, which `shared_cost` measures
at the full size.

The *speed-up* is the time of the program alone on the fastest PC, divided by the run's time. Both are measured, on the same
texts, and leave out the first eight steps. It does not count what working ahead costs in loss, which `ahead` measures. A run
that changes to whole steps trains quite another model, so its figure stays out of the table.

The rival is a plain loop with DDP and its hook for 16-bit gradients. It divides the texts of a step and of an evaluation by
the PCs' speeds, and sends small buckets during its last backward pass.

The picture shows when each of four PCs has computed, in the same steps of both ways.

This benchmark needs root, `ip` and `tc`, and the extra `trainers`.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from matplotlib.figure import Figure

from offbeat.report import COLOURS, PAPER, canvas

from .support import links
from .support.fleet import FAILURES, fleet
from .support.measure import Curve, Row
from .support.median_job import WORKLOADS
from .support.record import Record

SCRIPT = Path(__file__).parent / "peers" / "median_trainer.py"
WARM_UP = 8
"""The steps that are not timed. A run makes its first choices in them."""
WAYS = {"alone": "alone", "ddp": "DDP", "lockstep": "lockstep", "default": "default"}
"""Each with its title."""
FLAGS = {"lockstep": ("--ahead", "never"), "default": ()}
"""The ways of offbeat."""
PICTURED, PICTURED_STEPS = "four", range(13, 19)


class Case(NamedTuple):
    """One row of the benchmark."""

    title: str
    speeds: tuple[float, ...]
    workload: str = "alpaca"
    megabits: float = 1000.0
    link: Callable[[int, float, Path], AbstractContextManager[None]] = links.cable
    evaluations: int = 0
    without: tuple[str, ...] = ()  # the ways that it does not run


TWO, FOUR = (1.0,) * 2, (1.0,) * 4
GAINS = {
    "two": Case("two equal PCs", TWO),
    "uneven": Case("two PCs, one 0.4 times as fast", (1.0, 0.4)),
    "four": Case("four equal PCs", FOUR),
    "packed": Case("four equal PCs, packed texts", FOUR, "packed"),
    "wifi": Case("two equal PCs, Wi-Fi of 300 Mbit/s that fades", TWO, megabits=300.0, link=links.wifi),
    "plain": Case("two equal PCs, no accumulation", TWO, "plain", without=("lockstep",)),  # which has nothing to share
}
LIMITS = {
    "evaluations": Case("four equal PCs, an evaluation every five steps", FOUR, evaluations=4),
    "homes": Case(  # DDP would need half a minute for each step
        "two homes with uplinks of 20 Mbit/s", TWO, megabits=100.0, link=links.homes, without=("ddp", "lockstep")
    ),
}
CASES = GAINS | LIMITS


class Result(NamedTuple):
    """The timed steps of one run."""

    step: float  # the mean seconds of one
    loss: float  # on held-out texts, at the end
    took_all: bool  # whether the first PC took every step of the run
    passes: list[list[list[float]]]  # for each PC: the begin, the end and the step of each micro-batch
    early: float = 0.0  # the share of the steps with an early gradient
    choices: tuple[str, ...] = ()  # what a run of offbeat has said of its way to train

    @classmethod
    def of(cls, results: Sequence[dict[str, Any]], took_all: bool = True) -> Result:
        """From what the scripts of a run have handed in."""
        ends = results[0]["ends"][WARM_UP - 1 :]
        passes = [[each for each in result["passes"] if each[2] > WARM_UP] for result in results]
        return cls((ends[-1] - ends[0]) / (len(ends) - 1), results[0]["loss"], took_all, passes)

    @property
    def helped(self) -> float:
        """The share of the computed micro-batches that were not at the first PC."""
        return 1 - len(self.passes[0]) / sum(map(len, self.passes))


@dataclass(frozen=True)
class Settings:
    """What all runs have in common."""

    steps: int = 28
    seed: int = 0
    cores: float = 8.0

    def train(self, case: Case, way: str, keep: Path | None = None) -> Result:
        speeds = (max(case.speeds),) if way == "alone" else case.speeds
        parameters, megabits = round(WORKLOADS[case.workload].parameters / self.cores), case.megabits / self.cores
        numbers = self.steps, WARM_UP, case.evaluations, self.seed, parameters, *speeds
        script = [str(SCRIPT), case.workload, *map(str, numbers)]
        with (
            fleet(len(speeds), links.rate_of(megabits), 300 + 20 * self.steps, keep) as machines,
            case.link(len(speeds), megabits, machines.folder),
        ):
            if way not in FLAGS:
                return Result.of(machines.plainly(script) if way == "alone" else machines.with_gloo([*script, "--ddp"]))
            results, trace = machines.with_offbeat(["--trainer", *script], FLAGS[way]), machines.trace()
        early = fmean(event.extra.get("early", 0.0) > 0 for event in list(trace)[WARM_UP:])
        choices = tuple(" ".join(notice.text.split()) for notice in trace.notices if notice.what == "choice")
        return Result.of(results, not trace.column("worker").any())._replace(early=early, choices=choices)


def rows_of(results: dict[str, Result], group: str) -> list[Row]:
    """The figures of one case, from the ``results`` of its ways. A ratio needs both of its ways."""
    rows, alone = list[Row](), results.get("alone")
    for way, result in results.items():
        name, row = WAYS[way], partial(Row, group=group, peer=way not in FLAGS)
        is_compared = alone is not None and way != "alone"
        if is_compared:
            figure = "speed-up" if result.took_all else "throughput of whole steps"
            rows.append(row(f"{name}: {figure}", "x", (alone.step / result.step,)))
        note = f"{result.loss:.4f}, and {alone.loss:.4f} alone" if is_compared else f"{result.loss:.4f}"
        rows.append(row(f"{name}: a step", "s", (result.step,), less=True))
        rows.append(row(f"{name}: held-out loss", "loss", (result.loss,), note=note, less=True))
        if way in FLAGS:
            choices = " Then: ".join(result.choices) or "the run has named no choice"
            rows.append(row(f"{name}: micro-batches at other PCs", "%", (100 * result.helped,), note=choices))
            rows.append(row(f"{name}: steps ahead", "%", (100 * result.early,)))
    return rows


def timelines(way: str, result: Result, group: str) -> list[Row]:
    """For each PC, the share of the timed steps for which it computes. Its curve has the step on which it works during
    `PICTURED_STEPS`, or 0."""
    rows, steps = [], {step for *_, step in result.passes[0]}
    pictured = [[each for each in passes if each[2] in PICTURED_STEPS] for passes in result.passes]
    origin = min((begin for begin, _, step in pictured[0] if step == PICTURED_STEPS[0]), default=0.0)
    for pc, passes in enumerate(result.passes):
        busy = sum(end - begin for begin, end, _ in passes) / (len(steps) * result.step)
        points = (((begin, step), (end, 0)) for begin, end, step in pictured[pc])
        curve: Curve = tuple((round(moment - origin, 3), step) for pair in points for moment, step in pair)
        rows.append(Row(f"{WAYS[way]}: PC {pc} computes", "%", (100 * busy,), group, curve=curve))
    return rows


def measure(names: Sequence[str], ways: Collection[str], settings: Settings, keep: Path | None = None) -> list[Row]:
    """The rows of the cases with these ``names``. A run that fails has a row with the reason."""
    rows, lone = list[Row](), dict[tuple[str, int], Result]()
    for name in names:
        case, results, failures = CASES[name], dict[str, Result](), list[Row]()
        job = case.workload, case.evaluations
        for way in (way for way in WAYS if way in ways and way not in case.without):
            if way == "alone" and job in lone:
                results[way] = lone[job]
                continue
            try:
                results[way] = settings.train(case, way, keep and keep / f"{name}-{way}")
            except FAILURES as error:
                failures.append(Row(f"{WAYS[way]}: a step", "s", (math.nan,), case.title, str(error)))
                print(f"{case.title}: {WAYS[way]} has failed: {error}", flush=True)
            else:
                print(f"{case.title}: {WAYS[way]} takes {results[way].step:.2f} s for a step", flush=True)
        if "alone" in results:
            lone[job] = results["alone"]
        rows += [*rows_of(results, case.title), *failures]
        if name == PICTURED:
            rows += [row for way in FLAGS if way in results for row in timelines(way, results[way], case.title)]
    return rows


def run() -> list[Row]:
    return measure(list(CASES), WAYS, Settings())


def _table(record: Record, cases: dict[str, Case]) -> list[Sequence[str]]:
    lines: list[Sequence[str]] = [("PCs and job", "DDP", "lockstep", "working ahead")]
    for case in cases.values():
        ways = ("ddp", "lockstep", "default")
        lines.append((case.title, *(record.figure(case.title, f"{WAYS[way]}: speed-up") for way in ways)))
    return lines


def summary(record: Record) -> list[Sequence[str]]:
    return _table(record, GAINS)


def limits(record: Record) -> list[Sequence[str]]:
    return _table(record, LIMITS)


def draw(record: Record) -> Figure:
    """A bar for each micro-batch of `PICTURED_STEPS`, in the colour of its step."""
    figure = canvas(8.5, 3.9)
    panels = figure.subplots(len(FLAGS), 1, sharex=True)
    for axes, way, title in zip(panels, FLAGS, ("Lockstep", "Working ahead"), strict=True):
        pcs = [row for row in record.rows if row.what.startswith(f"{WAYS[way]}: PC ")]
        for pc, row in enumerate(pcs):
            for (begin, step), (end, _) in pairwise(row.curve):
                if step:
                    colour = COLOURS[PICTURED_STEPS.index(int(step))]
                    axes.barh(pc, end - begin, 0.8, begin, color=colour, edgecolor=PAPER)
                    axes.text((begin + end) / 2, pc, f"{step:.0f}", color=PAPER, size=8, ha="center", va="center")
        axes.set_title(title, loc="left")
        axes.set_yticks(range(len(pcs)), [f"helper {pc}" if pc else "main worker" for pc in range(len(pcs))])
        axes.invert_yaxis()
        axes.tick_params(axis="y", length=0)
        axes.spines["left"].set_visible(False)
    panels[-1].set_xlabel(f"seconds since the main worker began step {PICTURED_STEPS[0]}")
    return figure


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    rows = "; ".join(f"{name}: {case.title}" for name, case in CASES.items())
    parser.add_argument("--row", nargs="+", choices=CASES, default=list(CASES), help=f"{rows}; default: all")
    parser.add_argument("--way", nargs="+", choices=WAYS, default=list(WAYS), help="default: all")
    parser.add_argument("--steps", type=int, default=Settings.steps, help="with the warm-up; default: %(default)s")
    parser.add_argument("--seed", type=int, default=Settings.seed, help="default: %(default)s")
    parser.add_argument("--cores", type=float, default=Settings.cores, help="see above; default: %(default)s")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each run")
    args = parser.parse_args(argv)
    if args.steps <= WARM_UP:
        parser.error(f"--steps {args.steps}: must be more than the {WARM_UP} steps of the warm-up")
    if not 1 <= args.cores <= 1000:
        parser.error(f"--cores {args.cores}: must be from 1 to 1000")
    end_on_sigterm()
    measured = partial(measure, args.row, args.way, Settings(args.steps, args.seed, args.cores), args.keep)
    report("median", __doc__, measured, vars(args) | {"keep": None} == vars(parser.parse_args([])), draw)


if __name__ == "__main__":
    main()
