"""Two workers share the steps of a script on one device, and are compared with their *twin*: the same script alone."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from .measure import Row
from .systems import SCRIPTS, TIMEOUT, Failed, last_line

SCRIPT = SCRIPTS / "twin.py"
STEPS, WARM_UP = 12, 4
SECONDS = 0.25
"""A micro-batch is padded with sleep to this time. On a GPU it would otherwise be too short to be worth dealing."""
CODINGS = {"dense": (32, 1e-4), "4 bits": (5, 0.5)}
"""For each, the ``bits`` of the method, and the largest distance from the twin that passes."""


class Trained(NamedTuple):
    """What the main worker has at the end."""

    first: Tensor  # its weights before the training
    last: Tensor
    ends: list[float]  # the time at which it ended each step
    helped: float  # the share of the micro-batches that it did not compute

    @property
    def step(self) -> float:
        """The mean seconds of a step after the warm-up."""
        return (self.ends[-1] - self.ends[WARM_UP - 1]) / (len(self.ends) - WARM_UP)

    def distance(self, twin: Trained) -> float:
        """From the weights of the ``twin``, relative to how far those have moved."""
        return float((self.last - twin.last).norm() / (twin.last - twin.first).norm())


def train(device: str, launcher: Sequence[str] = ()) -> Trained:
    """Run the script alone, or on the two workers of a ``launcher``. Raises `Failed`."""
    command = [sys.executable, *launcher, str(SCRIPT), device, "2" if launcher else "1", str(STEPS), str(SECONDS)]
    with tempfile.TemporaryDirectory() as folder:
        with open(log := Path(folder, "output"), "wb") as out:
            process = subprocess.Popen(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        try:
            status = process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            raise Failed(f"the run has not ended within {TIMEOUT:g} s") from None
        finally:
            process.terminate()  # a launcher then ends its workers
            process.wait()
        if status:
            raise Failed(f"the run has the status {status}: {last_line(log.read_text('utf-8', errors='replace'))}")
        return Trained(**torch.load(Path(folder, "result.pt")))


def compare(name: str, shared: Trained, twin: Trained) -> list[Row]:
    """The figures of a run with one of the `CODINGS`. Raises `Failed` if it is not the twin's training, shared."""
    distance, (_, limit) = shared.distance(twin), CODINGS[name]
    if len(shared.ends) != len(twin.ends):
        raise Failed(f"{name}: the main worker has taken {len(shared.ends)} of {len(twin.ends)} steps")
    if shared.helped <= 0:
        raise Failed(f"{name}: the helper has done no work")
    if not distance <= limit:
        raise Failed(
            f"{name}: the weights are {distance:.2g} of their way from the lone ones, and {limit:g} would pass"
        )
    group = f"shared steps, {name}"
    return [
        Row("distance from the lone weights", "ppm of their way", (1e6 * distance,), group, less=True),
        Row("micro-batches at the helper", "%", (100 * shared.helped,), group),
        Row(f"speed-up, with micro-batches padded to {SECONDS:g} s", "x", (twin.step / shared.step,), group),
    ]


def shared_steps(device: str) -> list[Row]:
    """The figures of all `CODINGS` on a ``device``. Raises `Failed`."""
    twin, rows = train(device), list[Row]()
    for name, (bits, _) in CODINGS.items():
        flags = "--workers", "2", "--share-steps", "always", "--method", f"added-moves(bits={bits})"
        rows += compare(name, train(device, ("-m", "offbeat", "launch", *flags)), twin)
    return rows
