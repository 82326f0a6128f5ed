"""Runs on a Ray cluster: an actor hosts the run, and each worker is a task.

    result = ob.ray.launch(train, workers=8, out="/shared/run", worker={"num_gpus": 1})

``train`` is a function without arguments that creates an `offbeat.Replica` and trains it, like a script. Ray chooses
the nodes. If a process dies, Ray restarts it wherever resources are free, and the run continues in the meantime.
"""

import contextlib
import logging
import os
import secrets
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray
import torch
from ray.exceptions import ActorDiedError, GetTimeoutError, RayError, RayTaskError, TaskCancelledError
from ray.util.metrics import Gauge

from ._base import security, seeds
from ._base.log import SERVER, without_secrets
from .core.method import Method
from .errors import LinkLost, RunOver
from .host.host import Host
from .launcher.copies import STARTED, RemoteFolder
from .launcher.folder import holds_run
from .names import load, read
from .overlay import workers as overlays
from .replica.exit import leave_all
from .runtime.protocol.config import RunConfig
from .runtime.rendezvous import Rendezvous, refuse_on_windows
from .runtime.shutdown import LEAVING
from .trace import Trace

TRAIN = Callable[[], Any]
LINGER = 10.0
"""Seconds for which the run waits at its end for workers that may be lost: see `RunConfig.linger`."""


@dataclass(frozen=True)
class RunResult:
    """What a finished run on Ray returns: its trace, its model, and the outcome of each worker."""

    trace: Trace
    model: dict[str, torch.Tensor]
    """The final parameters by name, as in the run's ``model.pt``."""
    returned: list[Any]
    """The return value of ``train`` for each worker; None for a worker that failed, or that came after the end."""
    failed: dict[int, str]
    """The last error of each worker that Ray no longer restarts."""


class HostActor:
    """The Ray actor that hosts a run. After Ray has restarted it, it resumes from the newest snapshot.

    Args:
        config: The settings of the run.
        token: The secret that workers need to join.
        out: The run's folder, or the URL of a store such as ``s3://bucket/run``.
        resume: As for `launch`.
        imports: As for `launch`.
        variables: The `shared_variables` of the process that has started the run.
    """

    def __init__(
        self, config: RunConfig, token: str, out: str, resume: bool, imports: Sequence[str], variables: dict[str, str]
    ) -> None:
        os.environ.update(variables)
        load(imports)
        torch.set_num_threads(1)
        logging.basicConfig(level=logging.INFO, format="%(message)s")
        restarted = ray.get_runtime_context().was_current_actor_reconstructed
        self.store = RemoteFolder(out) if "://" in out else None
        self.folder = Path(out) if self.store is None else Path(tempfile.mkdtemp(prefix="offbeat-"))
        exists = self.store.fetch(self.folder) if self.store else (self.folder / STARTED).exists()
        if not (restarted or resume) and holds_run(self.folder):
            raise ValueError(
                f"out = {without_secrets(out)!r} holds a run: continue it with resume=True, or name another folder"
            )
        if restarted and not exists:
            raise RuntimeError(
                f"{without_secrets(out)} does not exist on the node to which the run has moved: choose a folder that "
                "all nodes share"
            )
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / STARTED).touch()
        if self.store is not None and not exists:  # the host may move before its first snapshot
            self.store.put(self.folder)
        address = ray.util.get_node_ip_address()
        self.host = Host(config, token, self.folder, read, SERVER, address)
        self.address = f"{address}:{self.host.port}"
        if restarted or resume:
            self.host.resume(restarted=not restarted)  # whether the workers are new too
            self.host.state.run.resumed |= restarted  # a store has no trace before the first snapshot
        self.earlier_joins = {} if restarted else self.host.status()["joins"]  # those of the run's earlier launches
        self.placed: set[int] = set()  # workers whose tasks have started
        self.has_begun, self.started = bool(restarted), time.perf_counter()
        self.gauges = {name: Gauge(f"offbeat_{name}", f"{name} of the run") for name in ("gradients", "workers")}
        self.last_shown, self.stored_snapshot = 0.0, 0  # time of the last metrics, and last snapshot in the store
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        self.host.run(self._watch)
        if self.store is not None:
            self.store.put(self.folder)

    def _watch(self) -> None:
        """Copy a new snapshot to the store, and update Ray's metrics once a second."""
        if self.store is not None and self.stored_snapshot != self.host.archive.number:
            self.stored_snapshot = self.host.archive.number
            try:
                self.store.put(self.folder)
            except Exception as error:  # a store may raise anything; the next snapshot is another attempt
                SERVER.warning(f"a snapshot was not stored ({error!r})")
        if time.perf_counter() - self.last_shown > 1:
            self.last_shown, status = time.perf_counter(), self.host.status()
            self.gauges["gradients"].set(status["gradients"])
            self.gauges["workers"].set(len(status["workers"]))

    def get_address(self) -> str:
        """The address at which workers join; empty if the run is over."""
        return self.address if self.thread.is_alive() else ""

    def may_begin(self, worker: int, least: int, patience: float) -> bool:
        """Record that the task of ``worker`` has started. Returns whether at least ``least`` have.

        Raises ``RuntimeError``, for all workers, if they have not within ``patience`` seconds after this actor.
        """
        if not self.has_begun and time.perf_counter() > self.started + patience:
            raise RuntimeError(
                f"the cluster had resources for {len(self.placed)} of {least} workers within {patience:g} s"
            )
        self.placed.add(worker)
        self.has_begun |= len(self.placed) >= least
        return self.has_begun

    def status(self) -> dict[str, Any]:
        """The state of the run: see `Host.status`."""
        own = {"over": not self.thread.is_alive(), "process": os.getpid(), "placed": len(self.placed)}
        status = self.host.status()
        joined = [worker for worker, count in status["joins"].items() if count > self.earlier_joins.get(worker, 0)]
        return status | own | {"joined": joined, "failure": self.host.failure}

    def stop(self) -> None:
        """End the run as soon as its workers have left, or after `LEAVING` seconds."""
        self.host.ask_to_stop(LEAVING)

    def wait_if_over(self) -> None:
        """If the run is over, wait until all its files are written."""
        if self.host.over():
            self.thread.join()

    def end_if_trained(self) -> None:
        """End the run if it only waits for workers that have nothing left to do. Wait until its files are written."""
        with self.host.lock:
            ends = self.host.state.trained or self.host.state.over
        if ends:
            self.host.stop(LEAVING)
            self.thread.join()

    def result(self, model: bool = True) -> tuple[bytes, dict[str, torch.Tensor]]:
        """End the run if it is not over. Returns the content of the trace's file, and the model if it is asked for."""
        self.host.stop()
        self.thread.join()
        if self.host.failure:
            raise RuntimeError(f"the run has failed: {self.host.failure}")
        tensors = torch.load(self.folder / "model.pt", weights_only=True) if model else {}
        return (self.folder / "trace.jsonl").read_bytes(), tensors


@dataclass(frozen=True)
class ActorAddress:
    """A callable that asks the ``host`` actor for its address. Workers call it for each connection, as it may move."""

    host: Any

    def __call__(self) -> str:
        try:
            address: str = ray.get(self.host.get_address.remote(), timeout=10)
        except (RayError, GetTimeoutError) as error:
            raise LinkLost(f"the run's actor does not answer ({type(error).__name__})") from None
        if not address:
            raise RunOver("the run has ended without this worker")
        return address


class RayRun:
    """A handle to a run in progress on a Ray cluster, as `start` returns it."""

    def __init__(self, host: Any, tasks: list[Any]) -> None:
        self.host, self.tasks = host, tasks

    def status(self) -> dict[str, Any]:
        """The state of the run and of each worker."""
        return dict(ray.get(self.host.status.remote(), timeout=60))

    def stop(self) -> None:
        """End the run for all workers."""
        self.host.stop.remote()  # a task that is just starting may miss Ray's interrupt
        for task in self.tasks:
            ray.cancel(task)

    def wait(self, watch: Callable[[dict[str, Any]], None] = lambda status: None, model: bool = True) -> RunResult:
        """Wait until the run is over, and return its result.

        ``watch`` is called with the run's status every few seconds, and at the end. With ``model=False`` the result has
        no tensors, so a large model stays on disk. The run continues if a worker fails for good. Raises
        ``RuntimeError`` if all workers fail, or if the host does.
        """
        number = {task: i for i, task in enumerate(self.tasks)}
        returned, failed, running = [None] * len(self.tasks), dict[int, str](), list(self.tasks)
        while running:
            ready, running = ray.wait(running, timeout=2.0)
            with contextlib.suppress(GetTimeoutError, RayError):  # the actor is being restarted
                watch(status := self.status())
                if status["over"]:  # end workers that never joined: there was no room, or nothing left to do
                    for task in [task for task in running if number[task] not in status["joined"]]:
                        ray.cancel(task, force=True)  # an interrupt may be missed, or become another error
                        running.remove(task)
            for task in ready:
                try:
                    returned[number[task]] = ray.get(task)
                except TaskCancelledError:
                    pass
                except RayError as error:
                    cause = error.cause if isinstance(error, RayTaskError) else error
                    failed[number[task]] = f"{type(cause).__name__}: {cause}"
        if len(failed) == len(self.tasks):
            ray.kill(self.host)
            raise RuntimeError(f"no worker is left; the last one failed with {list(failed.values())[-1]}")
        trace, tensors = ray.get(self.host.result.remote(model))
        with contextlib.suppress(GetTimeoutError, RayError):
            watch(self.status())
        ray.kill(self.host)
        with tempfile.NamedTemporaryFile(suffix=".jsonl") as file:  # the run's folder may be on another machine
            file.write(trace)
            file.flush()
            return RunResult(Trace.read(file.name), tensors, returned, failed)


def create_host(
    workers: int,
    method: Method | None,
    gradients: int | None,
    every: float | None,
    token: str,
    out: str | Path,
    options: dict[str, Any],
    resume: bool = False,
    imports: Sequence[str] = (),
    patience: float = 120.0,
    linger: float = LINGER,
) -> Any:
    """Create the actor that hosts a run. If it dies, Ray restarts it wherever there is room. ``options`` are Ray's.

    This waits for the actor, because workers could take its room. Raises ``RuntimeError`` if it does not start.
    """
    refuse_on_windows("a run on Ray")
    folder = str(out) if "://" in str(out) else str(Path(out).absolute())
    config = RunConfig(method, gradients, workers, every=every, linger=linger)
    defaults = {"num_cpus": 1, "max_restarts": -1, "max_task_retries": -1, "max_concurrency": workers + 8}
    actor = ray.remote(HostActor).options(**{**defaults, **options})
    host = actor.remote(config, token, folder, resume, imports, shared_variables())
    try:
        ray.get(host.get_address.remote(), timeout=patience)
    except GetTimeoutError:
        ray.kill(host)
        raise RuntimeError(
            f"the cluster had no room for the run's host within {patience:g} s: it needs {options or 'one CPU'}"
        ) from None
    except ActorDiedError as error:
        raise RuntimeError(f"the run's host could not start: {str(error).splitlines()[-1]}") from error
    return host


def start(
    train: TRAIN,
    workers: int | tuple[int, int],
    method: Method | None = None,
    *,
    out: str | Path,
    gradients: int | None = None,
    worker: dict[str, Any] | None = None,
    server: dict[str, Any] | None = None,
    restarts: int = 10,
    every: float | None = None,
    patience: float = 120.0,
    resume: bool = False,
    imports: Sequence[str] = (),
) -> RayRun:
    """Start a run and return as soon as its host runs. The arguments are those of `launch`."""
    least, most = (1, workers) if isinstance(workers, int) else workers
    if not 1 <= least <= most:
        raise ValueError(f"workers = {workers}: must be 1 or more, or a minimum and a maximum, such as (2, 8)")
    token = secrets.token_urlsafe(32)
    host = create_host(most, method, gradients, every, token, out, server or {}, resume, imports, patience)
    defaults = {"num_cpus": 1, "max_retries": restarts, "retry_exceptions": [LinkLost], "scheduling_strategy": "SPREAD"}
    # A process that is reused keeps the GPU of its first task. Only ``remote`` itself takes max_calls.
    task = ray.remote(**_with_hash_seed({**defaults, "max_calls": 1, **(worker or {})}))(_work)
    method_text, variables = "" if method is None else repr(method), shared_variables()
    return RayRun(
        host,
        [task.remote(train, host, token, k, method_text, patience, least, imports, variables) for k in range(most)],
    )


def launch(
    train: TRAIN,
    workers: int | tuple[int, int],
    method: Method | None = None,
    *,
    watch: Callable[[dict[str, Any]], None] = lambda status: None,
    **options: Any,
) -> RunResult:
    """Train with ``workers`` tasks on the cluster that ``ray.init`` has connected to. Returns when the run is over.

    Each worker joins as soon as the cluster has resources for it, and the others do not wait. With ``workers=(minimum,
    maximum)``, training starts when the minimum number can run, and continues even if fewer are left later.

    - ``out``: the folder for checkpoints, trace and model, on a file system that all nodes share, or a URL that fsspec
      supports, such as ``s3://bucket/run``. If only one node has the folder, the run cannot survive the loss of that
      node.
    - ``worker``, ``server``: Ray options for each worker's task and for the host's actor, such as ``{"num_gpus": 1}``.
    - ``restarts``: how many times Ray restarts a worker that dies or cannot reach the run. Any other exception in
      ``train`` ends the worker.
    - ``every``: seconds between checkpoints. The default is 30, or longer if writing them takes over 5 % of the time.
    - ``patience``: how many seconds a worker keeps trying to reach the run.
    - ``gradients``: the total number of minibatches. By default, the run lasts until the workers' loops end.
    - ``resume``: continue the run in ``out``, if there is one. Otherwise ``out`` must not contain a run. The run keeps
      its ``gradients``, unless you pass another number.
    - ``imports``: modules that define your own methods or other classes. Every process imports them.
    - ``watch``: called with the run's status every few seconds.

    Raises ``RuntimeError`` if the host cannot start or fails, or if all workers fail.
    """
    return start(train, workers, method, **options).wait(watch)


def _with_hash_seed(options: dict[str, Any]) -> dict[str, Any]:
    """Ray's ``options`` for a task whose process has the run's ``PYTHONHASHSEED``, unless they or the job name one."""
    environment = dict(options.get("runtime_env") or {})
    variables = {**ray.get_runtime_context().runtime_env.env_vars(), **environment.get("env_vars", {})}
    variables.setdefault(seeds.HASH_VARIABLE, seeds.choose_seed(""))
    return options | {"runtime_env": environment | {"env_vars": variables}}


def shared_variables() -> dict[str, str]:
    """The settings in this process's environment that hold for all workers. Ray's tasks do not inherit them."""
    return {
        name: os.environ[name] for name in ("OFFBEAT_BACKEND", "OFFBEAT_GRACE", security.NO_TLS) if name in os.environ
    }


def _work(
    train: TRAIN,
    host: Any,
    token: str,
    number: int,
    method: str,
    patience: float,
    least: int,
    imports: Sequence[str],
    variables: dict[str, str],
) -> Any:
    """Run one worker. It leaves the run at the end of this function, because Ray ends the process by itself."""
    # `RayRun.stop` needs this handler. Python sets none if SIGINT is ignored, as after ``ray start &`` in a script.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.update(variables)
    load(imports)
    while least > 1 and not ray.get(host.may_begin.remote(number, least, patience), timeout=patience):
        time.sleep(0.2)
    try:
        with joined_run(host, token, number, method, patience):
            return train()
    except RunOver as over:  # Ray would start the worker again, as after any `LinkLost`
        status = ray.get(host.status.remote(), timeout=patience)
        if number not in status["joined"]:
            return None  # the others have done the work
        raise RuntimeError(f"the run has failed: {status['failure']}" if status["failure"] else str(over)) from None


@contextlib.contextmanager
def joined_run(host: Any, token: str, number: int, method: str, patience: float) -> Iterator[None]:
    """A context for a worker's script: its replicas join the run of the actor ``host``, and leave it at the end."""
    overlays.begin(number, token)
    with Rendezvous((ActorAddress(host),), token, number, method, patience).current():
        try:
            yield
        except BaseException as error:
            leave_all(error)
            raise
        leave_all(None)


class RayExecutor:
    """Runs functions as Ray tasks: ``ob.compare(grid, executor=ob.ray.RayExecutor())`` uses the whole cluster.

    ``options`` are Ray's options for each task.
    """

    def __init__(self, **options: Any) -> None:
        self.options = {"num_cpus": 1, **options}
        self.remotes: dict[Callable[..., Any], Any] = {}  # Ray sends each of these to the cluster only once

    def submit(self, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        if function not in self.remotes:
            # not by ``options``: then a process would be reused, with the GPU of its first task
            self.remotes[function] = ray.remote(**self.options)(function)
        future: Future[Any] = self.remotes[function].remote(*arguments).future()
        return future
