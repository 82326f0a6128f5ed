"""The Kubernetes manifests of the examples are valid. Their commands work on simulated machines instead of pods."""

import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import offbeat as ob
from tests import ROOT
from tests.support.gate import Gate
from tests.support.runs import gradient_counts, time_limit, wait_until
from tests.system.clusters.namespaces import Machines, missing

ENTRYPOINT = json.loads(re.findall("^ENTRYPOINT (.*)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)[0])
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
needs_machines = pytest.mark.skipif(bool(missing("tini")), reason=missing("tini") or "nothing is missing")
TRAIN = """
import torch
from gate import Gate
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
data = list(torch.randn(200, 4, 5))
model = torch.nn.Linear(5, 1)
replica = ob.Replica(model, ob.methods.DanaZero(0.01))
for _ in replica.epochs(3):
    for x in replica.shard(data):
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        Gate().wait(replica.id, stopped=replica._manager.guard.terminating)
        replica.step()
"""


def read_manifests(name: str = "run") -> dict[str, Any]:
    """The manifests, with keys such as "StatefulSet/offbeat-server"."""
    manifests = yaml.safe_load_all((ROOT / f"examples/kubernetes/{name}.yaml").read_text())
    return {f"{manifest['kind']}/{manifest['metadata']['name']}": manifest for manifest in manifests}


@pytest.mark.skipif(
    importlib.util.find_spec("kubernetes_validate") is None, reason="kubernetes-validate is not installed"
)
def test_the_manifests_are_valid() -> None:
    import kubernetes_validate

    for manifest in read_manifests().values():
        kubernetes_validate.validate(manifest, "1.31", strict=True)
    cluster = read_manifests("rayjob")["RayJob/offbeat"]["spec"]["rayClusterSpec"]
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "ray"}, **group["template"]}
        kubernetes_validate.validate(pod, "1.31", strict=True)


def test_the_train_job_is_valid() -> None:
    """The models of Kubeflow refuse wrong types, and drop unknown fields."""
    models = pytest.importorskip("kubeflow_trainer_api.models")
    job = read_manifests("trainjob")["TrainJob/offbeat"]
    read = models.TrainerV1alpha1TrainJob.from_dict(job).to_dict()
    assert read["spec"].keys() == job["spec"].keys()
    assert read["spec"]["trainer"].keys() == job["spec"]["trainer"].keys()
    assert read["spec"]["runtimePatches"] == job["spec"]["runtimePatches"]
    variables = {variable["name"]: variable.get("value") for variable in job["spec"]["trainer"]["env"]}
    assert f"'mountPath': '{Path(variables['OFFBEAT_OUT']).parent}'" in str(job["spec"]["runtimePatches"])
    assert variables["OFFBEAT_RESUME"] == "1"


def pod_command(manifest: dict[str, Any], index: int, folder: Path) -> tuple[list[str], dict[str, str]]:
    """The command and the environment variables of a pod. ``folder`` stands for its volumes."""
    container = manifest["spec"]["template"]["spec"]["containers"][0]
    mounts = {mount["mountPath"]: str(folder) for mount in container["volumeMounts"]}
    arguments = [mounts.get(argument, argument) for argument in container["args"]]
    variables = {"PATH": PATH, "KUBERNETES_SERVICE_HOST": "10.96.0.1"}
    for variable in container["env"]:
        source = variable.get("valueFrom", {})
        secret = "a secret of the whole cluster" if "secretKeyRef" in source else str(index)
        variables[variable["name"]] = variable.get("value", secret)
    return [*ENTRYPOINT, *arguments], variables


def delete_pod(process: subprocess.Popen[str]) -> int:
    """Send SIGTERM to the entry point of a running pod, as Kubernetes does. Returns its exit status."""
    (entry_point,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    os.kill(int(entry_point), signal.SIGTERM)
    process.communicate(timeout=60)
    return process.returncode


@needs_machines
def test_the_pods_form_one_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It survives the loss of the server's node, and a change of the workers. A later restart keeps the results."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    Path("train.py").write_text(TRAIN)
    (gate := Gate()).install()
    gate.allow(30, range(5))
    jobs, run = read_manifests(), tmp_path / "run"
    server, variables = pod_command(jobs["StatefulSet/offbeat-server"], 0, run)
    worker = jobs["Job/offbeat-worker"]
    machines = Machines(tmp_path, "offbeat-server", "node")

    def start_worker(index: int) -> subprocess.Popen[str]:
        command, worker_variables = pod_command(worker, index, run)
        return machines.start("node", *command, **worker_variables)

    try:
        machines.start("offbeat-server", *server, **variables)
        *workers, removed = map(start_worker, range(worker["spec"]["completions"]))
        trace = run / "trace.jsonl"
        wait_until(lambda: gradient_counts(trace)[3] >= 20, "20 steps of worker 3")
        assert delete_pod(removed) == 143, "a pod that ends with 0 is never replaced"
        machines.crash("offbeat-server")
        machines.boot("offbeat-server")
        workers.append(start_worker(4))
        gate.open()
        for _ in ("during the run", "after it"):
            restarted = machines.start("offbeat-server", *server, **variables)
            with time_limit():
                assert any("keeps running until it is stopped" in line for line in restarted.stdout or ())
            assert delete_pod(restarted) == 0
        for process in workers:
            output, _ = process.communicate(timeout=180)
            assert process.returncode == 0, output
    finally:
        machines.remove()
    assert len(ob.Trace.read(trace)) == 600
    assert (torch.load(run / "model.pt")["weight"] - 1).abs().max() < 0.1


@needs_machines
def test_the_nodes_of_the_train_job_form_one_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They take their averages in a process group, across their networks."""
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAIN.replace("DanaZero(0.01)", "LocalSGD(ob.Local(ob.SGD(0.05)), period=4)"))
    (gate := Gate()).install()
    gate.open()
    trainer = read_manifests("trainjob")["TrainJob/offbeat"]["spec"]["trainer"]
    machines = Machines(tmp_path, *(f"node-{k}" for k in range(trainer["numNodes"])))
    variables = {
        "PATH": PATH,
        "OFFBEAT_TOKEN": "a secret of the whole cluster",
        "OFFBEAT_OUT": "run",
        "OFFBEAT_BACKEND": "gloo",
        "OFFBEAT_NO_TLS": "1",
        "PET_NNODES": str(trainer["numNodes"]),
        "PET_NPROC_PER_NODE": str(trainer["numProcPerNode"]),
        "PET_MASTER_ADDR": machines.address("node-0"),
    }
    try:
        nodes = [
            machines.start(name, *trainer["command"], PET_NODE_RANK=name[-1], **variables) for name in machines.names
        ]
        for process in nodes:
            output, _ = process.communicate(timeout=180)
            assert (process.returncode, "through main memory" in output) == (0, False), output
    finally:
        machines.remove()
    assert len(ob.Trace.read("run/trace.jsonl")) == 600
    assert (torch.load("run/model.pt")["weight"] - 1).abs().max() < 0.1
