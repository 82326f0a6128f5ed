"""Runs on a real Ray cluster of three nodes on this machine."""

import importlib.util
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

import offbeat as ob
from offbeat.runtime.rendezvous import Rendezvous
from tests import ROOT
from tests.support.gate import Gate
from tests.support.runs import is_alive, wait_until

if importlib.util.find_spec("ray") is None:
    pytest.skip("ray is not installed", allow_module_level=True)

import ray
from ray.cluster_utils import Cluster

PYTHONPATH = str(ROOT)
PASSES, PASS = 40, 30
SCRIPT = """
import sys, torch
import offbeat as ob

if __name__ == "__main__":
    torch.manual_seed(0)
    data, model = list(torch.randn(int(sys.argv[1]), 4, 5)), torch.nn.Linear(5, 1)
    replica = ob.Replica(model)
    for x in replica.shard(data):
        model(x).square().mean().backward()
        replica.step()
"""


OWN = """
from dataclasses import dataclass
import offbeat as ob

@dataclass(frozen=True)
class Own(ob.methods.ASGD):
    pass
"""


class PatientCluster(Cluster):
    """Tries up to three times to start a node. Ray gives up a node whose dashboard agent needs more than 15 s to start,
    as it may on a busy machine, and has no setting for that limit (ray-project/ray#65983)."""

    def add_node(self, **options: Any) -> Any:
        for _ in range(2):
            try:
                return super().add_node(**options)
            except Exception as error:
                if "timed out during startup" not in str(error):
                    raise
        return super().add_node(**options)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Any]:
    """A head without CPUs, which runs neither workers nor hosts, and two nodes with four CPUs each.

    These ignore SIGINT, as after ``ray start &`` in a batch script.
    """
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    nodes = PatientCluster(initialize_head=True, head_node_args={"num_cpus": 0})
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    for _ in range(2):
        nodes.add_node(num_cpus=4)
    signal.signal(signal.SIGINT, handler)
    ray.init(address=nodes.address, runtime_env={"env_vars": {"PYTHONPATH": PYTHONPATH, "OMP_NUM_THREADS": "1"}})
    yield nodes
    ray.shutdown()
    nodes.shutdown()


@pytest.fixture
def gate(tmp_path: Path) -> Gate:
    """The gate of `train`, which allows each of three workers 100 steps."""
    gate = Gate(str(tmp_path))
    gate.allow(100, range(3))
    return gate


def train(folder: Path, gate: Gate | None = None) -> str:
    """A worker's training function. It writes its process ID to a file in ``folder``, and waits at the ``gate``."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    x = torch.randn(600, 10)
    data = torch.utils.data.TensorDataset(x, x @ torch.ones(10, 1))
    model = torch.nn.Linear(10, 1)
    replica = ob.Replica(model, default=ob.methods.DanaZero(0.01))
    (folder / f"process-{replica.id}").write_text(str(os.getpid()))
    for _ in replica.epochs(PASSES):
        for a, b in replica.shard(torch.utils.data.DataLoader(data, batch_size=20)):
            torch.nn.functional.mse_loss(model(a), b).backward()
            if gate:
                gate.wait(replica.id)
            replica.step()
    return f"worker {replica.id} has seen the end"


def kill_worker(folder: Path, number: int) -> None:
    """Kill a process of `train`. The host lists a worker before it has written its process ID."""
    path = folder / f"process-{number}"
    os.kill(int(wait_until(lambda: path.exists() and path.read_text(), f"the ID of worker {number}")), signal.SIGKILL)


def wait_for_status(run: Any, condition: Callable[[dict[str, Any]], bool]) -> None:
    """Poll the run's status until the condition holds for it."""

    def is_met() -> bool:
        try:
            return condition(run.status())
        except ray.exceptions.RayError:  # Ray is restarting the host's actor
            return False

    wait_until(is_met, "the awaited status of the run")


def check_result(result: Any, workers: int) -> None:
    assert result.returned == [f"worker {i} has seen the end" for i in range(workers)], result.failed
    assert not result.failed
    assert len(result.trace) == PASSES * PASS, "not every minibatch was used exactly once"
    assert float((result.model["weight"] - 1).abs().max()) < 0.5


def test_a_run_survives_its_workers_and_its_host(cluster: Any, tmp_path: Path, gate: Gate) -> None:
    run = ob.ray.start(partial(train, tmp_path, gate), 3, out=tmp_path / "run", every=0.5)
    wait_for_status(run, lambda status: len(status["workers"]) == 3 and status["gradients"] > 50)
    kill_worker(tmp_path, 1)
    wait_for_status(run, lambda status: status["joins"].get(1) == 2)
    before = run.status()["gradients"]
    os.kill(run.status()["process"], signal.SIGKILL)
    gate.allow(200, range(3))
    wait_for_status(run, lambda status: len(status["workers"]) == 3 and status["gradients"] > before)
    gate.open()
    check_result(run.wait(), 3)


@pytest.mark.parametrize("saves_often", [True, False])
def test_a_run_survives_the_loss_of_the_hosts_node(cluster: Any, tmp_path: Path, gate: Gate, saves_often) -> None:
    """The host moves to another node, and the workers connect to it again."""
    extra = cluster.add_node(num_cpus=2, resources={"host": 1})
    store = f"file://{tmp_path}/store"  # the host's local folder is lost with its node
    options = {"every": 0.5 if saves_often else 3600, "server": {"resources": {"host": 0.5}}}
    run = ob.ray.start(partial(train, tmp_path, gate), 3, out=store, **options)
    wait_for_status(run, lambda status: len(status["workers"]) == 3 and status["gradients"] > 50)
    least = 2 if saves_often else 1  # the first is that of the run's start
    stored = partial(tmp_path.glob, "store/snapshots/*.snapshot")
    wait_until(lambda: any(int(path.stem) >= least for path in stored()), "a snapshot in the store")
    before = run.status()["process"]
    cluster.remove_node(extra, allow_graceful=False)
    extra = cluster.add_node(num_cpus=2, resources={"host": 1})
    gate.allow(250, range(3))  # the first 100 steps of each worker may be lost
    wait_for_status(run, lambda s: s["process"] != before and len(s["workers"]) == 3 and s["gradients"] > 400)
    gate.open()
    check_result(run.wait(), 3)
    cluster.remove_node(extra)


def test_a_run_continues_after_ray_has_given_up_a_worker(cluster: Any, tmp_path: Path) -> None:
    def train_or_fail() -> str:
        if Rendezvous.read().worker == 1:
            raise ValueError("this script is wrong")
        return train(tmp_path)

    result = ob.ray.launch(train_or_fail, 2, out=tmp_path / "run")
    assert len(result.trace) == PASSES * PASS
    assert result.failed == {1: "ValueError: this script is wrong"}


def test_each_worker_has_a_new_process_with_the_settings_of_the_run(
    cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe() -> tuple[int, str | None]:
        train(tmp_path)
        return os.getpid(), os.environ.get("OFFBEAT_BACKEND")

    monkeypatch.setenv("OFFBEAT_BACKEND", "gloo")
    monkeypatch.setenv("OFFBEAT_NO_TLS", "1")
    ((process, backend),) = ob.ray.launch(describe, 1, out=tmp_path / "run").returned
    assert backend == "gloo"
    wait_until(lambda: not is_alive(process), "the end of the worker's process")


def test_a_task_with_a_gpu_ends_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray.remote_function.RemoteFunction._remote", Mock())  # no cluster here has a GPU
    executor = ob.ray.RayExecutor(num_gpus=1)
    executor.submit(train, Path())
    assert executor.remotes[train]._max_calls == 1


def test_ray_train_without_replica_groups_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("ray.train.backend.Backend.has_replica_groups")
    with pytest.raises(ImportError, match=r"has no replica groups, .*>=2\.56"):
        runpy.run_path(str(Path(ob.__file__).parent / "integrations/ray_train.py"), {}, "offbeat.integrations.again")


def test_a_run_begins_with_the_least_number_of_workers_and_grows(cluster: Any, tmp_path: Path, gate: Gate) -> None:
    options = {"out": tmp_path / "run", "worker": {"resources": {"seat": 1}}}
    nodes = [cluster.add_node(num_cpus=2, resources={"seat": 1})]
    run = ob.ray.start(partial(train, tmp_path, gate), (2, 3), **options)
    wait_for_status(run, lambda status: status["placed"] == 1)
    assert not list(tmp_path.glob("process-*"))
    for count in (2, 3):
        nodes.append(cluster.add_node(num_cpus=2, resources={"seat": 1}))
        wait_for_status(run, lambda status, count=count: len(status["joins"]) == count)
    gate.open()
    check_result(run.wait(), 3)
    for node in nodes:
        cluster.remove_node(node)


def test_a_folder_with_a_run_is_refused_unless_it_is_resumed(cluster: Any, tmp_path: Path) -> None:
    launch = partial(ob.ray.launch, partial(train, tmp_path), 1, ob.SGP(ob.SGD(0.02)), out=tmp_path / "run")
    first = launch(gradients=PASS).trace
    with pytest.raises(RuntimeError, match="holds a run: continue it with resume=True"):
        launch()
    complete = launch(resume=True)  # it keeps its limit, so its worker has nothing to do
    assert (len(complete.trace), complete.failed) == (PASS, {})
    result = launch(resume=True, gradients=PASSES * PASS)
    check_result(result, 1)
    assert result.trace[PASS - 1].seconds == first[-1].seconds


def test_a_worker_that_ray_still_loads_at_the_end_has_not_failed(cluster: Any, tmp_path: Path) -> None:
    """Ray defers an interrupt meanwhile, and raises ``TypeError`` in its place if the node ignores SIGINT."""

    class SlowToLoad:
        def __reduce__(self) -> tuple[Any, ...]:
            return hold, ()

    def hold() -> None:
        (tmp_path / "loads").touch()
        time.sleep(20)

    ob.ray.launch(partial(train, tmp_path), 1, out=tmp_path / "run", gradients=PASS)
    run = ob.ray.start(partial(train, tmp_path, SlowToLoad()), 1, out=tmp_path / "run", resume=True)
    wait_until((tmp_path / "loads").exists, "the start of the worker")
    result = run.wait()
    assert (len(result.trace), result.returned, result.failed) == (PASS, [None], {})


def test_a_worker_that_still_prepares_is_ended_with_the_run(cluster: Any, tmp_path: Path) -> None:
    def work() -> str:
        if Rendezvous.read().worker == 1:
            (tmp_path / "prepares").write_text(str(os.getpid()))
            wait_until(lambda: False, "the end of this process")
        wait_until((tmp_path / "prepares").exists, "the start of worker 1")
        return train(tmp_path)

    result = ob.ray.launch(work, 2, out=tmp_path / "run", gradients=PASS)
    assert (result.returned, result.failed) == (["worker 0 has seen the end", None], {})
    wait_until(lambda: not is_alive(int((tmp_path / "prepares").read_text())), "the end of worker 1", 60)


@pytest.mark.parametrize("has_joined", [False, True])
def test_a_worker_that_comes_after_the_end_does_not_wait(cluster: Any, tmp_path: Path, gate: Gate, has_joined) -> None:
    """It has failed only if an earlier process of it was in the run."""

    def work() -> str:
        if Rendezvous.read().worker == 1 and (not has_joined or (tmp_path / "process-1").exists()):
            wait_until((tmp_path / "over").exists, "the end of the run")
            with (tmp_path / "attempts").open("a") as file:
                file.write(".")
        return train(tmp_path, gate)

    run = ob.ray.start(work, 2, out=tmp_path / "run", gradients=10 * PASS, patience=3600)
    if has_joined:
        kill_worker(tmp_path, 1)
    gate.open()
    wait_for_status(run, lambda status: status["over"])
    (tmp_path / "over").touch()
    wait_until(lambda: ray.wait(run.tasks[1:], timeout=0)[0], "the end of worker 1")  # nobody has cancelled it
    result = run.wait()
    assert result.returned == ["worker 0 has seen the end", None]
    assert result.failed == ({1: "RuntimeError: the run has ended without this worker"} if has_joined else {})
    assert (tmp_path / "attempts").read_text() == "."


def test_the_workers_do_not_wait_for_a_host_that_has_failed(cluster: Any, tmp_path: Path, gate: Gate) -> None:
    run = ob.ray.start(partial(train, tmp_path, gate), 1, out=tmp_path / "run", patience=3600)
    wait_for_status(run, lambda status: status["gradients"] > 50)
    ray.get(run.host.__ray_call__.remote(lambda actor: actor.host.fail("a thread", OSError("it broke"))))
    wait_for_status(run, lambda status: status["over"])
    gate.open()
    wait_until(lambda: ray.wait(run.tasks, timeout=0)[0], "the end of the worker")
    with pytest.raises(RuntimeError, match=r"the run has failed: a thread failed .*it broke"):
        run.wait()


def test_a_stopped_run_ends_although_a_worker_misses_the_interrupt(cluster: Any, tmp_path: Path, gate: Gate) -> None:
    def work() -> str:
        if Rendezvous.read().worker == 1:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
        return train(tmp_path, gate)

    run = ob.ray.start(work, 2, out=tmp_path / "run")
    wait_until(lambda: gate.passed() == 200, "the steps of both workers")
    run.stop()
    wait_for_status(run, lambda status: status["over"])
    gate.open()
    result = run.wait()
    assert result.failed == {1: "RuntimeError: the run has ended without this worker"}
    assert 0 < len(result.trace) <= 200


def test_a_comparison_on_a_cluster_equals_a_local_one(cluster: Any) -> None:
    """To the bit, even if a node is lost meanwhile."""
    grid = ob.Grid(
        ("asgd", "dana-zero", "gem"), ob.tasks.Digits(), workers=(1, 4, 8), seeds=tuple(range(8)), gradients=60
    )
    extra = cluster.add_node(num_cpus=2)
    seen: list[Any] = []

    def watch(cell: Any) -> None:
        if not seen:
            cluster.remove_node(extra, allow_graceful=False)
        seen.append(cell)

    on_cluster = ob.compare(grid, executor=ob.ray.RayExecutor(), watch=watch)
    local = ob.compare(grid, jobs=1)
    assert [cell.key for cell in on_cluster.cells] == [cell.key for cell in local.cells] == list(grid.keys)
    for local_cell, cluster_cell in zip(local.cells, on_cluster.cells, strict=True):
        assert repr(local_cell.figures) == repr(cluster_cell.figures)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Ray itself causes them
def test_ray_train_restarts_only_the_worker_that_has_failed(cluster: Any, tmp_path: Path, gate: Gate) -> None:
    """The others continue, because each worker is a replica group of its own."""
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

    from offbeat.integrations.ray_train import OffbeatConfig

    def loop() -> None:
        message = train(tmp_path, gate)
        (tmp_path / message.replace(" ", "-")).touch()

    def kill() -> None:
        try:
            wait_until(lambda: gate.passed() >= 300, "steps of all workers")
            kill_worker(tmp_path, 0)
        finally:
            gate.open()

    killer = threading.Thread(target=kill, daemon=True)
    killer.start()
    trainer = DataParallelTrainer(
        loop,
        backend_config=OffbeatConfig(workers=3, out=tmp_path / "run"),
        scaling_config=ScalingConfig(num_workers=3),
        run_config=RunConfig(storage_path=str(tmp_path / "ray"), failure_config=FailureConfig(max_failures=3)),
    )
    trainer.fit()
    killer.join()
    trace = ob.Trace.read(tmp_path / "run/trace.jsonl")
    assert len(trace) == PASSES * PASS
    assert [i.worker for i in trace.incidents if i.what == "crashed"] == [0]
    assert (tmp_path / "run/model.pt").exists()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_ray_train_writes_the_model_although_a_worker_is_not_done(cluster: Any, tmp_path: Path) -> None:
    """The run would wait for that worker, and Ray ends its host with the trainer."""
    from ray.train import RunConfig, ScalingConfig, get_context
    from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

    from offbeat.integrations.ray_train import OffbeatConfig

    DataParallelTrainer(
        lambda: get_context().get_world_rank() or train(tmp_path),
        backend_config=OffbeatConfig(workers=2, out=tmp_path / "run"),
        scaling_config=ScalingConfig(num_workers=2),
        run_config=RunConfig(storage_path=str(tmp_path / "ray")),
    ).fit()
    assert len(ob.Trace.read(tmp_path / "run/trace.jsonl")) == PASSES * PASS
    assert (tmp_path / "run/model.pt").exists()


def python(cluster: Any, folder: Path, *arguments: str) -> str:
    """The output of Python with these arguments, on a node of the cluster. It must succeed."""
    variables = {**os.environ, "RAY_ADDRESS": cluster.address}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=variables, capture_output=True, text=True, timeout=180
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_commands_run_on_ray_with_a_method_of_ones_own(cluster: Any, tmp_path: Path) -> None:
    def offbeat(line: str) -> str:
        return python(cluster, tmp_path, "-m", "offbeat", *line.split())

    (tmp_path / "job.py").write_text(SCRIPT)
    (tmp_path / "own.py").write_text(OWN)
    said = offbeat("launch --on ray --import own --method own --out run job.py 90")
    assert ("the run is complete: 90 " in said, "model: run/model.pt" in said) == (True, True), said
    assert len(ob.Trace.read(tmp_path / "run/trace.jsonl")) == 90
    offbeat("compare --on ray --import own --methods own --gradients 50 --workers 2 --out grid")
    assert (tmp_path / "grid/comparison.json").exists()
    assert "published" in offbeat("reproduce contention --on ray --seeds 1")


def test_the_example_for_ray_tune_runs(cluster: Any, tmp_path: Path) -> None:
    assert "best accuracy" in python(cluster, tmp_path, f"{ROOT}/examples/ray_tune.py", "2")


def test_all_workers_have_one_hash_seed(cluster: Any, tmp_path: Path) -> None:
    def work() -> tuple[int, str]:
        ob.Replica(torch.nn.Linear(1, 1), default=ob.methods.DanaZero(0.01)).leave()
        return hash("cat"), os.environ["OMP_NUM_THREADS"]

    first, second = ob.ray.launch(work, 2, out=tmp_path / "run").returned
    assert first == second
    assert first[1] == "1"  # the job's own variables stay
