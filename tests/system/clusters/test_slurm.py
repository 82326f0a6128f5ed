"""Runs on a real SLURM cluster. Whatever happens to a job, each minibatch must be used once."""

import importlib.util
import os
import re
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import offbeat as ob
from tests import ROOT
from tests.support.gate import Gate
from tests.support.runs import gradient_counts
from tests.system.clusters.namespaces import missing
from tests.system.clusters.slurm import PROGRAMS, Slurm

pytestmark = pytest.mark.skipif(bool(missing(*PROGRAMS)), reason=missing(*PROGRAMS) or "nothing is missing")

TRAIN = """
import os, sys, time, torch
from gate import Gate
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
x = torch.randn(600, 10)
data = TensorDataset(x, x @ torch.ones(10, 1))
model = nn.Linear(10, 1)
replica = ob.Replica(model, METHOD)
print(f"worker {replica.id} is process {os.getpid()} on {os.uname().nodename}", flush=True)
for epoch in replica.epochs(int(sys.argv[1])):
    for a, b in replica.shard(DataLoader(data, batch_size=20)):
        loss = nn.functional.mse_loss(model(a), b)
        loss.backward()
        DELAY
        replica.step(loss)
print(f"worker {replica.id} has seen the end", flush=True)
"""
PASS = 30
"""The number of minibatches in a pass over the data."""


@pytest.fixture(scope="module")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Slurm]:
    cluster = Slurm(tmp_path_factory.mktemp("slurm"), 3)
    yield cluster
    cluster.stop()


@pytest.fixture(autouse=True)
def _working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs run in the test's folder, which all nodes share."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


RESTART = "StartTime=now+2"
"""Starts a requeued job again. In the second in which SLURM has ended it, its nodes would refuse the new start."""


GATE = Gate()
HELD = "Gate().wait(replica.id, stopped=replica._manager.guard.terminating)"
"""Holds a worker until `GATE` allows its step, or until SLURM sends SIGTERM."""


def write_script(method: str = "ob.methods.DanaZero(0.01)", delay: str = "pass") -> str:
    """Write the training script, whose argument is its number of passes. It runs ``delay`` in each step."""
    GATE.install()
    Path("train.py").write_text(TRAIN.replace("METHOD", method).replace("DELAY", delay))
    return "train.py"


def write_job(*lines: str) -> Path:
    """Write a batch script."""
    path = Path("job.sh")
    path.write_text("\n".join(["#!/bin/bash", *lines, ""]))
    return path


def check_run(folder: str, passes: int) -> ob.Trace:
    """Check that the run has used each minibatch once and that its model has learned. Returns the trace."""
    trace = ob.Trace.read(Path(folder) / "trace.jsonl")
    assert len(trace) == passes * PASS
    model = torch.load(Path(folder) / "model.pt", weights_only=True)
    assert float((model["weight"] - 1).abs().max()) < 0.5
    return trace


def python(*arguments: str) -> str:
    """A shell command that runs Python."""
    return " ".join([sys.executable, *arguments])


@pytest.mark.parametrize("method", ["ob.methods.DanaZero(0.01)", "ob.methods.SGP(ob.SGD(0.02))"])
def test_tasks_on_several_nodes_form_one_run(slurm: Slurm, method: str) -> None:
    output = slurm.run("srun", "-N3", "--ntasks=4", sys.executable, write_script(method), "4")
    assert output.count("has seen the end") == 4
    assert len(set(re.findall(r"on (n\d)", output))) == 3
    (folder,) = Path("runs").iterdir()
    assert re.fullmatch(r"slurm-\d+\.0", folder.name)
    check_run(str(folder), 4)


def test_a_script_for_ddp_runs_unchanged_on_several_nodes(slurm: Slurm) -> None:
    Path("train.py").write_text(
        "import os, runpy\n"
        "os.environ['GLOO_SOCKET_IFNAME'] = 'eth0'  # a node's own name stands for its loopback interface\n"
        "os.environ.update(RANK=os.environ['SLURM_PROCID'], WORLD_SIZE='2', MASTER_ADDR='n1', MASTER_PORT='12000')\n"
        f"runpy.run_path({str(ROOT / 'tests/ddp/train.py')!r}, run_name='__main__')\n"
    )
    srun = "srun", "--nodelist=n1,n2", "--nodes=2", "--ntasks=2", "--kill-on-bad-exit"
    slurm.run(*srun, sys.executable, "-m", "offbeat.ddp", "--method", "pull-gossip", "train.py")
    first, second = (torch.load(f"rank-{rank}.pt") for rank in range(2))
    torch.testing.assert_close(first["evaluated"], second["evaluated"])
    assert len(ob.Trace.read(Path("runs/ddp/trace.jsonl"))) == 2 * 39


def test_simultaneous_steps_of_a_job_are_separate_runs(slurm: Slurm) -> None:
    """One of them does not use the first node of the job."""
    name = write_script(delay="Gate().wait(10 * int(os.environ['SLURM_STEP_ID']) + replica.id)")
    GATE.allow(10, (0, 1, 10, 11))
    job = slurm.submit(
        write_job(
            f"srun --overlap -w n2,n3 -N2 --ntasks=2 {python(name)} 4 &",
            f"srun --overlap -w n1,n2 -N2 --ntasks=2 {python(name)} 4 &",
            "wait",
        ),
        "-N3",
        "--ntasks=6",
    )
    slurm.wait_until(lambda: GATE.passed() == 40, "steps of all", job=job)
    GATE.open()
    assert slurm.wait(job).count("has seen the end") == 4
    for step in range(2):
        assert {event.worker for event in check_run(f"runs/slurm-{job}.{step}", 4)} == {0, 1}


def test_python_without_srun_is_refused(slurm: Slurm) -> None:
    job = slurm.submit(write_job(f"{python(write_script())} 2"), "-N2", "--ntasks=2")
    assert "write srun before python" in slurm.wait(job)
    assert not Path("runs").exists()


def test_a_requeued_job_resumes_its_run(slurm: Slurm) -> None:
    job = slurm.submit(write_job(f"srun {python(write_script(delay=HELD))} 20"), "-N2", "--ntasks=3", "--requeue")
    GATE.allow(30, range(3))
    folder = Path(f"runs/slurm-{job}.0")
    slurm.wait_until(lambda: gradient_counts(folder / "trace.jsonl").total() > 60, "steps", job=job)
    slurm.run("scontrol", "requeue", job)
    slurm.wait_until(lambda: slurm.state(job) == "PENDING", "the requeue", job=job)
    GATE.open()
    slurm.run("scontrol", "update", f"jobid={job}", RESTART)
    slurm.wait(job)
    assert slurm.output(job).count("has seen the end") == 3
    assert "resumed from" in (folder / "server.log").read_text()
    check_run(str(folder), 20)


def test_workers_deliver_their_steps_after_sigterm(slurm: Slurm) -> None:
    """SLURM sends SIGTERM to the server at the same time, but the server must wait for steps that take a second."""
    job = slurm.submit(write_job(f"srun {python(write_script(delay='time.sleep(1)'))} 1000"), "-N2", "--ntasks=3")
    folder = Path(f"runs/slurm-{job}.0")
    trace = folder / "trace.jsonl"
    slurm.wait_until(lambda: len(gradient_counts(trace)) == 3, "steps of all", job=job)
    slurm.run("scancel", "--signal=TERM", job)
    output = slurm.wait(job) + (folder / "server.log").read_text()
    assert "LinkLost" not in output
    incidents = Counter(incident.what for incident in ob.Trace.read(trace).incidents)
    assert incidents == {"joined": 3, "left": 3}, output
    assert (folder / "model.pt").exists()


def submit_example(slurm: Slurm, passes: int, *options: str) -> str:
    """Submit the batch script of the examples, with three tasks. `GATE` allows each of them 30 steps."""
    GATE.allow(30, range(3))
    with Path(name := write_script(delay=HELD)).open("a") as file:
        file.write("torch.save(model.state_dict(), 'final.pt')\n")
    script = ROOT / "examples/slurm/tasks.sh"
    return slurm.submit(script, "--ntasks=3", *options, arguments=[sys.executable, name, str(passes)])


def test_a_run_can_exceed_the_time_limit_of_its_job(slurm: Slurm) -> None:
    """SLURM sends SIGTERM some time before the limit. The workers leave, and the batch script requeues the job.

    The limit comes near only once all train, however long they take to start.
    """
    job = submit_example(slurm, 30, "-N2", "--time=30")
    folder = Path(f"runs/slurm-{job}.0")
    slurm.wait_until(lambda: len(gradient_counts(folder / "trace.jsonl")) == 3, "steps of all", job=job)
    slurm.run("scontrol", "update", f"jobid={job}", "EndTime=now+85")
    slurm.wait_until(lambda: slurm.state(job) == "PENDING", "the time limit", 180, job)
    assert not Path("final.pt").exists()
    GATE.open()
    slurm.run("scontrol", "update", f"jobid={job}", "TimeLimit=30", RESTART)
    slurm.wait(job)
    assert Path("final.pt").exists()
    assert "resumed from" in (folder / "server.log").read_text()
    check_run(str(folder), 30)


@pytest.mark.parametrize("victim", [1, 0])
def test_a_run_continues_after_a_task_was_killed(slurm: Slurm, victim: int) -> None:
    """SLURM does not restart tasks. The server survives the end of task 0, which has started it."""
    job = slurm.submit(write_job(f"srun {python(write_script(delay=HELD))} 10"), "-N3", "--ntasks=3")
    GATE.allow(30, range(3))
    slurm.wait_until(lambda: slurm.output(job).count("is process") == 3, "three workers", job=job)
    match = re.search(rf"worker {victim} is process (\d+) on (n\d)", slurm.output(job))
    assert match is not None
    slurm.machines.run(match[2], "kill", f"-{signal.SIGKILL.value}", match[1])
    GATE.open()
    assert slurm.wait(job).count("has seen the end") == 2
    check_run(f"runs/slurm-{job}.0", 10)


def test_tasks_of_a_job_array_find_a_server_that_has_moved(slurm: Slurm) -> None:
    """The server is a separate job. It writes its address to a file, also after it was requeued on another node."""
    offbeat = python("-m", "offbeat")
    server = slurm.submit(
        write_job(
            f"exec {offbeat} server --address-file {os.getcwd()}/where --workers 3 --reopen --idle-timeout 5 --snapshot-every 1 --out run"
        ),
        "--requeue",
    )
    name = write_script(delay=HELD)
    GATE.allow(30, range(3))
    os.environ["OFFBEAT_SERVER"] = f"file:{os.getcwd()}/where"
    try:
        workers = slurm.submit(write_job(f"exec {python(name)} 20"), "--array=0-2")
    finally:
        del os.environ["OFFBEAT_SERVER"]
    trace = Path("run/trace.jsonl")
    slurm.wait_until(lambda: gradient_counts(trace).total() > 60, "steps", job=server)
    slurm.run("scontrol", "requeue", server)
    slurm.wait_until(lambda: slurm.state(server) == "PENDING", "the requeue", job=server)
    GATE.open()
    slurm.run("scontrol", "update", f"jobid={server}", RESTART, "ReqNodeList=n3")
    slurm.wait(server)
    assert workers
    check_run("run", 20)


GRID = """
import submitit
import offbeat as ob

grid = ob.Grid(("asgd", "dana-zero"), ob.tasks.Digits(), workers=(1, 4), seeds=(0, 1), gradients=60)
executor = submitit.AutoExecutor(folder="jobs", cluster="slurm")
executor.update_parameters(timeout_min=5, cpus_per_task=1)
on_cluster, local = ob.compare(grid, executor=executor), ob.compare(grid, jobs=1)
pairs = zip(on_cluster.cells, local.cells, strict=True)
print(sum(repr(a.figures) == repr(b.figures) for a, b in pairs), "cells are equal")
"""


@pytest.mark.skipif(importlib.util.find_spec("submitit") is None, reason="submitit is not installed")
def test_a_comparison_in_a_job_array_equals_a_local_one(slurm: Slurm) -> None:
    Path("grid.py").write_text(GRID)
    assert "8 cells are equal" in slurm.run(sys.executable, "grid.py")


def test_a_run_continues_after_a_node_has_crashed(slurm: Slurm) -> None:
    """This is the last test, because the node stays down."""
    job = submit_example(slurm, 20, "-N3")
    slurm.wait_until(lambda: slurm.output(job).count("is process") == 3, "three workers", job=job)
    slurm.machines.crash("n3")
    GATE.open()
    assert slurm.wait(job, 170).count("has seen the end") == 2
    trace = check_run(f"runs/slurm-{job}.0", 20)
    assert [incident.worker for incident in trace.incidents if incident.what == "crashed"] == [2]
