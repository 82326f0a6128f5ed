"""Equal machines with the pace of a GPU name no method: how much work do they do, in units of one machine alone?

    python -m benchmarks.pace [CASE ...] [--no-baseline] [--steps N] [--keep FOLDER]

A GPU makes a step a hundred times faster than a core does, and does nothing for the exchange. So each machine is a
network namespace behind a link of a real rate, its model has a real size, and a step sleeps for the time of a real one.
The first machine runs `offbeat launch --invite`, and the others `offbeat join`. Each process has one thread. A step
changes one tensor in 48, so that the cores are free for the exchange. In the case `spinning`, the last machine runs
Python code instead of sleeping, as a script does while it launches kernels.

The times of the steps are assumptions about a home GPU. That of llama-34m is from Forgather's DiLoCo example, on an
RTX 4090. Each case runs once.

The *work* is the sleeping time of all steps, over the time from the first step to the end of the last loop. It is at best
the number of machines. The *summary's figure* is `relative_work`, which should be within 5 % of it. That figure counts the
optimizer as a part of a step, so it is a little higher. A *round* is the steps of a machine for each of its messages:
the longer it is, the less a step is worth. The *host's time* is all processor time of its process, with TLS and snapshots.

The baseline is a plain loop with the same steps and links. It averages its parameters over gloo with torch's
`PeriodicModelAverager`, as `PostLocalSGDOptimizer` does. Its period is offbeat's round, and it runs for three of them.

This benchmark needs root, `ip` and `tc`.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import offbeat as ob

from . import namespaces
from .measure import Row
from .record import Record

SCRIPT = "paced.py"
PATIENCE, ENDING = 900.0, 30.0
"""Seconds for a run, and for its processes to end when they are asked to."""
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
    work: float = 1.8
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
    "four": replace(LLAMA, machines=4, work=3.5),
    "spinning": replace(LLAMA, spins=True),
}


class Failed(Exception):
    """A run has no result."""


class Run:
    """The processes of one run of a ``case``. Their files and their output are in ``folder``."""

    def __init__(self, case: Case, folder: Path) -> None:
        self.case, self.folder, self.began = case, folder, time.perf_counter()
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, words: Sequence[str], *options: str, **variables: str) -> None:
        """Start ``python WORDS SCRIPT OPTIONS`` on the next machine."""
        case, rank = self.case, len(self.processes)
        numbers = case.parameters, case.seconds, case.steps, case.machines, self.folder
        script = [str(Path(__file__).parent / "peers" / SCRIPT), *map(str, numbers), *options]
        spins = "1" * (case.spins and rank == case.machines - 1)
        variables |= {"PACE_RANK": str(rank), "PACE_SPINS": spins, "OMP_NUM_THREADS": "1"}
        command = ["ip", "netns", "exec", f"{namespaces.BRIDGE}-{rank}", sys.executable, *words, *script]
        with open(self.folder / f"{rank}.txt", "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.processes.append(subprocess.Popen(command, env=os.environ | variables, **streams))

    def wait(self, condition: Callable[[], bool]) -> None:
        """Wait for a ``condition``. Raises `Failed` if a process fails first, or if it takes too long."""
        while True:
            is_met = condition()
            for rank, process in enumerate(self.processes):
                if process.poll():
                    lines = (self.folder / f"{rank}.txt").read_text(errors="replace").strip().splitlines()
                    raise Failed(f"machine {rank} has the status {process.returncode}: {''.join(lines[-1:])[:200]}")
            if is_met:
                return
            if time.perf_counter() - self.began > PATIENCE:
                raise Failed(f"the run has not ended within {PATIENCE:g} s")
            time.sleep(0.1)

    def work(self) -> float:
        """Wait for the end of the run, and return its work."""
        self.wait(lambda: all(process.poll() is not None for process in self.processes))
        times = [json.loads(file.read_text()) for file in self.folder.glob("times-*.json")]
        if len(times) < self.case.machines:
            raise Failed(f"only {len(times)} machines have come to the end of their loops")
        seconds = max(each["ended"] for each in times) - min(each["began"] for each in times)
        return float(sum(each["steps"] for each in times) * self.case.seconds / seconds)

    def close(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(ENDING)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def running(case: Case, keep: Path | None = None) -> Iterator[Run]:
    """A run without processes so far. Its logs, its trace and its page are copied to ``keep`` at the end."""
    with tempfile.TemporaryDirectory() as folder, namespaces.machines([case.rate] * case.machines):
        run = Run(case, Path(folder))
        try:
            yield run
        finally:
            run.close()
            if keep is not None:
                large = shutil.ignore_patterns("snapshots", "model.*", "invitation")
                shutil.copytree(folder, keep, ignore=large, dirs_exist_ok=True)


def with_offbeat(case: Case, keep: Path | None) -> tuple[float, ob.Trace]:
    """The work of a case in the automatic mode, and its trace."""
    with running(case, keep) as run:

        def command(name: str, rank: int) -> list[str]:
            return ["-m", "offbeat", name, "--name", f"pc{rank}", "--out", str(run.folder / f"pc{rank}")]

        run.start([*command("launch", 0), "--invite", "--advertise", namespaces.HOST.format(1), "--workers", "1"])
        run.wait((invitation := run.folder / "pc0" / "invitation").exists)
        for rank in range(1, case.machines):
            words = [*command("join", rank), "--no-model", "--workers", "1"]
            run.start(words, OFFBEAT_INVITATION=invitation.read_text().strip())
        return run.work(), ob.Trace.read(run.folder / "pc0" / "trace.jsonl")


def with_torch(case: Case, period: int) -> float:
    """The work of a case in a plain loop that averages after each ``period`` steps."""
    group = {"MASTER_ADDR": namespaces.HOST.format(1), "MASTER_PORT": namespaces.PORT, "GLOO_SOCKET_IFNAME": "wire"}
    with running(replace(case, steps=BASELINE_ROUNDS * period)) as run:
        for rank in range(case.machines):
            run.start([], "--period", str(period), RANK=str(rank), WORLD_SIZE=str(case.machines), **group)
        return run.work()


def round_of(trace: ob.Trace) -> float:
    """The steps in a message."""
    return len(trace) / int((trace.column("sent") > 0).sum())


def rows_of(case: Case, work: float, trace: ob.Trace) -> list[Row]:
    """The figures of a run of offbeat."""
    claimed, steps = trace.work().figures().get("relative_work", math.nan), round_of(trace)
    host = [load.processor for load in trace.loads if load.worker == -1] or [math.nan]
    nanoseconds = 1e9 * (host[-1] - host[0]) / (len(trace) / steps / case.machines) / case.parameters
    return [
        Row("work", "machines", (work,), aim=case.work),
        Row("the summary's figure", "machines", (claimed,)),
        Row("error of the summary's figure", "%", (100 * abs(claimed / work - 1),), aim=5.0, less=True),
        Row("round", "steps", (steps,), aim=case.round, less=True),
        Row("the host's time for a parameter in a round", "ns", (nanoseconds,), aim=case.host, less=True),
    ]


def measure(name: str, case: Case, baseline: bool = True, keep: Path | None = None) -> list[Row]:
    """The rows of a case. A run that fails has a row with the reason."""
    rows: list[Row] = []
    theirs = "work of torch's post-local SGD"
    try:
        work, trace = with_offbeat(case, keep)
        rows += rows_of(case, work, trace)
        if baseline:
            period = max(1, round(round_of(trace)))
            rows.append(Row(theirs, "machines", (with_torch(case, period),), note=f"period {period}", peer=True))
    except (Failed, OSError, subprocess.CalledProcessError) as error:
        rows.append(Row(theirs if rows else "work", "machines", (math.nan,), note=str(error), peer=bool(rows)))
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
