"""Two learners behind home links fine-tune distilgpt2; one is slow, and is killed: validation loss over seconds.

All 82 M weights are trained on Tiny Shakespeare, by AdamW at a rate of 0.0001, with 128 tokens in a step. Each learner
has one core and a network namespace with 20 Mbit/s each way, in which a firewall admits only answers of the host. The
host has 1 Gbit/s, TLS, and the pretrained weights; it shares the core of the slow learner, which sleeps so that a step
takes three times as long. That learner is killed after 100 s, and started again at once. Time counts from the first
step. A loss is that of 2,048 other tokens, and is measured afterwards, on saved models.

SparseLoCo and the learner alone run as shown. The others would need hours, so one exchange of each is timed on the slow
links, and their losses come from runs on a fast link. Their times are sums of these exchanges and of steps that take
three times as long as those of the learner alone. They lose no learner, and DDP has neither firewall nor TLS. This
benchmark needs root, `ip`, `tc`, transformers, and 10 GB of disk.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import torch
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter
from torch import Tensor

import offbeat as ob
from offbeat.report import COLOURS, FAINT, canvas
from offbeat.tasks.data import DataMissing, folder
from offbeat.tasks.language import SHAKESPEARE

from .measure import Curve, Row
from .peers.finetuner import ALONE, DDP, Job, load
from .record import Record, show
from .slow_links import BRIDGE, HOST, PORT, RATE, admit_only, machines
from .systems import SCRIPTS, Failed, last_line

MODEL, CONTEXT, VALIDATION = "distilbert/distilgpt2", 64, 32
"""The model, the tokens in a piece of the text, and the pieces that are not trained on."""
METHOD = ob.SparseLoCo(seconds=36, grace=4, period=8, overtime=20, outer_lr=1.5, code=ob.SparseBins(512))
SLOWDOWN, KILL, SECONDS = 3.0, 100.0, 300.0
ROUNDS = {8: 5, 16: 4, 32: 3, 64: 2}
"""Periods of DiLoCo, and the rounds that are run with each."""
GOALS = 4.3, 4.2, 4.1
"""Validation losses."""
SERVER, PATIENCE = 2, 900.0
"""The number of the host's machine, and the seconds after which a run counts as hanging."""
SPARSE, ONE, LOCKSTEP = "SparseLoCo", "one learner alone", "DDP"


class Step(NamedTuple):
    """A line of a learner's log. All are seconds."""

    end: float  # since the first step of the run began
    computed: float  # for the gradient and the optimizer's step
    saved: float  # for the benchmark's copy of the model


@dataclass(frozen=True)
class Work:
    """What all systems train."""

    model: str  # a folder
    tokens: Path  # the file with the pieces to train on
    validation: Tensor  # [VALIDATION, CONTEXT]

    def job(self, system: str = "", **fields: float) -> Job:
        return Job(system, self.model, str(self.tokens), **fields)

    @torch.no_grad()
    def loss(self, saved: Path | None = None) -> float:
        """The validation loss of a saved model, or of the pretrained one."""
        model = load(self.model)
        if saved is not None:
            model.load_state_dict(torch.load(saved, mmap=True))
        return sum(float(model(x, labels=x).loss) * len(x) for x in self.validation.split(8)) / len(self.validation)


def run() -> list[Row]:
    try:
        with prepared() as work, machines([RATE, RATE, "1gbit"]):
            return measure(work)
    except (OSError, ImportError, DataMissing, subprocess.CalledProcessError, Failed) as error:
        return [Row(SPARSE, "s", (math.nan,), note=f"did not run: {error}")]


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


def measure(work: Work) -> list[Row]:
    start = [(0.0, work.loss())]
    lockstep = exchange_seconds(work, None)
    for machine in range(SERVER):
        admit_only(machine, PORT)
    dense = exchange_seconds(work, ob.DiLoCo(period=1))
    (curve, rows), (single, step) = sparse(work), alone(work)
    slow_step = SLOWDOWN * step
    curves = {SPARSE: curve, ONE: single, LOCKSTEP: extended(work, None, 8, 80, slow_step + lockstep)}
    for period, rounds in ROUNDS.items():
        method = ob.DiLoCo(period=period)
        curves[f"DiLoCo, period {period}"] = extended(work, method, period, period * rounds, slow_step + dense / period)
    curves = {name: (*start, *curve) for name, curve in curves.items()}
    rows += [
        Row(ONE, "s", (step,), "one step", less=True),
        Row(LOCKSTEP, "s", (lockstep,), "one exchange", less=True, peer=True),
        Row("DiLoCo", "s", (dense,), "one exchange", less=True),
    ]
    for goal in GOALS:
        rows += comparison(curves, goal)
    for name, curve in curves.items():
        rows.append(Row(name, "", (curve[-1][1],), "last loss", f"after {curve[-1][0]:,.0f} s", less=True, curve=curve))
    return rows


def comparison(curves: dict[str, Curve], goal: float) -> list[Row]:
    """How long each system takes until its loss is ``goal``."""
    seconds, group = {name: seconds_to(curve, goal) for name, curve in curves.items()}, f"to a loss of {goal}"
    best = min((name for name in curves if name.startswith("DiLoCo")), key=seconds.__getitem__)
    rows = [Row(name, "s", (_finite(seconds[name]),), group, less=True) for name in (SPARSE, ONE, best, LOCKSTEP)]
    for name, aim in (ONE, 1.0), (best, 3.0), (LOCKSTEP, 10.0):
        times = _finite(seconds[name]) / _finite(seconds[SPARSE])
        rows.append(Row(f"{name} / {SPARSE}", "x", (times,), group, aim=aim))
    return rows


def seconds_to(curve: Curve, goal: float) -> float:
    """When the first model with a loss of at most ``goal`` exists; inf: never."""
    return next((seconds for seconds, loss in curve if loss <= goal), math.inf)


def _finite(seconds: float) -> float:
    return seconds if seconds < math.inf else math.nan


# the runs


def sparse(work: Work) -> tuple[Curve, list[Row]]:
    """The run that the benchmark is about. Returns its losses, and its other figures."""
    jobs = work.job(), work.job(slowdown=SLOWDOWN)
    with started(work, METHOD, jobs, slow_links=True) as run:
        before = sum(map(wire_bytes, range(SERVER)))
        run.wait(lambda: run.seconds > KILL)
        run.start_learner(1, jobs[1])
        run.wait(lambda: run.seconds > SECONDS and run.steps(1)[-1].end > KILL)
        megabytes = (sum(map(wire_bytes, range(SERVER))) - before) / 1e6
        run.kill()
        fast, slow = run.steps(0), run.steps(1)
        curve = tuple((fast[step - 1].end, loss) for step, loss in run.losses() if step <= len(fast))
    lives = [step for step in slow if step.end <= KILL], [step for step in slow if step.end > KILL]
    back = lives[1][0].end - lives[1][0].computed
    slow_seconds = lives[0][-1].end + lives[1][-1].end - back
    fast_seconds = fast[-1].end - sum(step.saved for step in fast[:-1])
    rows = [
        Row("the fast learner", "%", (100 * sum(s.computed for s in fast) / fast_seconds,), "computes", aim=90.0),
        Row(
            "the slow one, while it lives",
            "%",
            (100 * sum(s.computed for s in slow) / slow_seconds,),
            "computes",
            aim=90.0,
        ),
        Row("steps of both learners", "", (len(fast) + len(slow),), SPARSE),
        Row("from the kill to its next step", "s", (back - KILL,), SPARSE, less=True),
        Row("on a learner's link in a round, both ways", "MB", (megabytes / SERVER / len(curve),), SPARSE, less=True),
    ]
    return curve, rows


def alone(work: Work, steps: int = 160, every: int = 16) -> tuple[Curve, float]:
    """The losses of the fast learner in a plain loop, and the mean seconds of its steps."""
    with started(work, None, [work.job(ALONE, steps=steps, every=every)]) as run:
        run.wait(lambda: len(run.steps(0)) == steps)
        seconds = list(accumulate(step.computed for step in run.steps(0)))
        return tuple((seconds[step - 1], loss) for step, loss in run.losses()), seconds[-1] / steps


def extended(work: Work, method: ob.Method | None, every: int, steps: int, pace: float) -> Curve:
    """The losses of ``method``, or of DDP, on a fast link. Each of its ``steps`` counts as ``pace`` seconds."""
    with started(work, method, [work.job("" if method else DDP, steps=steps, every=every)] * 2) as run:
        run.wait(lambda: len(run.steps(0)) == steps)
        run.kill()
        return tuple((step * pace, loss) for step, loss in run.losses())


def exchange_seconds(work: Work, method: ob.Method | None) -> float:
    """What one exchange of ``method``, or of DDP, adds to a step on the slow links."""

    def first_step(slow_links: bool) -> float:
        with started(work, method, [work.job("" if method else DDP, steps=1)] * 2, slow_links) as run:
            run.wait(lambda: len(run.steps(0)) == 1)
            return run.steps(0)[0].end

    return first_step(slow_links=True) - first_step(slow_links=False)


def wire_bytes(machine: int) -> int:
    """The bytes that a machine has sent and received."""
    counters = Path(f"/sys/class/net/{BRIDGE}{machine}/statistics")
    return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


@contextmanager
def started(work: Work, method: ob.Method | None, jobs: Sequence[Job], slow_links: bool = False) -> Iterator[Run]:
    """A run of learners that have begun their first steps. It has a host if it has a ``method``."""
    print(f"{method or jobs[0].system}, {'behind slow links' if slow_links else 'on one machine'}"[:120], flush=True)
    with tempfile.TemporaryDirectory() as place:
        run = Run(work, Path(place), slow_links)
        try:
            if method is not None:
                run.start_host(method)
            for rank, job in enumerate(jobs):
                run.start_learner(rank, job)
            run.wait(lambda: all(run.output(rank) for rank in range(len(jobs))))
            run.go()
            yield run
        finally:
            run.kill()


class Run:
    """The processes of one run, and their files in ``place``. Without ``slow_links`` all are on the host's machine."""

    def __init__(self, work: Work, place: Path, slow_links: bool) -> None:
        self.work, self.place, self.slow_links = work, place, slow_links
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.began = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.began

    def start_host(self, method: ob.Method) -> None:
        address = "--host", HOST.format(SERVER + 1), "--port", PORT, "--tls", *["--relay"] * self.slow_links
        settings = "--workers", "2", "--method", repr(method), "--weights", self.work.model
        self._start(SERVER, ["-m", "offbeat", "server", *address, *settings], {})

    def start_learner(self, rank: int, job: Job) -> None:
        """Start a learner. If it runs already, it is killed first."""
        self.kill(rank)
        variables = {"OFFBEAT_SERVER": f"tls://{HOST.format(SERVER + 1)}:{PORT}", "OFFBEAT_WORKER": str(rank)}
        if job.system == DDP:
            variables = {"MASTER_ADDR": HOST.format(self._machine(0) + 1), "MASTER_PORT": PORT}
            variables |= {"RANK": str(rank), "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "wire"}
        self._start(rank, [str(SCRIPTS / "finetuner.py"), json.dumps(job)], variables)

    def _machine(self, rank: int) -> int:
        return rank if self.slow_links else SERVER

    def _start(self, rank: int, words: list[str], variables: dict[str, str]) -> None:
        variables = os.environ | variables | {"OMP_NUM_THREADS": "1", "OFFBEAT_TOKEN": "a token of this benchmark"}
        core = sorted(os.sched_getaffinity(0))[-1 if rank else 0]
        inside = "ip", "netns", "exec", f"{BRIDGE}-{self._machine(rank)}", "taskset", "-c", str(core), sys.executable
        with open(self.place / f"{rank}.out", "ab") as out, open(self.place / f"{rank}.err", "ab") as err:
            self.processes[rank] = subprocess.Popen(
                [*inside, *words], cwd=self.place, env=variables, stdout=out, stderr=err
            )

    def go(self) -> None:
        """Let the learners begin."""
        self.began = time.monotonic()
        (self.place / "go").touch()

    def output(self, rank: int) -> list[str]:
        """The whole lines that a learner has printed."""
        return (self.place / f"{rank}.out").read_text().split("\n")[:-1]

    def steps(self, rank: int) -> list[Step]:
        """The steps of a learner so far."""
        steps = (Step(*map(float, line.split())) for line in self.output(rank) if line)
        return [step._replace(end=step.end - self.began) for step in steps]

    def losses(self) -> list[tuple[int, float]]:
        """The step and the validation loss of each saved model."""
        files = sorted(self.place.glob("*.pt"), key=lambda file: int(file.stem))
        return [(int(file.stem), self.work.loss(file)) for file in files]

    def wait(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()``. Raises `Failed` if a process ends, or if it takes too long."""
        while not condition():
            for rank, process in self.processes.items():
                if process.poll() is not None:
                    raise Failed(last_line((self.place / f"{rank}.err").read_text()))
            if self.seconds > PATIENCE:
                raise Failed(f"the learners have not taken their steps within {PATIENCE:g} s")
            time.sleep(0.2)

    def kill(self, *ranks: int) -> None:
        """Kill these processes, or all."""
        for process in [self.processes.pop(rank) for rank in ranks or list(self.processes) if rank in self.processes]:
            process.kill()
            process.wait()


def draw(record: Record) -> Figure:
    """The losses over the seconds. Lines of runs whose times are computed are dashed."""
    figure = canvas(8.5, 4.4)
    axes, rows = figure.subplots(), [row for row in record.rows if row.curve]
    periods = [row.what for row in rows if row.what.startswith("DiLoCo")]
    colours = {SPARSE: COLOURS[0], ONE: COLOURS[7], LOCKSTEP: COLOURS[3]}
    for row in rows:
        shade = 1.0 if row.what in colours else (1 + periods.index(row.what)) / len(periods)
        look = {"color": colours.get(row.what, COLOURS[1]), "alpha": 0.25 + 0.75 * shade, "marker": "o", "ms": 3.5}
        axes.plot(
            *zip(*row.curve[1:], strict=True), ls="-" if row.what in (SPARSE, ONE) else "--", label=row.what, **look
        )
    if rows:
        axes.axvline(KILL, color=FAINT, lw=0.9, ls=":")
        axes.text(KILL, 0.96, " the slow learner is killed", transform=axes.get_xaxis_transform(), color=FAINT, size=9)
        axes.set(xscale="log", xlabel="seconds", ylabel=f"validation loss ({rows[0].curve[0][1]:.2f} at the start)")
        axes.xaxis.set_major_formatter(FuncFormatter(lambda x, _: show(x)))
        axes.grid(axis="y")
        figure.legend(loc="outside right center", frameon=False)
    axes.set_title("distilgpt2, all weights: two learners behind 20 Mbit/s, one three times slower", loc="left")
    return figure
