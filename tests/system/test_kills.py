"""Processes that are killed, stopped or terminated: the run continues, and its log says what is lost."""

import json
import os
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

import offbeat as ob
from offbeat.experiment import rerun
from offbeat.storage import snapshot
from tests.support.bowl import same
from tests.support.cases import matrix_except
from tests.support.gate import Gate
from tests.support.runs import (
    ENDLESS,
    TOKEN,
    Processes,
    Run,
    descendants,
    gradient_counts,
    guarded,
    is_alive,
    load_model,
    make_logger,
    wait_until,
)


def test_a_run_survives_workers_killed_at_random_moments(processes: Processes) -> None:
    """No worker waits for a killed one, each minibatch is used once, and the loss is like that of undisturbed runs."""
    gradients, workers, kills = 600, 3, 3
    words = ["--timeout", "1000", "--lr", "0.02"]  # a worker that waited for a killed one would not end
    run = Run(processes, *words, gradients=gradients, workers=workers)
    run.kill_workers(kills)
    trace = run.wait()
    assert len(trace) == gradients
    steps = {w: [event.step for event in trace if event.worker == w] for w in range(workers)}
    assert [own == list(range(len(own))) for own in steps.values()] == [True] * workers
    assert run.output().count("was killed by SIGKILL") == kills
    count = Counter(incident.what for incident in trace.incidents)
    assert 0 < count["crashed"] <= kills  # the others had not joined yet
    assert count["joined"] == count["crashed"] + count["left"]
    method, problem = ob.methods.DanaZero(lr=0.02), ob.tasks.Quadratic()
    undisturbed = [
        ob.simulate(method, problem, ob.Cluster(workers, ob.Gamma(cv=0.3)), gradients=gradients, seed=seed).figures
        for seed in range(3)
    ]
    # the loss of so short a run depends on the moments of the kills
    limit = 10 * max(figures["loss"] for figures in undisturbed)
    assert limit < problem.evaluate(problem.x0())["loss"] / 10
    assert trace.evaluations[-1].figures["loss"] < limit


def test_sparse_rounds_by_the_clock_survive_a_killed_worker_and_are_replayed(processes: Processes) -> None:
    run = Run(processes, "--method", "sparse-loco", "--period", "4", "--seconds", "0.05", gradients=400, workers=3)
    run.kill_workers(1)
    trace = run.wait()
    problem = ob.tasks.Quadratic()
    assert len(trace) == 400
    assert [incident.what for incident in trace.incidents].count("crashed") == 1
    assert trace.evaluations[-1].figures["loss"] < problem.evaluate(problem.x0())["loss"]


@pytest.mark.matrix(shown="system/test_kills.py::test_a_run_survives_workers_killed_at_random_moments")
def test_a_launcher_without_the_fork_server_restarts_a_killed_worker(processes: Processes) -> None:
    """Other tests fork processes that have imported everything. Here `python -m offbeat` starts from nothing."""
    argv = ["launch", "--task", "quadratic", "--gradients", str(ENDLESS), "--workers", "2", "--speed", "Fixed(0.03)"]
    process = processes.start("-m", "offbeat", *argv, "--out", "run", forked=False, OMP_NUM_THREADS="1")
    trace = processes.folder / "run/trace.jsonl"
    wait_until(lambda: len(gradient_counts(trace)) == 2, "gradients of both workers")
    family = descendants(process.pid)
    victim = next(
        pid for pid in family if b"OFFBEAT_WORKER=1" in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    )
    os.kill(victim, signal.SIGKILL)
    log = processes.folder / "run/logs/server-0.log"
    wait_until(lambda: log.read_text().count("worker 1 has joined") == 2, "its restart")
    process.send_signal(signal.SIGTERM)
    assert processes.wait(process) == 130, processes.output(process)
    assert "worker 1 was killed by SIGKILL: starting it again" in processes.output(process)
    assert same(rerun(ob.Trace.read(trace)).x, load_model(processes.folder / "run"))
    assert not any(map(is_alive, family))


@pytest.mark.parametrize("transport", matrix_except(["shared", "tcp"], "shared"))
def test_a_killed_server_resumes_from_its_snapshot(processes: Processes, transport: str) -> None:
    """It restarts at the same address, and workers reconnect. Its log has the number of lost gradients: those after the
    snapshot. The trace still replays.
    """
    run = Run(processes, "--snapshot-every", "0.2", "--transport", transport, gradients=200, workers=3)
    run.advance(10)
    run.wait_for_gradients(30)
    run.wait_for_snapshot()
    with run.suspended("server"):
        shutil.copytree(run.folder / "snapshots", processes.folder / "earlier")
    run.advance(15)
    run.wait_for_gradients(75)
    with run.suspended("launch"):  # the server restarts as if it had been killed before its next snapshot
        os.kill(run.pid("server"), signal.SIGKILL)
        wait_until(lambda: not processes.running("server"), "its end")
        shutil.rmtree(run.folder / "snapshots")
        (processes.folder / "earlier").rename(run.folder / "snapshots")
    run.gate.allow(2, range(3))  # a worker joins again when it delivers its gradient
    run.wait_for("has joined", 6)
    trace = run.wait()
    assert len(trace) == 200
    assert "at 30 steps; lost since then: 45 steps" in run.read_log("server-0")
    assert all("reconnecting" in run.read_log(f"worker-{i}") for i in range(3))
    assert "server 0 was killed by SIGKILL: starting it again" in run.output()
    assert [i.what for i in trace.incidents].count("crashed") == 3


def test_a_stopped_worker_delays_no_other(processes: Processes) -> None:
    """The others take as many gradients as without it. When it continues, it is still the same incarnation."""
    run = Run(processes, "--timeout", "600", gradients=300, workers=3)
    run.advance(10)
    run.wait_for_gradients(30)
    with run.suspended("worker", "0"):
        run.advance(25)
        run.wait_for_gradients(80)
        assert run.gradient_counts() == {0: 10, 1: 35, 2: 35}
    run.wait_for_gradients(105)
    assert run.gradient_counts()[0] == 35
    trace = run.wait()
    assert len(trace) == 300
    assert [i.what for i in trace.incidents if i.worker == 0] == ["joined", "left"]


@pytest.mark.matrix(shown="system/test_disaster.py::test_every_promise_is_kept")
def test_a_worker_stopped_for_longer_than_the_time_out_joins_again(processes: Processes) -> None:
    """Its minibatch goes to another worker. The gradient that it sends when it continues is not accepted."""
    run = Run(processes, "--timeout", "1", gradients=240, workers=3)
    run.advance(10)
    run.wait_for_gradients(30)
    with run.suspended("worker", "0"):
        run.wait_for("worker 0 was silent for 1 s; state: computes")
        run.advance(5)
        run.wait_for_gradients(40)
        assert run.gradient_counts() == {0: 10, 1: 15, 2: 15}
    run.wait_for_gradients(44)
    assert run.gradient_counts()[0] == 14  # the first of its five steps is lost
    trace = run.wait()
    assert len(trace) == 240
    assert [i.what for i in trace.incidents if i.worker == 0] == ["joined", "crashed", "joined", "left"]
    (crash,) = (i for i in trace.incidents if i.what == "crashed")
    assert crash.lost == 1
    assert "reconnecting (this worker loses 1 step)" in run.read_log("worker-0")
    assert "starting it again" not in run.output()


SCRIPT = """
import torch, offbeat as ob
model = torch.nn.Linear(3, 1)
replica = ob.Replica(model)
while True:
    model(torch.randn(4, 3)).square().mean().backward()
    replica.step()
"""


@pytest.mark.matrix(shown="system/test_kills.py::test_a_script_leaves_after_sigterm")
def test_a_worker_leaves_after_sigterm(processes: Processes) -> None:
    """It delivers its gradient, exits with status 0 and is not restarted. The others complete the run."""
    run = Run(processes, gradients=200, workers=3)
    run.advance(10)
    os.kill(run.pid("worker", "1"), signal.SIGTERM)
    run.gate.allow(10, [1])
    run.wait_for("worker 1 has left")
    trace = run.wait()
    assert len(trace) == 200
    (left,) = (i for i in trace.incidents if i.worker == 1 and i.what != "joined")
    assert (left.what, left.lost) == ("left", 0)
    assert left.seconds < trace[-1].seconds
    assert "offbeat: worker 1" not in run.processes.output(run.process)  # no notice; the summary has its share


@pytest.mark.parametrize("method", matrix_except(["asgd", "async-local-sgd"], "async-local-sgd"))
def test_a_script_leaves_after_sigterm(processes: Processes, method: str) -> None:
    """Its `Replica` leaves by itself. `test_ledger` shows that it sends its steps first."""
    (processes.folder / "endless.py").write_text(SCRIPT)
    argv = ["launch", "--method", method, "--workers", "2", "--out", "run", "endless.py"]
    process = processes.offbeat(*argv)
    workers = [wait_until(lambda i=i: processes.running("endless", i), f"worker {i}")[0] for i in ("0", "1")]
    log = processes.folder / "run/logs/server-0.log"
    trace = processes.folder / "run/trace.jsonl"
    wait_until(lambda: all(gradient_counts(trace)[i] >= 2 for i in (0, 1)), "their steps")
    for worker in workers:
        os.kill(worker, signal.SIGTERM)
        wait_until(lambda: not is_alive(worker), "its end")  # noqa: B023
    assert log.read_text().count("has left") == 2
    assert "is lost" not in log.read_text()
    # the launcher ends the run, because the server would wait for more workers
    assert processes.wait(process) == 3, processes.output(process)
    assert "the last worker was stopped before the run was complete" in processes.output(process)
    assert f"offbeat launch --resume {' '.join(argv[1:])}" in processes.output(process)
    for i in range(2):
        assert (
            f"worker {i} leaves because it was asked to stop"
            in (processes.folder / f"run/logs/worker-{i}.log").read_text()
        )


EPOCHS = """
import sys
import torch
from gate import Gate
from torch.utils.data import DataLoader, TensorDataset
import offbeat as ob

model = torch.nn.Linear(1, 1)
replica = ob.Replica(model, ob.methods.DanaZero(lr=1e-6))
loader = DataLoader(TensorDataset(torch.arange(80.0)[:, None]), 2, shuffle=True, num_workers=int(sys.argv[1]))
for epoch in range(3):
    for (x,) in replica.shard(loader):
        Gate().wait(replica.id)
        model(x).square().mean().backward()
        replica.step()
"""


@pytest.mark.parametrize("ahead", matrix_except([0, 2], 2))
def test_each_minibatch_is_delivered_once_although_scripts_and_server_are_killed(
    processes: Processes, ahead: int
) -> None:
    """They are killed in the middle of passes over the data."""
    (processes.folder / "epochs.py").write_text(guarded(EPOCHS))
    argv = ["launch", "--workers", "3", "--snapshot-every", "0.3", "--out", "run", "epochs.py", str(ahead)]
    gate, process = Gate(str(processes.folder)), processes.offbeat(*argv)
    for kills, victim in enumerate((("epochs", "0"), ("epochs", "2"), ("server", None), ("epochs", "1")), 1):
        goal = gate.passed() + 6
        gate.allow(9, range(3))  # steps go on during the kill, but the run cannot end before it
        wait_until(lambda goal=goal: gate.passed() >= goal, f"{goal} steps")
        os.kill(wait_until(lambda victim=victim: processes.running(*victim), "the victim")[0], signal.SIGKILL)
        wait_until(lambda n=kills: processes.output(process).count("was killed") == n, "the launcher's message")
    gate.open()
    assert processes.wait(process) == 0, processes.output(process)
    assert len(ob.Trace.read(processes.folder / "run/trace.jsonl")) == 3 * 40
    assert processes.output(process).count("was killed by SIGKILL") == 4
    assert not processes.running("epochs")


@pytest.mark.parametrize("number", matrix_except([signal.SIGTERM, signal.SIGINT], signal.SIGINT))
def test_a_run_ends_in_good_order_after_a_signal_to_its_launcher(processes: Processes, number: signal.Signals) -> None:
    """All workers leave, a snapshot is written, and no process remains. `--resume` completes the run."""
    run = Run(processes, gradients=ENDLESS, workers=3)
    run.advance(20)
    run.process.send_signal(number)
    trace = run.wait(status=130)
    done = len(trace)
    assert done >= 20
    assert [i.what for i in trace.incidents] == ["joined"] * 3 + ["left"] * 3
    found = snapshot.newest(run.folder / "snapshots", make_logger())
    assert found
    assert sum(found[1]["steps"].values()) == done
    assert found[1]["members"] == []
    run.resume("--gradients", str(done + 100))
    assert len(run.wait()) == done + 100
    assert f"at {done:,} steps; lost since then: 0 steps" in run.read_log("server-0")


@pytest.mark.matrix(shown="launcher/test_supervisor.py::test_nothing_is_started_after_a_signal")
def test_a_worker_that_waits_for_its_restart_is_not_started_after_a_signal(processes: Processes) -> None:
    """The launcher gets the signal during the pause before the restart."""
    run = Run(processes, gradients=ENDLESS, workers=2)
    for restart in range(3):  # the pause before the third restart is a second
        run.advance(10)
        os.kill(run.pid("worker", "1"), signal.SIGKILL)
        run.wait_for("starting it again", restart + 1)
    run.process.send_signal(signal.SIGTERM)
    run.wait(status=130)
    assert run.read_log("server-0").count("worker 1 has joined") <= 3


def test_a_second_signal_kills_the_workers(processes: Processes) -> None:
    """After the first signal the launcher waits for the current steps, which never end here."""
    run = Run(processes, gradients=ENDLESS, workers=2)
    run.advance(1)
    run.wait_for_gradients(2)
    run.process.send_signal(signal.SIGTERM)
    run.wait_for("finish their steps")
    assert run.process.poll() is None
    assert len(processes.running("worker")) == 2
    run.process.send_signal(signal.SIGTERM)
    assert processes.wait(run.process) == 130
    assert not processes.running("worker")
    assert not processes.running("server")


def test_no_process_outlives_a_killed_launcher(processes: Processes) -> None:
    """The kernel signals the server, which writes a snapshot, and the workers, which leave."""
    run = Run(processes, gradients=ENDLESS, workers=2)
    run.advance(10)
    os.kill(run.pid("launch"), signal.SIGKILL)
    run.gate.open()
    wait_until(lambda: not processes.running("server") and not processes.running("worker"), "the end of all")
    trace = ob.Trace.read(run.folder / "trace.jsonl")
    found = snapshot.newest(run.folder / "snapshots", make_logger())
    assert found
    assert sum(found[1]["steps"].values()) == len(trace)
    assert same(rerun(trace).x, load_model(run.folder))


def test_a_run_continues_after_sigterm_to_its_server(processes: Processes) -> None:
    """The server leaves a snapshot, the model and a trace that replays. Workers reconnect when it is started again."""
    token = {"OFFBEAT_TOKEN": TOKEN}
    argv = ["server", "--method", "dana-zero(lr=0.02)", "--status", "--out", "run"]
    server = processes.offbeat(*argv, **token)
    address = json.loads(wait_until(lambda: processes.output(server).partition("\n")[0], "its address"))["address"]
    speed = ["--task", "Quadratic()", "--speed", "Fixed(0.02)"]
    worker = processes.offbeat("worker", "--server", address, *speed, **token)
    path = processes.folder / "run/trace.jsonl"
    wait_until(lambda: gradient_counts(path).total() > 20, "some gradients")
    server.send_signal(signal.SIGTERM)
    assert processes.wait(server) == 0, processes.output(server)
    trace = ob.Trace.read(path)
    assert same(rerun(trace).x, load_model(processes.folder / "run"))
    assert [i.what for i in trace.incidents] == ["joined", "left"]
    second_server = processes.offbeat(*argv, "--resume", "--port", address.rpartition(":")[2], **token)
    wait_until(lambda: gradient_counts(path).total() > len(trace) + 20, "more gradients")
    first_line = json.loads(processes.output(second_server).partition("\n")[0])
    assert (first_line["address"], first_line["joins"]) == (address, {"0": 1})  # a launcher counts joins from there
    for process in (worker, second_server):
        process.send_signal(signal.SIGTERM)
        assert processes.wait(process) == 0, processes.output(process)
    trace = ob.Trace.read(path)
    assert [i.what for i in trace.incidents] == ["joined", "left", "joined", "left"]
    assert [event.step for event in trace] == list(range(len(trace)))
    assert same(rerun(trace).x, load_model(processes.folder / "run"))


@pytest.fixture(autouse=True)
def _all_processes_end(processes: Processes) -> Iterator[None]:
    """The processes of a test must end by themselves, before the `processes` fixture kills those that are left."""
    yield
    ended = wait_until(
        lambda: not (processes.running("server") or processes.running("worker")) or None, "the end of all"
    )
    assert ended
