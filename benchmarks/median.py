"""Home PCs share the median fine-tuning: how much faster are they than one PC alone, and than DDP?

    python -m benchmarks.median [--row NAME ...] [--way NAME ...] [--store] [--steps N] [--seed N] [--cores N] [--keep FOLDER]

The job is an unchanged program for a Hugging Face Trainer. It trains 42 M parameters, and a step has four micro-batches of
two texts. The texts are as long as Alpaca's, or packed to 1,024 tokens. Without accumulation, it trains 21 M parameters on
eight texts at once. Each layer sleeps for as long as a home GPU is assumed to need for the padded micro-batch, so a step
alone takes two to three seconds.

Each PC is a network namespace behind a link of a real rate: see `support/links.py` for Wi-Fi and separate homes. The first
runs `offbeat launch --invite --trainer`, the others `offbeat join --trainer`. The way `default` has no further flag, `exact`
has `--exact`, and `lockstep` has `--ahead never`. All PCs share this machine's cores. `--cores 8`, the default, therefore
divides the size of the model and the rate of the link by 8. That hides most of the processor time of an exchange, which
`shared_cost` measures at the full size.

The rivals are plain loops with DDP, which send small buckets during their last backward pass. `ddp` has PyTorch's hook for
16-bit gradients, and divides the texts of a step by the PCs' speeds. `ddp-4` is tuned DDP. It sends 4 bits with error
feedback, and balances the script's micro-batches by their lengths and the PCs' mean speeds, which it is told.

The *speed-up* is the time of the program alone on the fastest PC, divided by the run's time. Both are measured, on the same
texts, and leave out the first eight steps. Where speeds vary, the PC alone has their mean. The speed-up does not count what
working ahead costs in loss, which `ahead` measures. The *bits* are counted on the links: all that a PC sends in a timed
step, on average, for each parameter.

A *cell* is one way in one row, and takes one to four minutes. With `--store`, each cell replaces its predecessor in
`benchmarks/results` as soon as it ends, and records its commit. So the manual's table can be measured in parts.
`python -m benchmarks.support.page` then writes it into the manual.

The picture shows when each of four PCs has computed, in the same steps of `lockstep` and `default`.

This benchmark needs root, `ip` and `tc`, and the extra `trainers`.
"""

import argparse
import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from matplotlib.figure import Figure

from offbeat.report import COLOURS, PAPER, canvas, png

from .support import links, page
from .support.fleet import FAILURES, fleet
from .support.measure import Curve, Row
from .support.median_job import WORKLOADS
from .support.record import RESULTS, Record, present_origin

SCRIPT = Path(__file__).parent / "peers" / "median_trainer.py"
WARM_UP = 8
"""The steps that are not timed. A run makes its first choices in them."""
WAYS = {
    "alone": "alone",
    "ddp": "DDP",
    "ddp-4": "DDP with 4 bits",
    "exact": "exact",
    "lockstep": "lockstep",
    "default": "default",
}
"""Each with its title."""
RIVALS = {"ddp": "stock", "ddp-4": "equal"}
FLAGS = {"exact": ("--exact",), "lockstep": ("--ahead", "never"), "default": ()}
"""The ways of offbeat."""
COLUMNS = {"ddp": "stock DDP", "ddp-4": "DDP, 4 bits, balanced", "exact": "offbeat `--exact`", "default": "offbeat"}
"""The ways in the manual's tables."""
PICTURED, PICTURED_STEPS = "four", range(13, 19)
PANELS = {"lockstep": "Lockstep", "default": "Working ahead"}


class Case(NamedTuple):
    """One row of the benchmark."""

    title: str
    speeds: tuple[float, ...]
    workload: str = "alpaca"
    megabits: float = 1000.0
    link: Callable[[int, float, Path], AbstractContextManager[None]] = links.cable
    evaluations: int = 0
    slowed: float = 1.0  # the share of its full speed that each PC has for half of the time
    without: tuple[str, ...] = ()  # the ways that it does not run


TWO, FOUR = (1.0,) * 2, (1.0,) * 4
GAINS = {
    "two": Case("two equal PCs", TWO),
    "varying": Case("two PCs whose speeds halve at times", TWO, slowed=0.5),
    "uneven": Case("two PCs, one 0.4 times as fast", (1.0, 0.4)),
    "four": Case("four equal PCs", FOUR),
    "wifi": Case("two equal PCs, Wi-Fi of 300 Mbit/s that fades", TWO, megabits=300.0, link=links.wifi),
    "plain": Case("two equal PCs, no accumulation", TWO, "plain"),
}
LIMITS = {
    "evaluations": Case("four equal PCs, four evaluations", FOUR, evaluations=4),
    "homes": Case(  # 16 bits would need half a minute for each step
        "two homes with uplinks of 20 Mbit/s",
        TWO,
        megabits=100.0,
        link=links.homes,
        without=("ddp", "exact", "lockstep"),
    ),
}
PUBLISHED = GAINS | LIMITS
CASES = PUBLISHED | {"packed": Case("four equal PCs, packed texts", FOUR, "packed")}


class Result(NamedTuple):
    """The timed steps of one run."""

    step: float  # the mean seconds of one
    bits: float  # that a PC sends in one, for each parameter
    loss: float  # on held-out texts, at the end
    passes: list[list[list[float]]]  # for each PC: the begin, the end and the step of each micro-batch
    early: float = 0.0  # the share of the steps with an early gradient
    choices: tuple[str, ...] = ()  # what a run of offbeat has said of its way to train

    @classmethod
    def of(cls, results: Sequence[dict[str, Any]]) -> Result:
        """From what the scripts of a run have handed in."""
        first = results[0]
        ends, sent = first["ends"][WARM_UP - 1 :], first["sent"][WARM_UP - 1 :]
        passes = [[each for each in result["passes"] if each[2] > WARM_UP] for result in results]
        steps = len(ends) - 1
        bits = 8 * (sent[-1] - sent[0]) / steps / len(results) / first["parameters"]
        return cls((ends[-1] - ends[0]) / steps, bits, first["loss"], passes)

    @property
    def helped(self) -> float:
        """The share of the computed micro-batches that were not at the first PC."""
        return 1 - len(self.passes[0]) / sum(map(len, self.passes))


@dataclass(frozen=True)
class Settings:
    """What all runs have in common."""

    steps: int = 48
    seed: int = 0
    cores: float = 8.0

    def train(self, case: Case, way: str, keep: Path | None = None) -> Result:
        speeds = (max(case.speeds),) if way == "alone" else case.speeds
        parameters, megabits = round(WORKLOADS[case.workload].parameters / self.cores), case.megabits / self.cores
        numbers = self.steps, WARM_UP, case.evaluations, self.seed, parameters, *speeds
        script = [str(SCRIPT), case.workload, *map(str, numbers)]
        if way != "alone":
            script += ["--slowed", str(case.slowed)]
        with (
            fleet(len(speeds), links.rate_of(megabits), 300 + 20 * self.steps, keep) as machines,
            case.link(len(speeds), megabits, machines.folder),
        ):
            if way == "alone":
                return Result.of(machines.plainly(script))
            if way in RIVALS:
                return Result.of(machines.with_gloo([*script, "--ddp", RIVALS[way]]))
            results, trace = machines.with_offbeat(["--trainer", *script], FLAGS[way]), machines.trace()
        early = fmean(event.extra.get("early", 0.0) > 0 for event in list(trace)[WARM_UP:])
        choices = tuple(" ".join(notice.text.split()) for notice in trace.notices if notice.what == "choice")
        return Result.of(results)._replace(early=early, choices=choices)


def rows_of(way: str, result: Result, group: str) -> list[Row]:
    """The figures of one cell."""
    name, row = WAYS[way], partial(Row, group=group, peer=way not in FLAGS)
    rows = [row(f"{name}: a step", "s", (result.step,), less=True)]
    rows.append(row(f"{name}: held-out loss", "loss", (result.loss,), note=f"{result.loss:.4f}", less=True))
    if way != "alone":
        rows.append(row(f"{name}: sent for a parameter", "bits", (result.bits,), less=True))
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


def cells(
    names: Sequence[str], ways: Collection[str] | None, settings: Settings, keep: Path | None = None
) -> Iterator[list[Row]]:
    """The rows of each cell of the cases with these ``names``, as soon as it is measured. Without ``ways``, these are the
    cells that the manual shows. A run that fails has a row with the reason. Cases of one job share their run alone."""
    lone, origin = dict[tuple[str, int], Result](), f"{settings.steps - WARM_UP} timed steps on {present_origin()}"
    for name in names:
        case = CASES[name]
        job, chosen = (case.workload, case.evaluations), ways or {"alone", *COLUMNS, *pictured(name)}
        for way in (way for way in WAYS if way in chosen and way not in case.without):
            try:
                is_known = way == "alone" and job in lone
                result = lone[job] if is_known else settings.train(case, way, keep and keep / f"{name}-{way}")
            except FAILURES as error:
                print(f"{case.title}: {WAYS[way]} has failed: {error}", flush=True)
                rows = [Row(f"{WAYS[way]}: a step", "s", (math.nan,), case.title, str(error))]
            else:
                print(f"{case.title}: {WAYS[way]} takes {result.step:.2f} s for a step", flush=True)
                if way == "alone":
                    lone[job] = result
                rows = rows_of(way, result, case.title)
                rows += timelines(way, result, case.title) if way in pictured(name) else []
            yield [replace(row, origin=origin) for row in rows]


def pictured(name: str) -> Collection[str]:
    """The ways of a case that the picture shows."""
    return PANELS if name == PICTURED else ()


def cell_of(row: Row) -> tuple[str, str]:
    return row.group, row.what.partition(":")[0]


def stored(measured: Iterator[list[Row]], folder: Path = RESULTS) -> Iterator[list[Row]]:
    """Pass the ``measured`` cells on, and merge each into the record in ``folder``. A failure replaces no result."""
    began = time.perf_counter()
    for rows in measured:
        if not math.isnan(rows[0].median):
            Record.new("median", __doc__.splitlines()[0], rows, time.perf_counter() - began).merge_into(folder, cell_of)
        began = time.perf_counter()
        yield rows


def with_speed_ups(measured: Iterator[list[Row]]) -> list[Row]:
    """The rows of all cells, and a ratio for each whose case was also run alone."""
    rows, alone = list[Row](), dict[str, float]()
    for step, *others in measured:
        group, way = cell_of(step)
        if way == WAYS["alone"]:
            alone[group] = step.median
        elif group in alone and others:
            rows.append(
                replace(step, what=f"{way}: speed-up", unit="x", values=(alone[group] / step.median,), less=False)
            )
        rows += [step, *others]
    return rows


def run() -> list[Row]:
    return with_speed_ups(cells(list(PUBLISHED), None, Settings()))


def _cell(record: Record, group: str, way: str) -> str:
    """The speed-up, with the bits, and with the steps that were ahead if the way may work ahead."""
    figures = "a step", "sent for a parameter", "steps ahead"
    step, bits, ahead = (record.find(group, f"{WAYS[way]}: {what}") for what in figures)
    if step is None or (alone := record.find(group, "alone: a step")) is None:
        return "-"
    if step.origin.partition(" on ")[0] != alone.origin.partition(" on ")[0]:  # other steps have other texts
        return "-"
    details = [f"{bits.median:.1f} bits"] if bits else []
    details += [f"{ahead.median:.0f} % ahead"] if ahead and way == "default" else []
    return f"**{alone.median / step.median:.2f}**" + (f" ({', '.join(details)})" if details else "")


def _table(record: Record, cases: dict[str, Case]) -> list[Sequence[str]]:
    lines = [(case.title, *(_cell(record, case.title, way) for way in COLUMNS)) for case in cases.values()]
    return [("PCs and job", *COLUMNS.values()), *lines]


def summary(record: Record) -> list[Sequence[str]]:
    return _table(record, GAINS)


def limits(record: Record) -> list[Sequence[str]]:
    return _table(record, LIMITS)


def draw(record: Record) -> Figure:
    """A bar for each micro-batch of `PICTURED_STEPS`, in the colour of its step."""
    figure = canvas(8.5, 3.9)
    panels = figure.subplots(len(PANELS), 1, sharex=True)
    for axes, (way, title) in zip(panels, PANELS.items(), strict=True):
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
    parser.add_argument(
        "--row", nargs="+", choices=CASES, default=list(PUBLISHED), help=f"{rows}; default: the manual's"
    )
    parser.add_argument("--way", nargs="+", choices=WAYS, help="default: the manual's")
    parser.add_argument("--store", action="store_true", help="merge each cell into the manual's results as it ends")
    parser.add_argument("--steps", type=int, default=Settings.steps, help="with the warm-up; default: %(default)s")
    parser.add_argument("--seed", type=int, default=Settings.seed, help="default: %(default)s")
    parser.add_argument("--cores", type=float, default=Settings.cores, help="see above; default: %(default)s")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each run")
    args = parser.parse_args(argv)
    if args.steps <= WARM_UP:
        parser.error(f"--steps {args.steps}: must be more than the {WARM_UP} steps of the warm-up")
    if not 1 <= args.cores <= 1000:
        parser.error(f"--cores {args.cores}: must be from 1 to 1000")
    settings = Settings(args.steps, args.seed, args.cores)
    if args.store and settings != Settings():
        parser.error("--store needs the default --steps, --seed and --cores, which the stored cells have")
    end_on_sigterm()
    measured = cells(args.row, args.way, settings, args.keep)
    is_whole = vars(args) | {"keep": None} == vars(parser.parse_args([]))
    report("median", __doc__, partial(with_speed_ups, stored(measured) if args.store else measured), is_whole, draw)
    if args.store:
        record = Record.read(RESULTS / "median.json")
        print(page.table_of(record, is_brief=True))
        if PICTURED in args.row and all(
            record.find(CASES[PICTURED].title, f"{WAYS[way]}: PC 0 computes") for way in PANELS
        ):
            page.PICTURES["median"].write_bytes(png(partial(draw, record)))


if __name__ == "__main__":
    main()
