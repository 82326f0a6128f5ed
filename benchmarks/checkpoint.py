"""How much time and memory does a checkpoint of shared steps take?

The weights and Adam's two moments are written to `runs/bench` and read again, as the main worker does it. A step stands
still while their checksums are taken. It is then computed while the tensors are written, and its optimizer waits if that
takes longer. Nothing waits for the disk to confirm. The file is read from the system's cache.

This benchmark needs Linux, and 7 GB of memory and of disk.
"""

import os
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from offbeat.kernels.pages import trim_heap
from offbeat.storage.checkpoint import Checkpoint, CheckpointDraft
from offbeat.storage.snapshot import encode_changes

from .support.footprint import memory
from .support.measure import Row, seconds
from .support.record import OUT, Record, show

Shape = tuple[int, int, torch.dtype]
"""How many tensors a model has, the elements of each, and their dtype."""
MODELS: dict[str, Shape] = {
    "42 M parameters in float32": (448, 93_750, torch.float32),
    "1 B parameters in bfloat16": (160, 6_250_000, torch.bfloat16),
}
REPEATS = 3


def costs(shape: Shape, path: Path) -> dict[tuple[str, str], float]:
    """The figures of one checkpoint, by their description and unit."""
    count, size, dtype = shape
    values = torch.randn(size).to(dtype)
    weights, *moments = ([values.clone() for _ in range(count)] for _ in range(3))
    before = peak = memory(os.getpid())

    began, draft, read = time.perf_counter(), CheckpointDraft(weights), list[float]()
    draft.add("optimizer", moments)
    draft.seal()
    sealed = time.perf_counter()
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(draft.write, path, encode_changes({}, {}), 0, lambda: read.append(time.perf_counter()))
        while wait([writing], 0.005).not_done:
            peak = max(peak, memory(os.getpid()))
        writing.result()
    written = time.perf_counter()

    def restore() -> None:
        checkpoint = Checkpoint(path)
        checkpoint.load_weights(weights)
        checkpoint.state("optimizer")

    moments.clear()
    return {
        ("the file", "MB"): path.stat().st_size / 1e6,
        ("extra memory", "MB"): (peak - before) / 1e6,
        ("the step stands still", "s"): sealed - began,
        ("the optimizer may go on after", "s"): read[0] - began,
        ("it is on the disk after", "s"): written - began,
        ("checking and restoring it", "s"): seconds(restore),
    }


def run(models: Mapping[str, Shape] = MODELS, repeats: int = REPEATS) -> list[Row]:
    OUT.mkdir(parents=True, exist_ok=True)
    rows = list[Row]()
    for name, shape in models.items():
        found = []
        for _ in range(repeats):
            with TemporaryDirectory(dir=OUT) as folder:
                found.append(costs(shape, Path(folder, "checkpoint")))
            trim_heap()  # a later benchmark may need the memory
        rows += [Row(*key, tuple(each[key] for each in found), name, less=True) for key in found[0]]
    return rows


def summary(record: Record) -> list[Sequence[str]]:
    models = list(dict.fromkeys(row.group for row in record.rows))
    figures = {(row.what, row.group): f"{show(row.median)} {row.unit}" for row in record.rows}
    whats = dict.fromkeys(row.what for row in record.rows)
    return [("", *models), *((what, *(figures[what, model] for model in models)) for what in whats)]
