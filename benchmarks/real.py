"""Two PCs train real models, with nothing padded: how much sooner do they reach the loss of one PC alone?

    python -m benchmarks.real [--job NAME ...] [--steps N] [--megabits N] [--seeds N] [--no-baseline]

Each PC is a network namespace behind a link of a real rate, and is bound to one core. So the host's work takes time from
the first PC's training. Both run an unchanged program for a Hugging Face Trainer, by `offbeat launch --invite --trainer`
and `offbeat join --trainer`. A job that does not accumulate takes whole steps, by `--share-steps never`.

A run's time lasts from its first step until the first PC has the final model. Its *throughput* is its steps in a second,
in units of one PC alone. Its *worth* is the share of its steps with which that PC reaches its loss on held-out data. For
that, a plain loop trains on the same minibatches for several lengths: see `benchmarks/worth.py`, whose cached losses these
are. The *speed-up* is the product of the two.

A machine's speed drifts. So the program alone is timed for a tenth of the steps before and after each run, and the
rivals take turns, in reverse order for every second seed. The *time on gradients* does not depend on that speed: it is
the share of the run's time that a PC's core spends on forward and backward passes, including any that are dropped.

The baselines are plain loops over gloo, on the same link: DDP, and torch's post-local SGD with a period four times as
long as an average takes. Their learning rate is twice the job's for a fine-tuning, and higher by the root of 2 from
scratch. Where DDP's exchanges alone make it slower than one PC, only the throughput of a few steps is measured.
A job that accumulates has one baseline: the same Trainer program under torchrun, with half of the accumulation on each
PC, at the job's own rate. `benchmarks.pairs` compares only the speeds of the two, which is much quicker.

This benchmark needs root, `ip`, `tc` and `taskset`, two idle cores, the extra `trainers`, and the jobs' data.
"""

import argparse
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch

from .race import AVERAGES_IN_A_PERIOD
from .support.fleet import FAILURES, Fleet, fleet
from .support.jobs import JOBS
from .support.links import rate_of
from .support.measure import Row, over
from .support.other_work import Load, other_work
from .worth import keep_freed_memory, worth_of

TRAINER, LOOP = (Path(__file__).parent / "peers" / name for name in ("job_trainer.py", "job_loop.py"))
MEGABITS = {"lora": 20.0, "lora-8": 40.0, "gpt2": 100.0, "resnet": 50.0}
"""The jobs of the benchmark without options, and their links. Any other job has the last one."""
FACTORS = dict.fromkeys(JOBS, 2.0) | {"resnet": math.sqrt(2)}
"""For the learning rate of the baselines."""
HOPELESS, FEW = 1.5, 8
"""If an exchange takes `HOPELESS` steps, DDP is timed for `FEW` steps of both PCs together."""
TIMED = 0.1
"""The share of the steps for which the program is timed alone."""
UNITS = {"time": "s", "time on gradients": "%", "held-out loss": "loss"}
PATIENCE = 3600.0
FREE = "10gbit"
"""The rate of the links while DDP sends the whole model, before the first step."""


class Result(NamedTuple):
    steps: int
    seconds: float
    loss: float
    computed: float  # the mean seconds of a PC on gradients
    reported: float | None = None  # the throughput in the summary of a run of offbeat
    ends: Sequence[float] = ()  # of the first PC's steps, if it has a Trainer
    ahead: float = 0.0  # the share of the steps for which a helper has worked ahead

    @classmethod
    def of(cls, results: Sequence[dict[str, Any]]) -> Result:
        """From what the scripts of a run have handed in."""
        first = results[0]
        seconds = first["ended"] - first["began"]
        computed = fmean(each["computed"] for each in results)
        return cls(first["steps"], seconds, first["loss"], computed, ends=first.get("ends", ()))


@cache
def trained_parameters(job: str) -> int:
    return sum(weight.numel() for weight in JOBS[job].build(0).model.parameters() if weight.requires_grad)


@dataclass(frozen=True)
class Contest:
    """One job on one link, with one seed."""

    job: str
    steps: int
    megabits: float
    seed: int = 0
    evaluates: bool = True  # else a result of the Trainer has its mean training loss, which costs no time
    load: Load = "none"
    spells: int = 0  # the seed of that load

    @property
    def accumulates(self) -> bool:
        return JOBS[self.job].micro_batches > 1

    def time_step(self) -> float:
        """The seconds of a step alone, as the machine is now."""
        steps = math.ceil(TIMED * self.steps)
        print(f"{self.job}: timing {steps:,} steps alone", flush=True)
        with fleet(1, "1gbit", PATIENCE, is_pinned=True) as machine:
            (result,) = machine.plainly([str(TRAINER), self.job, str(steps), str(self.seed), "--only-time"])
        return result["step"]

    def exchange(self, step: float) -> float:
        """For how many steps of ``step`` seconds the dense model is on the link."""
        return 32e-6 * trained_parameters(self.job) / self.megabits / step

    def figures(self, result: Result, step: float) -> dict[str, float]:
        """The figures of a run, if a ``step`` alone takes a given number of seconds."""
        throughput = result.steps * step / result.seconds
        found = {"throughput": throughput, "time on gradients": 100 * result.computed / result.seconds}
        if result.reported is not None:
            found["reported throughput"] = result.reported
        if result.steps <= FEW:
            return found
        worth = worth_of(self.job, self.seed, self.steps, result.loss)
        quality = {"speed-up": throughput * worth, "worth": worth, "held-out loss": result.loss}
        return quality | found | {"time": result.seconds}

    def _program(self, steps: int) -> list[str]:
        return [str(TRAINER), self.job, str(steps), str(self.seed), *([] if self.evaluates else ["--training-loss"])]

    @contextmanager
    def _machines(self, size: int, rate: str, keep: Path | None = None) -> Iterator[Fleet]:
        with (
            fleet(size, rate, PATIENCE, keep, is_pinned=True) as pcs,
            other_work(self.load, self.spells, pcs.folder, size),
        ):
            yield pcs

    def with_offbeat(self, keep: Path | None = None) -> Result:
        with self._machines(2, rate_of(self.megabits), keep) as machines:
            flags = () if self.accumulates else ("--share-steps", "never")
            result = Result.of(machines.with_offbeat(["--trainer", *self._program(self.steps)], flags))
            trace = machines.trace()
            ahead = sum(event.extra.get("early", 0) > 0 for event in trace) / len(trace)
            return result._replace(reported=trace.throughput().figures()["relative_work"], ahead=ahead)

    def alone(self, keep: Path | None = None) -> Result:
        with self._machines(1, FREE, keep) as machine:
            return Result.of(machine.plainly(self._program(self.steps)))

    def with_ddp(self, step: float) -> Result:
        steps = FEW if self.exchange(step) > HOPELESS else self.steps
        return self.with_torchrun(steps) if self.accumulates else self._with_gloo(steps)

    def with_torchrun(self, steps: int, keep: Path | None = None) -> Result:
        with self._machines(2, FREE, keep) as machines:
            return Result.of(machines.with_torchrun([*self._program(steps), "--ddp"], rate_of(self.megabits)))

    def with_post_local_sgd(self, step: float) -> Result:
        period = min(math.ceil(AVERAGES_IN_A_PERIOD * self.exchange(step)), self.steps // 2)
        return self._with_gloo(self.steps, "--period", str(period))

    def _with_gloo(self, steps: int, *options: str) -> Result:
        script = [str(LOOP), self.job, str(steps), str(self.seed), str(FACTORS[self.job]), *options]
        with self._machines(2, rate_of(self.megabits)) as machines:
            return Result.of(machines.with_gloo(script))

    def rivals(self, baseline: bool, keep: Path | None) -> list[tuple[str, Callable[[float], Result]]]:
        """The ways to train, in this seed's order. Each takes the seconds of a step alone."""
        rivals = [("offbeat", lambda _: self.with_offbeat(keep and keep / f"{self.job}-{self.seed}"))]
        if baseline:
            rivals.append(("DDP", self.with_ddp))
        if baseline and not self.accumulates:
            rivals.append(("post-local SGD", self.with_post_local_sgd))
        return rivals[::-1] if self.seed % 2 else rivals


def measure(contests: Sequence[Contest], baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows for ``contests`` that differ only in their seeds. A run that fails has a row with the reason."""
    first = contests[0]
    trained_parameters(first.job)  # downloads the model, which the machines cannot do
    group = f"{JOBS[first.job].about}: {first.steps:,} steps, {first.megabits:g} Mbit/s"
    timings = list[float]()
    runs = list[tuple[str, Contest, Result, float]]()
    failures = list[Row]()
    for contest in contests:
        for name, rival in contest.rivals(baseline, keep):
            try:
                timings = timings or [contest.time_step()]
                result = rival(timings[-1])
                print(f"{group}: {name} takes {result.seconds:.1f} s, and has the loss {result.loss:.4f}", flush=True)
                timings.append(contest.time_step())
                runs.append((name, contest, result, fmean(timings[-2:])))
            except FAILURES as error:
                failures.append(Row(f"{name}: speed-up", "x", (math.nan,), group, str(error), peer=name != "offbeat"))
    alone = [Row("alone: a step", "s", tuple(timings), group, less=True)] if timings else []
    return [*rows_of(runs, group), *alone, *failures]


def rows_of(runs: Sequence[tuple[str, Contest, Result, float]], group: str) -> list[Row]:
    """The figures of ``runs``. Each has its rival's name first, and the seconds of a step alone last."""
    values = defaultdict[tuple[str, str], list[float]](list)
    for name, contest, result, step in runs:
        for what, value in contest.figures(result, step).items():
            values[name, what].append(value)
    rows = dict[str, Row]()
    for (name, what), each in values.items():
        unit = UNITS.get(what, "x")
        row = Row(f"{name}: {what}", unit, tuple(each), group, less=unit in ("s", "loss"), peer=name != "offbeat")
        rows[row.what] = row
    if "DDP: time" in rows and "offbeat: time" in rows:
        return [*rows.values(), over(rows["DDP: time"], rows["offbeat: time"], "DDP's time / offbeat's", group)]
    return list(rows.values())


def contests_of(job: str, seeds: int, steps: int | None = None, megabits: float | None = None) -> list[Contest]:
    link = megabits or MEGABITS.get(job, MEGABITS["resnet"])
    return [Contest(job, steps or JOBS[job].steps, link, seed) for seed in range(seeds)]


def measure_all(groups: Sequence[Sequence[Contest]], baseline: bool = True, keep: Path | None = None) -> list[Row]:
    torch.set_num_threads(1)  # for the same lone losses on each machine
    keep_freed_memory()
    return [row for contests in groups for row in measure(contests, baseline, keep)]


def run() -> list[Row]:
    return measure_all([contests_of(job, 2) for job in MEGABITS])


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job", nargs="+", choices=JOBS, default=list(MEGABITS), help=f"default: {' '.join(MEGABITS)}")
    parser.add_argument("--steps", type=int, help="of both PCs together; default: the job's")
    parser.add_argument("--megabits", type=float, help="of the link, in a second; default: the job's")
    parser.add_argument("--seeds", type=int, default=2, help="how many; default: %(default)s")
    parser.add_argument("--no-baseline", action="store_true", help="measure only offbeat")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each run")
    args = parser.parse_args(argv)
    for name, least in ("steps", 20), ("megabits", 0.1), ("seeds", 1):
        if (value := getattr(args, name)) is not None and not least <= value < math.inf:
            parser.error(f"--{name} {value}: must be at least {least}")
    end_on_sigterm()
    groups = [contests_of(job, args.seeds, args.steps, args.megabits) for job in args.job]
    rows = partial(measure_all, groups, not args.no_baseline, args.keep)
    report("real", __doc__, rows, vars(args) | {"keep": None} == vars(parser.parse_args([])))


if __name__ == "__main__":
    main()
