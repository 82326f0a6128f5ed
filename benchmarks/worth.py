"""What is a step of the default method worth on real models, in the simulator?

    python -m benchmarks.worth [--job NAME ...] [--workers N ...] [--seeds N] [--link STEPS] [--length FACTOR]

A run's *worth* is the share of its steps with which one machine alone reaches its loss on held-out data. That machine
trains for several lengths, each with its whole schedule, and these losses are cached. The *speed-up* is the worth times
the throughput. All workers are equally fast, and their processors cost nothing in an exchange.

A run takes a few minutes of one core. This benchmark needs the extra `trainers`, and the data of `benchmarks/jobs.py`.
"""

from __future__ import annotations

import argparse
import ctypes
import hashlib
import platform
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

import torch
from platformdirs import user_cache_path
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import default_collate

import offbeat as ob
from offbeat.core.descent import AdamState
from offbeat.core.schedule import rate
from offbeat.reproduce.auto import AUTO, EQUAL, Case

from . import jobs
from .alone import needed_alone
from .jobs import CLIP, JOBS
from .measure import Row

LINK = 7.0
"""The steps for which the dense model is on a link."""
NORMALISED = 40
"""The minibatches from which the statistics of batch norm are computed at the end."""
M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4
"""Options of ``mallopt``."""


class JobProblem:
    """A job as a `Problem`. Its ``workers`` take turns at the minibatches that one machine alone would have."""

    def __init__(self, name: str, seed: int, workers: int) -> None:
        self.job, self.seed, self.workers = JOBS[name], seed, workers
        self.model, self.train, self.test = self.job.build(seed)
        self.weights = [weight for weight in self.model.parameters() if weight.requires_grad]
        self.start = nn.utils.parameters_to_vector(self.weights).detach()

    def x0(self) -> Tensor:
        return self.start

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        nn.utils.vector_to_parameters(x, self.weights)
        number = step * self.workers + worker
        torch.manual_seed(1_000_003 * self.seed + number)
        loss = self.model.train()(**self._minibatch(number)).loss
        g = nn.utils.parameters_to_vector(torch.autograd.grad(loss, self.weights, materialize_grads=True))
        return g.mul_((CLIP / g.norm()).clamp(max=1.0)), loss.detach()

    def evaluate(self, x: Tensor) -> dict[str, float]:
        nn.utils.vector_to_parameters(x, self.weights)
        update_bn((self._minibatch(number).get("pixel_values") for number in range(NORMALISED)), self.model)
        return {"loss": self.job.held_out(self.model, self.test)}

    def _minibatch(self, number: int) -> dict[str, Tensor]:
        epoch, index = divmod(number, len(self.train) // self.job.batch)
        rows = _order(len(self.train), 1000 * self.seed + epoch)[index * self.job.batch :][: self.job.batch]
        return default_collate([self.train[row] for row in rows.tolist()])


@cache
def _order(examples: int, seed: int) -> Tensor:
    return torch.randperm(examples, generator=torch.Generator().manual_seed(seed))


@dataclass(frozen=True)
class FusedAdamW(ob.AdamW):
    """Takes a step in one pass over memory, and overwrites its moments for that. The pure rule would take longer than the
    gradient of a real model."""

    def step(self, state: AdamState, x: Tensor, g: Tensor) -> tuple[AdamState, Tensor]:
        lr, (beta1, beta2), x = float(rate(self.lr, state.step)), self.betas, x.clone()
        settings = {"lr": lr, "beta1": beta1, "beta2": beta2, "eps": self.eps, "weight_decay": self.weight_decay}
        tensors = [x], [g], [state.m], [state.v], [], [(state.age + 1).float()]
        torch._fused_adamw_(*tensors, **settings, amsgrad=False, maximize=False)
        return state._replace(step=state.step + 1, rates=state.rates + lr, age=state.age + 1), x


def keep_freed_memory() -> None:
    """Let the GNU C library reuse the memory of large tensors. The system takes longer to supply it than a step."""
    if platform.libc_ver()[0] == "glibc":
        for option, value in (M_TRIM_THRESHOLD, -1), (M_MMAP_MAX, 0):
            ctypes.CDLL(None).mallopt(option, value)


def rule_of(name: str, steps: int) -> ob.AdamW:
    return FusedAdamW(ob.Table(tuple(JOBS[name].rate_at(step, steps) for step in range(steps))), weight_decay=0.0)


def kept(engine: str, name: str, steps: int, seed: int) -> Path:
    """The file for the loss of a job alone. It depends on the code of the jobs, on this one's settings, and on torch."""
    code, job = Path(jobs.__file__).read_bytes().partition(b"JOBS = ")[0], JOBS[name]
    version = hashlib.sha256(code + torch.__version__.encode()).hexdigest()[:12]
    (folder := user_cache_path("offbeat", appauthor=False) / "jobs" / version).mkdir(parents=True, exist_ok=True)
    return folder / f"{engine}-{job.make.__name__}-{job.batch}-{job.rate:g}-{steps}-{seed}.txt"


def loss_alone(name: str, steps: int, seed: int) -> float:
    """The loss after a whole schedule of so many ``steps`` on one machine. It is computed once."""
    if not (file := kept("simulated", name, steps, seed)).exists():
        print(f"{name}: {steps:,} steps alone, to compare with", flush=True)
        problem, rule = JobProblem(name, seed, 1), rule_of(name, steps)
        state, x = rule.init(problem.start), problem.start
        for step in range(steps):  # the simulator would also measure gaps, which takes half as long again
            state, x = rule.step(state, x, problem.grad(x, 0, step)[0])
        file.write_text(repr(problem.evaluate(x)["loss"]))
    return float(file.read_text())


class Trial(NamedTuple):
    """One simulated run."""

    job: str
    workers: int
    seed: int = 0
    link: float = LINK
    length: float = 1.0  # as a multiple of the job's steps

    @property
    def steps(self) -> int:
        return round(self.length * JOBS[self.job].steps)

    def run(self, **settings: object) -> ob.Run:
        """Simulate `AddedMoves` with these ``settings``."""
        problem = JobProblem(self.job, self.seed, self.workers)
        cluster = Case(AUTO, EQUAL, self.workers, self.link).cluster(len(problem.x0()))
        method = ob.AddedMoves(rule_of(self.job, self.steps), **settings)
        return ob.simulate(method, problem, cluster, gradients=self.steps, seed=self.seed)

    def figures(self, loss: float, seconds: float) -> tuple[float, float]:
        """The worth and the speed-up of a run that has ended with ``loss`` after ``seconds``."""
        needed, _ = needed_alone(self.steps, loss, lambda steps: loss_alone(self.job, steps, self.seed))
        return needed / self.steps, needed / seconds


def measure(
    names: Sequence[str], sizes: Sequence[int], seeds: int, link: float = LINK, length: float = 1.0
) -> list[Row]:
    torch.set_num_threads(1)  # for the same bits on each machine
    keep_freed_memory()
    rows = []
    for name, workers in product(names, sizes):
        found = []
        for trial in (Trial(name, workers, seed, link, length) for seed in range(seeds)):
            run = trial.run()
            found.append(trial.figures(run.figures["loss"], run.seconds))
            print(f"{name}, {workers} workers, seed {trial.seed}: worth {found[-1][0]:.2f}", flush=True)
        worths, speedups = zip(*found, strict=True)
        group = f"{JOBS[name].about}, {workers} workers"
        rows += [Row("worth", "x", worths, group), Row("speed-up", "x", speedups, group)]
    return rows


def run() -> list[Row]:
    return measure(list(JOBS), (2, 4), 3)


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job", nargs="+", choices=JOBS, default=list(JOBS), help="default: all")
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4], help="default: 2 4")
    parser.add_argument("--seeds", type=int, default=3, help="how many; default: %(default)s")
    parser.add_argument("--link", type=float, default=LINK, help="steps to send the model; default: %(default)s")
    parser.add_argument("--length", type=float, default=1.0, help="as a multiple of each job's steps; default: 1")
    args = parser.parse_args(argv)
    for name, least in ("workers", 2), ("seeds", 1), ("link", 1e-3), ("length", 0.125):
        value = min(args.workers) if name == "workers" else getattr(args, name)
        if not value >= least:
            parser.error(f"--{name} {value}: must be at least {least}")
    rows = partial(measure, args.job, args.workers, args.seeds, args.link, args.length)
    report("worth", __doc__, rows, args == parser.parse_args([]))


if __name__ == "__main__":
    main()
