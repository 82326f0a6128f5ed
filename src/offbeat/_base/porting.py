"""Checks whether a user's script can run under offbeat, and gives advice if it cannot.

A script is *ported* if it creates a `Replica` or imports one of offbeat's integrations. One that was written for DDP
fails with typical errors, for which `advice` says what to change. `require_supported` checks the version of
transformers. Nothing here imports torch or transformers, so a launcher can use it too.
"""

import contextlib
import re
import sys
import sysconfig
from collections.abc import Callable, Iterable
from pathlib import Path

FROM_DDP = (
    "A script for DDP needs no port under torchrun -m offbeat.ddp. "
    "To port it, remove init_process_group, mp.spawn, DistributedDataParallel, SyncBatchNorm, "
    "DistributedSampler and each collective. Use replica.main for rank 0, and replica.reduce after the loop for a sum: "
    "see docs/recipes/ddp.md"
)
NO_GROUP = f"offbeat starts each worker as a script of its own, without ranks or a process group. {FROM_DDP}"
OWN_SHARE = (
    "A worker gets only some minibatches of a pass, and none after the last step, so next() may find none: use a for "
    "loop over the data, or make a new iterator after StopIteration and end the loop by the run's global_step"
)
ADVICE = {
    r"environment variable (RANK|WORLD_SIZE|MASTER_ADDR|MASTER_PORT) expected": NO_GROUP,
    r"KeyError: '(LOCAL_)?(RANK|WORLD_SIZE)'": NO_GROUP,
    r"Default process group has not been initialized": NO_GROUP,
    r"DistNetworkError: .*(EADDRINUSE|ddress already in use)": NO_GROUP,
    r"Sampler' object has no attribute 'set_epoch'": "Remove the call of set_epoch: the run shuffles each pass",
    r"^StopIteration$": OWN_SHARE,
}
"""The advice for each regular expression that matches an error. A script may fail so before it has imported offbeat."""

PORT = re.compile(rb"\bReplica\(|^[ \t]*(from|import)[ \t]+offbeat\.integrations", re.MULTILINE)
before_replica: list[Callable[[], None]] = []
"""Callbacks that run when this process begins to create a `Replica`, which proves that its script is ported."""


def advice(lines: Iterable[str]) -> list[str]:
    """What to tell the user below these last ``lines`` of a script's output: one line, or none."""
    return [text for line in lines for pattern, text in ADVICE.items() if re.search(pattern, line)][-1:]


def has_port(file: str | Path) -> bool:
    """Whether the source in ``file`` makes a replica, or imports an integration."""
    with contextlib.suppress(OSError):
        source = Path(file).read_bytes()
        return b"offbeat" in source and PORT.search(source) is not None
    return False


def is_ported() -> bool:
    """Whether this process's script `has_port`, or one of the user's modules that it has imported so far.

    One that is ported may step an optimizer before it makes its replica, as to pretrain.
    """
    libraries = *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), str(Path(__file__).parents[1])
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    own = (file for name, file in files.items() if file and (name == "__main__" or not file.startswith(libraries)))
    return any(map(has_port, own))


OLDEST_TRANSFORMERS = (5, 6)
"""The oldest tested version. In version 4 the training loop is a single method, which offbeat would have to copy."""


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the first three numbers of a ``version``, such as ``(5, 6, 0)``, for comparisons."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def require_supported(version: str) -> None:
    """Raise ``ValueError`` if this ``version`` of transformers is too old for offbeat."""
    if version_numbers(version) < OLDEST_TRANSFORMERS:
        oldest = ".".join(map(str, OLDEST_TRANSFORMERS))
        raise ValueError(
            f"transformers {version} is too old, since offbeat needs {oldest} or newer: install the newest version that "
            f"your program allows. pip finds it if you name both, as in pip install unsloth 'transformers>={oldest}'"
        )
