"""Prepares this machine for a run: assigns GPUs and cores to its workers, and describes it to the host."""

import hashlib
import math
import os
import re
import socket
import sys
from collections import Counter
from collections.abc import Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from .. import __version__
from .._base.log import printable
from .._base.machine import cpus
from .._base.seeds import users_seed
from ..runtime.protocol.accounts.seats import MAX_WORKERS, NAME, Program, options_of
from ..runtime.protocol.wire.frames import Guest
from ..runtime.worker.gpus import AND, usable_gpus
from ..watch.status import RunStatus
from .program import installed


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
    # the file of an installed command has the paths of its machine
    text = hashlib.sha256(title.encode()).hexdigest() if installed(script[0]) else _digest([file])
    return Guest(name, workers, Program(version, printable(title), text, options), list(own), hash_seed=users_seed())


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


def default_workers() -> int:
    """One worker for each GPU, or one without any."""
    return len(usable_gpus()[1]) or 1


def worker_variables(workers: int, gpus: float = 0.0) -> list[dict[str, str]]:
    """Environment variables for each worker: they assign its `gpu_variables`, and an equal share of the cores."""
    threads = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(max(1, cpus() // workers)))}
    return [threads | own for own in gpu_variables(workers, gpus)]


def gpu_variables(workers: int, gpus: float = 0.0) -> list[dict[str, str]]:
    """For each worker, the variable that lets it see only its own ``gpus`` GPUs, which are assigned round-robin.

    With a fraction, workers share a GPU. With 0, as many share one as is necessary. Raises ``ValueError`` if this
    machine has too few.
    """
    (variable, values), each = usable_gpus(), max(1, int(gpus))
    if gpus > 1 and gpus != each:
        raise ValueError(f"--gpus {gpus:g}: use a whole number, or a fraction below 1")
    if gpus and not values:
        raise ValueError(f"--gpus {gpus:g}: torch can use no GPU of NVIDIA, AMD or Intel on this machine; leave it out")
    if gpus and (fitting := len(values) // each * max(1, int(1 / gpus + 1e-9))) < workers:
        raise ValueError(
            f"--gpus {gpus:g}: the {len(values)} GPUs of this machine are enough for {fitting} of {workers} workers; use "
            f"fewer workers, or --gpus {_most_gpus(workers, len(values))}"
        )
    if not values:
        return [{} for _ in range(workers)]
    return [{variable: ",".join(values[k * each % len(values) :][:each])} for k in range(workers)]


def _most_gpus(workers: int, count: int) -> str:
    """The largest value of ``--gpus`` with which ``count`` GPUs are enough."""
    return str(count // workers) if count >= workers else f"{1000 // math.ceil(workers / count) / 1000:g}"


class CrowdedGpu:
    """Detects that several ``workers`` have chosen the same GPU while another one is idle. It warns only once."""

    def __init__(self, workers: int) -> None:
        self.workers, self._is_known = workers, False

    def check(self, status: RunStatus) -> str:
        """Return a warning if ``status`` is the first that has all devices, and shows a shared GPU; else empty."""
        if self._is_known or len(status.devices) < self.workers:
            return ""
        self._is_known = True
        users = Counter(gpu for text in status.devices.values() for gpu in text.split(AND) if ":" in gpu)
        if not users or max(users.values()) < 2 or len(users) >= (count := len(usable_gpus()[1])):
            return ""
        [(gpu, sharing)], each = users.most_common(1), max(text.count(":") for text in status.devices.values())
        gpus = each if each > 1 else _most_gpus(max(self.workers, count), count)
        return (
            f"{sharing} workers share the GPU {gpu}, and this run uses only {len(users)} of the machine's {count} GPUs: "
            f"to spread the workers over them, launch with --gpus {gpus}"
        )
