"""The processes of a launcher. Small programs stand for server and workers, because importing torch takes long."""

import io
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lazy_loader
import pytest

import offbeat as ob
from offbeat._base.last_words import PACKAGE
from offbeat._base.log import Lines, lines_to
from offbeat.errors import LinkLost
from offbeat.launcher.folder import FolderInUse, FolderLock, check_shards, choose, claim, holds_run
from offbeat.launcher.hosting import host
from offbeat.launcher.local_run import LocalRun, without_report
from offbeat.launcher.processes import LogFile, keep
from offbeat.launcher.supervisor import RunOutcome, Supervisor
from offbeat.runtime.jobs import Job
from offbeat.runtime.rendezvous import Rendezvous
from tests.support.runs import ForkServer, Processes, is_alive, make_logger, wait_until

WITH_OFFBEAT = {"PYTHONPATH": os.pathsep.join([str(PACKAGE.parent), str(Path(lazy_loader.__file__).parents[1])])}
SERVER = """
import json, os, signal, sys, time
def end(number, frame):
    open("snapshot", "w").close()
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
open("server.words", "a").write(" ".join(sys.argv[1:]) + "\\n")
print(json.dumps({"address": "127.0.0.1:7", "over": False}), flush=True)
while not os.path.exists("over"):
    status = {"made": time.perf_counter(), "joins": {}, "steps": {}, "finished": [], "ending": "", "workers": []}
    print(json.dumps(status), flush=True)
    time.sleep(0.02)
"""


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run each test in a folder of its own, and check that the launcher restores the handlers of signals."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("offbeat.launcher.supervisor.END_PATIENCE", 0.1)  # the test server never reports completion
    hangup = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # a launcher leaves it ignored under nohup
    before = [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    yield
    assert before == [signal.getsignal(n) for n in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    signal.signal(signal.SIGHUP, hangup)


def launch(worker: str, meanwhile: Callable[[], Any] = lambda: None, **options: Any) -> tuple[Supervisor, list[str]]:
    """Run the program ``worker`` as two workers, and ``meanwhile`` in a thread. Returns the supervisor and the log."""
    Path("server.py").write_text(SERVER)
    Path("worker.py").write_text(
        "import os, signal, subprocess, sys, time\nnumber = os.environ['OFFBEAT_WORKER']\n" + worker
    )
    log_lines: list[str] = []
    python = [sys.executable, "-S"]
    run = LocalRun(
        Path("run"), [*python, "server.py"], [*python, "worker.py"], workers=2, log=make_logger(log_lines), **options
    )
    thread = threading.Thread(target=meanwhile)
    thread.start()
    try:
        return run.run(), log_lines
    finally:
        thread.join()


def test_a_killed_worker_is_restarted_and_the_server_ends_after_all_workers() -> None:
    result, log_lines = launch(
        "if number == '1' and not os.path.exists('killed'):\n"
        "    open('killed', 'w').close()\n"
        "    os.kill(os.getpid(), signal.SIGKILL)\n"
        "print(number, os.environ['OFFBEAT_SERVER'], os.environ['OFFBEAT_GRACE'], flush=True)\n",
        grace=20.0,
    )
    assert (result.ending, result.failed, result.whole) == (RunOutcome.OVER, [], True)
    assert [line.partition(":")[0] for line in log_lines] == [
        "worker 1 was killed by SIGKILL",
        "all workers have ended, not all by the end of their loops",
    ]
    assert [Path(f"run/logs/worker-{i}.log").read_text() for i in "01"] == ["0 127.0.0.1:7 20\n", "1 127.0.0.1:7 20\n"]
    assert Path("snapshot").exists()
    log = Path("run/logs/launch.log").read_text()
    assert all(line in log for line in log_lines)


def test_workers_that_are_too_late_for_a_resumed_run_are_terminated() -> None:
    """They have joined only before the snapshot. They would dial a server that has ended, and fail the launch."""
    server = (
        "import json, time\n"
        "status = {'joins': {0: 1, 1: 1}, 'steps': {}, 'finished': [], 'ending': '', 'workers': []}\n"
        "for more in ({'address': '127.0.0.1:7'}, {}):\n"
        "    print(json.dumps(status | more | {'made': time.perf_counter()}), flush=True)\n"
    )
    python = [sys.executable, "-S", "-c"]
    worker = [*python, "import time; time.sleep(60); raise SystemExit(3)"]
    result = LocalRun(Path("run"), [*python, server], worker, workers=2, log=make_logger()).run()
    assert (result.ending, result.failed) == (RunOutcome.OVER, [])


def test_the_output_of_a_killed_script_is_in_its_log() -> None:
    launch("print('line')\nos.kill(os.getpid(), signal.SIGKILL)", restarts=0)
    assert "line" in Path("run/logs/worker-0.log").read_text()


def test_a_failing_script_is_restarted_once_and_its_error_is_shown() -> None:
    result, log_lines = launch("import offbeat\ndef train():\n    undefined\ntrain()", environment=WITH_OFFBEAT)
    text = "\n".join(log_lines)
    assert (result.ending, result.why, result.whole) == (RunOutcome.FAILED, "no worker is left", True)
    assert text.count("NameError: name 'undefined' is not defined") == 2  # once for each worker
    assert Path("run/logs/worker-0.log").read_text().count("Traceback") == 2


@pytest.mark.parametrize(
    ("script", "starts"),
    [
        ("import missing", 3),
        ("import offbeat, missing", 2),
        ("from offbeat.runtime.shutdown import *; os.environ['OFFBEAT_GRACE'] = 'x'; grace()", 1),
    ],
)
def test_a_command_that_has_started_the_script_does_not_hide_why_that_has_failed(script: str, starts: int) -> None:
    command = f"print('started')\nsubprocess.run([sys.executable, '-S', '-c', {script!r}], check=True)"
    _, log_lines = launch(command, environment=WITH_OFFBEAT)
    assert Path("run/logs/worker-0.log").read_text().count("started") == starts
    assert ("ValueError: OFFBEAT_GRACE = 'x': must be" in "".join(log_lines)) == (starts == 1)
    assert not list(Path("run/logs").glob("*.exit"))


def test_children_of_a_script_end_with_it() -> None:
    """Otherwise they would keep its memory and its ports."""
    launch("open(number, 'w').write(str(subprocess.Popen(['sleep', '1000']).pid))")
    children = [int(Path(i).read_text()) for i in "01"]
    wait_until(lambda: not any(map(is_alive, children)), "the end of the scripts' children")


def test_a_killed_server_is_restarted_at_its_address() -> None:
    def meanwhile() -> None:
        wait_until(lambda: Path("server.pid").exists(), "the server")
        os.kill(int(Path("server.pid").read_text()), signal.SIGKILL)
        wait_until(lambda: Path("server.words").read_text().count("\n") == 2, "its restart")
        Path("over").touch()

    worker = (
        "place = f'/proc/{os.getppid()}/task/{os.getppid()}/children'\n"
        "for pid in open(place).read().split():\n"
        "    if b'server.py' in open(f'/proc/{pid}/cmdline', 'rb').read():\n"
        "        open('part', 'w').write(pid)\n"
        "if number == '0': os.rename('part', 'server.pid')\n"
        "while not os.path.exists('over'): time.sleep(0.01)\n"
    )
    result, log_lines = launch(worker, meanwhile, resume=True)
    assert result.ending is RunOutcome.OVER
    assert "server 0 was killed by SIGKILL: starting it again in 0.25 s (see run/logs/server-0.log)" in log_lines
    first, second = Path("server.words").read_text().splitlines()
    assert first == "--out run --shard 0 1 --resume"
    assert second == "--out run --shard 0 1 --reopen --port 7"


STUCK = "signal.signal(signal.SIGTERM, signal.SIG_IGN)\nopen(number, 'w').write(str(os.getpid()))\ntime.sleep(1000)"


def test_two_signals_leave_no_process_and_no_handler() -> None:
    def meanwhile() -> None:
        wait_until(lambda: Path("0").exists() and Path("1").exists(), "the workers")
        os.kill(os.getpid(), signal.SIGINT)
        log = Path("run/logs/launch.log")
        wait_until(lambda: log.exists() and "SIGINT" in log.read_text(), "its message")
        os.kill(os.getpid(), signal.SIGTERM)

    result, log_lines = launch(STUCK, meanwhile)
    assert (result.ending, result.whole) == (RunOutcome.STOPPED, False)
    assert [line.partition(":")[0] for line in log_lines] == ["SIGINT", "SIGTERM once more"]
    assert not any(is_alive(int(Path(i).read_text())) for i in "01")


def test_one_signal_ends_a_run_with_a_stuck_worker() -> None:
    """The worker is killed after the grace period. Then the server writes a snapshot."""

    def meanwhile() -> None:
        wait_until(lambda: Path("0").exists() and Path("1").exists(), "the workers")
        os.kill(os.getpid(), signal.SIGHUP)

    result, log_lines = launch(STUCK, meanwhile, grace=0.3)
    assert (result.ending, result.whole) == (RunOutcome.STOPPED, True)
    assert Path("snapshot").exists()
    assert sum("it is killed" in line for line in log_lines) == 2


def test_a_terminal_that_is_closed_does_not_end_the_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    class Closed(io.StringIO):
        def write(self, text: str) -> int:
            raise OSError(5, "Input/output error")

    monkeypatch.setattr(sys, "stderr", Closed())
    Path("server.py").write_text(SERVER)
    python = [sys.executable, "-SE"]
    with lines_to(Lines()):
        result = LocalRun(Path("run"), [*python, "server.py"], [*python, "-c", "raise SystemExit(3)"], workers=1).run()
    assert result.ending is RunOutcome.FAILED
    assert "worker 0 ended with status 3" in Path("run/logs/launch.log").read_text()


def test_a_log_that_cannot_be_written_does_not_end_the_run() -> None:
    """For example because the disk is full, or the folder was deleted."""
    Path("run/logs/launch.log").mkdir(parents=True)
    result, log_lines = launch("sys.exit(3)", restarts=0)
    assert result.ending is RunOutcome.FAILED
    assert "worker 0 ended with status 3" in "\n".join(log_lines)


def test_a_log_that_cannot_be_written_does_not_end_a_script() -> None:
    """A script prints to a pipe that the launcher reads, so a full disk causes no error in the script."""
    Path("run/logs/worker-0.log").mkdir(parents=True)
    result, log_lines = launch(
        "for i in range(9999): print('line', i, flush=True)\nif number == '0': sys.exit('why')", restarts=0
    )
    assert result.ending is RunOutcome.OVER
    assert result.failed == ["worker 0"]
    assert "\n    why" in "\n".join(log_lines)
    assert Path("run/logs/worker-1.log").read_text() == "".join(f"line {i}\n" for i in range(9999))


def test_each_line_that_a_worker_prints_is_passed_on() -> None:
    lines: list[tuple[int, str]] = []
    launch(
        "print('a [line]'); sys.stderr.write('1 %\\r99 %\\r100 %\\n'); sys.stdout.write('no end')",
        on_line=lambda worker, text: lines.append((worker, text)),
        restarts=0,
    )
    assert [text for worker, text in lines if worker == 0] == ["a [line]", "100 %", "no end"]
    assert {worker for worker, _ in lines} == {0, 1}
    assert "no end" in Path("run/logs/worker-0.log").read_text()


@pytest.mark.skipif(sys.platform != "linux", reason="needs a pseudo-terminal")
def test_a_script_writes_to_a_terminal_if_its_launcher_does_and_its_bar_shows_before_it_ends() -> None:
    def on_bars(worker: int, rows: list[str]) -> None:
        if rows == ["77 columns"]:
            Path(f"seen-{worker}").touch()

    lines: list[str] = []
    launch(
        "import os, time\nprint(f'\\r{os.get_terminal_size(2).columns} columns', end='')\n"
        "while not os.path.exists(f'seen-{number}'): time.sleep(0.01)\nprint('\\r\\x1b[31mdone\\x1b[K')",
        on_line=lambda worker, text: lines.append(text),
        on_bars=on_bars,
        terminal=os.terminal_size((77, 20)),
        restarts=0,
    )
    assert lines == ["\x1b[31mdone"] * 2
    assert Path("run/logs/worker-0.log").read_bytes() == b"\r77 columns\r\x1b[31mdone\x1b[K\n"


def test_output_waits_in_memory_while_a_log_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("offbeat.launcher.processes.MAX_PENDING", 10)
    path = Path("log")
    path.mkdir()
    log = LogFile(path)
    for word in ("one ", "two ", "three ", "four "):
        log.add(word.encode())
    assert log.tail(0) == "hree four "
    path.rmdir()
    log.add(b"five")
    assert path.read_text() == log.tail(0) == "hree four five"
    assert log.tail(log.size()) == ""


def test_the_repr_of_a_run_hides_its_token() -> None:
    run = LocalRun(Path("run"), [], [], 1, environment={"OFFBEAT_TOKEN": "a secret"})
    assert "a secret" not in repr(run)


LATE = """
import os, sys
from offbeat.cli import main

class Late:
    def __del__(self, kill=os.kill, pid=os.getpid()):
        kill(pid, 15)

late = Late()  # deleted after Python has removed its handlers of signals
sys.exit(main(["server", "--status", "--workers", "1", "--method", "asgd(lr=0.1)"]))
"""


def test_a_server_ignores_signals_while_it_exits() -> None:
    """The launcher may send one when all workers have ended while the server ends as well."""
    process = subprocess.Popen([sys.executable, "-c", LATE], stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout:
        assert b"address" in process.stdout.readline()
        process.terminate()
        process.stdout.read()
    assert process.wait(300) == 0


# folders


def create(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def use_folder(named: str | None = None, **options: Any) -> str:
    """Claim the folder of a run, write a trace to it and release it. Returns its path."""
    folder, lock_file = claim(Path(named) if named else None, Path("runs/launch"), "launch", create, **options)
    (folder / "trace.jsonl").write_text(str(folder))
    lock_file.close()
    return str(folder)


def test_default_folders_are_numbered() -> None:
    assert [use_folder(), use_folder(), use_folder()] == ["runs/launch", "runs/launch-2", "runs/launch-3"]
    assert use_folder(resume=True) == "runs/launch-3"
    assert Path("runs/launch/trace.jsonl").read_text() == "runs/launch"
    second = choose(None, Path("runs/launch"), same=lambda folder: folder.name == "launch-2")
    assert second == Path("runs/launch-2")


def test_a_named_folder_that_holds_a_run_is_refused() -> None:
    use_folder("mine")
    with pytest.raises(
        ValueError, match="mine holds a run already: name another folder with --out, or continue it with --resume"
    ):
        use_folder("mine")
    assert use_folder("mine", resume=True) == "mine"


@pytest.mark.parametrize(
    ("name", "holds"),
    [
        ("logs/worker-0.log", False),
        ("notes.txt", False),
        ("snapshots/x.part", False),
        ("snapshots/01.snapshot", True),
        ("model.pt", True),
        ("shard-0/model.pt", True),
    ],
)
def test_a_folder_holds_a_run_if_it_has_a_snapshot_or_a_model(name: str, holds: bool) -> None:
    path = Path("mine") / name
    path.parent.mkdir(parents=True)
    path.touch()
    assert holds_run(Path("mine")) is holds


def test_a_folder_in_use_is_refused_by_name_and_skipped_among_defaults() -> None:
    folder, lock_file = claim(None, Path("runs/launch"), "launch", create)
    with pytest.raises(FolderInUse, match=f"launch is in use by another offbeat launch, process {os.getpid()}"):
        FolderLock(folder, "launch")
    assert use_folder() == "runs/launch-2"
    lock_file.close()
    assert use_folder() == "runs/launch"


def test_a_folder_that_cannot_be_locked_is_used_with_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*args: Any, **options: Any) -> None:
        raise OSError(37, "No locks available")

    monkeypatch.setattr("filelock.FileLock.acquire", refuse)
    monkeypatch.setattr("offbeat.launcher.folder.LAUNCH", make_logger(lines := []))
    assert use_folder("mine") == "mine"
    assert lines == ["mine cannot be locked ([Errno 37] No locks available): make sure that no other run uses it"]


@pytest.mark.parametrize(("trace", "before", "now"), [("trace.jsonl", 1, 2), ("shard-0/trace.jsonl", 2, 1)])
def test_a_run_is_not_resumed_with_another_number_of_servers(trace: str, before: int, now: int) -> None:
    """They would not find its snapshots, and begin again."""
    path = Path("run", trace)
    path.parent.mkdir(parents=True)
    ob.Trace({"engine": "runtime", "shard": [0, before]}).write(path)
    check_shards(Path("run"), before)
    check_shards(Path("other"), now)
    with pytest.raises(ValueError, match=rf"run holds a run with --shards {before} .*, not {now}: resume it with"):
        check_shards(Path("run"), now)


def test_the_report_of_torchrun_is_removed_from_the_output_of_ranks() -> None:
    script = "[rank0]: ValueError: no data", "[rank1]: ValueError: no data"
    report = "E1220 torch/distributed/elastic/multiprocessing/api.py:1002] failed", "train.py FAILED"
    assert without_report((*script, *report)) == script
    assert without_report(report) == report


# whole runs

TRAIN = """
import sys
import torch
import offbeat as ob
from torch.utils.data import DataLoader, TensorDataset

epochs, then = int(sys.argv[1]), sys.argv[2]
model = torch.nn.Linear(4, 1)
replica = ob.Replica(model, ob.methods.DanaZero(lr=0.01))
for epoch in range(epochs):
    for (x,) in replica.shard(DataLoader(TensorDataset(torch.ones(40, 4)), 2)):
        model(x).square().mean().backward()
        replica.step()
if "leaves" in then:
    replica.leave()
if "fails" in then:
    torch.save(model.state_dict(), "/nowhere/model.pt")
"""


def launch_script(processes: Processes, *words: str, out: str | None = "run") -> tuple[int, str]:
    """Launch `TRAIN` with two workers. Returns the exit status and the output."""
    (processes.folder / "train.py").write_text(TRAIN)
    argv = ["launch", "--workers", "2", *(["--out", out] if out else []), *words]
    process = processes.offbeat(*argv)
    return processes.wait(process), processes.output(process)


@pytest.mark.parametrize("leaves", [True, False])
def test_a_script_that_fails_after_training_leaves_its_model(processes: Processes, leaves: bool) -> None:
    """After `leave` the script is not restarted. Otherwise its end is tried again, without the training."""
    status, output = launch_script(processes, "train.py", "1", "leaves fails" if leaves else "fails")
    assert status == (1 if leaves else 3), output
    assert "Parent directory /nowhere does not exist." in output
    restarts = output.count("starting it again")
    assert restarts == 0 if leaves else 4 <= restarts <= 6  # the first failure follows a step and does not count
    if leaves:
        for i in range(2):
            assert f"worker {i} ended with status 1 after it had left the run" in output
        assert " failed: the model is complete, but the code after their training loops did not finish" in output
    assert "model: run/model.pt" in output
    assert len(ob.Trace.read(processes.folder / "run/trace.jsonl")) == 20


def test_a_complete_run_can_be_resumed_with_more_epochs(processes: Processes) -> None:
    status, output = launch_script(processes, "train.py", "1", "ends")
    assert status == 0, output
    before = {str(p): p.read_bytes() for p in (processes.folder / "run").rglob("*") if p.is_file()}
    status, output = launch_script(processes, "train.py", "1", "ends")
    assert (status, "run holds a run already" in output) == (2, True), output
    assert before == {str(p): p.read_bytes() for p in (processes.folder / "run").rglob("*") if p.is_file()}
    status, output = launch_script(processes, "--resume", "train.py", "2", "ends")
    assert status == 0, output
    assert len(ob.Trace.read(processes.folder / "run/trace.jsonl")) == 40
    status, output = launch_script(processes, "--resume", "train.py", "2", "ends")
    assert (status, "no gradient was added: the run was complete already, with 40" in output) == (0, True), output


def test_a_task_is_resumed_with_its_own_task_method_seed_and_length(processes: Processes) -> None:
    def launch(*words: str) -> str:
        process = processes.offbeat("launch", "--workers", "1", "--out", "run", *words)
        assert processes.wait(process) == 0, processes.output(process)
        return processes.output(process)

    launch("--task", "quadratic", "--method", "gem(lr=0.02)", "--seed", "3", "--gradients", "20")
    assert "the run was complete already, with 20" in launch("--resume")
    launch("--resume", "--gradients", "30")
    trace = ob.Trace.read(processes.folder / "run/trace.jsonl")
    assert (len(trace), trace.header["method"][:11]) == (30, "GEM(lr=0.02")


def test_a_run_without_gradients_reports_no_model(processes: Processes) -> None:
    create(processes.folder / "runs/launch/snapshots/1.snapshot")  # the folder of an earlier run
    status, output = launch_script(processes, "train.py", "0", "ends", out=None)
    assert status == 3, output
    assert "the run's folder is runs/launch-2" in output
    assert "no gradient was computed" in output
    assert "model: " not in output.replace("no model: ", "")


def test_a_port_in_use_is_reported_at_once(
    tmp_path: Path, fork_server: ForkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error is raised in the process that starts the host there."""
    monkeypatch.setattr(sys, "executable", fork_server.python)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        address = f"127.0.0.1:{port}"
        place = Rendezvous((address,), worker=0, job=Job(0, 2, "", port))
        with pytest.raises(LinkLost, match=f"the run cannot be hosted at port {port}: .*cannot listen at {address}"):
            host(place, lambda: False)
    assert not holds_run(Path("runs/job"))


def test_a_user_defined_method_needs_the_name_of_its_module(processes: Processes) -> None:
    """The module is beside the script, not in the folder of the launch. Without `--import` the error names the cure."""
    folder = processes.folder / "project"
    folder.mkdir()
    source = "import dataclasses, offbeat as ob\n@dataclasses.dataclass(frozen=True)\nclass MyOwn(ob.methods.ASGD):\n    '''Mine.'''\n"
    (folder / "my_own.py").write_text(source)
    (folder / "train.py").write_text("from my_own import MyOwn\n" + TRAIN.replace("ob.methods.DanaZero", "MyOwn"))
    words = ["launch", "--workers", "1", "--out"]
    process = processes.offbeat(*words, "run", "--import", "my_own", "project/train.py", "1", "ends")
    assert processes.wait(process) == 0, processes.output(process)
    assert ob.Trace.read(processes.folder / "run/trace.jsonl").header["method"].startswith("MyOwn(lr=0.01")
    process = processes.offbeat(*words, "other", "project/train.py", "1", "ends")
    assert processes.wait(process) == 3
    assert "start `offbeat launch` or `offbeat server` with --import methods" in processes.output(process)
    (folder / "plain.py").write_text(re.sub(r"ob\.methods\.DanaZero\([^)]*\)", "None", TRAIN))
    flags = "--import", "my_own", "--method", "my-own"
    process = processes.offbeat(
        *words, "named", *flags, "project/plain.py", "1", "ends"
    )  # it does not import the module
    assert processes.wait(process) == 0, processes.output(process)


def test_the_host_of_a_job_imports_the_users_modules(processes: Processes) -> None:
    (processes.folder / "my_own.py").write_text(
        "import dataclasses, offbeat as ob\n@dataclasses.dataclass(frozen=True)\nclass MyOwn(ob.methods.ASGD): pass\n"
    )
    (processes.folder / "plain.py").write_text(re.sub(r"ob\.methods\.DanaZero\([^)]*\)", "None", TRAIN))
    variables = {"OFFBEAT_IMPORT": "my_own", "OFFBEAT_METHOD": "MyOwn()", "OFFBEAT_OUT": "run"}
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
    process = processes.start(*torchrun, "plain.py", "1", "ends", **variables)
    assert processes.wait(process) == 0, processes.output(process)
    assert ob.Trace.read(processes.folder / "run/trace.jsonl").header["method"].startswith("MyOwn(")


# one worker that is kept running

KEPT = """
import os, queue, signal, sys
from offbeat._base.children import follow_parent
open("starts", "a").write(".")
if os.path.getsize("starts") < 3:
    sys.exit(5)
follow_parent((requests := queue.SimpleQueue()).put)
os.kill(os.getppid(), signal.SIGTERM)
requests.get()
sys.exit(6)
"""


@pytest.mark.parametrize(("restarts", "status", "starts"), [(0, 5, 1), (1, 5, 2), (9, 6, 3)])
def test_a_kept_worker_is_restarted_until_it_is_asked_to_stop(restarts: int, status: int, starts: int) -> None:
    assert keep([sys.executable, "-c", KEPT], restarts) == status
    assert Path("starts").read_text() == "." * starts
