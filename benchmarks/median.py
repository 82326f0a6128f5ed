"""Home PCs share the median fine-tuning: how much faster are they than one PC alone, and than DDP?

    python -m benchmarks.median [--row NAME ...] [--way NAME ...] [--steps N] [--seed N] [--cores N] [--keep FOLDER]

The job is an unchanged program for a Hugging Face Trainer. It trains 42 M parameters, and a step has four micro-batches of
two texts. The texts are as long as Alpaca's, or packed to 1,024 tokens. Each layer sleeps for as long as a home GPU is
assumed to need for the padded micro-batch, so a step alone takes two to three seconds.

Each PC is a network namespace behind a link of a real rate. The first runs `offbeat launch --invite --trainer`, the others
`offbeat join --trainer`, and no method is named. All PCs share this machine's cores. `--cores 8`, the default, therefore
divides the size of the model and the rate of the link by 8. That hides most of the processor time of an exchange, which
`shared_cost` measures at the full size.

The *speed-up* is the time of the program alone on the fastest PC, divided by the run's time. Both are measured, on the same
texts, and leave out the first six steps. A run that changes to whole steps trains another model, so its figure is called
a *throughput*.

The rival is a plain loop with DDP and its hook for 16-bit gradients. It divides the texts of a step by the PCs' speeds, and
sends small buckets during its last backward pass.

This benchmark needs root, `ip` and `tc`, and the extra `trainers`.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from .support.fleet import FAILURES, fleet
from .support.measure import Row
from .support.median_job import ACCUMULATION, PARAMETERS, TEXTS
from .support.record import Record

SCRIPT = Path(__file__).parent / "peers" / "median_trainer.py"
WARM_UP = 6
"""The steps that are not timed. A run makes its first choice in them."""
WAYS = {"alone": "alone", "offbeat": "offbeat", "ddp": "DDP"}
"""Each with its title."""


class Case(NamedTuple):
    """One row of the benchmark."""

    pcs: str
    texts: str
    speeds: tuple[float, ...]
    megabits: float = 1000.0

    @property
    def title(self) -> str:
        return f"{self.pcs}, {TEXTS[self.texts].about}, {self.megabits:,.0f} Mbit/s"


CASES = {
    "two": Case("two equal PCs", "alpaca", (1.0, 1.0)),
    "uneven": Case("two PCs, one 0.4 times as fast", "alpaca", (1.0, 0.4)),
    "four": Case("four equal PCs", "alpaca", (1.0,) * 4),
    "packed": Case("four equal PCs", "packed", (1.0,) * 4),
    "wifi": Case("two equal PCs", "alpaca", (1.0, 1.0), 200.0),
}


class Result(NamedTuple):
    """The timed steps of one run."""

    step: float  # the mean seconds of one
    loss: float  # on held-out texts, at the end
    took_all: bool  # whether the first PC took every step of the run
    helped: float  # the share of the micro-batches that the first PC did not compute
    choices: tuple[str, ...] = ()  # what a run of offbeat has said of its way to train

    @classmethod
    def of(cls, results: Sequence[dict[str, Any]], steps: int) -> Result:
        """From what the scripts of a run with this many ``steps`` have handed in."""
        first, timed = results[0], steps - WARM_UP
        took_all = len(first["ends"]) == steps
        ends = first["ends"] if took_all else sorted(end for each in results for end in each["ends"])
        began, ended = ends[-1 - timed], ends[-1]
        own = sum(began < moment < ended for moment in first["passes"])
        return cls((ended - began) / timed, first["loss"], took_all, 1 - own / (timed * ACCUMULATION))

    @property
    def is_shared(self) -> bool:
        return self.took_all and self.helped > 0


@dataclass(frozen=True)
class Settings:
    """What all runs have in common."""

    steps: int = 22
    seed: int = 0
    cores: float = 8.0

    def train(self, case: Case, way: str, keep: Path | None = None) -> Result:
        speeds = (max(case.speeds),) if way == "alone" else case.speeds
        script = [str(SCRIPT), case.texts, *map(str, (self.steps, self.seed, PARAMETERS / self.cores, *speeds))]
        rate, patience = f"{1000 * case.megabits / self.cores:.0f}kbit", 300 + 20 * self.steps
        with fleet(len(speeds), rate, patience, keep) as machines:
            if way != "offbeat":
                results = machines.plainly(script) if way == "alone" else machines.with_gloo([*script, "--ddp"])
                return Result.of(results, self.steps)
            result = Result.of(machines.with_offbeat(["--trainer", *script]), self.steps)
            choices = (notice.text for notice in machines.trace().notices if notice.what == "choice")
            return result._replace(choices=tuple(" ".join(text.split()) for text in choices))


def rows_of(results: dict[str, Result], group: str) -> list[Row]:
    """The figures of one case, from the ``results`` of its ways. A ratio needs both of its ways."""
    rows, alone, ours, ddp = list[Row](), results.get("alone"), results.get("offbeat"), results.get("ddp")
    for way, result in results.items():
        name, row = WAYS[way], partial(Row, group=group, peer=way != "offbeat")
        is_compared = alone is not None and way != "alone"
        if is_compared:
            figure = "speed-up" if result.took_all else "throughput of whole steps"
            rows.append(row(f"{name}: {figure}", "x", (alone.step / result.step,)))
        note = f"{result.loss:.4f}, and {alone.loss:.4f} alone" if is_compared else f"{result.loss:.4f}"
        rows.append(row(f"{name}: a step", "s", (result.step,), less=True))
        rows.append(row(f"{name}: held-out loss", "loss", (result.loss,), note=note, less=True))
    if ours is not None:
        choices = " Then: ".join(ours.choices) or "the run has named no choice"
        rows.append(Row("offbeat: steps are shared", "1 or 0", (float(ours.is_shared),), group, choices, aim=1.0))
        rows.append(Row("offbeat: micro-batches at other PCs", "%", (100 * ours.helped,), group))
        if ddp is not None:
            note = "" if ours.took_all else "with whole steps"
            rows.append(Row("offbeat / DDP", "x", (ddp.step / ours.step,), group, note, aim=1.12))
    return rows


def measure(names: Sequence[str], ways: Collection[str], settings: Settings, keep: Path | None = None) -> list[Row]:
    """The rows of the cases with these ``names``. A run that fails has a row with the reason."""
    rows, lone = list[Row](), dict[str, Result]()
    for name in names:
        case, results, failures = CASES[name], dict[str, Result](), list[Row]()
        for way in (way for way in WAYS if way in ways):
            if way == "alone" and case.texts in lone:
                results[way] = lone[case.texts]
                continue
            try:
                results[way] = settings.train(case, way, keep and keep / f"{name}-{way}")
            except FAILURES as error:
                failures.append(Row(f"{WAYS[way]}: a step", "s", (math.nan,), case.title, str(error)))
                print(f"{case.title}: {WAYS[way]} has failed: {error}", flush=True)
            else:
                print(f"{case.title}: {WAYS[way]} takes {results[way].step:.2f} s for a step", flush=True)
        if "alone" in results:
            lone[case.texts] = results["alone"]
        rows += [*rows_of(results, case.title), *failures]
    return rows


def run() -> list[Row]:
    return measure(list(CASES), WAYS, Settings())


def summary(record: Record) -> list[Sequence[str]]:
    figures = {(row.group, row.what): f"{row.median:.2f}" for row in record.rows}
    lines = [("PCs, texts and link", "offbeat", "DDP with 16-bit gradients")]
    for case in CASES.values():
        ours, ddp = (figures.get((case.title, f"{way}: speed-up"), "-") for way in ("offbeat", "DDP"))
        lines.append((case.title, f"**{ours}**", ddp))
    return list(lines)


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
    report("median", __doc__, measured, vars(args) | {"keep": None} == vars(parser.parse_args([])))


if __name__ == "__main__":
    main()
