"""Runs on two machines, simulated by network namespaces: methods of all kinds survive a broken connection."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator

import pytest

import offbeat as ob
from offbeat.storage import snapshot
from tests.support.cases import matrix_except
from tests.support.gate import Gate
from tests.support.runs import TOKEN, Processes, Run, make_logger, wait_until

METHODS = {
    "server": ob.methods.DanaZero(lr=0.05),
    "rounds": ob.methods.SGP(ob.SGD(0.2)),
    "pushes": ob.methods.GoSGD(ob.SGD(0.2)),
    "pairs": ob.methods.ADPSGD(ob.SGD(0.2)),
    "gradients": ob.methods.AllReduce(ob.SGD(0.2)),
    "averages": ob.methods.LocalSGD(ob.Local(ob.SGD(0.2)), period=4),
    "both": ob.methods.SlowMo(ob.methods.SGP(ob.SGD(0.2)), period=4, beta=0.5),
}
"""A method of each kind."""
PROBLEM = ob.tasks.Quadratic(d=2000)
NEAR, FAR = "10.77.0.1", "10.77.0.2"


class Hosts:
    """Two network namespaces, connected by a virtual wire."""

    def __init__(self) -> None:
        self.near, self.far = (f"offbeat-{os.getpid()}-{end}" for end in ("near", "far"))

    def create(self) -> None:
        for host in (self.near, self.far):
            ip("netns", "add", host)
        ip("link", "add", "wire", "netns", self.near, "type", "veth", "peer", "name", "wire", "netns", self.far)
        for host, address in ((self.near, NEAR), (self.far, FAR)):
            ip("-n", host, "address", "add", f"{address}/24", "dev", "wire")
            for device in ("lo", "wire"):
                ip("-n", host, "link", "set", device, "up")

    def set_wire(self, state: str) -> None:
        ip("-n", self.far, "link", "set", "wire", state)

    @property
    def wire_bytes(self) -> int:
        """Bytes that the wire has carried, in both directions."""
        (wire,) = json.loads(ip("-json", "-statistics", "-n", self.near, "link", "show", "wire"))
        return sum(wire["stats64"][direction]["bytes"] for direction in ("rx", "tx"))

    def delete(self) -> None:
        for host in (self.near, self.far):  # this deletes the wire as well
            with contextlib.suppress(subprocess.CalledProcessError):
                ip("netns", "delete", host)


def ip(*words: str) -> str:
    return subprocess.run(["ip", *words], check=True, capture_output=True, text=True, timeout=20).stdout


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    made = Hosts()
    try:
        try:
            made.create()
        except FileNotFoundError:
            pytest.skip("the program ip, which creates network namespaces, was not found")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"network namespaces cannot be created here: {error.stderr.strip()}")
        yield made
    finally:
        with contextlib.suppress(FileNotFoundError):
            made.delete()


class DistributedRun(Run):
    """A run whose host and worker 0 are on the near machine, and workers 1 and 2 on the far one."""

    def __init__(
        self, processes: Processes, hosts: Hosts, kind: str, transport: str, *words: str, gradients: int
    ) -> None:
        self.processes, self.hosts, self.method, self.workers = processes, hosts, METHODS[kind], 3
        self.folder, self.gradients = processes.folder / kind, gradients
        self.gate = Gate(tempfile.mkdtemp(dir=processes.folder))
        words = ("--workers", "3", "--transport", transport, "--status", "--out", kind, *words)
        words = ("--method", repr(self.method), "--gradients", str(gradients), "--evaluations", "1", *words)
        self.process = processes.offbeat(
            "server", "--host", NEAR, *words, OFFBEAT_NETNS=hosts.near, OFFBEAT_TOKEN=TOKEN
        )
        self.started: list[subprocess.Popen[str]] = []  # workers

    def start_workers(self) -> None:
        """Start the workers once the host has printed its address."""
        first_line = wait_until(lambda: self.processes.output(self.process).partition("\n")[0], "the server's address")
        words = ("worker", "--server", json.loads(first_line)["address"], "--task", repr(PROBLEM))
        for number, host in enumerate((self.hosts.near, self.hosts.far, self.hosts.far)):
            options = ("--speed", repr(self.gate), "--number", str(number))
            self.started.append(self.processes.offbeat(*words, *options, OFFBEAT_NETNS=host, OFFBEAT_TOKEN=TOKEN))

    def output(self) -> str:
        return "\n".join(
            f"{self.folder.name} {k}:\n{self.processes.output(p)}" for k, p in enumerate(self.all_processes)
        )

    @property
    def all_processes(self) -> list[subprocess.Popen[str]]:
        return [self.process, *self.started]

    def wait(self, status: int = 0, replays: bool = False) -> ob.Trace:
        """All processes end well, and each minibatch was used once. The loss is that of the run's replay, or after a
        crash like that of simulated runs."""
        self.gate.open()
        codes = [self.processes.wait(process) for process in self.all_processes]
        assert codes == [status] * len(codes), self.output()
        assert "Traceback" not in self.output(), self.output()
        trace = ob.Trace.read(self.folder / "trace.jsonl")
        assert len(trace) == self.gradients
        for worker in range(3):
            steps = [event.step for event in trace if event.worker == worker]
            assert steps == list(range(len(steps)))
        found = snapshot.newest(self.folder / "snapshots", make_logger())
        assert found
        (pass_,) = found[1]["leases"]["passes"]
        assert (found[1]["leases"]["done"], pass_["next"], pass_["returned"]) == (self.gradients, self.gradients, [])
        if all(incident.what != "crashed" for incident in trace.incidents):
            assert trace.evaluations[-1].figures["loss"] == pytest.approx(ob.rerun(trace).figures["loss"], rel=1e-3)
            return trace
        simulated = [
            ob.simulate(self.method, PROBLEM, ob.Cluster(workers), gradients=self.gradients).figures["loss"]
            for workers in (1, 3)
        ]
        loss = trace.evaluations[-1].figures["loss"]
        assert loss < 3 * max(simulated), (self.folder.name, loss, simulated)
        return trace


def start_runs(processes: Processes, hosts: Hosts, transport: str, *words: str, gradients: int) -> list[DistributedRun]:
    """Start a run of each kind, all at the same time."""
    runs = [DistributedRun(processes, hosts, kind, transport, *words, gradients=gradients) for kind in METHODS]
    for run in runs:
        run.start_workers()
    return runs


@pytest.mark.parametrize("transport", matrix_except(["auto", "tcp"], "tcp"))
def test_all_kinds_of_methods_run_across_two_hosts(transport: str, processes: Processes, hosts: Hosts) -> None:
    """With `auto`, processes of one namespace connect locally. The two namespaces use the wire, although they are on
    one machine.
    """
    for run in start_runs(processes, hosts, transport, gradients=120):
        run.advance(30)
        wait_until(lambda run=run: len(run.gradient_counts()) == 3, "gradients of all workers")
        trace = run.wait()
        assert [i.what for i in trace.incidents] == ["joined"] * 3 + ["left"] * 3, run.output()
    # the bytes of all messages of the four kinds without averages, if each crosses the wire once
    message_bytes = 120 * 4 * 8 * PROBLEM.d
    assert hosts.wire_bytes > message_bytes


def far(counts: Counter[int]) -> list[int]:
    """Gradients of the workers on the far machine."""
    return [counts[worker] for worker in (1, 2)]


@pytest.mark.matrix(shown="system/test_disaster.py::test_every_promise_is_kept")
@pytest.mark.parametrize("time_out", [300.0, 2.0])
def test_runs_survive_a_broken_network(time_out: float, processes: Processes, hosts: Hosts) -> None:
    """With a long time-out all workers continue as if nothing had happened. With a short one the far workers are given
    up, the near one continues alone, and the far ones join again as new incarnations.
    """
    short = time_out < 300
    runs = start_runs(processes, hosts, "tcp", "--timeout", str(time_out), gradients=240)
    for run in runs:
        run.advance(16)
        wait_until(lambda run=run: len(run.gradient_counts()) == 3, "gradients of all workers")
    hosts.set_wire("down")
    for run in runs:
        run.gate.allow(4, range(3))
    if short:
        for run in runs:
            wait_until(
                lambda run=run: all(f"worker {w} is lost" in run.output() for w in (1, 2)),
                "the loss of the far workers",
            )
        before = [run.gradient_counts() for run in runs]
        for run, count in zip(runs, before, strict=True):
            run.gate.allow(12, [0])
            wait_until(
                lambda run=run, count=count: run.gradient_counts()[0] >= count[0] + 5, "steps of the near worker"
            )
        assert [far(run.gradient_counts()) for run in runs] == [far(count) for count in before], (
            "a lost worker has delivered gradients"
        )
    else:

        def settled_counts() -> list[Counter[int]] | None:
            """The gradients of all runs, or None if some have arrived from the far workers within three seconds."""
            counts = [run.gradient_counts() for run in runs]
            time.sleep(3)
            return counts if [far(run.gradient_counts()) for run in runs] == [far(count) for count in counts] else None

        before = wait_until(settled_counts, "the end of messages from the far workers")
    hosts.set_wire("up")
    for run, count in zip(runs, before, strict=True):
        run.wait_for("has joined", 5 if short else 3)
        run.advance(24)
        wait_until(
            lambda run=run, count=count: all(run.gradient_counts()[worker] > count[worker] for worker in range(3)),
            "more gradients of all workers",
        )
        trace = run.wait()
        incidents = {worker: [i.what for i in trace.incidents if i.worker == worker] for worker in range(3)}
        assert incidents[0] == ["joined", "left"], run.output()
        expected = ["joined", "crashed", "joined", "left"] if short else ["joined", "left"]
        assert incidents[1] == incidents[2] == expected, run.output()
