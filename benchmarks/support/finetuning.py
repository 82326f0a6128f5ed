"""``examples/finetune.py`` with three workers, one of which is killed: memory, and the loss of its result."""

import contextlib
import math
import os
import signal
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import torch

import offbeat as ob
from offbeat.tasks.data import DataMissing, folder
from offbeat.tasks.language import SHAKESPEARE

from .footprint import watch
from .measure import Row
from .systems import Failed, Start

EXAMPLES = Path(__file__).parents[2] / "examples"
WORKERS, KILLED, AFTER = 3, 1, 12
"""Worker `KILLED` is killed when it has joined, and the run has `AFTER` gradients."""
GIGABYTES = 16.0
"""The aim for the memory of all processes together."""
VALIDATION = 8
"""Pieces of the text on which the loss is computed."""


@dataclass(frozen=True)
class Settings:
    """Settings of the example, which has flags of these names."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    lora: int = 0
    examples: int = 96
    context: int = 64
    epochs: int = 1
    text: str = ""
    """The text itself; empty: tiny Shakespeare."""

    def flags(self) -> list[str]:
        return [f"--{name}={value}" for name, value in vars(self).items() if name != "text"]


class Killer:
    """Kills one worker of the run in the folder ``run``, once."""

    def __init__(self, run: Path) -> None:
        self.trace, self.done = run / "trace.jsonl", False

    def is_due(self) -> bool:
        """The others may train while that worker still loads. The run would not notice its death then."""
        lines = self.trace.read_bytes() if self.trace.exists() else b""
        return b'"worker": %d, "what": "joined"' % KILLED in lines and lines.count(b'"lag"') >= AFTER

    def __call__(self, processes: list[int]) -> None:
        if not self.done and self.is_due():
            for pid in [pid for pid in processes if is_worker(pid, KILLED)][:1]:
                os.kill(pid, signal.SIGKILL)
                self.done = True


def is_worker(pid: int, number: int) -> bool:
    with contextlib.suppress(OSError):  # it has just ended
        return f"OFFBEAT_WORKER={number}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    return False


def rows(group: str, settings: Settings) -> list[Row]:
    """The rows of one run of the example."""
    print(group, file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as name:
        run, began = Path(name, "run"), time.perf_counter()
        launch = [sys.executable, "-m", "offbeat", "launch", "--workers", str(WORKERS), "--out", str(run)]
        try:
            text = settings.text or SHAKESPEARE.read(folder())["input.txt"].text()
            Path(name, "text.txt").write_text(text, "utf-8")
            start = Start([*launch, str(EXAMPLES / "finetune.py"), "--text", "text.txt", *settings.flags()], {})
            peak = watch([start], Path(name), meanwhile=Killer(run)).together
        except (Failed, DataMissing) as reason:
            return [Row("all processes together", "GB", (math.nan,), group, f"did not run: {str(reason)[:160]}")]
        seconds, trace = time.perf_counter() - began, ob.Trace.read(run / "trace.jsonl")
        before, after = (validation_loss(source, text, settings) for source in (settings.model, str(run)))
    crashes = sum(incident.what == "crashed" for incident in trace.incidents)
    note = f"{len(trace)} gradients in {seconds:.0f} s; workers killed: {crashes}"
    return [
        Row("all processes together", "GB", (peak / 1e9,), group, note, GIGABYTES, less=True),
        Row("validation loss before", "loss", (before,), group, less=True),
        Row("validation loss of the result", "loss", (after,), group, "loaded by from_pretrained", before, less=True),
    ]


@torch.no_grad()
def validation_loss(source: str, text: str, settings: Settings) -> float:
    """The loss on the pieces after those of the training, of the model that ``from_pretrained(source)`` loads. Of an
    adapter's folder, that is the base model with the adapter."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokens = AutoTokenizer.from_pretrained(settings.model)(text, verbose=False).input_ids
    pieces = torch.tensor(tokens[settings.examples * settings.context :]).split(settings.context)[:VALIDATION]
    model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    return statistics.fmean(float(model(x[None], labels=x[None]).loss) for x in pieces)
