"""Workers that torchrun starts, with one agent for each or for all, and workers that ``offbeat worker`` starts."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import offbeat as ob
from tests.support.gate import Gate
from tests.support.runs import gradient_counts, wait_until

TRAIN = """
import os, torch
from gate import Gate
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
data = list(torch.randn(100, 4, 5))
model = torch.nn.Linear(5, 1)
replica = ob.Replica(model, ob.methods.DanaZero(0.01))
print(f"worker {replica.id} is process {os.getpid()}", flush=True)
for _ in replica.epochs(6):
    for x in replica.shard(data):
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        Gate().wait(replica.id, stopped=replica._manager.guard.terminating)
        replica.step()
print(f"worker {replica.id} has seen the end", flush=True)
"""
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
GATE = Gate()
Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts commands whose output goes to the file ``name``. Those that still run after the test are killed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    Path("train.py").write_text(TRAIN)
    GATE.install()
    running: list[subprocess.Popen[str]] = []

    def start(name: str, *command: str) -> subprocess.Popen[str]:
        with open(name, "w") as log:
            running.append(
                subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT, text=True, start_new_session=True)
            )
        return running[-1]

    yield start
    for process in running:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)


def wait_for_steps(folder: str, count: int) -> None:
    """Let each of up to three workers take ``count`` steps, and wait until the trace of the run has that many."""
    GATE.allow(count, range(3))
    wait_until(lambda: gradient_counts(Path(folder) / "trace.jsonl").total() >= count, f"{count} steps")


def wait_for_starts(name: str, count: int) -> None:
    """Wait until ``count`` workers have reported their process IDs in the file ``name``."""
    wait_until(lambda: Path(name).read_text().count("is process") >= count, f"{count} workers of {name}")


def kill(name: str, worker: str = r"\d") -> None:
    """Kill the worker that has reported its process ID in the file ``name`` last, once there is one."""
    process_ids = wait_until(
        lambda: re.findall(rf"worker {worker} is process (\d+)", Path(name).read_text()), f"a worker of {name}"
    )
    os.kill(int(process_ids[-1]), signal.SIGKILL)


def test_a_run_survives_workers_and_agents_if_each_worker_has_an_agent(start: Start) -> None:
    """A killed worker is started again alone. The run does not wait for a worker whose agent was killed too."""
    offbeat = [sys.executable, "-m", "offbeat"]
    server = start(
        "server", *offbeat, "server", "--address-file", "where", "--workers", "3", "--idle-timeout", "3", "--out", "run"
    )
    os.environ["OFFBEAT_SERVER"] = "file:where"
    try:
        options = ["--standalone", "--nproc-per-node", "1", "--max-restarts", "5", "train.py"]
        agents = [start(f"agent-{k}", *TORCHRUN, *options) for k in range(3)]
    finally:
        del os.environ["OFFBEAT_SERVER"]
    wait_for_steps("run", 50)
    kill("agent-0")
    os.killpg(agents[2].pid, signal.SIGKILL)
    kill("agent-2")
    wait_for_starts("agent-0", 2)
    GATE.open()
    assert [agent.wait(180) for agent in agents[:2]] == [0, 0], Path("agent-0").read_text()
    assert server.wait(60) == 0
    assert len(ob.Trace.read("run/trace.jsonl")) == 600
    assert Path("agent-0").read_text().count("is process") == 2


def test_a_run_resumes_after_its_only_agent_has_restarted_all_workers(start: Start) -> None:
    """When one worker dies, torchrun restarts them all."""
    agent = start("agent", *TORCHRUN, "--standalone", "--nproc-per-node", "3", "--max-restarts", "5", "train.py")
    (folder,) = wait_until(lambda: list(Path().glob("runs/torchrun-*")), "the run's folder")
    wait_for_steps(str(folder), 50)
    wait_for_starts("agent", 3)
    kill("agent", "1")
    wait_for_starts("agent", 6)
    GATE.open()
    assert agent.wait(180) == 0, Path("agent").read_text()
    assert len(ob.Trace.read(folder / "trace.jsonl")) == 600
    assert Path("agent").read_text().count("is process") == 6


def test_offbeat_worker_restarts_a_killed_script(start: Start) -> None:
    offbeat = [sys.executable, "-m", "offbeat"]
    server = start("server", *offbeat, "server", "--address-file", "where", "--workers", "1", "--out", "run")
    worker = start("worker", *offbeat, "worker", "--server", "file:where", "--restarts", "3", "train.py")
    wait_for_steps("run", 50)
    kill("worker")
    GATE.open()
    assert (worker.wait(180), server.wait(60)) == (0, 0), Path("worker").read_text()
    assert "the worker was killed by SIGKILL: it is started again in" in Path("worker").read_text()
    assert len(ob.Trace.read("run/trace.jsonl")) == 600
