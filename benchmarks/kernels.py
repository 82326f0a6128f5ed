"""On one core: what does it cost to encode a large model, and what does a step between two exchanges cost?

A codec reads normal random numbers from main memory, in blocks, as in a real run. piquant makes 4 bits of the same numbers,
with one scale for all of them, whose search is included. Its row needs the package `pypiquant`.

The step is that of a launched worker in the automatic mode, with 200 tensors. Its optimizer does nothing, so all of the
time in `Replica.step` and `Replica.steps` is offbeat's own.
"""

import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import torch
from torch import Tensor

from offbeat.core.compression import Codec, encoded
from offbeat.kernels import cores
from offbeat.kernels.vector import Vector, evaluate
from offbeat.methods.added_moves.messages import CODECS
from offbeat.simulator.gradients import torch_threads

from .support.measure import Row, seconds
from .support.systems import SCRIPTS

PARAMETERS, REPEATS, PATIENCE = 30_000_000, 7, 300.0
NAMES = ("4 bits", 1.0), ("ternary", 1.0), ("sparse, 0.91 bits", 4.0), ("sparse, 0.31 bits", 4.0)
"""The name of each of the automatic mode's `CODECS`, and its aim."""


def run(parameters: int = PARAMETERS) -> list[Row]:
    x, group = torch.randn(parameters), f"encoding {parameters / 1e6:g} M parameters"

    def nanoseconds(act: Callable[[], object]) -> tuple[float, ...]:
        return tuple(1e9 * seconds(act) / parameters for _ in range(1 + REPEATS))[1:]

    with torch_threads(1), mock.patch.object(cores, "available", return_value=1):
        evaluate(vector := Vector.of(x))
        rows = [
            Row(name, "ns", nanoseconds(partial(_encode, codec, vector)), group, aim=aim, less=True)
            for (name, aim), (codec, *_) in zip(NAMES, CODECS.values(), strict=True)
        ]
        try:
            values, note = nanoseconds(_piquant(x)), ""
        except ImportError as error:
            values, note = (math.nan,), str(error)
    rows.append(Row("piquant, 4 bits", "ns", values, group, note, less=True, peer=True))
    return [*rows, Row("offbeat's own time", "ms", _steps(), "a step with 200 tensors", aim=0.5, less=True)]


def _encode(codec: Codec, x: Tensor) -> None:
    evaluate(encoded(codec, x))


def _piquant(x: Tensor) -> Callable[[], object]:
    import piquant
    import piquant.torch

    options = {"dtype": torch.quint4x2, "ctx": piquant.Context(1)}

    def encode() -> object:
        scale, zero = piquant.torch.compute_quant_params(x, **options)
        return piquant.torch.quantize(x, scale=scale, zero_point=zero, **options)

    return encode


def _steps() -> tuple[float, ...]:
    """The median milliseconds of a step, in each fifth of a run."""
    with tempfile.TemporaryDirectory() as folder:
        flags = "--workers", "1", "--method", "added-moves(seconds=5)"
        command = sys.executable, "-m", "offbeat", "launch", *flags, str(SCRIPTS / "many_tensors.py")
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=PATIENCE)
        times = torch.tensor(json.loads(Path(folder, "times.json").read_text()))
    return tuple((1000 * times.view(5, -1).median(1).values).tolist())
