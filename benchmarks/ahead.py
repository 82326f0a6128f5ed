"""What does working one step ahead cost in learning, and what does DANA's look-ahead save?

Four simulated PCs share the eight micro-batches of each step, in the default mode. The dense model would take 0.6 steps on a
link, as that of the median job does on a gigabit LAN, so gradients have 4 bits and moves are ternary. `benchmarks.worth`
defines the sample efficiency. One job also works ahead in every step, at the estimate and at the unchanged old weights.

This takes about 90 minutes of one core, half of it for the runs alone, which are cached. It needs the extra `trainers`, and
the data of `benchmarks/support/jobs.py`.
"""

from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from multiprocessing import get_context
from statistics import fmean
from typing import NamedTuple
from unittest.mock import patch

import torch

from .support.jobs import JOBS
from .support.measure import Row
from .support.record import Record
from .worth import Trial, keep_freed_memory, worth_of

LINK, WORKERS, SEEDS, PROCESSES = 0.6, 4, (0, 1, 2), 2
DEFAULT, ESTIMATE, OLD = "by default", "at DANA's estimate", "at the old weights"
NAMES = "smol-8", "short-8", "full-8", "large-8", "long-8", "gpt-8", "conv-8"
CASES = *((name, DEFAULT) for name in NAMES), ("short-8", ESTIMATE), ("short-8", OLD)
"""Each has a job, and the way in which its helpers work ahead."""


class Outcome(NamedTuple):
    """Of one run."""

    worth: float
    ahead: float  # the share of its steps with early gradients
    gap: float  # the median of its measurements


def outcome_of(name: str, way: str, seed: int) -> Outcome:
    torch.set_num_threads(1)  # for the same bits on each machine
    keep_freed_memory()
    trial = Trial(name, WORKERS, seed, LINK, ahead=None if way == DEFAULT else "always")
    with (
        patch("offbeat.simulator.shared_steps.look_ahead", lambda weights, _: weights) if way == OLD else nullcontext()
    ):
        run = trial.run()
    gaps, loss = run.trace.column("early_gap"), run.figures["loss"]
    found = Outcome(
        worth_of(name, seed, trial.steps, loss), float(run.trace.column("lag").double().mean()), float(gaps.nanmedian())
    )
    measured = ", ".join(f"{step + 1}: {gap:.2f}" for step, gap in enumerate(gaps.tolist()) if gap >= 0)
    print(f"{name} {way}, seed {seed}: loss {loss:.4f}, {found}; gaps by step: {measured}", flush=True)
    return found


def run(cases: Sequence[tuple[str, str]] = CASES, seeds: Sequence[int] = SEEDS) -> list[Row]:
    with ProcessPoolExecutor(PROCESSES, get_context("spawn"), max_tasks_per_child=1) as pool:
        futures = {(case, seed): pool.submit(outcome_of, *case, seed) for seed in seeds for case in cases}
    rows = []
    for name, way in cases:
        found = zip(*(futures[(name, way), seed].result() for seed in seeds), strict=True)
        rows += [Row(what, "x", each, JOBS[name].about, way) for what, each in zip(Outcome._fields, found, strict=True)]
    return rows


def _lines(record: Record) -> list[tuple[Row, Row, Row]]:
    return list(zip(record.rows[::3], record.rows[1::3], record.rows[2::3], strict=True))


def _cells(worth: Row, ahead: Row, gap: Row) -> tuple[str, ...]:
    spread = f"{worth.low:.2f} to {worth.high:.2f}"
    return f"**{fmean(worth.values):.3f}**", spread, f"{100 * fmean(ahead.values):.0f} %", f"{100 * gap.median:.0f} %"


def summary(record: Record) -> list[Sequence[str]]:
    lines = ((rows[0].group, *_cells(*rows)) for rows in _lines(record) if rows[0].note == DEFAULT)
    return [("job", "sample efficiency", "range", "steps ahead", "median gradient error"), *lines]


def look_ahead(record: Record) -> list[Sequence[str]]:
    lines = ((rows[0].note, *_cells(*rows)[:2]) for rows in _lines(record) if rows[0].note != DEFAULT)
    return [("helpers compute", "sample efficiency", "range"), *lines]
