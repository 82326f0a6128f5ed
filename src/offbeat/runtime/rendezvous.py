"""How a process finds its run, from the environment variables that its launcher has set.

``offbeat launch`` sets ``OFFBEAT_SERVER`` and others, which `Rendezvous.read` reads. Other launchers, such as torchrun
or SLURM, start several processes as a *job*, whose rank 0 then hosts the run: see `jobs`.
"""

import contextlib
import hashlib
import hmac
import json
import os
import shlex
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import cast

from .._base.files import replace_text
from .._base.json import dumps
from .._base.log import WORKER
from .._base.security import is_loopback, key, require_secret, unpadded, users_token
from .._base.switches import Wish, checked_wish
from ..errors import LinkLost
from .jobs import Job, find_job
from .net.system import SYSTEM, System

Address = str | Callable[[], str]
"""The address of a server (HOST:PORT), or a function that returns it. The function is called each time the server is
dialled, so the server may move."""
FILE = "file:"
"""The prefix of ``OFFBEAT_SERVER`` if it names a file that contains the server's address."""
OTHER_DATA_MARK = "has-other-data.txt"
"""The file in `Rendezvous.copy_to` which says that this machine's training data differ from the run's."""
INTERNET = "198.51.100.1"
"""An address that stands for the internet when a route is looked up. It is reserved for documentation (RFC 5737)."""


@dataclass(frozen=True)
class Rendezvous:
    """Where a worker finds its run, and how it joins."""

    servers: tuple[Address, ...] = ()
    """The server, or its shards in order; empty for a worker that trains alone."""
    token: str = field(default="", repr=False)
    """The secret that all processes of a run share; empty for the one in a private file of this user."""
    worker: int | None = None
    """The worker's number; None if the server assigns one."""
    method: str = ""
    """The ``repr`` of the method that the launcher names; empty if it names none."""
    patience: float = 60.0
    """Seconds for which a worker tries to connect to the server."""
    timeout: float = 30.0
    """Seconds of silence after which a connection counts as lost. The server's value replaces this one when the worker
    joins."""
    host: str = ""
    """The address at which other workers reach this one; empty for the address from which it reaches the server."""
    job: Job | None = None
    """The job that this process belongs to, if its launcher has started several processes. Rank 0 of a job hosts the
    run."""
    backend: str = field(default_factory=lambda: os.environ.get("OFFBEAT_BACKEND", ""))
    """``nccl`` or ``gloo``: averages are taken in process groups. Empty: by messages, through main memory."""
    memory: float | None = None
    """GB of main memory that the worker may use; None: what its machine and its control groups allow."""
    imports: tuple[str, ...] = ()
    """The user's modules that define the classes of the run's method."""
    copy_to: str = ""
    """The folder in which the worker keeps a copy of the run; empty: it keeps none. ``offbeat join`` sets it."""
    worker_folder: str = ""
    """The folder, of this worker alone, in which it keeps its optimizer's state and its moving average for a restart;
    empty: it keeps none. ``offbeat launch`` and ``offbeat join`` set it."""
    use_all: bool = False
    """Whether the worker takes part even if it is expected to slow the run down. Otherwise it then stands by."""
    system: System = field(default=SYSTEM, repr=False, compare=False)
    """The clock, connections and threads of the worker's process. It is for tests, and may change."""
    share_steps: Wish | None = None
    """At worker 0, whether the workers share the micro-batches of each step: "auto", "always" or "never". None: as in
    the run's last launch, or else "auto"."""
    local_data: bool = False
    """At worker 0, whether it keeps its micro-batches to itself, so that each helper loads its own."""
    data_may_differ: bool = False
    """At worker 0, whether it continues a run although it has prepared other training data than the run has had."""
    ahead: Wish | None = None
    """At worker 0, whether the helpers of shared steps work one step ahead: "auto", "always" or "never"; None if the
    user has not said."""
    typed: tuple[str, ...] = ()
    """The settings of an optimizer, such as ``lr``, that the user has given `method` on the command line."""
    simulation: str = ""
    """The folder of the simulation whose workers the script is to stand for; empty: it is a real worker.
    ``offbeat simulate`` and ``offbeat compare`` set it."""
    is_invited: bool = False
    """Whether the run has an invitation, so that its host compares the worker's modules and settings."""
    may_differ: tuple[str, ...] = ()
    """The names of what the user allows to differ from the main worker's, such as ``optimizer``."""
    is_rank: bool = False
    """Whether the script is written for DDP, and so knows that it is one rank of several. Its process group, its random
    numbers and its schedule then stay as they are. `offbeat.ddp` sets it."""

    @property
    def has_run(self) -> bool:
        """Whether the script is part of a real or a simulated run, and was not simply started."""
        return bool(self.servers or self.simulation)

    @contextlib.contextmanager
    def current(self) -> Iterator[None]:
        """A context manager inside which `read` returns this object and ignores the environment."""
        global _current
        before, _current = _current, self
        try:
            yield
        finally:
            _current = before

    def __post_init__(self) -> None:
        checked_wish("OFFBEAT_SHARE_STEPS", "auto" if self.share_steps is None else self.share_steps)
        checked_wish("OFFBEAT_AHEAD", "auto" if self.ahead is None else self.ahead)
        if self.backend not in ("", "nccl", "gloo"):
            raise ValueError(f"OFFBEAT_BACKEND = {self.backend!r}: must be nccl or gloo, or not set")
        if self.backend:
            refuse_on_windows(f"OFFBEAT_BACKEND = {self.backend!r}")
        if self.memory is not None and not self.memory > 0:
            raise ValueError(f"OFFBEAT_MEMORY = {self.memory:g}: must be above 0 GB")
        if self.worker is not None and not 0 <= self.worker < 1 << 31:
            raise ValueError(f"OFFBEAT_WORKER = {self.worker}: must be a number of at least 0")

    @classmethod
    def read(cls, environment: Mapping[str, str] = os.environ, launchers: bool = True) -> Rendezvous:
        """Read ``OFFBEAT_SERVER``, ``OFFBEAT_TOKEN``, ``OFFBEAT_WORKER``, ``OFFBEAT_METHOD``, ``OFFBEAT_PATIENCE``,
        ``OFFBEAT_HOST``, ``OFFBEAT_BACKEND``, ``OFFBEAT_MEMORY``, ``OFFBEAT_IMPORT``, ``OFFBEAT_COPY_TO``,
        ``OFFBEAT_WORKER_FOLDER``, ``OFFBEAT_USE_ALL``, ``OFFBEAT_SHARE_STEPS``, ``OFFBEAT_AHEAD``,
        ``OFFBEAT_LOCAL_DATA``, ``OFFBEAT_DATA_MAY_DIFFER``, ``OFFBEAT_TYPED``, ``OFFBEAT_INVITED``,
        ``OFFBEAT_MAY_DIFFER`` and ``OFFBEAT_SIMULATION``.

        ``OFFBEAT_SERVER=file:PATH`` names the file with address and token of ``offbeat server --address-file PATH``.
        This method waits until the file exists. The address is read again each time the server is dialled.

        Without ``OFFBEAT_SERVER``, all processes of a job join one run, which rank 0 of the job hosts. The module
        `jobs` lists the supported launchers. ``launchers=False`` ignores them, for example if all processes of the
        job are one worker.

        Raises ``ValueError`` if a variable is not a number, if the other processes of a job cannot be found, and if
        they are on other machines and the token is short. Raises `LinkLost` if the file does not appear within
        ``OFFBEAT_PATIENCE`` seconds. On Windows it raises ``ValueError`` in a job.
        """
        if _current is not None and environment is os.environ:
            return _current
        environment = {name: unpadded(text) if "OFFBEAT_" in name else text for name, text in environment.items()}

        def number(name: str) -> float | None:
            text = environment.get(name, "")
            try:
                return float(text) if text else None
            except ValueError:
                raise ValueError(f"{name} = {text!r}: must be a number") from None

        worker, patience = environment.get("OFFBEAT_WORKER", ""), number("OFFBEAT_PATIENCE")
        if worker and not worker.isdecimal():
            raise ValueError(f"OFFBEAT_WORKER = {worker!r}: must be a number of at least 0")
        run = cls(
            tuple(map(_address, filter(None, _split(environment.get("OFFBEAT_SERVER", ""))))),
            environment.get("OFFBEAT_TOKEN", ""),
            int(worker) if worker else None,
            environment.get("OFFBEAT_METHOD", ""),
            cls.patience if patience is None else patience,
            host=environment.get("OFFBEAT_HOST", ""),
            backend=environment.get("OFFBEAT_BACKEND", ""),
            memory=number("OFFBEAT_MEMORY"),
            imports=_words(environment.get("OFFBEAT_IMPORT", "")),
            copy_to=environment.get("OFFBEAT_COPY_TO", ""),
            worker_folder=environment.get("OFFBEAT_WORKER_FOLDER", ""),
            use_all=environment.get("OFFBEAT_USE_ALL", "") not in ("", "0"),
            share_steps=cast(Wish | None, environment.get("OFFBEAT_SHARE_STEPS") or None),
            ahead=cast(Wish | None, environment.get("OFFBEAT_AHEAD") or None),
            local_data=environment.get("OFFBEAT_LOCAL_DATA", "") not in ("", "0"),
            data_may_differ=environment.get("OFFBEAT_DATA_MAY_DIFFER", "") not in ("", "0"),
            typed=tuple(environment.get("OFFBEAT_TYPED", "").split()),
            is_invited=environment.get("OFFBEAT_INVITED", "") == "1",
            may_differ=tuple(environment.get("OFFBEAT_MAY_DIFFER", "").replace(",", " ").split()),
            simulation=environment.get("OFFBEAT_SIMULATION", ""),
        )
        if run.simulation:  # also inside of a cluster's job
            return replace(run, servers=(), worker=None, copy_to="", worker_folder="")
        if run.servers and isinstance(run.servers[0], AddressFile):
            return replace(run, token=run.token or run.servers[0].wait(run.patience))
        if run.servers or not launchers or (job := find_job(environment)) is None:
            return run
        refuse_on_windows("a job of SLURM, MPI, torchrun or Kubernetes")
        require_secret(job.address or "localhost", run.token)
        return replace(
            run,
            servers=(f"{job.address or '127.0.0.1'}:{job.port}",),
            token=_job_token(run.token or users_token(), job.name or job.key),
            worker=job.rank,
            job=job,
            host=run.host or (own_address(job.address, job.other) if job.address else ""),
        )


_current: Rendezvous | None = None
"""The rendezvous whose `Rendezvous.current` is active."""


@dataclass(frozen=True)
class AddressFile:
    """A file with a server's address and the run's secret, on a file system that all machines of the run share."""

    path: Path

    def __call__(self) -> str:
        """The server's address. Raises `LinkLost` if the file is missing or malformed."""
        return self._read()["server"]

    @property
    def token(self) -> str:
        """The run's secret; empty if the file is missing or malformed."""
        try:
            return self._read()["token"]
        except LinkLost:
            return ""

    def wait(self, patience: float) -> str:
        """Wait for the file, and return the run's secret. Raises `LinkLost` after ``patience`` seconds."""
        began, logged = time.perf_counter(), False
        while True:
            try:
                return self._read()["token"]
            except LinkLost:
                if time.perf_counter() - began > patience:
                    raise
                if not logged and time.perf_counter() - began > 1:
                    WORKER.info(
                        f"waiting for {self.path}, which the run's server writes (offbeat server --address-file)"
                    )
                    logged = True
                time.sleep(0.2)

    def write(self, address: str, token: str) -> None:
        """Write the file atomically. Only this user can read it."""
        replace_text(self.path, dumps({"server": address, "token": token}), private=True)

    def _read(self) -> dict[str, str]:
        try:
            content = json.loads(self.path.read_text(encoding="utf-8"))
            return {name: str(content[name]) for name in ("server", "token")}
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise LinkLost(f"{self.path} does not say where the run is ({error})") from None


class Waiting:
    """Measures for how long a process has been trying to reach another one.

    On Windows the clock runs on while the machine sleeps. So an attempt that seems to take more than ``longest``
    seconds counts as a quarter of that.
    """

    def __init__(self, now: float, longest: float) -> None:
        self._last, self._longest, self._seconds = now, longest, 0.0

    def seconds(self, now: float) -> float:
        """The time so far, after an attempt that has failed ``now``."""
        step, self._last = now - self._last, now
        self._seconds += step if step <= self._longest else self._longest / 4
        return self._seconds


def resolve(server: Address) -> str:
    """The present address of a server. Raises `LinkLost` if it is not known."""
    return server if isinstance(server, str) else server()


def own_address(*others: str) -> str:
    """The address of this machine for other machines; empty if it has only a loopback interface.

    A machine with several networks has several addresses. The result is the address from which this machine reaches
    ``others``, names or addresses of which the first suitable one counts. Without one it is the address of the
    machine's own name, or the one from which it reaches the internet.
    """
    for other in filter(None, (*others, socket.gethostname(), INTERNET)):
        with contextlib.suppress(OSError, UnicodeError):
            for family, _, _, _, address in socket.getaddrinfo(other, 9, type=socket.SOCK_DGRAM):
                with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                    probe.connect(address)  # sends nothing, but chooses the address to send from
                    if not is_loopback(found := str(probe.getsockname()[0])):
                        return found
    return ""


def refuse_on_windows(what: str) -> None:
    """On Windows, raise ``ValueError`` for ``what``, which the user has asked for."""
    if sys.platform == "win32":
        raise ValueError(
            f"{what} is not supported on Windows: start the workers with offbeat launch or offbeat join, or use WSL 2"
        )


def _split(text: str) -> list[str]:
    """The servers in ``OFFBEAT_SERVER``. The path of a file may have commas, unless it is one of several."""
    return [text] if text.startswith(FILE) and os.path.isfile(text.removeprefix(FILE)) else text.split(",")


def _address(text: str) -> Address:
    return AddressFile(Path(text.removeprefix(FILE))) if text.startswith(FILE) else text


def _job_token(token: str, job: str) -> str:
    """The secret of the job with the name or the key ``job``; ``token`` itself for a job that has neither.

    Each job has its own secret, so a host refuses processes of another job that dial the same port.
    """
    return hmac.new(key(token), job.encode(), hashlib.sha256).hexdigest() if job else token


def _words(text: str) -> tuple[str, ...]:
    """The words of ``text``.

    One with spaces is in quotes, and a backslash is the separator of Windows, not an escape.
    """
    words = shlex.shlex(text, posix=True)
    words.whitespace_split, words.escape, words.commenters = True, "", ""
    return tuple(words)
