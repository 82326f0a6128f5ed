"""What is a step of the default method worth on real models, in the simulator?

    python -m benchmarks.worth [--job NAME ...] [--workers N ...] [--seeds N] [--link STEPS ...] [--length FACTOR]
                               [--share-steps auto|always|never ...] [--ahead auto|always|never]

A run's *worth* is the share of its steps with which one machine alone reaches its loss on held-out data. That machine
trains for several lengths, each with its whole schedule, and these losses are cached. A shorter run gets the better of
the job's learning rate and half of it, which later seeds try only if it has won with the first. The *speed-up* is the worth times the throughput. All workers are equally fast,
and their processors cost nothing in an exchange.

For a job that accumulates, the worth is cut off at 1. Beside it stands DDP with the accumulation divided among the
workers. That takes the steps of one machine, so its speed-up is derived from its bytes. Several values of `--share-steps`
compare shared steps with whole ones.

A run takes a few minutes of one core. This benchmark needs the extra `trainers`, and the data of `benchmarks/support/jobs.py`.
"""

import argparse
import ctypes
import hashlib
import math
import platform
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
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

from .support import jobs
from .support.alone import needed_alone
from .support.divided import derived_speed_up
from .support.jobs import CLIP, JOBS
from .support.measure import Row

LINK = 7.0
"""The steps for which the dense model is on a link."""
ACCUMULATED_LINK = 0.15
"""The same for a job that accumulates, as with LoRA on a gigabit LAN."""
WISHES = "auto", "always", "never"
NORMALISED = 40
"""The minibatches from which the statistics of batch norm are computed at the end."""
M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4
"""Options of ``mallopt``."""


class JobProblem:
    """The minibatches of a job as a `Problem`. Its ``workers`` have those of this many ``steps`` of one machine alone."""

    def __init__(self, name: str, seed: int, workers: int, steps: int) -> None:
        self.job, self.seed, self.workers = JOBS[name], seed, workers
        self.minibatches = steps * self.job.micro_batches
        self.model, self.train, self.test = self.job.build(seed)
        named = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self.weights, self.shapes = list(named.values()), {name: weight.shape for name, weight in named.items()}
        self.start = nn.utils.parameters_to_vector(self.weights).detach()

    def x0(self) -> Tensor:
        return self.start

    def grad(self, x: Tensor, worker: int, step: int) -> tuple[Tensor, Tensor]:
        nn.utils.vector_to_parameters(x, self.weights)
        number = self.number(worker, step)
        torch.manual_seed(1_000_003 * self.seed + number)
        loss = self.model.train()(**self._minibatch(number)).loss
        g = nn.utils.parameters_to_vector(torch.autograd.grad(loss, self.weights, materialize_grads=True))
        return g, loss.detach()

    def number(self, worker: int, step: int) -> int:
        """The place of a worker's minibatch in the lone order. Workers take turns. But in shared steps all micro-batches
        are worker 0's, so with accumulation that one keeps the lone order, and the others take turns from its end."""
        if self.job.micro_batches == 1:
            return step * self.workers + worker
        return -(step * (self.workers - 1) + worker) % self.minibatches if worker else step

    def evaluate(self, x: Tensor) -> dict[str, float]:
        nn.utils.vector_to_parameters(x, self.weights)
        update_bn((self._minibatch(number).get("pixel_values") for number in range(NORMALISED)), self.model)
        return {"loss": self.job.held_out(self.model, self.test)}

    def _minibatch(self, number: int) -> dict[str, Tensor]:
        return default_collate([self.train[row] for row in self.job.rows(len(self.train), self.seed, number)])


def problem_of(name: str, seed: int, workers: int, steps: int) -> ob.Accumulated:
    return ob.Accumulated(JobProblem(name, seed, workers, steps), JOBS[name].micro_batches, CLIP)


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


def rule_of(name: str, steps: int, factor: float = 1.0) -> ob.AdamW | ob.SGD:
    job = JOBS[name]
    rates = ob.Table(tuple(factor * job.rate_at(step, steps) for step in range(steps)))
    if job.is_sgd:
        return ob.SGD(rates, momentum=job.betas[0])
    return FusedAdamW(rates, betas=job.betas, weight_decay=0.0)


def kept(name: str, seed: int, steps: int, factor: float) -> Path:
    """The file for the loss of a job alone. It depends on the code of the jobs, on this one's settings, and on torch."""
    code, job = Path(jobs.__file__).read_bytes().partition(b"JOBS = ")[0], JOBS[name]
    version = hashlib.sha256(code + torch.__version__.encode()).hexdigest()[:12]
    (folder := user_cache_path("offbeat", appauthor=False) / "jobs" / version).mkdir(parents=True, exist_ok=True)
    settings = job.make.__name__, job.batch, job.micro_batches, factor * job.rate, *job.betas, steps, seed
    return folder / f"{'-'.join(map(str, settings))}.txt"


def loss_alone(name: str, seed: int, steps: int, factor: float = 1.0) -> float:
    """The loss after a whole schedule of this many ``steps`` on one machine, with a ``factor`` for the learning rate. It is
    computed once."""
    if not (file := kept(name, seed, steps, factor)).exists():
        print(f"{name}: {steps:,} steps alone at {factor:g} times the rate, to compare with", flush=True)
        problem = problem_of(name, seed, 1, steps)
        rule = rule_of(name, steps, factor)
        x = problem.x0()
        state = rule.init(x)
        for step in range(steps):  # the simulator would also measure gaps, which takes half as long again
            state, x = rule.step(state, x, problem.grad(x, 0, step)[0])
        file.write_text(repr(problem.evaluate(x)["loss"]))
    return float(file.read_text())


def worth_of(name: str, seed: int, steps: int, loss: float) -> float:
    """The worth of a run of a job that has ended with ``loss`` after this many ``steps``."""

    def loss_after(length: int, factor: float) -> float:
        is_tried = seed == 0 or factor == 1 or loss_alone(name, 0, length, factor) < loss_alone(name, 0, length)
        return loss_alone(name, seed, length, factor) if is_tried else math.inf

    needed, note = needed_alone(steps, loss, loss_after, JOBS[name].micro_batches > 1)
    if note:
        print(f"{name}, seed {seed}: the worth of {needed / steps:.2f} is {note}", flush=True)
    return needed / steps


class Trial(NamedTuple):
    """One simulated run."""

    job: str
    workers: int
    seed: int = 0
    link: float = LINK
    length: float = 1.0  # as a multiple of the job's steps
    share_steps: str = "auto"
    ahead: str | None = None

    @property
    def steps(self) -> int:
        return round(self.length * JOBS[self.job].steps)

    def run(self) -> ob.Run:
        problem = problem_of(self.job, self.seed, self.workers, self.steps)
        cluster = Case(AUTO, EQUAL, self.workers, self.link).cluster(len(problem.x0()))
        rule = rule_of(self.job, self.steps)
        method = ob.Automatic(rule) if problem.micro_batches > 1 else ob.AddedMoves(rule)
        wishes = {"share_steps": self.share_steps, "ahead": self.ahead}
        return ob.simulate(method, problem, cluster, gradients=self.steps, seed=self.seed, **wishes)

    def figures(self) -> tuple[float, float]:
        """Run it. Returns its worth and its speed-up."""
        run = self.run()
        throughput = self.steps / run.seconds
        print(f"{self}: loss {run.figures['loss']:.4f}, throughput {throughput:.2f}", flush=True)
        worth = worth_of(self.job, self.seed, self.steps, run.figures["loss"])
        return worth, worth * throughput


def rows_of(trial: Trial, seeds: int, wishes: Sequence[str]) -> list[Row]:
    """The figures of a ``trial`` with this many ``seeds``, and with each of these ``wishes`` to share steps."""
    job = JOBS[trial.job]
    group = f"{job.about}, {trial.workers} workers, link {trial.link:g}"
    rows = list[Row]()
    for wish in wishes if job.micro_batches > 1 else ["auto"]:
        found = [trial._replace(seed=seed, share_steps=wish).figures() for seed in range(seeds)]
        worths, values = zip(*found, strict=True)
        way = "" if wish == "auto" else f"{wish} shared: "
        rows += [Row(f"{way}worth", "x", worths, group), Row(f"{way}speed-up", "x", values, group)]
    if job.micro_batches > 1:
        theirs = derived_speed_up(job.micro_batches, trial.workers, trial.link)
        rows.append(Row("DDP: speed-up", "x", (theirs,), group, "derived", peer=True))
    return rows


def measure(
    names: Sequence[str],
    sizes: Sequence[int],
    seeds: int,
    links: Sequence[float] = (),
    length: float = 1.0,
    wishes: Sequence[str] = ("auto",),
    ahead: str | None = None,
) -> list[Row]:
    torch.set_num_threads(1)  # for the same bits on each machine
    keep_freed_memory()
    rows = []
    for name, workers in product(names, sizes):
        for link in links or [LINK if JOBS[name].micro_batches == 1 else ACCUMULATED_LINK]:
            rows += rows_of(Trial(name, workers, link=link, length=length, ahead=ahead), seeds, wishes)
    return rows


def run() -> list[Row]:
    return measure(list(JOBS), (2, 4), 3)


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job", nargs="+", choices=JOBS, default=list(JOBS), help="default: all")
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4], help="default: 2 4")
    parser.add_argument("--seeds", type=int, default=3, help="how many; default: %(default)s")
    usual = f"{LINK:g}, or {ACCUMULATED_LINK} with accumulation"
    parser.add_argument("--link", nargs="+", type=float, default=[], help=f"steps to send the model; default: {usual}")
    parser.add_argument("--share-steps", nargs="+", choices=WISHES, default=["auto"], help="default: auto")
    parser.add_argument("--ahead", choices=WISHES, help="default: as offbeat launch")
    parser.add_argument("--length", type=float, default=1.0, help="as a multiple of each job's steps; default: 1")
    args = parser.parse_args(argv)
    for name, least in ("workers", 2), ("seeds", 1), ("link", 1e-3), ("length", 0.125):
        given = getattr(args, name)
        value = min(given, default=least) if isinstance(given, list) else given
        if not value >= least:
            parser.error(f"--{name} {value}: must be at least {least}")
    rows = partial(measure, args.job, args.workers, args.seeds, args.link, args.length, args.share_steps, args.ahead)
    report("worth", __doc__, rows, args == parser.parse_args([]))


if __name__ == "__main__":
    main()
