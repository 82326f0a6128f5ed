"""Implements ``--on ray``, which runs a script's workers or the simulations of a comparison on a Ray cluster."""

import os
import runpy
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .command import UsageError

if TYPE_CHECKING:
    from ..core.method import Method
    from ..ray import RayExecutor


def connect() -> None:
    """Connect to the cluster that this machine is part of. Raises `UsageError` if there is none."""
    import ray

    try:
        ray.init(address="auto", ignore_reinit_error=True, log_to_driver=True)
    except ConnectionError as error:
        raise UsageError(
            "--on ray: this machine is not part of a Ray cluster: start one with `ray start --head`"
        ) from error


def executor(**options: Any) -> RayExecutor:
    """Runs the cells of a comparison on the cluster. ``options`` are Ray's for each task."""
    connect()
    from ..ray import RayExecutor

    return RayExecutor(**options)


def train(
    script: Sequence[str], workers: int, method: Method | None, watch: Callable[[dict[str, Any]], None], **options: Any
) -> dict[int, str]:
    """Train with ``script`` on the cluster. Returns why workers were given up, by number.

    ``watch``, ``options`` and exceptions are those of `offbeat.ray.launch`.
    """
    from .. import ray as cluster

    work = partial(_run, tuple(script), os.getcwd())
    return cluster.start(work, workers, method, **options).wait(watch, model=False).failed


def _run(script: tuple[str, ...], folder: str) -> None:
    """Run a script in ``folder`` as Python would, or after ``-m`` a module."""
    os.chdir(folder)
    module = script[0] == "-m"
    name, *arguments = script[module:]
    sys.path.insert(0, folder if module else str(Path(name).resolve().parent))
    sys.argv = [name, *arguments]
    try:
        if module:
            runpy.run_module(name, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(name, run_name="__main__")
    except SystemExit as end:  # it would end the process, which belongs to Ray
        if end.code not in (None, 0):
            raise RuntimeError(f"the script ended with status {end.code!r}") from None
