"""Starts the server of a run that torchrun, SLURM or another scheduler has launched. Rank 0 of the job does that."""

import atexit
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from .._base import children
from .._base.log import SERVER
from ..errors import LinkLost
from ..runtime.jobs import Job
from ..runtime.net.network import any_host
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.host_link import connected
from ..watch.status import RunStatus
from .folder import FolderInUse, FolderLock, claim, holds_run

NAME = "job.txt"
"""The file with the name of the job whose run a folder has."""
LINGER = 10.0
"""Seconds without a worker after which the run of a job is over: see `RunConfig.linger`."""
LAST = 60.0
"""Seconds that a server has after SIGTERM to write its last snapshot."""
SILENCE = 300.0
"""Seconds for which the server may be silent at the end of the run, when it writes files and evaluates the model."""
ANSWERS = 5.0
"""Seconds within which a running server answers."""
FAULTY = 3
"""The exit status of rank 0 if the run has failed, or is incomplete."""


def host(run: Rendezvous, failed: Callable[[], bool], interrupted: Callable[[], bool] = lambda: False) -> None:
    """Start the server or coordinator of the run if this process is rank 0 of a job.

    At exit, all ranks wait for the end of the run, because a batch system kills the rest of a job when its last process
    ends. A job that was restarted under the same name resumes its run. At exit, ``failed`` returns whether this process
    ends with an error, and ``interrupted`` whether it ends with an error or by a signal.

    Raises ``ValueError`` if the folder of the job or of ``OFFBEAT_OUT`` holds another run (``OFFBEAT_RESUME=1`` resumes
    it), and `LinkLost` if the server does not start, for example because its port is in use.
    """
    job = run.job
    if job is None:
        return
    if job.rank:  # exit functions run in reverse order: the worker leaves first
        atexit.register(_wait_for_end, run, interrupted, os.getpid())
        return
    claimed = _claim_folder(run, job)
    if claimed is None:
        return
    out, lock, resumed = claimed
    command = [sys.executable, "-m", "offbeat", "server", "--status", "--port", str(job.port)]
    command += ["--host", any_host() if job.address else "127.0.0.1", "--out", str(out)]
    command += ["--workers", str(job.size), "--idle-timeout", f"{LINGER:g}"]
    command += ["--method", run.method] if run.method else []
    command += ["--import", *run.imports] if run.imports else []
    command += ["--resume"] if resumed else []
    environment = {**os.environ, "OFFBEAT_TOKEN": run.token}
    environment.pop(children.VARIABLE, None)  # the server outlives this process, and its restarts
    with open(out / "server.log", "ab") as log:
        process = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
        )
    server = JobServer(process, run.patience, failed, lock)
    if not server.listening.wait(max(run.patience, 60.0)) or process.poll() is not None:
        process.kill()
        lock.close()
        output = (out / "server.log").read_text(errors="replace").strip().splitlines()[-3:]
        reason = "\n".join(output) or f"its server has ended with status {process.wait()}"
        raise LinkLost(f"the run cannot be hosted at port {job.port}: {reason}")
    atexit.register(server.end)


def worker_folder(run: Rendezvous) -> Path | None:
    """See `Rendezvous.worker_folder`. In a job it lies in the run's folder, if all ranks know that one."""
    if run.worker_folder or run.job is None or not (named := _named_folder(run.job)):
        return Path(run.worker_folder) if run.worker_folder and run.servers else None
    return Path(named, "workers", str(run.job.rank)).resolve()


def _named_folder(job: Job) -> str:
    """The folder that the user or the job's name has chosen; empty if neither has."""
    return os.environ.get("OFFBEAT_OUT") or (job.name and f"runs/{job.name}")


def _claim_folder(run: Rendezvous, job: Job) -> tuple[Path, FolderLock, bool] | None:
    """The run's folder, the lock on it, and whether to resume the run in it.

    None if the run already has a server, which an earlier process of the job has started.
    """
    resume = os.environ.get("OFFBEAT_RESUME") == "1" or job.restarted
    named = _named_folder(job)
    cure = "set OFFBEAT_OUT to another folder, or OFFBEAT_RESUME=1 to continue it"

    def same(folder: Path) -> bool:
        if job.reusable and RunStatus.read(folder).content.get("complete"):
            return False  # this is a new job, or else it is `Job.restarted`
        with contextlib.suppress(OSError):
            return bool(job.name) and (folder / NAME).read_text(encoding="utf-8") == job.name
        return False

    until = time.perf_counter() + run.patience
    while True:
        if (job.name or job.restarted) and _is_running(run):
            return None
        try:
            out, lock = claim(Path(named) if named else None, Path("runs/job"), "job", _create, resume, same, cure)
            break
        except FolderInUse:  # by the previous server, which writes its last snapshot
            if time.perf_counter() > until:
                raise
            time.sleep(0.2)
    resumed = (resume or same(out)) and holds_run(out)
    (out / NAME).write_text(job.name, encoding="utf-8")
    return out, lock, resumed


def _is_running(run: Rendezvous) -> bool:
    """Whether the run has a server already. Raises ``PermissionError`` if the server belongs to another run."""
    try:
        with connected(run, "the server", ANSWERS):
            return True
    except LinkLost:
        return False


def _wait_for_end(run: Rendezvous, interrupted: Callable[[], bool], owner: int) -> None:
    if not interrupted() and owner == os.getpid():
        wait_for_end(run)


def wait_for_end(run: Rendezvous) -> None:
    """Wait until the server has written the results of the run."""
    with contextlib.suppress(OSError), connected(run, "the server", ANSWERS) as host:  # OSError: it has ended
        host.wait_for_end(SILENCE)


class JobServer:
    """Rank 0's handle to the server process that it has started. A thread reads the server's status, in JSON lines."""

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        patience: float,
        failed: Callable[[], bool],
        lock: FolderLock | None = None,
    ) -> None:
        """``patience`` is in seconds; ``failed`` as for `host`; ``lock`` is the lock of the run's folder."""
        self.process, self.patience, self.failed, self.lock = process, patience, failed, lock
        self.owner = os.getpid()
        self.listening = threading.Event()
        """Set when the server accepts workers, and when it has ended."""
        self.last_seen = time.perf_counter()
        """When it last had a worker."""
        self.fault = ""
        """Why the run has failed or is incomplete, once it is over."""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for text in lines:
                with contextlib.suppress(ValueError):
                    status = json.loads(text)
                    if status.get("workers"):
                        self.last_seen = time.perf_counter()
                    self.fault = status.get("fault", self.fault)
                    if "address" in status:
                        self.listening.set()
        self.process.wait()
        self.listening.set()

    def end(self) -> None:
        """At exit, `wait`, and let the job fail if the run has a `fault`."""
        self.wait()
        if self.owner == os.getpid() and not self.failed() and self.process.poll() is not None:
            self._reader.join(ANSWERS)
            if self.fault:
                SERVER.error(f"the run has failed, or is incomplete: {self.fault}")
                fail_at_exit()

    def wait(self) -> None:
        """Wait for the end of the run. After ``patience`` seconds without a worker, end it.

        If this script has failed, return at once, so that its launcher sees the failure. The server then stays for the
        other workers.
        """
        if self.owner != os.getpid() or self.process.poll() is not None:  # a forked child does not wait
            return
        if self.failed():
            SERVER.warning(
                f"this script has failed: the run's server stays, as process {self.process.pid}, for other workers"
            )
            return
        began = time.perf_counter()
        while time.perf_counter() - max(began, self.last_seen) < self.patience:
            if self.process.poll() is not None:
                return
            time.sleep(0.05)
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(LAST)


def fail_at_exit() -> None:
    """From an exit function, let the process end with the status `FAULTY`."""
    vars(sys)["_offbeat_exit"] = _LastExit(FAULTY)


class _LastExit:
    """Sets the exit ``status`` of the process, by calling ``os._exit`` when this object is deleted.

    An ``atexit`` function cannot change the status, and must not cut the other ones short. So the object is kept in
    ``sys``, which Python empties last, after it has closed the script's files.
    """

    def __init__(self, status: int) -> None:
        self._exit = partial(os._exit, status)

    def __del__(self) -> None:
        self._exit()


def _create(folder: Path) -> Path:
    """Create the folder. Raises `FolderInUse` while the server of an earlier process of the job still has it."""
    folder.mkdir(parents=True, exist_ok=True)
    FolderLock(folder, "server").close()
    return folder
