"""Two learners behind home links fine-tune distilgpt2 and name no method: how much faster than one learner alone?

    python -m benchmarks.internet [CASE ...]

measures some of the cases `alone`, `equal` and `uneven` again, and takes the others from ``runs/bench/internet``. That
folder keeps the result, the logs and the trace of each run.

All 82 M weights are trained on 256 minibatches of Tiny Shakespeare, with 128 tokens in each. AdamW's rate rises to
0.0001 in the first tenth, and then falls linearly to 0. Each learner has one core, and a network namespace with
20 Mbit/s each way, in which a firewall admits only answers of the host. The host has 1 Gbit/s, TLS, and the pretrained
weights. It has no core of its own: it shares the two of the learners. In the case `uneven`, the second learner sleeps
so that a step takes three times as long. It is killed after a third of the run's steps, and started again at once.

A run's time is from its first step until the host has the last message with steps. Its loss is that of its `model.pt`
on 2,048 other tokens. One learner alone runs a plain loop with 96 and with 256 minibatches, each time through the whole
schedule. That gives its time for each final loss, with the logarithm of the time interpolated. The speed-up is that time
for the run's loss, over the run's time. Nothing is extrapolated: a loss below both counts as the better one, and a loss
above both as a speed-up of 0. Each case runs once. The speed of a shared machine changes between runs, so a second figure
gives the learner alone the time that the first learner's steps have taken in the run itself. That figure leaves out what
the host takes from the learners' cores.

A learner computes while it takes a gradient or the optimizer's step. The share is of the run's whole time, also for the
one that is killed. Code, round and gain are those of all messages. This benchmark needs root, `ip`, `tc`, transformers,
and 10 GB of disk.
"""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import torch
from matplotlib.figure import Figure
from torch import Tensor

import offbeat as ob
from offbeat.tasks.data import DataMissing, folder
from offbeat.tasks.language import SHAKESPEARE

from .peers.finetuner import Job, load
from .support.alone import ALONE, final_losses, speed_up
from .support.measure import Curve, Row
from .support.namespaces import BRIDGE, HOST, PORT, RATE, admit_only, machines
from .support.record import OUT, Record
from .support.systems import SCRIPTS, Failed, last_line

MODEL, CONTEXT, VALIDATION = "distilbert/distilgpt2", 64, 32
"""The model, the tokens in a piece of the text, and the pieces that are not trained on."""
MINIBATCHES, LENGTHS = 256, (96, 256)
"""Minibatches of the recipe, and of the runs alone."""
SERVER, PATIENCE = 2, 1200.0
"""The number of the host's machine, and the seconds after which a run counts as hanging."""
KEPT = OUT / "internet"


class Case(NamedTuple):
    """A run of two learners."""

    title: str
    aim: float
    slowdown: float = 1.0  # of the second learner
    kill: float | None = None  # the share of the minibatches after which that one is killed


CASES = {
    "equal": Case("two equal learners", 1.4),
    "uneven": Case("the second learner slow and killed", 1.0, slowdown=3.0, kill=1 / 3),
}


class Step(NamedTuple):
    """A line of a learner's log. The first two are moments of `time.perf_counter`."""

    began: float
    ended: float
    computed: float  # seconds for the gradient and the optimizer's step


class Result(NamedTuple):
    """What is kept of a run, beside its trace. Times are seconds since its first step."""

    seconds: float
    loss: float
    duration: float  # of the whole measurement
    computed: Sequence[float] = ()  # seconds, for each learner
    written: float | None = None  # when the host had written the model and ended
    absent: float | None = None  # from the kill to that learner's next step


@dataclass(frozen=True)
class Work:
    """What all learners train."""

    model: str  # a folder
    tokens: Path  # the file with the pieces to train on
    validation: Tensor  # [VALIDATION, CONTEXT]

    @torch.no_grad()
    def loss(self, saved: Path) -> float:
        """The validation loss of a saved model."""
        model = load(self.model)
        model.load_state_dict(torch.load(saved, mmap=True))
        return sum(float(model(x, labels=x).loss) * len(x) for x in self.validation.split(8)) / len(self.validation)


def run() -> list[Row]:
    try:
        measure([ALONE, *CASES])
    except (OSError, ImportError, DataMissing, subprocess.CalledProcessError, Failed) as error:
        return [Row("two learners", "x", (math.nan,), note=f"did not run: {error}")]
    return rows()


def measure(names: Collection[str]) -> None:
    """Run these cases, and keep their results."""
    with prepared() as work, machines([RATE, RATE, "1gbit"]):
        for machine in range(SERVER):
            admit_only(machine, PORT)
        for length in LENGTHS if ALONE in names else ():
            keep(f"{ALONE}-{length}", lambda run, length=length: alone(run, work, length))
        for name in filter(names.__contains__, CASES):
            keep(name, lambda run, name=name: together(run, work, CASES[name]))


@contextmanager
def prepared() -> Iterator[Work]:
    from huggingface_hub import snapshot_download
    from transformers import AutoTokenizer

    model = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    text = SHAKESPEARE.read(folder())["input.txt"].text()
    tokens = torch.tensor(AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids)
    pieces = tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    pieces = pieces[torch.randperm(len(pieces), generator=torch.Generator().manual_seed(0))]
    with tempfile.TemporaryDirectory() as place:
        torch.save(pieces[VALIDATION:].clone(), file := Path(place, "tokens.pt"))
        yield Work(model, file, pieces[:VALIDATION])


# the results


def keep(name: str, act: Callable[[Run], Result]) -> None:
    """Replace the folder ``name`` by the logs, the trace and the result of ``act``. A run that fails has no result."""
    shutil.rmtree(place := KEPT / name, ignore_errors=True)
    place.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as scratch, closing(Run(Path(scratch), place)) as run:
        result = act(run)
    (place / "result.json").write_text(json.dumps(result._asdict()))
    print(f"{name}: {result.seconds:.1f} s, loss {result.loss:.4f}", flush=True)


def kept(name: str) -> Result | None:
    path = KEPT / name / "result.json"
    return Result(**json.loads(path.read_text())) if path.exists() else None


def rows() -> list[Row]:
    """The figures of all runs that are kept."""
    lone = {length: result for length in LENGTHS if (result := kept(f"{ALONE}-{length}"))}
    curve, found = tuple((result.seconds, result.loss) for result in lone.values()), []
    for name, case in CASES.items():
        if result := kept(name):
            trace = ob.Trace.read(KEPT / name / "trace.jsonl")
            found += speed_ups(case, result, curve, lone.get(MINIBATCHES)) + at_own_pace(case, result, lone, trace)
            found += ending(result, case.title) + course(result, trace, case.title)
    return found + [row for n, result in lone.items() for row in ending(result, f"{ALONE}, {n} minibatches")]


def speed_ups(case: Case, result: Result, curve: Curve, whole: Result | None) -> list[Row]:
    if whole is None:
        return [Row("speed-up", "x", (math.nan,), case.title, f"measure the case {ALONE}")]
    return [
        speed_up("speed-up at the same loss", curve, ((result.seconds, result.loss),), case.title, case.aim),
        Row("throughput", "x", (whole.seconds / result.seconds,), case.title),
    ]


def at_own_pace(case: Case, result: Result, lone: dict[int, Result], trace: ob.Trace) -> list[Row]:
    if MINIBATCHES not in lone:
        return []
    step = result.computed[0] / int((trace.column("worker") == 0).sum())
    curve, point = tuple((n * step, alone.loss) for n, alone in lone.items()), (result.seconds, result.loss)
    row = speed_up("the same, with this run's time for a step", curve, (point,), case.title, case.aim)
    return [replace(row, note=f"a step took {step:.2f} s, and {lone[MINIBATCHES].seconds / MINIBATCHES:.2f} s alone")]


def ending(result: Result, group: str) -> list[Row]:
    return [
        Row("time", "s", (result.seconds,), group, less=True),
        Row("validation loss", "loss", (result.loss,), group, less=True, curve=((result.seconds, result.loss),)),
    ]


def course(result: Result, trace: ob.Trace, group: str) -> list[Row]:
    """How a run of two learners has spent its time, and what its method has chosen."""
    found, waiting = [], trace.throughput().waiting
    for k, computed in enumerate(result.computed):
        note = f"{int((trace.column('worker') == k).sum())} minibatches"
        note += f"; by the trace it waits {100 * waiting[k]:.0f} %" if k in waiting else ""
        found.append(Row(f"learner {k} computes", "%", (100 * computed / result.seconds,), group, note))
    for what, name, unit in ("code", "bits", "bits per parameter"), ("round", "round", "s"), ("gain", "gain", "x"):
        values = tuple(value for value in trace.column(name).tolist() if not math.isnan(value))
        found.append(Row(what, unit, values, group, f"{values[-1]:.3g} in the last of {len(values)} messages"))
    first = trace[-1].seconds - result.seconds  # the first step, by the host's clock
    times = {
        "until its first notice": trace.notices[0].seconds - first if trace.notices else None,
        "until the host has written the model": result.written,
        "from the kill to that learner's next step": result.absent,
    }
    return found + [Row(what, "s", (s,), group, less=True) for what, s in times.items() if s is not None]


def draw(record: Record) -> Figure:
    return final_losses(record, "distilgpt2, all weights: learners behind 20 Mbit/s", "final validation loss")


# the runs


def alone(run: Run, work: Work, minibatches: int) -> Result:
    run.start_learner(0, Job(work.model, str(work.tokens), minibatches, is_alone=True))
    run.wait(lambda: run.has_ended(0))
    steps, loss = run.steps(0), work.loss(run.scratch / "model.pt")
    return Result(steps[-1].ended - steps[0].began, loss, time.perf_counter() - run.began)


def together(run: Run, work: Work, case: Case) -> Result:
    fast = Job(work.model, str(work.tokens), MINIBATCHES)
    second, killed = fast._replace(slowdown=case.slowdown), math.inf
    run.start_host(work.model)
    run.start_learner(0, fast)
    run.start_learner(1, second)
    if case.kill is not None:
        run.wait(lambda: len(run.steps(0)) + len(run.steps(1)) >= case.kill * MINIBATCHES)
        killed = time.perf_counter()
        run.start_learner(1, second)
    run.wait(lambda: run.has_ended(SERVER))
    ended, steps = time.perf_counter(), (run.steps(0), run.steps(1))
    run.close()
    first, loss = min(step.began for own in steps for step in own), work.loss(run.scratch / "run" / "model.pt")
    computed = [sum(step.computed for step in own) for own in steps]
    absent = next((step.began - killed for step in steps[1] if step.began > killed), None)
    seconds = run.origin + run.last - first
    return Result(seconds, loss, time.perf_counter() - run.began, computed, ended - first, absent)


class Run:
    """The processes of one run. They work in the folder ``scratch``, and their logs and trace go to ``place``."""

    def __init__(self, scratch: Path, place: Path) -> None:
        self.scratch, self.place, self.trace = scratch, place, scratch / "run" / "trace.jsonl"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.began = time.perf_counter()
        self.origin, self.last = math.inf, math.nan
        """When the host's clock began, at the latest, and the time of its last gradient by that clock."""

    def start_host(self, weights: str) -> None:
        address = "--host", HOST.format(SERVER + 1), "--port", PORT
        words = "-m", "offbeat", "server", *address, "--workers", "2", "--weights", weights, "--out", "run"
        self._start(SERVER, [sys.executable, *words], {})

    def start_learner(self, rank: int, job: Job) -> None:
        """Start a learner on a core of its own. If it runs already, it is killed first."""
        self._kill(rank)
        variables = {"OFFBEAT_SERVER": f"{HOST.format(SERVER + 1)}:{PORT}", "OFFBEAT_WORKER": str(rank)}
        pinned = "taskset", "-c", str(sorted(os.sched_getaffinity(0))[-rank])
        self._start(rank, [*pinned, sys.executable, str(SCRIPTS / "finetuner.py"), json.dumps(job)], variables)

    def _start(self, rank: int, words: list[str], variables: dict[str, str]) -> None:
        variables = os.environ | variables | {"OMP_NUM_THREADS": "1", "OFFBEAT_TOKEN": "a token of this benchmark"}
        command = "ip", "netns", "exec", f"{BRIDGE}-{rank}", *words
        with open(self.place / f"{rank}.out", "ab") as out, open(self.place / f"{rank}.err", "ab") as err:
            self.processes[rank] = subprocess.Popen(command, cwd=self.scratch, env=variables, stdout=out, stderr=err)

    def steps(self, rank: int) -> list[Step]:
        """The steps of a learner so far."""
        *lines, _ = (self.place / f"{rank}.out").read_text().split("\n")
        return [Step(*map(float, line.split())) for line in lines]

    def has_ended(self, rank: int) -> bool:
        return self.processes[rank].poll() is not None

    def wait(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()``. Raises `Failed` if a process fails, or if it takes too long."""
        while True:
            is_met = condition()
            self._read_clock()
            for rank, process in self.processes.items():
                if process.poll():
                    raise Failed(last_line((self.place / f"{rank}.err").read_text()))
            if is_met:
                return
            if time.perf_counter() - self.began > PATIENCE:
                raise Failed(f"the run has not ended within {PATIENCE:g} s")
            time.sleep(0.2)

    def _read_clock(self) -> None:
        """A busy host writes its trace late, so the line that appears soonest shows how its clock relates to ours."""
        *lines, _ = self.trace.read_text().split("\n") if self.trace.exists() else [""]
        if line := next((line for line in reversed(lines) if '"lag":' in line), None):
            self.last = json.loads(line)["seconds"]
            self.origin = min(self.origin, time.perf_counter() - self.last)

    def close(self) -> None:
        for rank in list(self.processes):
            self._kill(rank)
        if self.trace.exists():
            shutil.copy(self.trace, self.place)

    def _kill(self, rank: int) -> None:
        if process := self.processes.pop(rank, None):
            process.kill()
            process.wait()


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import end_on_sigterm, publish, show

    known = ALONE, *CASES
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of {', '.join(known)}; default: all")
    names = parser.parse_args(argv).cases or known
    for name in set(names) - set(known):
        parser.error(f"{name!r} is no case: choose among {', '.join(known)}")
    end_on_sigterm()
    measure(names)
    results = filter(None, map(kept, (*CASES, *(f"{ALONE}-{length}" for length in LENGTHS))))
    record = Record.new("internet", __doc__.splitlines()[0], rows(), sum(result.duration for result in results))
    show(record)
    publish(record, draw)


if __name__ == "__main__":
    main()
