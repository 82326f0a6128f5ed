"""Does a net with batch norm learn as well when two workers cut its batches?

`peers/cut_images.py` trains on CIFAR-10, alone and under `offbeat launch` with two workers of one thread each. Batch norm
then covers about half of each batch. The run stays in lockstep, so that nothing else differs. This needs the data, and takes
about ten minutes.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import offbeat as ob

from .support.measure import Row
from .support.record import Record

SCRIPT = Path(__file__).parent / "peers" / "cut_images.py"
BATCH, EPOCHS, SEEDS = 64, 2, (0, 1, 2)
WAYS = {"the script alone": 1, "two workers": 2}
"""Each with its number of workers."""


def train(workers: int, seed: int) -> tuple[float, float]:
    """The accuracy on the test images, and the share of the steps that were cut, both in %."""
    with TemporaryDirectory() as folder:
        run, result = Path(folder, "run"), Path(folder, "result.json")
        launch = ["-m", "offbeat", "launch", "--workers", str(workers), "--ahead", "never", "--out", str(run)]
        words = [sys.executable, *launch * (workers > 1), SCRIPT, *map(str, (BATCH, EPOCHS, seed)), result]
        variables = os.environ | {"OMP_NUM_THREADS": "1"}
        subprocess.run(words, env=variables, check=True, timeout=3600)
        shares = [0.0]
        if workers > 1:
            shares = ob.Trace.read(run / "trace.jsonl").column("share_1").nan_to_num().tolist()
        return json.loads(result.read_text("utf-8"))["accuracy"], 100 * fmean(share > 0 for share in shares)


def run(seeds: Sequence[int] = SEEDS) -> list[Row]:
    rows = []
    for way, workers in WAYS.items():
        accuracies, cut = zip(*(train(workers, seed) for seed in seeds), strict=True)
        rows += Row("accuracy", "%", accuracies, way), Row("steps that were cut", "%", cut, way)
    return rows


def summary(record: Record) -> list[Sequence[str]]:
    lines = [
        (row.group, f"**{fmean(row.values):.1f} %**", f"{row.low:.1f} to {row.high:.1f}", f"{fmean(cut.values):.0f} %")
        for row, cut in zip(record.rows[::2], record.rows[1::2], strict=True)
    ]
    return [("who trains", "accuracy", "range", "steps that were cut"), *lines]
