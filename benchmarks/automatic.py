"""Two workers that name no method, beside the plain loop on one core: how much faster do they reach the same loss?

The net of PyTorch's MNIST example, with half its widths (0.3 M parameters), is trained with that example's Adadelta
and `StepLR`, for 5 epochs of 160 minibatches of 64 images. Each epoch draws its images from all 60,000. Every process
has one thread, and none sleeps. The server shares the cores of the workers. There are three seeds.

Time runs from the first step to the end of training, at which every worker holds the final model. Starting the
processes and evaluating are not part of it. A loss is that of the final model on the 10,000 test images.

Two workers do not end at exactly the loss of the plain loop. So the plain loop also runs with shorter and longer
epochs, each time through its whole schedule. The means over the seeds give its time for each final loss, with the
logarithm of the time interpolated between two lengths. The speed-up is that time for the workers' loss, over the
workers' time. Nothing is extrapolated: a loss below all of the plain loop counts as its best one, and a loss above that
of its shortest run as a speed-up of 0. This benchmark needs MNIST.
"""

import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch
from matplotlib.figure import Figure

from offbeat.tasks.data import DataMissing, folder
from offbeat.tasks.mnist import load

from .peers.ours_automatic import EPOCHS, network, normalised
from .support.alone import ALONE, final_losses, speed_up
from .support.measure import Curve, Row
from .support.record import Record
from .support.systems import SCRIPTS, TIMEOUT, Failed, last_line

SEEDS = 0, 1, 2
MINIBATCHES, LENGTHS = 160, (80, 160, 240)
"""Minibatches in an epoch: of the recipe, and of the runs alone."""
SCRIPT, TWO = "ours_automatic.py", "two workers"


class Result(NamedTuple):
    seconds: float
    loss: float
    errors: float  # per cent of the test images


def run() -> list[Row]:
    try:
        load(folder())
        turns = [[measure(seed, MINIBATCHES, 2), *(measure(seed, length) for length in LENGTHS)] for seed in SEEDS]
    except (DataMissing, subprocess.TimeoutExpired, Failed) as error:
        return [Row(TWO, "x", (math.nan,), note=f"did not run: {error}")]
    ours, *others = zip(*turns, strict=True)
    alone = dict(zip(LENGTHS, others, strict=True))
    means = {n: (fmean(r.seconds for r in results), fmean(r.loss for r in results)) for n, results in alone.items()}
    points, group = tuple((r.seconds, r.loss) for r in ours), "time alone / time of two workers"
    ratios = tuple(one.seconds / two.seconds for one, two in zip(alone[MINIBATCHES], ours, strict=True))
    rows = [
        speed_up("at the same loss", tuple(means.values()), points, group, aim=1.6),
        Row("for the same minibatches", "x", ratios, group),
        *figures(ours, f"{TWO}, {EPOCHS * MINIBATCHES:,} minibatches", points),
    ]
    for length, results in alone.items():
        rows += figures(results, f"{ALONE}, {EPOCHS * length:,} minibatches", (means[length],))
    return rows


def figures(results: Sequence[Result], group: str, curve: Curve) -> list[Row]:
    seconds, losses, errors = zip(*results, strict=True)
    return [
        Row("time", "s", seconds, group, less=True),
        Row("test loss", "loss", losses, group, less=True, curve=curve),
        Row("test errors", "%", errors, group, less=True),
    ]


def measure(seed: int, minibatches: int, workers: int = 0) -> Result:
    """Train with this many ``minibatches`` in an epoch; without ``workers``, in the plain loop."""
    launch = ["-m", "offbeat", "launch", "--workers", str(workers), "--seed", str(seed), "--restarts", "0"]
    words = [str(SCRIPTS / SCRIPT), "worker" if workers else "alone", str(seed), str(minibatches)]
    command = [sys.executable, *([*launch, "--out", "run"] if workers else []), *words]
    variables = os.environ | {"OMP_NUM_THREADS": "1", "OFFBEAT_DATA": str(folder().absolute())}
    with tempfile.TemporaryDirectory() as place:
        done = subprocess.run(command, cwd=place, env=variables, capture_output=True, text=True, timeout=TIMEOUT)
        if done.returncode:
            raise Failed(last_line(done.stdout + done.stderr))
        began, ended = zip(*(json.loads(path.read_text()) for path in Path(place).glob("*.times")), strict=True)
        result = Result(max(ended) - min(began), *evaluate(Path(place, "run" if workers else "", "model.pt")))
    who = f"{workers} workers" if workers else ALONE
    print(f"seed {seed}, {EPOCHS * minibatches:,} minibatches, {who}: {result.seconds:.1f} s, loss {result.loss:.4f}")
    return result


@torch.no_grad()
def evaluate(saved: Path) -> tuple[float, float]:
    """The test loss of a saved model, and its errors in per cent."""
    model, (images, labels) = network().eval(), load(folder()).test
    model.load_state_dict(torch.load(saved))
    scores = torch.cat([model(normalised(x)) for x in images.split(100)])
    errors = (scores.argmax(1) != labels).float().mean()
    return float(torch.nn.functional.cross_entropy(scores, labels)), 100 * float(errors)


def draw(record: Record) -> Figure:
    return final_losses(record, "MNIST with Adadelta and StepLR: two workers that name no method", "final test loss")
