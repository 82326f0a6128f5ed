"""Two PCs train real models, with nothing padded: how much sooner do they reach the loss of one PC alone?

    python -m benchmarks.real [--job NAME ...] [--steps N] [--megabits N] [--seeds N] [--no-baseline]

Each PC is a network namespace behind a link of a real rate, and is bound to one core. So the host's work takes time from
the first PC's training. Both run an unchanged program for a Hugging Face Trainer, by `offbeat launch --invite --trainer`
and `offbeat join --trainer`.

A run's time lasts from its first step until the first PC has the final model. Its *throughput* is its steps in a second,
in units of one PC alone. Its *worth* is the share of its steps with which that PC reaches its loss on held-out data. For
that, the program runs alone for several lengths, each with its whole schedule, and these losses are cached. The
*speed-up* is the product of the two.

The baselines are plain loops over gloo, on the same link: DDP, and torch's post-local SGD with a period four times as
long as an average takes. Their learning rate is twice the job's for a fine-tuning, and higher by the root of 2 from
scratch. Where DDP's exchanges alone make it slower than one PC, only the throughput of a few steps is measured.

This benchmark needs root, `ip`, `tc` and `taskset`, two idle cores, the extra `trainers`, and the jobs' data.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from .alone import needed_alone
from .fleet import FAILURES, fleet
from .jobs import JOBS
from .measure import Row
from .race import AVERAGES_IN_A_PERIOD
from .worth import kept

TRAINER, LOOP = (Path(__file__).parent / "peers" / name for name in ("job_trainer.py", "job_loop.py"))
MEGABITS = {"lora": 20.0, "gpt2": 100.0, "resnet": 50.0}
"""The jobs of the benchmark without options, and their links. Any other job has the last one."""
FACTORS = dict.fromkeys(JOBS, 2.0) | {"resnet": math.sqrt(2)}
"""For the learning rate of the baselines."""
HOPELESS, FEW = 1.5, 8
"""If an exchange takes `HOPELESS` steps, DDP is timed for `FEW` steps of both PCs together."""
PATIENCE = 3600.0


class Result(NamedTuple):
    steps: int
    seconds: float
    loss: float

    @classmethod
    def of(cls, results: Sequence[dict[str, Any]]) -> Result:
        """From what the scripts of a run have handed in."""
        first = results[0]
        return cls(first["steps"], first["ended"] - min(each["began"] for each in results), first["loss"])


@cache
def alone(job: str, steps: int, seed: int) -> Result:
    print(f"{job}: {steps:,} steps alone, to compare with", flush=True)
    with fleet(1, "1gbit", PATIENCE, is_pinned=True) as machine:
        result = Result.of(machine.plainly([str(TRAINER), job, str(steps), str(seed)]))
    kept("real", job, steps, seed).write_text(repr(result.loss))
    return result


def loss_alone(job: str, seed: int, steps: int) -> float:
    file = kept("real", job, steps, seed)
    return float(file.read_text()) if file.exists() else alone(job, steps, seed).loss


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

    @property
    def step(self) -> float:
        """The seconds of a step alone. It is measured anew in each process."""
        timed = alone(self.job, math.ceil(self.steps / 2), 0)
        return timed.seconds / timed.steps

    @property
    def exchange(self) -> float:
        """The steps for which the dense model is on the link."""
        return 32e-6 * trained_parameters(self.job) / self.megabits / self.step

    def figures(self, result: Result) -> dict[str, float]:
        throughput = result.steps * self.step / result.seconds
        if result.steps <= FEW:
            return {"throughput": throughput}
        worth = needed_alone(self.steps, result.loss, partial(loss_alone, self.job, self.seed))[0] / result.steps
        return {"speed-up": throughput * worth, "throughput": throughput, "worth": worth}

    def with_offbeat(self, keep: Path | None = None) -> dict[str, float]:
        script = [str(TRAINER), self.job, str(self.steps), str(self.seed)]
        with fleet(2, f"{1000 * self.megabits:.0f}kbit", PATIENCE, keep, is_pinned=True) as machines:
            result = Result.of(machines.with_offbeat(["--trainer", *script]))
            reported = machines.trace().throughput().figures()["relative_work"]
        return self.figures(result) | {"reported throughput": reported}

    def with_ddp(self) -> dict[str, float]:
        return self._with_gloo(FEW if self.exchange > HOPELESS else self.steps)

    def with_post_local_sgd(self) -> dict[str, float]:
        period = min(math.ceil(AVERAGES_IN_A_PERIOD * self.exchange), self.steps // 2)
        return self._with_gloo(self.steps, "--period", str(period))

    def _with_gloo(self, steps: int, *options: str) -> dict[str, float]:
        script = [str(LOOP), self.job, str(steps), str(self.seed), str(FACTORS[self.job]), *options]
        with fleet(2, f"{1000 * self.megabits:.0f}kbit", PATIENCE, is_pinned=True) as machines:
            result = Result.of(machines.with_gloo(script))
        return self.figures(result)


def measure(contests: Sequence[Contest], baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows for ``contests`` that differ only in their seeds. A run that fails has a row with the reason."""
    first, rows = contests[0], list[Row]()
    trained_parameters(first.job)  # downloads the model, which the machines cannot do
    group = f"{JOBS[first.job].about}: {first.steps:,} steps, {first.megabits:g} Mbit/s"
    rivals: dict[str, Callable[[Contest], dict[str, float]]] = {
        "offbeat": lambda contest: contest.with_offbeat(keep and keep / f"{contest.job}-{contest.seed}")
    }
    if baseline:
        rivals |= {"DDP": Contest.with_ddp, "post-local SGD": Contest.with_post_local_sgd}
    for name, rival in rivals.items():
        row = partial(Row, unit="x", group=group, peer=name != "offbeat")
        try:
            found = [rival(contest) for contest in contests]
        except FAILURES as error:
            rows.append(row(f"{name}: speed-up", values=(math.nan,), note=str(error)))
            continue
        print(f"{group}: {name} has {found}", flush=True)
        rows += [row(f"{name}: {what}", values=tuple(each[what] for each in found)) for what in found[0]]
    return rows


def contests_of(job: str, seeds: int, steps: int | None = None, megabits: float | None = None) -> list[Contest]:
    link = megabits or MEGABITS.get(job, MEGABITS["resnet"])
    return [Contest(job, steps or JOBS[job].steps, link, seed) for seed in range(seeds)]


def measure_all(groups: Sequence[Sequence[Contest]], baseline: bool = True, keep: Path | None = None) -> list[Row]:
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
