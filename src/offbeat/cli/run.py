"""The commands ``offbeat server`` and ``offbeat worker``, each of which runs a single process of a run."""

import contextlib
import gc
import math
import os
import secrets
import shlex
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import msgspec
import torch
from cyclopts import Parameter

from .._base import seeds
from .._base.children import VARIABLE, Request, follow_parent
from .._base.json import dumps
from .._base.log import SERVER, STAMPED, WORKER, Lines, lines_to
from .._base.machine import kept_awake
from .._base.security import is_loopback, read_token
from ..core.problem import Problem, widened
from ..core.values import check_count, require
from ..errors import Failure
from ..kernels.vector import load_dispatch
from ..model import vitals
from ..names import launched_method, load, method_of, read
from ..runtime.protocol.config import RunConfig
from ..simulator.cluster import Fault
from ..simulator.speed import Speed
from ..watch import status
from ..watch.watcher import prepare_watcher
from .board import board
from .command import FAILED, Command, UsageError, require_counts, usage_errors, writable
from .display import drain, err, shown, unblocked_output
from .flags import Adapt, ModuleNames, Trackers, task_of, typed
from .invitation import PORTS, Invitation, Whereabouts, invitation

if TYPE_CHECKING:
    from ..host.host import Host
    from ..run_folder.weights import Weights
    from ..runtime.worker.driver import Driver


@dataclass(frozen=True)
class Serve(Command):
    """Host a run for workers on this and other machines. They need its address (HOST:PORT) and OFFBEAT_TOKEN."""

    GROUPS: ClassVar = {
        "connection": "invite host port advertise address_file relay transport",
        "saving and recovery": "resume reopen snapshot_every timeout idle_timeout keep_serving",
        "monitoring": "page track status evaluations",
        "training": "method exact adapt gain gradients seed imports",
        "large model": "weights shard device memory_limit",
    }

    method: Annotated[str | None, Parameter(metavar="METHOD", show_default="the first worker's")] = None
    """The training method: a name from `offbeat methods`, optionally with settings, as in "dana-zero(lr=0.02)"."""
    invite: bool = False
    """Print an invitation that other machines pass to `offbeat join`. It contains this machine's addresses, the port
    and a random secret, and stays valid when the run is resumed. Implies --relay."""
    host: Annotated[
        str | None,
        Parameter(metavar="ADDRESS", show_default="127.0.0.1, or 0.0.0.0 with --address-file or --invite"),
    ] = None
    """The address to listen on. Connections from other machines are encrypted. Those that do not share your home folder
    need the run's secret: set OFFBEAT_TOKEN, or use --address-file or --invite."""
    port: int = 0
    """The port to listen on. 0 picks a free port; with --invite, the first free port from 7460."""
    address_file: Annotated[Path | None, Parameter(metavar="FILE")] = None
    """Write the run's address and secret to this file on a shared file system. Workers join with
    OFFBEAT_SERVER=file:FILE, even after the server has moved. A secret is generated if OFFBEAT_TOKEN is not set."""
    advertise: Annotated[str | None, Parameter(metavar="ADDRESS", show_default="this machine's")] = None
    """The address that workers connect to, if it differs from the one that the server listens on. With --invite,
    separate several with commas."""
    relay: bool = False
    """Send all traffic between workers through this process, so that workers need no open port. By default, only
    workers that cannot connect to each other use the relay."""
    weights: Annotated[Path | None, Parameter(metavar="PATH")] = None
    """The pretrained model that the script loads: a file, or a folder with safetensors files. The first worker then
    uploads only the weights that differ from it."""
    workers: int = 1
    """Number of workers that must finish their training loops before the run ends. More workers may join and leave."""
    gradients: Annotated[int | None, Parameter(show_default="until the loops end")] = None
    """Length of the run: the total number of minibatch gradients of all workers."""
    seed: int = 0
    """Random seed for the order of the data; 0 leaves a script's order to its own seed."""
    transport: Literal["auto", "shared", "tcp"] = "auto"
    """How processes connect. auto uses Unix sockets within a machine, and TCP between machines. shared admits only
    workers of this machine."""
    shard: Annotated[tuple[int, int], Parameter(metavar="INDEX COUNT")] = (0, 1)
    """Which part of the model this server holds, counted from 0, and the number of parts."""
    device: str = "cpu"
    """The device on which the server keeps and updates the model, such as cuda."""
    timeout: Annotated[float, Parameter(metavar="SECONDS")] = 30.0
    """Consider a worker dead if it has not responded for this long."""
    snapshot_every: Annotated[float | None, Parameter(metavar="SECONDS", show_default="30, or longer")] = None
    """Time between snapshots, and between checkpoints of shared steps. By default, it grows to ten minutes as the run
    ages, and further if writing them takes more than 5 % of the time."""
    memory_limit: Annotated[float | None, Parameter(metavar="GB", show_default="the machine's or container's")] = None
    """Main memory that this server may use. A run that needs more is refused."""
    idle_timeout: Annotated[float, Parameter(metavar="SECONDS")] = 60.0
    """End the run after this long without any worker, if one has finished its loop and no minibatch is left."""
    evaluations: int = 20
    """Number of times to evaluate the model of a built-in task, evenly spaced over the run."""
    resume: bool = False
    """Resume the run that is saved in --out, if there is one. All workers must be restarted."""
    reopen: bool = False
    """Resume after only the server has stopped. Workers that are still training reconnect by themselves."""
    exact: bool = False
    """Train the model of worker 0 alone: share every step, synchronously and without quantization."""
    gain: float = 1.0
    """A factor for the learning rate of the workers' scripts."""
    adapt: Adapt = False
    keep_serving: bool = False
    """When the run is over, keep running until SIGTERM. Use this in a Kubernetes StatefulSet, which restarts a server
    that exits."""
    page: Annotated[str | None, Parameter(metavar="[HOST:]PORT")] = None
    """Serve a live page and metrics on this port (0 picks a free port). Other machines need the secret in the file
    page-token of the run's folder."""
    track: Trackers = ()
    """Log metrics to these trackers: csv, tensorboard, wandb, mlflow, or your own MODULE:CLASS."""
    status: bool = False
    """Print the status to standard output as JSON lines, instead of showing a table."""
    resident: Annotated[str | None, Parameter(metavar="JSON")] = None
    """Internal. `offbeat launch --invite` uses it to pass this machine's name, workers and script."""
    started_by: Annotated[str | None, Parameter(metavar="COMMAND")] = None
    """Internal. `offbeat.ddp` passes its command, for the summary and the page that this process then writes."""
    imports: ModuleNames = ()
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="runs/server, runs/server-2, ...")] = None
    """The folder for the trace, snapshots and model. It may contain a run only with --resume or --reopen."""

    def __post_init__(self) -> None:
        require_counts(self, "evaluations")
        require(self, "port", 0 <= self.port < 2**16, "must be from 0 to 65535")
        check_count("shards", self.shard[1])

    def _open_with_invitation(
        self, config: RunConfig, folder: Path, weights: Weights | None
    ) -> tuple[Host, Invitation]:
        """A host that takes guests, and its invitation. A resumed run has the token and the port that it had."""
        from ..host.host import Host
        from ..runtime.net.network import any_host
        from ..runtime.protocol.wire.frames import Guest

        is_resumed = self.resume or self.reopen
        invited = Invitation.new(self.advertise or self._named_host, self.port, folder if is_resumed else None)
        host = self.host or (invited.hosts[0] if all(map(is_loopback, invited.hosts)) else any_host())
        ports = [invited.port] if invited.port else [*PORTS, 0]
        for port in ports:
            try:
                server = Host(config, invited.token, folder, _read, SERVER, host, port, weights=weights)
                break
            except OSError:
                if port == ports[-1]:
                    raise
        reception = server.invite(None if self.resident is None else msgspec.json.decode(self.resident, type=Guest))
        reception.stays = self.keep_serving
        reception.hash_seed = seeds.settle_seed(folder, is_resumed)
        reception.start_seed = seeds.settle_start_seed(folder)
        if is_resumed:
            reception.resume(is_restarted=not self.reopen)
        return server, replace(invited, port=server.port)

    @property
    def _named_host(self) -> str | None:
        """The address to listen on, unless that is all interfaces."""
        return None if self.host in ("0.0.0.0", "::") else self.host

    def _address(self, host: str, port: int) -> str:
        """The address of a server without an invitation, which listens at ``host``. Logs what is wrong with it."""
        from ..runtime.rendezvous import own_address

        everywhere = host in ("0.0.0.0", "::")
        public_host = self.advertise or (own_address() if everywhere else host)
        if not public_host:
            SERVER.warning(
                "the address of this machine is unknown, so only its own processes can join: give it with --advertise"
            )
            public_host = "127.0.0.1"
        return f"{f'[{public_host}]' if ':' in public_host else public_host}:{port}"

    @unblocked_output()
    @lines_to(Lines(STAMPED))
    def run(self, argv: Sequence[str]) -> int:
        from ..host.host import Host
        from ..launcher.folder import claim
        from ..run_folder.weights import Weights
        from ..runtime.net.network import any_host
        from ..runtime.rendezvous import FILE, AddressFile
        from ..runtime.shutdown import INCOMPLETE, LEAVING, stop_status
        from .ending import read_trace, show_outcome, write_results

        if "OMP_NUM_THREADS" not in os.environ:
            torch.set_num_threads(1)
        with usage_errors():
            if self.invite and (self.address_file is not None or self.shard != (0, 1)):
                raise ValueError("--invite needs one server and no address file: leave out --address-file and --shard")
            load(self.imports)
            method = None if self.method is None else method_of(self.method)
            config = RunConfig(
                method,
                self.gradients,
                self.workers,
                self.seed,
                self.transport,
                self.timeout,
                min(1.0, self.timeout / 4),
                self.snapshot_every,
                self.shard,
                self.device,
                self.idle_timeout,
                self.memory_limit,
                self.relay or self.invite,
                self.invite,
                has_launcher=self.status and VARIABLE in os.environ,
                is_exact=typed(self, "exact", argv),
                gain=typed(self, "gain", argv),
                adapts=typed(self, "adapt", argv),
            )
            weights = None if self.weights is None else Weights(self.weights)
            default, stopped = Path("runs/server"), stop_status()
            folder, lock = claim(self.out, default, "server", writable, self.resume or self.reopen)
            address_file = None if self.address_file is None else AddressFile(self.address_file)
            token = read_token() or ("" if address_file is None else address_file.token or secrets.token_hex(32))
            host = self.host or ("127.0.0.1" if address_file is None else any_host())
            watcher = prepare_watcher(self.page, self.track)
            if self.invite:
                server, invited = self._open_with_invitation(config, folder, weights)
            else:
                server, invited = Host(config, token, folder, _read, SERVER, host, self.port, weights=weights), None
            if self.resume or self.reopen:
                _resume(server, folder, self.reopen)
            if invited is not None:
                invited.store(folder)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: server.stop(LEAVING))
        answers: dict[Request, Callable[[], None]] = {
            Request.PREPARE: server.expect_stop,
            Request.STOP: lambda: server.ask_to_stop(LEAVING),
            Request.FINISH: server.finish,
        }
        follow_parent(lambda request: answers[request]())
        if invited is None:
            address = self._address(host, server.port)
        else:  # at which the workers of this machine reach it
            listens = server.listener.host
            own = "127.0.0.1" if listens in ("0.0.0.0", "::") else listens
            address = replace(invited, hosts=(own,)).addresses[0]
        if address_file is not None:
            address_file.write(address, token)
        with (
            contextlib.ExitStack() as live,
            watcher(folder) as forward_log,
            kept_awake() if invited is not None and not self.status else contextlib.nullcontext(),
            Whereabouts(server, invited, self.advertise is None) as whereabouts,
        ):
            show_status = _print_status if self.status else live.enter_context(board())
            if self.status:
                # with the counts of a resumed run, so that a launcher can tell which workers join from now on
                _print_status(server.status() | {"address": address, "over": server.over()})
            elif invited is not None:
                invited.show(folder, ["SCRIPT"])
            else:
                err.print(
                    "offbeat: workers may join with OFFBEAT_SERVER="
                    f"{address if address_file is None else f'{FILE}{self.address_file}'}"
                )
                err.print(
                    f"offbeat: {invitation(address, bool(token), self.address_file)}", markup=False, soft_wrap=True
                )
            if method is None:  # the automatic mode always uses vectors, and no worker is ready yet
                load_dispatch()
            gc.freeze()  # a full collection would search all of torch for 0.1 s, while all threads wait
            complete = server.run(_reporter(server, show_status, (forward_log, whereabouts.check)), self.evaluations)
            is_over = not server.stop_request.is_asked or server.stop_request.is_final
            # tells a launcher which workers have left, and what is wrong with the result
            _reporter(
                server,
                lambda last: show_status(last | {"fault": server.finalizer.verdict or server.finalizer.lacks}),
                over=True,
            )()
            live.close()  # the table erases the last lines of the terminal, so nothing may be printed below it
            if not self.status:
                show_outcome(status.RunStatus(server.status()))
            if self.started_by is not None and complete and is_over:
                write_results(read_trace(folder), folder, self.started_by, model=True)
            if self.keep_serving and complete and not server.stop_request.is_asked:
                SERVER.info(
                    f"the run is over, and its files are in {folder}; this process keeps running until it is stopped"
                )
                while not server.stop_request.is_asked:
                    time.sleep(0.2)
        lock.close()
        for number in (signal.SIGTERM, signal.SIGINT):  # Python removes handlers before it exits
            signal.signal(number, signal.SIG_IGN)
        failed = INCOMPLETE if is_over and server.finalizer.is_written and server.state.lifecycle.miscounted else FAILED
        if (
            complete and (server.finalizer.verdict or server.finalizer.lacks) and not self.status
        ):  # a launcher reads it in the trace
            return _exit_if_busy(server, INCOMPLETE)
        return _exit_if_busy(server, failed if not complete else 0 if is_over else stopped)


@dataclass(frozen=True)
class Work(Command):
    """Run one worker: offbeat worker --server HOST:PORT SCRIPT [ARGUMENTS], or -m MODULE, or --task TASK."""

    server: Annotated[str, Parameter(metavar="HOST:PORT", show_default="$OFFBEAT_SERVER")] = ""
    """The address of the server. With several shards, give all their addresses, separated by commas."""
    task: Annotated[str | None, Parameter(metavar="TASK")] = None
    """A built-in task to train: a name from `offbeat tasks`, or an expression such as
    "Digits(batch=16)"."""
    imports: ModuleNames = ()
    number: Annotated[int | None, Parameter(show_default="$OFFBEAT_WORKER, or a free number")] = None
    """The number of this worker in the run."""
    restarts: int = 0
    """Maximum restarts of the script per hour. For launchers that restart nothing, such as srun and mpirun."""
    speed: Speed | None = None
    """With --task: minimum seconds per gradient, such as "Fixed(0.02)"."""
    faults: tuple[Fault, ...] = ()
    """With --task: faults that slow this worker down, such as "Straggler(worker=0)"."""
    script: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        require_counts(self, "number", "restarts", least=0)

    @lines_to(Lines(STAMPED))
    def run(self, argv: Sequence[str]) -> int:
        if self.script and (self.task is not None or self.speed is not None or self.faults):
            raise UsageError(
                "--task, --speed and --faults are for tasks, and have no effect on a script: leave them out"
            )
        variables = {"OFFBEAT_SERVER": self.server, "OFFBEAT_WORKER": "" if self.number is None else str(self.number)}
        variables["OFFBEAT_IMPORT"] = shlex.join(self.imports)
        variables[seeds.HASH_VARIABLE] = seeds.choose_seed("")
        os.environ.update({name: value for name, value in variables.items() if value})
        if not os.environ.get("OFFBEAT_SERVER"):
            raise UsageError("no server is named: give --server HOST:PORT, or set OFFBEAT_SERVER")
        if self.script and (self.restarts or sys.platform == "win32"):  # which cannot replace a process's program
            from ..launcher.processes import keep

            return abs(keep([sys.executable, *self.script], self.restarts))
        if self.script:
            os.execv(sys.executable, [sys.executable, *self.script])
        if self.task is None:
            raise UsageError("nothing to do: give a script, or a task such as --task digits")
        from ..entry import enter
        from ..errors import LinkLost
        from ..replica.exit import ExitGuard
        from ..runtime.rendezvous import Rendezvous
        from ..runtime.worker.describe import task_hello

        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
        with usage_errors():
            guard = ExitGuard(WORKER)
            load(self.imports)
            problem, place = widened(task_of(self.task)), Rendezvous.read()
            method = launched_method(place.method)
            try:
                worker = enter(place, problem.x0(), method, task_hello(problem), read, WORKER, guard.terminating)
                guard.joined(worker)
                train(worker, problem, self.speed, self.faults, guard.terminating)
            except (LinkLost, Failure) as error:
                err.print(f"offbeat: {shown(error)}")
                if not (isinstance(error, LinkLost) and guard.terminating()):
                    return FAILED
            finally:
                guard.forget()
        return guard.stop_status if guard.terminating() else 0


def train(
    worker: Driver,
    problem: Problem,
    speed: Speed | None = None,
    faults: Sequence[Fault] = (),
    stopped: Callable[[], bool] = lambda: False,
) -> None:
    """Take gradients of ``problem`` until there are no more minibatches, or ``stopped()`` is true. Then leave.

    With ``speed`` a gradient takes at least as long as on that simulated machine, and ``faults`` slow it further: the
    rest of the time is slept.
    """
    from ..runtime.worker.reports import Remarks

    number, began = worker.terms.worker, time.perf_counter()
    times = speed.stream(worker.terms.seed, number) if speed else None
    while not (stopped() and worker.request.free) and (ticket := worker.draw()) is not None:
        worker.book.begin(ticket)
        start = time.perf_counter()
        g, loss = problem.grad(worker.x, number, worker.node.gradient)
        duration = max(time.perf_counter() - start, next(times) if times else 0.0)
        for fault in faults:
            duration *= fault.slowdown(number, start - began)
        time.sleep(max(0.0, duration - (time.perf_counter() - start)))
        with worker.lock:
            if worker.left:  # another thread has called `leave`
                return
            worker.node.count_tokens_of(problem, worker.node.gradient)
            sizes = None if worker.node.gradient % vitals.EVERY else (vitals.size_of(worker.x), math.nan)
            worker.step(g, float(loss), Remarks(vitals=sizes))
    worker.leave(done=not stopped())


def _reporter(
    server: Host,
    show_status: Callable[[dict[str, Any]], None],
    chores: Sequence[Callable[[], None]] = (),
    over: bool = False,
) -> Callable[[], None]:
    """A function that `Host.run` calls several times a second. It shows the status and writes it into the run's folder:
    about once a second, and at once if a worker joins or leaves. It does the ``chores`` as often."""
    reported = 0.0
    members: Any = None

    def report() -> None:
        nonlocal reported, members
        with server.lock:
            state = server.state
            previous, members = (
                members,
                (
                    sorted(state.sessions),
                    dict(state.run.joins),
                    set(state.lifecycle.finished),
                    server.finalizer.activity,
                ),
            )
        if members == previous and time.perf_counter() - reported < 1.0:
            return
        reported = time.perf_counter()
        for chore in chores:
            chore()
        try:
            current = server.status()
            with contextlib.suppress(OSError):  # the disk is full
                status.write(
                    server.folder,
                    {
                        **current,
                        "over": over,
                        "complete": over and (server.stop_request.is_final or not server.stop_request.is_asked),
                    },
                )
            show_status(current)
        except BrokenPipeError:  # its starter is dead. The host of a job outlives that, for its restart: see `hosting`.
            sys.stdout = open(os.devnull, "w")  # noqa: SIM115
            server.stop_request.end_when_idle()
        except OSError:
            pass  # the output is a file on a full disk

    return report


def _exit_if_busy(server: Host, status: int) -> int:
    """Return ``status``, or exit with it at once if a thread is still running.

    All files are written and closed by now. The thread may stay inside torch's compiler for a minute, and a normal exit
    of Python would abort the process meanwhile.
    """
    if server.running_threads:
        SERVER.info(f"ended without waiting for {', '.join(server.running_threads)}")
        drain()
        os._exit(status)
    return status


def _resume(server: Host, folder: Path, again: bool) -> None:
    """Resume the run of ``folder``, or begin it again if it has no snapshot yet.

    Raises ``ValueError`` if it has files of a run and no complete snapshot, which would be overwritten.
    """
    from ..storage import snapshot

    if server.resume(restarted=not again):
        return
    if snapshot.list_snapshots(folder / "snapshots") or (folder / "model.pt").exists():
        raise ValueError(
            f"{folder} holds a run without a complete snapshot, so it cannot be resumed: choose another folder"
        )
    if (folder / "trace.jsonl").exists():
        SERVER.warning(f"{folder} holds a run that ended before its first snapshot: it starts from the beginning")


def _read(text: str) -> Any:
    """Make the method whose text a worker has sent. Raises ``ValueError`` for an unknown class."""
    try:
        return read(text)
    except ValueError as error:
        cure = "for a class of your own, name its module: put it into a file such as methods.py, and start "
        raise ValueError(f"{error}; {cure}`offbeat launch` or `offbeat server` with --import methods") from None


def _print_status(status: dict[str, Any]) -> None:
    print(dumps({**status, "made": time.perf_counter()}), flush=True)
