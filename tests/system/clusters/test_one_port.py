"""Workers on machines that accept no connection train through the one port of their host."""

import re
import sys
from pathlib import Path

import pytest

import offbeat as ob
from tests.system.clusters.namespaces import Machines, missing

HOMES = "first", "second"
PROBE = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 5001), 1)
except OSError as error:
    print(type(error).__name__)
"""


@pytest.mark.skipif(bool(missing()), reason=missing() or "nothing is missing")
@pytest.mark.parametrize("relay", [False, pytest.param(True, marks=pytest.mark.matrix)], ids=["by itself", "--relay"])
def test_workers_that_accept_no_connection_train_together(
    relay: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model has 6 MB, so it travels in chunks. The result is that of a replay."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("OFFBEAT_TOKEN", "a secret of the learners")
    offbeat, problem = [sys.executable, "-m", "offbeat"], ob.tasks.Quadratic(d=1_500_000, dtype="float32")
    machines = Machines(tmp_path, "host", *HOMES)
    try:
        for name in HOMES:
            machines.allow_only(name, 5000)
        for name in "host", "second":  # without the firewall, the connection would be refused
            assert machines.run(name, sys.executable, "-c", PROBE, machines.address("first")) == "TimeoutError\n"
        options = ["--host", machines.address("host"), "--port", "5000", *["--relay"] * relay, "--out", "run"]
        options += ["--method", "LocalSGD(period=2)", "--workers", "2", "--gradients", "12", "--evaluations", "1"]
        joining = ["worker", "--server", f"{machines.address('host')}:5000", "--task", repr(problem)]
        processes = [machines.start("host", *offbeat, "server", *options)]
        processes += [machines.start(name, *offbeat, *joining) for name in HOMES]
        outputs = [process.communicate(timeout=240)[0] for process in processes]
        assert [process.returncode for process in processes] == [0, 0, 0], outputs
    finally:
        machines.remove()
    trace = ob.Trace.read(Path("run/trace.jsonl"))
    assert (len(trace), set(trace.column("worker").tolist())) == (12, {0, 1})
    assert {incident.what for incident in trace.incidents} == {"joined", "left"}
    assert trace.evaluations[-1].figures["loss"] == pytest.approx(ob.rerun(trace).figures["loss"], rel=1e-4)
    said = re.search(r"cannot reach worker \d.* 10\.79\.0\.[23]:\d+ \(no answer within 4 s\)", outputs[0])
    assert bool(said) != relay, outputs
