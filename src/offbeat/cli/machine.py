"""This machine in a run with an invitation: its name, its program, and the GPU and the cores of each worker."""

from __future__ import annotations

import hashlib
import os
import re
import socket
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

import torch

from .. import __version__
from .._base.cpus import cpus
from .._base.log import printable
from ..runtime.protocol.frames import Guest
from ..runtime.protocol.seats import MAX_WORKERS, NAME, Program, options_of


def introduce(name: str | None, workers: int, script: Sequence[str], own: Sequence[str] = ()) -> Guest:
    """Describe this machine, which runs ``script`` in ``workers`` processes. Raises ``ValueError`` for bad input."""
    if name is None:
        name = re.sub(r"[^\w-]", "-", socket.gethostname().partition(".")[0])[:64] or "machine"
    if not re.fullmatch(NAME, name):
        raise ValueError(f"--name {name!r}: use up to 64 letters, digits, dots and dashes")
    if workers > MAX_WORKERS:
        raise ValueError(f"--workers {workers}: a machine can have at most {MAX_WORKERS:,}")
    title, file = (script[1], _module_file(script[1])) if script[0] == "-m" else (Path(script[0]).name, Path(script[0]))
    version = f"{__version__} ({_digest(sorted(Path(__file__).parents[1].rglob('*.py')))[:8]})"
    options = options_of([printable(word) for word in script[1 + (script[0] == "-m") :]])
    return Guest(name, workers, Program(version, printable(title), _digest([file]), options), list(own))


def _digest(files: Sequence[Path]) -> str:
    """A digest of texts, in which the line ends of Windows make no difference."""
    return hashlib.sha256(b"\0".join(file.read_bytes().replace(b"\r\n", b"\n") for file in files)).hexdigest()


def _module_file(module: str) -> Path:
    """The file that ``python -m module`` runs. No package is imported to find it."""
    first, *rest = module.split(".")
    spec = PathFinder.find_spec(first, [os.getcwd(), *sys.path]) or find_spec(first)
    for part in (*rest, "__main__"):
        if spec is not None and spec.submodule_search_locations is not None:
            spec = PathFinder.find_spec(part, list(spec.submodule_search_locations))
    if spec is None or spec.origin is None:
        raise ValueError(f"-m {module}: there is no such module in this folder or installed")
    return Path(spec.origin)


def gpus() -> tuple[str, list[str]]:
    """The variable that selects GPUs on this machine, and the value for each GPU that this process may use."""
    variable = "HIP_VISIBLE_DEVICES" if "HIP_VISIBLE_DEVICES" in os.environ else "CUDA_VISIBLE_DEVICES"
    count, named = torch.cuda.device_count(), os.environ.get(variable)
    return variable, [word.strip() for word in named.split(",")][:count] if named else list(map(str, range(count)))


def default_workers() -> int:
    """One worker for each GPU, or one without any."""
    return len(gpus()[1]) or 1


def worker_variables(workers: int) -> list[dict[str, str]]:
    """Environment variables for each worker: they assign GPUs round-robin, and an equal share of the cores."""
    variable, values = gpus()
    threads = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(max(1, cpus() // workers)))}
    return [threads | ({variable: values[k % len(values)]} if values else {}) for k in range(workers)]
