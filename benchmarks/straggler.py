"""One of four real workers is four times slower: gradients per second and accuracy, beside DistributedDataParallel.

Both systems use the same network, weights, minibatches and number of gradients, with three seeds. A gradient lasts
at least 20 ms, mostly by sleeping, because four workers share the few cores of this machine.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import offbeat as ob

from .peers.ddp_straggler import LR, MOMENTUM, WARM_UP
from .support.measure import Row
from .support.record import Record, show
from .support.systems import TIMEOUT, Failed, System, free_ports

SEEDS = (0, 1, 2)
WORKERS, GRADIENTS, SECONDS, SLOW = 4, 1200, 0.02, 4.0
DDP = System("DistributedDataParallel", "ddp_straggler.py", ranks=WORKERS)


def run() -> list[Row]:
    sides = list(zip(*((asynchronous(seed), synchronous(seed)) for seed in SEEDS), strict=True))
    rates = [tuple(GRADIENTS / seconds for seconds, _ in side) for side in sides]
    accuracies = [tuple(accuracy for _, accuracy in side) for side in sides]
    ratio = tuple(a / b for a, b in zip(*rates, strict=True))
    points = tuple(100 * (a - b) for a, b in zip(*accuracies, strict=True))
    return [
        Row("DANA-Zero", "gradients/s", rates[0], "gradients per second"),
        Row("DistributedDataParallel", "gradients/s", rates[1], "gradients per second", peer=True),
        Row("DANA-Zero / DistributedDataParallel", "x", ratio, "gradients per second", aim=2.5),
        Row("DANA-Zero", "%", tuple(100 * a for a in accuracies[0]), "accuracy"),
        Row("DistributedDataParallel", "%", tuple(100 * b for b in accuracies[1]), "accuracy", peer=True),
        Row("DANA-Zero - DistributedDataParallel", "points", points, "accuracy", aim=-0.5),
    ]


def summary(record: Record) -> list[Sequence[str]]:
    def cell(group: str, system: str) -> str:
        row = record.find(group, system)
        return "-" if row is None else f"{show(row.median)} ({show(row.low)} to {show(row.high)})"

    lines = [(name, cell("gradients per second", name), cell("accuracy", name)) for name in ("DANA-Zero", DDP.name)]
    return [("method", "gradients per second", "accuracy in %"), *lines]


def asynchronous(seed: int) -> tuple[float, float]:
    """The seconds and the final accuracy of ``offbeat launch``."""
    command = [sys.executable, "-m", "offbeat", "launch", "--task", "digits", "--method", "dana-zero", "--lr", str(LR)]
    command += ["--momentum", str(MOMENTUM), "--warmup", str(WARM_UP), "--gradients", str(GRADIENTS)]
    command += ["--workers", str(WORKERS), "--speed", f"Fixed({SECONDS})", "--faults", f"Straggler(0, {SLOW})"]
    with tempfile.TemporaryDirectory() as place:
        subprocess.run([*command, "--seed", str(seed), "--out", place], check=True, stdout=subprocess.DEVNULL)
        trace = ob.Trace.read(Path(place, "trace.jsonl"))
    return trace[-1].seconds, trace.evaluations[-1].figures["accuracy"]


def synchronous(seed: int) -> tuple[float, float]:
    """The same for DistributedDataParallel."""
    with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
        ranks = []
        for rank, (command, variables) in enumerate(DDP.starts(DDP.python(), free_ports())):
            command += [str(seed), str(GRADIENTS // WORKERS), str(SECONDS * (1 if rank else SLOW))]
            environment = os.environ | variables | {"OMP_NUM_THREADS": "1"}
            ranks.append(stack.enter_context(subprocess.Popen(command, cwd=place, env=environment)))
            stack.callback(ranks[-1].kill)
        if any(process.wait(TIMEOUT) for process in ranks):
            raise Failed("a process of DistributedDataParallel has failed")
        seconds, accuracy = json.loads(Path(place, f"{WORKERS - 1}.json").read_text())
    return seconds, accuracy
