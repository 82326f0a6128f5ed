"""Equal machines with the pace of a GPU name no method: what is their throughput, in units of one machine alone?

    python -m benchmarks.pace [CASE ...] [--no-baseline] [--steps N] [--keep FOLDER]

A GPU makes a step a hundred times faster than a core does, and does nothing for the exchange. So each machine is a
network namespace behind a link of a real rate, its model has a real size, and a step sleeps for the time of a real one.
The first machine runs `offbeat launch --invite`, and the others `offbeat join`. Each process has one thread. A step
changes one tensor in 48, so that the cores are free for the exchange. In the case `spinning`, the last machine runs
Python code instead of sleeping, as a script does while it launches kernels.

The times of the steps are assumptions about a home GPU. That of llama-34m is from Forgather's DiLoCo example, on an
RTX 4090. Each case runs once.

The *throughput* is the sleeping time of all steps, over the time from the first step to the end of the last loop. It is
at best the number of machines. The *summary's figure* is `relative_work`, which should be within 5 % of it. That figure counts the
optimizer as a part of a step, so it is a little higher. A *round* is the steps of a machine for each of its messages:
the longer it is, the more steps a run needs. The *host's time* is all processor time of its process, with TLS and snapshots.
The *ending* lasts from the last step until all commands have ended, with the last snapshot, the model and the page.

The baseline is a plain loop with the same steps and links. It averages its parameters over gloo with torch's
`PeriodicModelAverager`, as `PostLocalSGDOptimizer` does. Its period is offbeat's round, and it runs for three of them.

This benchmark needs root, `ip` and `tc`.
"""

import argparse
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import offbeat as ob

from .support.fleet import FAILURES, fleet, round_of
from .support.measure import Row
from .support.record import Record

SCRIPT = "paced.py"
PATIENCE = 900.0
"""Seconds for a run."""
BASELINE_ROUNDS = 3


@dataclass(frozen=True)
class Case:
    """A model, its machines, and the aims."""

    parameters: int
    seconds: float  # of a step
    rate: str  # of each machine's link
    steps: int  # for each machine
    machines: int = 2
    spins: bool = False
    throughput: float = 1.8
    round: float | None = None
    host: float | None = None

    @property
    def title(self) -> str:
        size = f"{self.parameters / 1e6:g} M parameters, {1000 * self.seconds:g} ms, {self.rate}/s"
        return f"{self.machines} machines, {size}"


LLAMA = Case(34_000_000, 0.16, "1gbit", 300)
CASES = {
    "resnet18": Case(11_000_000, 0.025, "1gbit", 1600, round=14, host=8),
    "llama-34m": replace(LLAMA, round=9, host=8),
    "bert": Case(110_000_000, 0.1, "1gbit", 500, round=30, host=8),
    "gpt2-wifi": Case(124_000_000, 0.4, "200mbit", 180, round=16),
    "lora-7b": Case(40_000_000, 1.5, "20mbit", 60, round=12),
    "four": replace(LLAMA, machines=4, throughput=3.5),
    "spinning": replace(LLAMA, spins=True),
}


def script_of(case: Case) -> list[str]:
    numbers = case.parameters, case.seconds, case.steps
    return [str(Path(__file__).parent / "peers" / SCRIPT), *map(str, numbers), *["--spins"] * case.spins]


def throughput_of(case: Case, results: Sequence[dict[str, Any]]) -> float:
    seconds = max(each["ended"] for each in results) - min(each["began"] for each in results)
    return float(sum(each["steps"] for each in results) * case.seconds / seconds)


def with_offbeat(case: Case, keep: Path | None) -> tuple[float, float, ob.Trace]:
    """The throughput of a case in the automatic mode, the seconds from its last step to its end, and its trace."""
    with fleet(case.machines, case.rate, PATIENCE, keep) as machines:
        results = machines.with_offbeat(script_of(case))
        ending = time.perf_counter() - max(each["stepped"] for each in results)
        return throughput_of(case, results), ending, machines.trace()


def with_torch(case: Case, period: int) -> float:
    """The throughput of a case in a plain loop that averages after each ``period`` steps."""
    script = script_of(replace(case, steps=BASELINE_ROUNDS * period))
    with fleet(case.machines, case.rate, PATIENCE) as machines:
        return throughput_of(case, machines.with_gloo([*script, "--period", str(period)]))


def rows_of(case: Case, throughput: float, trace: ob.Trace) -> list[Row]:
    """The figures of a run of offbeat."""
    claimed, steps = trace.throughput().figures().get("relative_work", math.nan), round_of(trace)
    host = [load.processor for load in trace.loads if load.worker == -1] or [math.nan]
    nanoseconds = 1e9 * (host[-1] - host[0]) / (len(trace) / steps / case.machines) / case.parameters
    return [
        Row("throughput", "machines", (throughput,), aim=case.throughput),
        Row("the summary's figure", "machines", (claimed,)),
        Row("error of the summary's figure", "%", (100 * abs(claimed / throughput - 1),), aim=5.0, less=True),
        Row("round", "steps", (steps,), aim=case.round, less=True),
        Row("the host's time for a parameter in a round", "ns", (nanoseconds,), aim=case.host, less=True),
    ]


def measure(name: str, case: Case, baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows of a case. A run that fails has a row with the reason."""
    rows: list[Row] = []
    theirs = "throughput of torch's post-local SGD"
    try:
        throughput, ending, trace = with_offbeat(case, keep)
        rows += [*rows_of(case, throughput, trace), Row("ending", "s", (ending,), less=True)]
        if baseline:
            period = max(1, round(round_of(trace)))
            rows.append(Row(theirs, "machines", (with_torch(case, period),), note=f"period {period}", peer=True))
    except FAILURES as error:
        rows.append(Row(theirs if rows else "throughput", "machines", (math.nan,), note=str(error), peer=bool(rows)))
    print(f"{name} has the throughput {rows[0].median:.2f} {rows[0].note}", flush=True)
    return [replace(row, group=f"{name}: {case.title}") for row in rows]


def run() -> list[Row]:
    return [row for name, case in CASES.items() for row in measure(name, case)]


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, publish, show

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}; default: all")
    parser.add_argument("--no-baseline", action="store_true", help="measure only offbeat")
    parser.add_argument("--steps", type=int, metavar="N", help="of each machine, instead of the case's own")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of each case")
    args = parser.parse_args(argv)
    for name in set(args.cases) - set(CASES):
        parser.error(f"{name!r} is no case: choose among {', '.join(CASES)}")
    if args.steps is not None and args.steps < 1:
        parser.error(f"--steps {args.steps}: must be at least 1")
    end_on_sigterm()
    rows, began = list[Row](), time.perf_counter()
    for name in args.cases or CASES:
        case = replace(CASES[name], steps=args.steps or CASES[name].steps)
        rows += measure(name, case, not args.no_baseline, args.keep and args.keep / name)
    record = Record.new("pace", __doc__.splitlines()[0], rows, time.perf_counter() - began)
    show(record)
    if not (args.cases or args.steps or args.no_baseline):  # a part must not replace the whole record
        publish(record)


if __name__ == "__main__":
    main()
