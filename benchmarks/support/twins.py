"""Two workers share the steps of a script on one device, and are compared with their *twin*: the same script alone."""

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from .systems import SCRIPTS, TIMEOUT, Failed, last_line

SCRIPT = SCRIPTS / "twin.py"
STEPS, WARM_UP = 12, 4
SECONDS = 0.25
"""A micro-batch is padded with sleep to this time. On a GPU it would otherwise be too short to be worth dealing."""


class Run(NamedTuple):
    """A way to share steps."""

    flags: tuple[str, ...]
    limit: float  # the largest distance from the twin that passes
    is_ahead: bool = False

    @property
    def launcher(self) -> tuple[str, ...]:
        return "-m", "offbeat", "launch", "--workers", "2", "--share-steps", "always", *self.flags


RUNS = {
    "exact": Run(("--exact",), 1e-4),
    "4 bits": Run(("--method", "added-moves(bits=5)", "--ahead", "never"), 0.5),
    "working ahead": Run(("--method", "added-moves(bits=32)", "--ahead", "always"), 0.5, is_ahead=True),
}


class Trained(NamedTuple):
    """What the main worker has at the end."""

    first: Tensor  # its weights before the training
    last: Tensor
    ends: list[float]  # the time at which it ended each step
    helped: float  # the share of the micro-batches that it did not compute
    is_ahead: bool = False  # whether the terminal says that the helper has worked ahead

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
        output = log.read_text("utf-8", errors="replace")
        if status:
            raise Failed(f"the run has the status {status}: {last_line(output)}")
        return Trained(**torch.load(Path(folder, "result.pt")), is_ahead="one step ahead" in " ".join(output.split()))


def compare(run: Run, shared: Trained, twin: Trained) -> str:
    """The figures of a ``run``. Raises `Failed` if it is not the twin's training, shared."""
    distance = shared.distance(twin)
    if len(shared.ends) != len(twin.ends):
        raise Failed(f"the main worker has taken {len(shared.ends)} of {len(twin.ends)} steps")
    if shared.helped <= 0:
        raise Failed("the helper has done no work")
    if run.is_ahead and not shared.is_ahead:
        raise Failed("the helper has not worked ahead")
    if not distance <= run.limit:
        raise Failed(f"the weights are {distance:.2g} of their way from the lone ones, and {run.limit:g} would pass")
    return (
        f"{distance:.2g} from the lone weights, {shared.helped:.0%} at the helper, "
        f"{twin.step / shared.step:.2f} times as fast with padded micro-batches"
    )
