"""Runs the servers and workers of a run as processes of this machine. `Supervisor` decides what happens to them."""

import contextlib
import json
import logging
import os
import secrets
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base.children import TICK, Request, await_output, stop_signals
from .._base.json import numbers
from .._base.last_words import VARIABLE, LastWords
from .._base.log import LAUNCH, printable
from .._base.machine import kept_awake, may_fall_asleep
from .._base.security import read_token
from ..runtime.shutdown import GRACE
from .events import (
    Dismissed,
    Effect,
    Event,
    Exited,
    Kill,
    Listening,
    Notify,
    Paused,
    ServerStatus,
    ShortOfMemory,
    Signalled,
    Start,
    Terminate,
)
from .folder import PauseRequest
from .processes import LogFile, Process
from .supervisor import Phase, RunOutcome, Supervisor
from .terminal import Echoes, VirtualTerminal, plain

if TYPE_CHECKING:
    from .guest import GuestLauncher

LATE = 30.0
"""Seconds of age from which a notice is shown with its own time, as at a guest that was cut off."""


@dataclass
class LocalRun:
    """The launcher's main loop. It passes what the processes do to a `Supervisor`, and carries out its decisions.

    A run has some workers, and one server, or several that each hold a shard of the model.
    """

    folder: Path
    """Where logs, trace, snapshots and the model are written."""
    server: Sequence[str]
    """The command of a server, to which its port, folder and shard are added."""
    worker: Sequence[str]
    """The command of a worker."""
    workers: int
    """How many workers, at least 1."""
    shards: int = 1
    """How many servers, at least 1."""
    restarts: int = 10
    """How often each process may be restarted in an hour."""
    ranks: int = 1
    """Processes of each worker, started by torchrun. If there are several, `shards` must be as many."""
    environment: dict[str, str] = field(default_factory=dict, repr=False)
    """Environment variables for all processes, in addition to those of this one."""
    grace: float = GRACE
    """Seconds after which a worker that was asked to stop is killed."""
    resume: bool = False
    """Whether the servers resume from the last snapshot."""
    log: logging.Logger = LAUNCH
    on_status: Callable[[dict[str, Any]], None] = lambda status: None
    """Called with the status of the first server, about once a second."""
    on_line: Callable[[int, str], bool | None] = lambda worker, text: None
    """Called with the number of a worker and each line that it has printed. Returns whether it shows that.
    A line may have the codes of colours."""
    on_bars: Callable[[int, list[str]], None] = lambda worker, rows: None
    """Called with the number of a worker and its progress bars, when they change."""
    terminal: os.terminal_size | None = None
    """The size of the terminal on which these are redrawn. `on_bars` then also gets lines that are not finished."""
    each_worker: Sequence[dict[str, str]] = ()
    """Further variables for each worker, in the order of their numbers."""
    invited: Callable[[], str] | None = None
    """For a run with an invitation: called once, when the server listens. Returns the token of the run."""
    guest: GuestLauncher | None = None
    """Takes the place of the server if another machine hosts the run."""
    first_worker: int = 0
    """The number of the first worker."""
    is_trainer: bool = False
    """Whether the workers run under ``--trainer``."""
    may_be_unported: bool = False
    """Whether the script may lack a port to offbeat, so that one worker is tried first: see `Supervisor`."""
    _echoes: Echoes = field(default_factory=Echoes, init=False)
    _announced: set[str] | None = field(default=None, init=False)  # the names of the notices in the last status

    def run(self) -> Supervisor:
        """Start all processes, and return when none is left. The supervisor then knows how the run has ended.

        Each of the `stop_signals` ends the run cleanly, and a second one at once. No process is left in any case, even
        if this one is killed: see `Child`.
        """
        logs = self.folder / "logs"
        logs.mkdir(parents=True, exist_ok=True)
        PauseRequest(self.folder).take()  # for an earlier launcher
        self._log_file = LogFile(logs / "launch.log")
        self._token = read_token() or secrets.token_urlsafe(32)
        self._addresses: dict[str, str] = {}
        supervisor = Supervisor(
            self.shards,
            self.workers,
            self.restarts,
            str(logs),
            self.grace,
            self.first_worker,
            self.guest is not None,
            self.is_trainer,
            self.may_be_unported,
        )
        self._supervisor = supervisor
        self._processes = {
            name: Process(Path(record.log), None if record.is_server else self.terminal)
            for name, record in supervisor.processes.items()
        }
        self._screens = {worker.name: VirtualTerminal() for worker in supervisor.workers}
        self._bars: dict[str, list[str]] = {name: [] for name in self._screens}
        self._servers = [server.name for server in supervisor.servers]
        if self.guest is not None:
            self._processes[self._servers[0]] = self.guest
        signals: list[int] = []  # handlers only append: a lock might be held by the code that they interrupt
        handlers = {n: signal.signal(n, lambda number, frame: signals.append(number)) for n in stop_signals()}
        self._awake = contextlib.ExitStack()
        try:
            self._keep_awake(True)
            if (self.invited or self.guest) and (warning := may_fall_asleep()):
                self._carry_out([Notify(warning)])
            self._carry_out(supervisor.begin(time.perf_counter()))
            while not supervisor.ended:
                for event in (*self._events(), None):
                    self._carry_out(supervisor.handle(event, time.perf_counter()))
                while signals:
                    self._carry_out(supervisor.handle(Signalled(signals.pop(0)), time.perf_counter()))
            return supervisor
        finally:
            for process in self._processes.values():
                process.kill()
            until = time.perf_counter() + GRACE
            while any(p.running for p in self._processes.values()) and time.perf_counter() < until:
                for process in self._processes.values():
                    process.poll()
                time.sleep(TICK)
            for process in self._processes.values():
                process.close()
            for number, handler in handlers.items():
                signal.signal(number, handler)
            self._awake.close()

    def _keep_awake(self, is_needed: bool) -> None:
        self._awake.close()
        if is_needed:
            self._awake.enter_context(kept_awake())

    def _events(self) -> Iterator[Event]:
        """Wait for news, but not for long, and yield what has happened since the last call."""
        processes = self._processes.values()
        await_output([] if any(p.is_ending for p in processes) else [p.writer for p in processes if p.writer])
        if (pauses := PauseRequest(self.folder).take()) is not None:
            if self.guest is not None:  # a host serves the others while it is paused
                self._keep_awake(not pauses)
            yield Paused(pauses)
        for name, process in self._processes.items():
            code = process.poll()
            if name in self._servers:
                yield from self._read(name, process.read_lines())
            else:
                self._show_output(name, has_exited=code is not None)
            if code is not None:
                yield Exited(name, code, without_report(process.tail()), LastWords.take(self._words_file(name)))

    def _show_output(self, name: str, has_exited: bool) -> None:
        """Pass on what a worker has written."""
        process, screen, worker = self._processes[name], self._screens[name], int(name.split()[1])
        for part in process.read_output():
            screen.add(part, time.perf_counter())
        lines = screen.take_lines(time.perf_counter(), has_ended=has_exited or process.writer is None)
        bars = screen.bars if self.terminal is None else screen.rows
        if self._supervisor.is_cut_off(name):
            lines, bars = [], []
        with contextlib.suppress(OSError):  # the terminal is closed
            if bars != self._bars[name]:
                self._bars[name] = bars
                self.on_bars(worker, bars)
            for line in lines:
                self._show_line(worker, line)

    def _read(self, name: str, lines: Iterable[bytes]) -> Iterator[Event]:
        """Handle the output of a server: its status as JSON, at first with its address."""
        for text in lines:
            try:
                content = json.loads(text)
            except ValueError:
                continue
            if not isinstance(content, dict):
                continue
            if content.get("shortage"):  # before the status, after which dead workers are restarted
                yield ShortOfMemory(name, content["shortage"])
            if content.get("failure"):
                yield Dismissed(content["failure"])
            if "made" in content and name == self._servers[0]:  # first: workers start when the server listens
                yield ServerStatus.of(content)
                if self.guest is not None:
                    self.guest.request.has_ended = self._supervisor.have_scripts_ended
                for notice in self._take_new_notices(content):
                    self._show_notice(notice)
                with contextlib.suppress(OSError):  # the terminal is closed
                    self.on_status(content | {"workers": [numbers(worker) for worker in content["workers"]]})
            if "address" in content:
                if self.invited is not None and not self._addresses:
                    self._token = self.invited()
                self._addresses[name] = content["address"]
                yield Listening(name, bool(content.get("over")))

    def _take_new_notices(self, status: dict[str, Any]) -> list[str]:
        """The host's notices that are yet to be shown. A guest skips those before it came."""
        notices = [*status.get("notices", ()), *((text, 0.0, text) for text in status.get("refusals", ()))]
        known = self._announced
        self._announced = {name for name, _, _ in notices}
        if known is None:
            known = set() if self.guest is None else self._announced
        texts = []
        for name, age, text in notices:
            if name not in known:
                moment = time.strftime("at %H:%M:%S: ", time.localtime(time.time() - age)) if age > LATE else ""
                texts.append(moment + text)
        return texts

    def _show_line(self, worker: int, line: str) -> None:
        if not self._echoes.take(plain(line), of="host") and self.on_line(worker, line):
            self._echoes.note_shown(plain(line), "worker")

    def _show_notice(self, text: str) -> None:
        self._record(text)
        if not self._echoes.take(text, of="worker"):
            self._echoes.note_shown(text, "host")
            self.log.warning(text)

    def _record(self, text: str) -> None:
        line = f"{time.strftime('%Y-%m-%d %H:%M:%S')} {printable(text)}\n"
        self._log_file.add(line.encode(errors="backslashreplace"))

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Notify):
                self._record(effect.text)
                self.log.warning(effect.text)
                continue
            process = self._processes[effect.name]
            if isinstance(effect, Start):
                self._start(effect.name, process)
            elif isinstance(effect, Terminate):
                if self._supervisor.phase is Phase.STOPPING and self.guest is None:
                    self._processes[self._servers[0]].ask(Request.PREPARE)
                is_final = self.invited and effect.name in self._servers and self._supervisor.ending is RunOutcome.OVER
                process.ask(Request.FINISH if is_final else Request.STOP)
            elif isinstance(effect, Kill):
                process.kill()

    def _start(self, name: str, process: Process) -> None:
        environment = {**os.environ, **self.environment, "OFFBEAT_TOKEN": self._token, "OFFBEAT_STOP_STATUS": "0"}
        environment[VARIABLE] = str(self._words_file(name))
        LastWords.take(self._words_file(name))  # of a process that has outlived an earlier launcher
        number = name.split()[1]
        if name in self._servers:
            folder = self.folder if self.shards == 1 else self.folder / f"shard-{number}"
            command = [*self.server, "--out", str(folder), "--shard", number, str(self.shards)]
            if name in self._addresses:  # a restart: it resumes, at the same address
                command += ["--reopen", "--port", self._addresses[name].rpartition(":")[2]]
            elif self.resume:
                command += ["--resume"]
            process.start(command, environment, structured=True)
            return
        servers = ",".join(self._addresses[server] for server in self._servers)
        environment |= {"OFFBEAT_SERVER": servers, "OFFBEAT_WORKER": number, "OFFBEAT_GRACE": f"{self.grace:g}"}
        local = str(int(number) - self.first_worker)
        environment |= {"OFFBEAT_LOCAL_WORKER": local, "OFFBEAT_INVITED": "1" if self.invited else "0"}
        environment["OFFBEAT_WORKER_FOLDER"] = str((self.folder / "workers" / local).resolve())
        environment |= self.each_worker[int(number) - self.first_worker] if self.each_worker else {}
        environment.setdefault("PYTHONUNBUFFERED", "1")  # so that the log has each line as soon as it is printed
        process.start(self._worker_command(), environment)

    def _words_file(self, name: str) -> Path:
        return Path(self._supervisor.processes[name].log).with_suffix(".exit").resolve()

    def _worker_command(self) -> Sequence[str]:
        """The command of a worker, or of torchrun that starts its ranks."""
        if self.ranks == 1:
            return self.worker
        # torchrun binds any port for its store, and tells the ranks which
        store = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
        python, *script = self.worker
        return [python, "-m", "torch.distributed.run", "--nproc-per-node", str(self.ranks), *store, *script]


def without_report(tail: tuple[str, ...]) -> tuple[str, ...]:
    """The last lines of a script's output. The report that torchrun adds is removed: it does not contain the cause."""
    report = next((k for k, line in enumerate(tail) if "torch/distributed/elastic" in line), len(tail))
    return tail[:report] or tail
