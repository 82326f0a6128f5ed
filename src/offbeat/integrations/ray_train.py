"""A backend for Ray Train. Each worker is a replica group of its own, so that Ray restarts only a worker that dies.

    from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

    DataParallelTrainer(
        train_loop,
        backend_config=OffbeatConfig(workers=4, out="/shared/run"),
        scaling_config=ScalingConfig(num_workers=4),
        run_config=RunConfig(failure_config=FailureConfig(max_failures=20)),
    ).fit()

The training loop creates an `offbeat.Replica`, as a script does.
"""

import contextlib
import math
import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError
from ray.train import get_context
from ray.train.backend import Backend, BackendConfig

from ..core.method import Method
from ..ray import create_host, joined_run, shared_variables

if not hasattr(Backend, "has_replica_groups"):
    raise ImportError(
        f"Ray {ray.__version__} has no replica groups, so Ray Train would restart all workers when one dies: "
        "pip install 'ray[default,train]>=2.56'"
    )


@dataclass
class OffbeatConfig(BackendConfig):
    """The settings of the run that the workers of a Ray Train trainer join."""

    workers: int
    """The number of workers, the same as in ``ScalingConfig``."""
    out: str | Path
    """The folder for checkpoints, trace and model, on a file system that all nodes share."""
    method: Method | None = None
    """The training method. By default, the training loop chooses it."""
    server: dict[str, Any] = field(default_factory=dict)
    """Ray's options for the actor that hosts the run."""
    every: float = 30.0
    """Seconds between checkpoints (snapshots)."""
    resume: bool = False
    """Whether to continue the run in ``out``. Otherwise ``out`` must not contain a run."""
    token: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    """The secret that all processes of the run share."""
    name: str = field(default_factory=lambda: f"offbeat-{secrets.token_hex(4)}")
    """The name of the actor, by which a restarted group finds the run."""
    variables: dict[str, str] = field(default_factory=shared_variables)
    """Environment variables for the workers. The default has ``OFFBEAT_BACKEND``, ``OFFBEAT_GRACE`` and
    ``OFFBEAT_NO_TLS`` of the driver."""

    @property
    def backend_cls(self) -> type[Backend]:
        return OffbeatBackend

    @property
    def train_func_context(self) -> Callable[[], AbstractContextManager[None]]:
        return _run_context


class OffbeatBackend(Backend):
    """Starts the host of the run with the first worker group, and sends each worker what it needs to join."""

    has_replica_groups = True

    def on_start(self, worker_group: Any, backend_config: OffbeatConfig) -> None:
        config = backend_config
        options = {"name": config.name, "namespace": "offbeat", "get_if_exists": True, **config.server}
        # The host waits for a worker that Ray restarts after the others have ended: without it, that worker would fail.
        self.host = create_host(
            config.workers, config.method, None, config.every, config.token, config.out, options, config.resume,
            linger=math.inf,
        )  # fmt: skip
        method = "" if config.method is None else repr(config.method)
        worker_group.execute(_set_run, self.host, config.token, method, config.variables)

    def on_shutdown(self, worker_group: Any, backend_config: OffbeatConfig) -> None:
        """Ray calls this for a single worker that it replaces, and for all workers at the end."""
        wait = self.host.end_if_trained if len(worker_group) > 1 else self.host.wait_if_over
        with contextlib.suppress(RayError):  # the actor is being restarted: the run continues
            ray.get(wait.remote())


_run: tuple[Any, str, str] | None = None
"""In a worker's process: the actor that hosts the run, the token, and the method as text."""


def _set_run(host: Any, token: str, method: str, variables: dict[str, str]) -> None:
    global _run
    os.environ.update(variables)
    _run = host, token, method


@contextlib.contextmanager
def _run_context() -> Iterator[None]:
    """The context of the training loop, in which a `Replica` joins the run."""
    assert _run is not None
    host, token, method = _run
    with joined_run(host, token, get_context().get_world_rank(), method, 120.0):
        yield
