"""What does the exchange of a shared step cost at the full size, in processor time and in memory?

    python -m benchmarks.shared_cost [--bits N] [--steps N] [--seconds N] [--every SECONDS] [--keep FOLDER]

A loop with `replica.share_steps()` trains 42 M parameters in 448 tensors: the adapters of rank 16 of a 7 B model. A step has
four micro-batches that mostly sleep, clipping, and fused AdamW. The script runs alone, and then with one helper, which joins
as a guest over an encrypted gigabit link. That run has `--share-steps always --method "added-moves(bits=5)"`.

The unit of time is a *bare encoding*: the compiled kernels make 4 bits of as many numbers, on one thread. A process's figure
is its mean processor time in a step, less the script's own arithmetic. That arithmetic is timed in the lone run. There, the
first micro-batch of a step is timed apart from the later ones, because it writes the gradients and they add to them. Each
worker has such a first one and clips, but only the main worker steps.

The first four steps and the last one do not count, nor does any in which the main worker computed all micro-batches. The
run writes a checkpoint every 20 s, which costs time and memory too. The script keeps the memory of freed tensors, so that it
causes few page faults itself. The remaining ones count, and each row names its own. It also names the time in
the system, which includes that for the network.

The memory is a process's peak over the whole run, in copies of the model. The main worker's is compared with the lone
script's. So is the helper's, without the optimizer's two moments, which it does not need. The host's is compared with a process
that has only imported torch and offbeat. The lone script has a replica too, and the last row says what creating that takes.

This benchmark needs root, `ip` and `tc`, and 5 GB of memory.
"""

import argparse
import math
import os
import threading
import time
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from offbeat.kernels.compiler import codec_kernels
from offbeat.kernels.vector import Vector, evaluate
from offbeat.methods.added_moves.messages import FOUR_BITS, encode
from offbeat.simulator.gradients import torch_threads

from .support.fleet import FAILURES, Failed, Fleet, fleet
from .support.footprint import INTERVAL, family, memory
from .support.measure import Row
from .support.median_job import ACCUMULATION
from .support.record import Record

SCRIPT = Path(__file__).parent / "peers" / "adapters.py"
WARM_UP, REPEATS = 4, 9
MOMENTS = 2
"""The copies of the model in AdamW's state."""
LONE_SLEEP = 0.1
"""The seconds of a micro-batch alone. Sleeping costs no processor time, so it need not be as long as in the shared run."""


class Use(NamedTuple):
    """What processes have used."""

    seconds: float  # of the processor
    system: float  # the part of them in the system
    faults: float  # of pages

    @classmethod
    def of(cls, pid: int) -> Use:
        """Of a process since its start. Raises ``OSError`` if it has ended."""
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        user, system = (int(ticks) / os.sysconf("SC_CLK_TCK") for ticks in fields[11:13])
        return cls(user + system, system, int(fields[7]))


class Meter:
    """Samples all processes of a fleet."""

    def __init__(self) -> None:
        self.peaks = dict[int, int]()  # bytes, by the ID of the process
        self.machines = dict[int, int]()  # by that ID too
        self.samples = list[tuple[float, dict[int, Use]]]()

    @contextmanager
    def watching(self, machines: Fleet) -> Iterator[None]:
        def watch() -> None:
            while not has_ended.wait(INTERVAL):
                self._sample(machines.pids())

        has_ended, thread = threading.Event(), threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def _sample(self, commands: Sequence[int]) -> None:
        uses = dict(self.samples[-1][1]) if self.samples else {}  # a process that has ended keeps its last figures
        for machine, command in enumerate(commands):
            for pid in family(command):
                try:
                    uses[pid] = Use.of(pid)
                except OSError:
                    continue
                self.machines[pid], self.peaks[pid] = machine, max(self.peaks.get(pid, 0), memory(pid))
        self.samples.append((time.perf_counter(), uses))

    def mean(self, pids: Collection[int], spans: Sequence[tuple[float, float]]) -> Use:
        """What these processes have used together, in the mean of some ``spans`` of time."""

        def until(moment: float) -> torch.Tensor:
            _, uses = self.samples[bisect_left(self.samples, moment, key=lambda sample: sample[0])]
            return torch.tensor([uses.get(pid, Use(0, 0, 0)) for pid in pids], dtype=torch.float64).view(-1, 3).sum(0)

        return Use(*(sum(until(end) - until(start) for start, end in spans) / len(spans)).tolist())


class Run(NamedTuple):
    results: Sequence[dict[str, Any]]  # what each script has handed in, the main worker's first
    meter: Meter

    def spans(self, steps: Sequence[int]) -> list[tuple[float, float]]:
        """When the main worker began and ended each of these ``steps``."""
        ends = self.results[0]["ends"]
        return [(ends[step - 1], ends[step]) for step in steps]

    def others(self, machine: int) -> list[int]:
        """The processes of a machine besides its worker."""
        worker = self.results[machine]["pid"]
        return [pid for pid, place in self.meter.machines.items() if place == machine and pid != worker]


def bare_encodings(parameters: int) -> list[float]:
    """The processor's seconds for each of some bare encodings."""
    if codec_kernels() is None:
        raise Failed("the compiled kernels cannot be loaded: install numba")
    times = list[float]()
    with torch_threads(1):
        evaluate(x := Vector.of(torch.randn(parameters)))
        for _ in range(2 + REPEATS):
            began = time.process_time()
            evaluate(encode(FOUR_BITS, x))
            times.append(time.process_time() - began)
    return times[2:]


def time_rows(alone: Run, shared: Run, encodings: Sequence[float]) -> list[Row]:
    """The processor time of an exchange. Raises `Failed` if the helper has worked in too few steps."""
    (lone,), (main, helper) = alone.results, shared.results
    timed = range(WARM_UP, len(lone["ends"]) - 1)
    if len(main["ends"]) != len(lone["ends"]):
        raise Failed(f"the main worker has taken only {len(main['ends'])} of {len(lone['ends'])} steps")
    helped = [step for step in timed if main["counts"][step] < ACCUMULATION]
    if 2 * len(helped) < len(timed):
        raise Failed(f"the helper has worked in only {len(helped)} of {len(timed)} timed steps: raise --seconds")
    step = alone.meter.mean([lone["pid"]], alone.spans(timed))
    first, later = fmean(lone["firsts"][WARM_UP:]), fmean(lone["laters"][WARM_UP * (ACCUMULATION - 1) :])
    dealt = fmean(ACCUMULATION - main["counts"][step] for step in helped)
    parts = {  # each with the seconds of the script's own arithmetic
        "the main worker": ([main["pid"]], step.seconds - dealt * later),
        "the helper": ([helper["pid"]], first + (dealt - 1) * later + fmean(lone["clips"][WARM_UP:])),
        "the host and its launcher": (shared.others(0), 0.0),
        "the guest's launcher": (shared.others(1), 0.0),
    }
    parts = {"all processes": (list(shared.meter.machines), sum(own for _, own in parts.values()))} | parts

    def details(use: Use) -> str:
        return f"{1e3 * use.system:,.0f} ms in the system, {use.faults:,.0f} page faults"

    rows, group = list[Row](), "processor time of an exchange"
    for name, (pids, own) in parts.items():
        use = shared.meter.mean(pids, shared.spans(helped))
        note = f"{1e3 * use.seconds:,.0f} ms less the script's {1e3 * own:,.0f}; {details(use)}"
        value, aim = (use.seconds - own) / median(encodings), None if rows else 8.0
        rows.append(Row(name, "encodings", (value,), group, note, aim, less=True))
    group, size = "for comparison", f"{lone['parameters'] / 1e6:.3g} M parameters in {lone['tensors']} tensors"
    note = f"in the {len(helped)} of {len(timed)} timed steps in which it had any"
    return [
        *rows,
        Row("a bare encoding", "ms", tuple(1e3 * seconds for seconds in encodings), group, size, less=True),
        Row("the script's step alone", "ms", (1e3 * step.seconds,), group, details(step), less=True, peer=True),
        Row("the helper's micro-batches", "in a step", (dealt,), group, note),
    ]


def memory_rows(alone: Run, shared: Run) -> list[Row]:
    """The extra copies of the model in each process."""
    (lone,), (main, helper), peaks = alone.results, shared.results, shared.meter.peaks
    copy, needed = 4 * lone["parameters"], alone.meter.peaks[lone["pid"]]
    parts = {
        "the main worker": (peaks[main["pid"]], needed),
        "the helper": (peaks[helper["pid"]], needed - MOMENTS * copy),
        "the host": (max(peaks[pid] for pid in shared.others(0)), lone["empty"]),
    }
    rows = list[Row]()
    for name, (peak, base) in parts.items():
        note, aim = f"{peak / 1e6:,.0f} MB less {base / 1e6:,.0f}", None if rows else 3.0
        rows.append(Row(name, "copies", ((peak - base) / copy,), "extra memory", note, aim, less=True))
    note = "at its creation; the workers' figures do not include this much"
    return [
        *rows,
        Row("the lone script's replica", "copies", (lone["replica"] / copy,), "extra memory", note, less=True),
    ]


@dataclass(frozen=True)
class Settings:
    bits: float = 5.0
    steps: int = 12
    seconds: float = 1.0  # for which a micro-batch sleeps
    every: float = 20.0  # seconds between snapshots

    def train(self, size: int, keep: Path | None) -> Run:
        """Run the script on a given number of machines."""
        script = [str(SCRIPT), str(self.steps), str(self.seconds if size > 1 else LONE_SLEEP)]
        method = f"added-moves(bits={self.bits:g})"
        flags = "--share-steps", "always", "--method", method, "--snapshot-every", str(self.every)
        meter, patience = Meter(), 300 + self.steps * (20 + ACCUMULATION * self.seconds)
        with fleet(size, "1gbit", patience, keep) as machines, meter.watching(machines):
            return Run(machines.with_offbeat(script, flags) if size > 1 else machines.plainly(script), meter)


def measure(settings: Settings, keep: Path | None = None) -> list[Row]:
    """All rows, or one with the reason why a run has failed."""
    try:
        alone = settings.train(1, None)
        before = bare_encodings(parameters := alone.results[0]["parameters"])
        shared = settings.train(2, keep)
        return [*time_rows(alone, shared, before + bare_encodings(parameters)), *memory_rows(alone, shared)]
    except FAILURES as error:
        return [Row("processor time of an exchange", "encodings", (math.nan,), note=str(error))]


def run() -> list[Row]:
    return measure(Settings())


def summary(record: Record) -> list[Sequence[str]]:
    figures = {(row.what, row.unit): f"{row.median:.1f}" for row in record.rows}
    parts = [("the main worker",) * 2, ("the helper",) * 2, ("the host and its launcher", "the host")]
    lines = ((name, figures[whole, "encodings"], figures[name, "copies"]) for whole, name in parts)
    unit = f"processor time of a step, in encodings of {float(figures['a bare encoding', 'ms']):.0f} ms"
    return [("", unit, "extra memory, in copies of the model"), *lines]


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    helps = {"bits": "the most for a parameter", "steps": "with the warm-up", "seconds": "of a micro-batch's sleep"}
    helps["every"] = "seconds between snapshots"
    for name, text in helps.items():
        default = getattr(Settings, name)
        parser.add_argument(f"--{name}", type=type(default), default=default, help=f"{text}; default: {default:g}")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the logs, the trace and the page of the run")
    args = parser.parse_args(argv)
    for name, least in ("bits", 1), ("steps", WARM_UP + 2), ("seconds", 0), ("every", 1):
        if not least <= (value := getattr(args, name)) < math.inf:
            parser.error(f"--{name} {value}: must be at least {least}")
    end_on_sigterm()
    settings = Settings(args.bits, args.steps, args.seconds, args.every)
    report("shared_cost", __doc__, partial(measure, settings, args.keep), settings == Settings())


if __name__ == "__main__":
    main()
