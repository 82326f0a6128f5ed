"""How much do the papers' methods learn from a script's steps, with ``--no-adapt``, by default, and with ``--adapt``?

Three small scripts train from scratch for 1,000 steps: a transformer on tiny Shakespeare with AdamW, an autoencoder of MNIST
with Adam, and a classifier of MNIST with SGD and momentum. Each has the best of three learning rates for one machine, which
are a factor of 2 apart. The workers are simulated, equally fast on average, and their messages take no time.

The figure is the sample efficiency: the share of its steps with which the script alone, with a shorter schedule, reaches the
run's held-out loss. It is 0 if a sixteenth of the steps does better, or if the run fails.
"""

import argparse
import logging
import math
import statistics
import tempfile
from collections.abc import Sequence
from functools import cache, partial
from itertools import product
from pathlib import Path

import torch

import offbeat as ob
from benchmarks.peers.small_jobs import JOBS, STEPS, train
from benchmarks.support.alone import SHORTEST, needed_alone
from benchmarks.support.measure import Row
from benchmarks.support.record import Record
from offbeat.core.adaptation import adapted
from offbeat.core.descent import Tempo
from offbeat.errors import Failure
from offbeat.names import method_of
from offbeat.replica.simulated.folder import SimulationOrder
from offbeat.runtime.rendezvous import Rendezvous

METHODS = "auto", "dana-zero", "gap-aware", "dana-ga", "gem", "slowmo", "all-reduce", "easgd", "pull-gossip"
WORKERS, SEEDS = (4, 16), 1
FLAGS = {False: " --no-adapt", None: "", True: " --adapt"}
"""By the wish of a run."""


@cache
def alone(name: str, seed: int, steps: int, factor: float) -> float:
    return train(JOBS[name]._replace(lr=factor * JOBS[name].lr), seed, steps)


@cache
def efficiency(name: str, method: str, workers: int, seed: int, adapts: bool | None) -> float:
    job = JOBS[name]
    is_sgd = isinstance(job.optimizer([torch.zeros(1)], job.lr), torch.optim.SGD)
    tempo = partial(adapted, method_of(method), workers, "momentum" if is_sgd else "adaptive")
    if adapts is None and tempo(is_full=False) == Tempo():
        return efficiency(name, method, workers, seed, False)
    if adapts and tempo() == tempo(is_full=False):
        return efficiency(name, method, workers, seed, None)
    with tempfile.TemporaryDirectory() as folder:
        SimulationOrder(repr(ob.Cluster(workers)), seed=seed, adapts=adapts, is_cell=True).write(Path(folder))
        try:
            loss = train(job, seed, STEPS, Rendezvous(simulation=folder, method=repr(method_of(method))))
        except Failure:
            loss = math.inf
    share = needed_alone(STEPS, loss, partial(alone, name, seed))[0] / STEPS
    print(f"{name}, {workers} workers, {method}{FLAGS[adapts]}, seed {seed}: {loss:.4f}, {share:.2f}", flush=True)
    return share


def measure(names: Sequence[str], methods: Sequence[str], sizes: Sequence[int], seeds: int) -> list[Row]:
    torch.set_num_threads(1)  # for the same bits on each machine
    logging.getLogger("offbeat").setLevel(logging.ERROR)
    rows = []
    for name, workers, method, adapts in product(names, sizes, methods, FLAGS):
        if adapts is None or method != "auto":
            shares = tuple(efficiency(name, method, workers, seed, adapts) for seed in range(seeds))
            rows.append(Row(method + FLAGS[adapts], "x", shares, f"{name}, {workers}"))
    return rows


def summary(record: Record) -> list[tuple[str, ...]]:
    """A line for each method, and a column for each script and number of workers: unchanged / default / full."""

    def figure(row: Row) -> str:
        return f"{mean:.2f}" if (mean := statistics.fmean(row.values)) >= SHORTEST else "-"

    def cell(group: str, method: str) -> str:
        return " / ".join(figure(row) for flag in FLAGS.values() if (row := record.find(group, method + flag)))

    groups = dict.fromkeys(row.group for row in record.rows)
    methods = dict.fromkeys(row.what.partition(" ")[0] for row in record.rows)
    return [("method", *groups), *((f"`{method}`", *(cell(group, method) for group in groups)) for method in methods)]


def run() -> list[Row]:
    return measure(list(JOBS), METHODS, WORKERS, SEEDS)


def main(argv: Sequence[str] | None = None) -> None:
    from .__main__ import report

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--job", nargs="+", choices=JOBS, default=list(JOBS), help="default: all")
    parser.add_argument("--method", nargs="+", default=list(METHODS), help="default: %(default)s")
    parser.add_argument("--workers", nargs="+", type=int, default=list(WORKERS), help="default: %(default)s")
    parser.add_argument("--seeds", type=int, default=SEEDS, help="how many; default: %(default)s")
    args = parser.parse_args(argv)
    rows = partial(measure, args.job, args.method, args.workers, args.seeds)
    report("adapt", __doc__, rows, args == parser.parse_args([]))


if __name__ == "__main__":
    main()
