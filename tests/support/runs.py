"""Real runs for tests: a server and its workers as threads, or as processes that end with the test at the latest."""

import contextlib
import faulthandler
import json
import logging
import os
import random
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Any

import psutil
import pytest
import torch
from torch import Tensor

import offbeat as ob
from offbeat.cli.run import train
from offbeat.entry import join_server
from offbeat.experiment import rerun
from offbeat.host.host import Host
from offbeat.names import read
from offbeat.parameter_server.exchange import RemoteServer
from offbeat.parameter_server.worker import Worker
from offbeat.run_folder.weights import Weights
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.describe import task_hello
from offbeat.runtime.worker.dialing import Applicant, OwnModel
from offbeat.runtime.worker.driver import PLAIN
from offbeat.storage import snapshot
from tests.support.gate import Gate

TOKEN = "only these know it"
ENDLESS = 10**8
"""A number of gradients that no run of a test reaches."""
TEST_TIMEOUT = 400.0
"""Seconds after which a hanging test is stopped. No test takes nearly as long, even on a busy machine."""


def guarded(script: str) -> str:
    """``script`` as one that the processes of a loader can import. They are forked from a process that has torch."""
    return f'import torch\nif __name__ == "__main__":\n{textwrap.indent(script, "    ")}'


def wait_until(condition: Callable[[], Any], awaited: str, seconds: float = 120.0) -> Any:
    """Poll ``condition()`` until it is true, and return its value.

    Raises ``TimeoutError`` after ``seconds``. Its message begins with ``awaited``, the event that the test waits for.
    """
    end = time.perf_counter() + seconds
    while not (value := condition()):
        if time.perf_counter() > end:
            raise TimeoutError(f"{awaited}: not within {seconds:g} s")
        time.sleep(0.005)
    return value


def join_thread(thread: threading.Thread, seconds: float = 120.0) -> None:
    """Wait for the end of a thread. Raises ``TimeoutError`` after ``seconds``."""
    thread.join(seconds)
    if thread.is_alive():
        raise TimeoutError(f"the end of {thread.name}: not within {seconds:g} s")


def gradient_counts(trace: Path) -> Counter[int]:
    """The number of gradients of each worker in a trace that may not exist yet, or whose last line is being written."""
    lines = trace.read_text().splitlines(keepends=True)[1:] if trace.exists() else []
    entries = [json.loads(line) for line in lines if line.endswith("\n")]
    return Counter(entry["worker"] for entry in entries if "step" in entry)


class LineCollector(logging.Handler):
    """Appends the text of each log record to ``lines``."""

    def __init__(self, lines: list[str]) -> None:
        super().__init__()
        self.lines = lines

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())


def make_logger(lines: list[str] | None = None) -> logging.Logger:
    """A new logger that appends its lines to ``lines``, or drops them."""
    log = logging.Logger("test")
    log.addHandler(LineCollector([] if lines is None else lines))
    return log


def busy_threads() -> set[int]:
    """The other threads that run code of this package. Those that torch's compiler leaves behind do not."""
    package = str(Path(ob.__file__).parent)
    busy = set[int]()
    for thread, top_frame in (sys._current_frames() | {threading.get_ident(): None}).items():
        frame: FrameType | None = top_frame
        while frame is not None:
            if frame.f_code.co_filename.startswith(package):
                busy.add(thread)
            frame = frame.f_back
    return busy


def wait_for_threads(before: set[int]) -> None:
    """Wait until only threads in ``before`` are busy. Raises ``TimeoutError`` with the stacks of the others."""
    try:
        wait_until(lambda: busy_threads() <= before, "the end of all threads of the run")
    except TimeoutError as error:
        stacks = [
            "".join(traceback.format_stack(sys._current_frames().get(thread))) for thread in busy_threads() - before
        ]
        raise TimeoutError("\n".join([f"{error}; threads that are still busy:", *stacks])) from None


class ServerThread:
    """A run's host in a thread of this process. It starts at once."""

    wait_until = staticmethod(wait_until)

    def __init__(
        self,
        config: RunConfig,
        folder: Path,
        resume: bool = False,
        port: int = 0,
        token: str = TOKEN,
        restarted: bool = False,
        evaluations: int = 0,
        parse: Callable[[str], Any] = read,
        watch: Callable[[], None] = lambda: None,
        weights: Weights | None = None,
    ) -> None:
        self.log_lines: list[str] = []
        self.folder = folder
        self.succeeded: bool | None = None  # the result of `Host.run`; None until it returns
        self.server: Any = Host(config, token, folder, parse, make_logger(self.log_lines), port=port, weights=weights)
        try:
            self.resumed = resume and self.server.resume(restarted)
        except BaseException:
            self.server.close()
            raise

        def run() -> None:
            self.succeeded = self.server.run(watch, evaluations)

        self.thread = threading.Thread(target=run)
        self.thread.start()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server.port}"

    @property
    def state(self) -> Any:
        """The host's present `HostState`."""
        return self.server.state

    def rendezvous(self, worker: int | None = None, **other: Any) -> Rendezvous:
        """The settings with which ``worker`` connects."""
        return Rendezvous(**{"servers": (self.address,), "token": TOKEN, "worker": worker, "patience": 10.0} | other)

    def cut(self, worker: int) -> None:
        """Break the connection to a worker."""
        with self.server.network.locked():
            self.state.sessions[worker].link.abort()

    def join(self) -> None:
        """Wait until the run is over."""
        self.thread.join(120)
        assert not self.thread.is_alive(), f"the run is not over: {self.log_lines}"

    def stop(self) -> None:
        self.server.stop()
        self.join()

    def trace(self) -> ob.Trace:
        with self.server.archive.writing:
            self.server.recorder.flush()
            return ob.Trace.read(self.folder / "trace.jsonl")

    def notices(self) -> list[str]:
        return [notice.text for notice in self.trace().notices]

    def x(self) -> Tensor:
        x: Tensor = self.server.x()
        return x


def remote_server(rendezvous: Rendezvous, problem: ob.Problem, method: str = "") -> RemoteServer:
    """A worker's connections to its servers."""
    return RemoteServer(Applicant(rendezvous, OwnModel(problem.x0()), {"method": method, **task_hello(problem)}, read))


def connect_worker(rendezvous: Rendezvous, problem: ob.Problem, log: logging.Logger | None = None) -> Worker:
    """A worker that has joined the run."""
    conduct = PLAIN._replace(system=rendezvous.system)
    return join_server(remote_server(rendezvous, problem), log or make_logger(), conduct=conduct)


def run_workers(
    rendezvous: list[Rendezvous],
    problem: ob.Problem,
    seconds: tuple[float, ...] = (0.0,),
    gradients_each: int | None = None,
    done: bool = True,
) -> None:
    """Train with one worker for each entry of ``rendezvous``, in threads. They start once all have joined.

    The workers take the ``seconds`` for a gradient in turn. They train until no minibatch is left, or leave after
    ``gradients_each`` gradients and report whether they are ``done``.
    """
    all_joined = threading.Barrier(len(rendezvous))

    def work(i: int) -> None:
        pace = seconds[i % len(seconds)]
        try:
            worker = connect_worker(rendezvous[i], problem)
        except BaseException:
            all_joined.abort()
            raise
        all_joined.wait(TEST_TIMEOUT)
        if gradients_each is None:
            train(worker, problem, ob.Fixed(pace) if pace else None)
        else:
            for _ in range(gradients_each):
                g, loss = problem.grad(worker.x, worker.terms.worker, worker.node.step)
                time.sleep(pace)
                worker.step(g, float(loss))
            worker.leave(done)

    with ThreadPoolExecutor(len(rendezvous)) as pool:
        tasks = [pool.submit(work, i) for i in range(len(rendezvous))]
    errors = [error for task in tasks if (error := task.exception())]
    if errors:
        raise next((e for e in errors if not isinstance(e, threading.BrokenBarrierError)), errors[0])


@contextlib.contextmanager
def time_limit(seconds: float = TEST_TIMEOUT) -> Iterator[None]:
    """After ``seconds``, print the stacks of all threads and raise ``TimeoutError`` in the main thread."""

    def time_out(number: int, frame: Any) -> None:
        with tempfile.TemporaryFile("w+") as file:
            faulthandler.dump_traceback(file)
            file.seek(0)
            print(file.read(), file=sys.stderr)
        raise TimeoutError(f"the test has lasted {seconds:g} s")

    alarm = getattr(signal, "SIGALRM", signal.SIGABRT)  # Windows lacks the first, and interrupts no wait for any
    before = signal.signal(alarm, time_out)
    with contextlib.ExitStack() as stack:
        stack.callback(signal.signal, alarm, before)
        if sys.platform == "win32":
            (timer := threading.Timer(seconds, signal.raise_signal, [alarm])).start()
            stack.callback(timer.cancel)
        else:
            signal.setitimer(signal.ITIMER_REAL, seconds)
            stack.callback(signal.setitimer, signal.ITIMER_REAL, 0)
        yield


class ForkServer:
    """Starts processes for tests within milliseconds, as `fork_server.py` explains. It imports ``modules`` in advance."""

    def __init__(self, folder: Path, *modules: str) -> None:
        if sys.platform != "linux":
            pytest.skip("the fork server needs Linux; tests/system/test_every_system.py has real runs for this system")
        self.folder, self.python = folder, str(folder / "python")
        self.parent = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("fork_server.py")), str(folder), *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.parent.stdout
        assert self.parent.stdout.readline() == b"ready\n"

    def children(self) -> list[tuple[int, str, str, str]]:
        """The process ID, program, worker's number and local rank of each child so far. "-" stands for no number."""
        file = self.folder / "children"
        lines = file.read_text().splitlines(keepends=True) if file.exists() else []
        words = [line.split() for line in lines if line.endswith("\n")]
        return [(int(pid), program, worker, rank) for pid, program, worker, rank in words]

    def close(self) -> None:
        assert self.parent.stdin
        assert self.parent.stdout
        with contextlib.suppress(BrokenPipeError), self.parent.stdin as pipe:
            pipe.write(b"\n")  # the process of a loader may have inherited the pipe, and would keep it open
        self.parent.stdout.close()
        self.parent.wait(120)


class Processes:
    """The processes of one test."""

    def __init__(self, fork_server: ForkServer, folder: Path) -> None:
        self.fork_server, self.folder = fork_server, folder
        self._earlier = len(fork_server.children())  # a count, since the system reuses process IDs in a long test run
        self.started: list[subprocess.Popen[str]] = []
        self.environment = {n: v for n, v in os.environ.items() if not n.startswith(("OFFBEAT_", "SLURM_"))} | {
            "CI": "1"
        }

    def start(self, *words: str, forked: bool = True, **environment: str) -> subprocess.Popen[str]:
        """Start Python with these arguments. Unless it is ``forked``, the process needs seconds to import torch."""
        number = len(self.started)
        with open(self.folder / f"{number}.out", "w") as out, open(self.folder / f"{number}.err", "w") as err:
            process = subprocess.Popen(
                [self.fork_server.python if forked else sys.executable, *words],
                cwd=self.folder,
                env=self.environment | environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                text=True,
                start_new_session=True,
            )
        self.started.append(process)
        return process

    def offbeat(self, *words: str, **environment: str) -> subprocess.Popen[str]:
        """Start the command ``offbeat`` with these arguments."""
        return self.start("-m", "offbeat", *words, **environment)

    def output(self, process: subprocess.Popen[str]) -> str:
        """What a process has written to stdout and stderr so far."""
        number = self.started.index(process)
        return "".join((self.folder / f"{number}.{stream}").read_text() for stream in ("out", "err"))

    def wait(self, process: subprocess.Popen[str], seconds: float = 300.0) -> int:
        """Wait for the end of a process, and return its exit status."""
        return process.wait(seconds)

    def children(self) -> list[tuple[int, str, str, str]]:
        """Those of `ForkServer.children` that this test has started."""
        return self.fork_server.children()[self._earlier :]

    def running(self, program: str, worker: str | None = None, rank: str | None = None) -> list[int]:
        """The IDs of this test's running processes of a ``program``, such as "server" or the name of a script."""
        return [
            pid
            for pid, name, *numbers in self.children()
            if name == program and worker in (None, numbers[0]) and rank in (None, numbers[1]) and is_alive(pid)
        ]

    def kill_all(self) -> None:
        """Kill all processes of this test that still run."""
        for process in self.started:
            family = [process.pid, *descendants(process.pid)] if process.poll() is None else []
            for pid in family:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait(120)
        for pid, *_ in self.children():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)  # each has a group of its own, which no launcher knows
            wait_until(lambda pid=pid: not is_alive(pid), f"the end of process {pid}")


def load_model(folder: Path) -> Tensor:
    """The final model of a run, as one vector."""
    return snapshot.vector(folder / "model.pt")


class Run:
    """`offbeat launch` with a small problem. Its workers take the steps that the test allows, and the rest in `wait`."""

    def __init__(self, processes: Processes, *words: str, gradients: int, workers: int) -> None:
        self.processes, self.folder, self.workers = processes, processes.folder / "run", workers
        self.gate = Gate(str(processes.folder))
        argv = ["--task", "quadratic", "--gradients", str(gradients), "--workers", str(workers), "--out", "run"]
        self.argv = ["launch", *argv, "--speed", repr(self.gate), "--evaluations", "1", *words]
        self.process = processes.offbeat(*self.argv)

    def resume(self, *words: str) -> None:
        """Start the same command again with ``--resume`` and ``words``."""
        self.process = self.processes.offbeat(*self.argv, "--resume", *words)

    def gradient_counts(self) -> Counter[int]:
        """The number of gradients of each worker so far."""
        return gradient_counts(self.folder / "trace.jsonl")

    def wait_for(self, text: str, times: int = 1) -> None:
        """Wait until the output of the run has the ``text`` this many ``times``."""

        def found() -> bool:
            ended, output = self.process.poll() is not None, self.output()
            assert output.count(text) >= times or not ended, output
            return output.count(text) >= times

        wait_until(found, f"{times} times {text!r}")

    def advance(self, steps: int, until: int | None = None) -> None:
        """Let each worker take this many ``steps``, once all have joined the run.

        Returns when they have begun ``until`` steps together. The default is ``steps``, which one can take alone.
        """
        for worker in range(self.workers):
            self.wait_for(f"worker {worker} has joined")
        goal = self.gate.passed() + (steps if until is None else until)
        self.gate.allow(steps, range(self.workers))
        wait_until(lambda: self.gate.passed() >= goal, f"{goal} steps")

    def wait_for_gradients(self, gradients: int) -> None:
        """Wait until the trace has this many ``gradients``."""
        wait_until(lambda: self.gradient_counts().total() >= gradients, f"{gradients} gradients")

    def kill_workers(self, kills: int) -> None:
        """Kill random workers while the run goes on. It takes at most 50 steps of each worker for each kill."""
        rng = random.Random(3)
        for kill in range(kills):
            self.advance(50, until=rng.randrange(10, 50))
            victim = rng.choice(wait_until(lambda: self.processes.running("worker"), "a worker that is alive"))
            os.kill(victim, signal.SIGKILL)
            self.wait_for("was killed by SIGKILL", kill + 1)

    def wait_for_snapshot(self) -> None:
        """Wait for a snapshot that is begun from now on."""

        def newest() -> int:
            return max((int(path.stem) for path in snapshot.list_snapshots(self.folder / "snapshots")), default=0)

        first = newest()
        wait_until(lambda: newest() >= first + 2, "two more snapshots")

    @contextlib.contextmanager
    def suspended(self, program: str, worker: str | None = None) -> Iterator[None]:
        """Stop a process of the run by SIGSTOP, and let it continue after the block."""
        os.kill(pid := self.pid(program, worker), signal.SIGSTOP)
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        wait_until(lambda: all(state_of(int(thread.name)) in "TZX" for thread in threads), f"the stop of {program}")
        yield
        os.kill(pid, signal.SIGCONT)

    def pid(self, program: str, worker: str | None = None) -> int:
        """Wait until the run has a process of this ``program``, and return its ID."""
        found: list[int] = wait_until(lambda: self.processes.running(program, worker), f"{program} {worker or ''}")
        return found[0]

    def output(self) -> str:
        """The output of the launcher, and the logs of its servers and workers."""
        files = sorted(self.folder.glob("logs/*-*.log"))  # without the launcher's own log, which repeats its output
        logs = "".join(f"\n{file.name}:\n{file.read_text()}" for file in files)
        return self.processes.output(self.process) + logs

    def read_log(self, name: str) -> str:
        return (self.folder / "logs" / f"{name}.log").read_text()

    def wait(self, status: int = 0, replays: bool = True) -> ob.Trace:
        """Open the gate, wait for the end of the run, and return its trace.

        Checks that the exit status is ``status``, that no process is left, and, if ``replays``, that a replay of the
        trace gives the final model.
        """
        self.gate.open()
        assert self.processes.wait(self.process) == status, self.output()
        assert not self.processes.running("server")
        assert not self.processes.running("worker")
        trace = ob.Trace.read(self.folder / "trace.jsonl")
        if replays:
            torch.testing.assert_close(rerun(trace).x, load_model(self.folder), rtol=1e-9, atol=0)
        assert "Traceback" not in self.output()
        return trace


def state_of(pid: int) -> str:
    """The kernel's letter for the state of a process or thread: T if it is stopped, Z a zombie, X if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "X"


def is_alive(pid: int) -> bool:
    """Whether the process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    except psutil.NoSuchProcess:
        return False


def descendants(pid: int) -> list[int]:
    """The IDs of all processes that descend from a process."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.NoSuchProcess:
        return []
