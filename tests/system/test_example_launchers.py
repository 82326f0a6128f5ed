"""The examples under each launcher: `offbeat launch`, torchrun, SLURM's variables, Fabric and accelerate."""

import importlib.util
import io
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import offbeat as ob
from offbeat.launcher.hosting import JobServer
from offbeat.tasks.language import SHAKESPEARE
from tests import ROOT
from tests.support.cases import matrix_except
from tests.support.runs import ForkServer, Processes, wait_until

PORT = 10_000 + os.getpid() % 4_500 * 2
"""The port at which torchrun's processes find each other. offbeat uses the next one."""

needs_shakespeare = pytest.mark.skipif(
    not ob.tasks.TinyShakespeare.data().present, reason=f"{SHAKESPEARE.title} was not found"
)


def needs(package: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason=f"{package} is not installed")


@pytest.fixture(scope="module")
def fork_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    """A server whose processes have already imported the packages of the examples."""
    packages = (
        "torch.distributed.fsdp",
        "torch.distributed.tensor",
        "sklearn.datasets",
        "accelerate",
    )
    installed = [name for name in packages if importlib.util.find_spec(name.partition(".")[0])]
    fork_server = ForkServer(tmp_path_factory.mktemp("forks"), *installed)
    yield fork_server
    fork_server.close()


Start = Callable[..., "subprocess.Popen[str]"]
Finish = Callable[["subprocess.Popen[str]"], str]
Launch = Callable[..., list[str]]


@pytest.fixture
def start(processes: Processes) -> Start:
    """Starts Python with the given arguments."""

    def start(*command: str, **variables: str) -> subprocess.Popen[str]:
        environment = {
            "OFFBEAT_DATA": os.environ.get("OFFBEAT_DATA", ""),
            "OFFBEAT_OUT": str(processes.folder),
            "OMP_NUM_THREADS": "1",
        }
        words = [str(ROOT / word) if word.startswith("examples/") else word for word in command]
        return processes.start(*words, **environment, **variables)

    return start


@pytest.fixture
def finish(processes: Processes) -> Finish:
    """Waits for the end of a process, which must succeed, and returns its output."""

    def finish(process: subprocess.Popen[str]) -> str:
        assert processes.wait(process) == 0, processes.output(process)
        return processes.output(process)

    return finish


@pytest.fixture
def launch(start: Start, finish: Finish, tmp_path: Path) -> Launch:
    """Runs a script as two workers with `offbeat launch`, and returns their logs."""

    def launch(*script: str) -> list[str]:
        finish(start("-m", "offbeat", "launch", "--workers", "2", "--restarts", "0", "--out", str(tmp_path), *script))
        return [(tmp_path / "logs" / f"worker-{i}.log").read_text() for i in range(2)]

    return launch


def torchrun(start: Start, *script: str) -> subprocess.Popen[str]:
    return start("-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port", str(PORT), *script)


def numbers(text: str, what: str) -> list[float]:
    return [float(found) for found in re.findall(rf"{what} ([\d.]+)", text)]


@needs_shakespeare
def test_two_workers_train_the_character_model_with_diloco(launch: Launch, tmp_path: Path) -> None:
    """The loss falls in five rounds of five steps, and after the last average both workers have the same model."""
    options = ("--examples", "200", "--batch", "4", "--warmup", "5")
    texts = launch("--method", "diloco(period=5)", "examples/chars.py", *options)
    first, last = numbers(texts[0], "loss")
    assert last < first - 1
    assert numbers(texts[1], "loss") == [first, last]
    trace = ob.Trace.read(tmp_path / "trace.jsonl")
    assert [int((trace.column("worker") == i).sum()) for i in range(2)] == [25, 25]
    assert torch.load(tmp_path / "model.pt", weights_only=True)["token.weight"].shape == (65, 64)


@needs_shakespeare
def test_two_workers_train_the_character_model_without_a_method(launch: Launch, tmp_path: Path) -> None:
    first, last = numbers(launch("examples/chars.py", "--examples", "200", "--batch", "4", "--warmup", "5")[0], "loss")
    assert last < first - 1
    trace = ob.Trace.read(tmp_path / "trace.jsonl")
    assert (len(trace), "gain" in trace.columns) == (50, True)


@needs_shakespeare
def test_decoupled_learners_survive_a_kill(start: Start, finish: Finish, processes: Processes, tmp_path: Path) -> None:
    """The others go on, the killed one is restarted, and no step is repeated. The last one of each may be missing."""
    options = ("examples/decoupled.py", "--steps", "300", "--batch", "8")
    run = start("-m", "offbeat", "launch", "--workers", "3", "--out", str(tmp_path), *options)
    trace = tmp_path / "trace.jsonl"
    wait_until(lambda: trace.exists() and len(trace.read_text().splitlines()) > 60, "the first gradients")
    (victim,) = processes.running("decoupled", "1")
    os.kill(victim, signal.SIGKILL)
    finish(run)
    done = ob.Trace.read(trace)
    assert 297 <= len(done) <= 300
    assert [i.what for i in done.incidents].count("joined") == 4
    losses = done.column("loss")
    assert float(losses[-30:].mean()) < float(losses[:10].mean()) - 1


@pytest.mark.usefixtures("small_mnist")
@pytest.mark.parametrize("flags", [(), ("--shard",)], ids=["DDP", "FSDP2"])
def test_two_workers_of_two_ranks_learn_mnist(flags: tuple[str, ...], launch: Launch, tmp_path: Path) -> None:
    """Both ranks of a worker have the same model, each the whole (DDP) or a half (FSDP2), and both workers learn."""
    options = ("--ranks", "2", "examples/groups.py", "--examples", "6400", *flags)
    for i, text in enumerate(launch(*options)):
        first, second = (numbers(text, f"rank {rank} of worker {i}: accuracy") for rank in range(2))
        assert first == second
        assert first[0] > 80
    traces = [ob.Trace.read(tmp_path / f"shard-{rank}" / "trace.jsonl") for rank in range(2)]
    assert [len(trace) for trace in traces] == [100, 100], "not each minibatch was used once, half of it by each rank"


def check_learned(texts: list[str], out: Path) -> None:
    """Check that two workers have shared five passes over the digits, and that both recognise most of them."""
    for i, text in enumerate(texts):
        ours = numbers(text, f"worker {i}, epoch 4: accuracy")
        assert len(ours) == 1, text
        assert ours[0] > 80
    trace = ob.Trace.read(out / "trace.jsonl")
    assert len(trace) == 5 * 70
    assert {event.worker for event in trace} == {0, 1}


@pytest.mark.parametrize("method", matrix_except(["sgp", "ad-psgd", "slowmo"], "sgp"))
def test_gossip_under_torchrun(method: str, start: Start, finish: Finish, tmp_path: Path) -> None:
    text = finish(torchrun(start, "examples/gossip.py", "--method", method, "--epochs", "5"))
    check_learned([text, text], tmp_path)


def test_gossip_under_offbeat_launch(launch: Launch, tmp_path: Path) -> None:
    texts = launch("examples/gossip.py", "--method", "slowmo", "--epochs", "5")
    check_learned(texts, tmp_path)
    assert numbers(texts[0], "accuracy") == numbers(texts[1], "accuracy"), (
        "two workers that average in each round have different models"
    )


def test_gossip_with_the_variables_of_srun(start: Start, finish: Finish, tmp_path: Path) -> None:
    job = {
        "SLURM_NTASKS": "2",
        "SLURM_STEP_NODELIST": "localhost",
        "SLURM_JOB_ID": str(os.getpid()),
        "SLURM_STEP_ID": "0",
    }
    script = ("examples/gossip.py", "--method", "ad-psgd", "--epochs", "5")
    tasks = [start(*script, **job, SLURM_PROCID=str(i)) for i in range(2)]
    check_learned([finish(task) for task in tasks], tmp_path)


@pytest.mark.usefixtures("small_mnist")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("fabric", marks=[needs("lightning_fabric"), pytest.mark.matrix]),  # its imports take long
        pytest.param("accelerate", marks=needs("accelerate")),
    ],
)
def test_a_worker_can_use_fabric_or_accelerate(name: str, launch: Launch, tmp_path: Path) -> None:
    options = ("--examples", "3200", "--epochs", "2")
    for text in launch(f"examples/{name}_mnist.py", *options):
        first, last = numbers(text, "accuracy")
        assert last > first
        assert last > 70
    model = torch.load(tmp_path / "model.pt", weights_only=True)
    assert model["conv1.weight"].shape == (16, 1, 5, 5)
    assert len(ob.Trace.read(tmp_path / "trace.jsonl")) == 100


@pytest.mark.usefixtures("small_mnist")
@needs("lightning_fabric")
def test_fabric_under_torchrun(start: Start, finish: Finish, tmp_path: Path) -> None:
    text = finish(torchrun(start, "examples/fabric_mnist.py", "--examples", "1280", "--epochs", "1"))
    assert len(numbers(text, "accuracy")) == 2
    assert len(ob.Trace.read(tmp_path / "trace.jsonl")) == 20


ACCELERATE = """
import os
import torch
from accelerate import Accelerator
import offbeat as ob
from offbeat.runtime.rendezvous import Rendezvous

place = Rendezvous.read()
for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
    os.environ.pop(name, None)
ob.per_worker("process")
accelerator = Accelerator(cpu=True)
model = accelerator.prepare(torch.nn.Linear(3, 2))
replica = ob.Replica(model, ob.methods.SGP(), rendezvous=place)
for _ in range(5):
    accelerator.backward(model(torch.randn(4, 3)).square().mean())
    replica.step()
print(f"worker {replica.id} of {accelerator.num_processes}\\n", end="", flush=True)
"""


@needs("accelerate")
def test_accelerate_under_torchrun(start: Start, finish: Finish, tmp_path: Path) -> None:
    """The script uses the library's own class, and says that it means to."""
    script = tmp_path / "train.py"
    script.write_text(ACCELERATE)
    text = finish(torchrun(start, str(script)))
    assert sorted(re.findall(r"worker \d of \d", text)) == ["worker 0 of 1", "worker 1 of 1"]
    assert len(ob.Trace.read(tmp_path / "trace.jsonl")) == 10


def test_a_module_that_keeps_workers_in_lockstep_is_refused() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(ValueError, match="if each rank is to be a worker, pass and train the inner module"):
            ob.Replica(DistributedDataParallel(nn.Linear(2, 2)), ob.methods.SGP())
    finally:
        dist.destroy_process_group()


def test_the_process_that_hosts_a_job_stays_while_others_train(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also after its own loop has ended. If no worker joins again, it ends the run. `cat` stands in for the server."""
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)

    def pass_a_second(_: float) -> None:
        clock.now += 1.0
        if clock.now <= 25.0:
            print('{"workers": [1]}', file=status, flush=True)
            wait_until(lambda: server.last_seen == clock.now, "the status")

    clock.sleep = pass_a_second
    monkeypatch.setattr("offbeat.launcher.hosting.time", clock)
    process = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdin is not None
    with io.TextIOWrapper(process.stdin) as status:
        server = JobServer(process, patience=10.0, failed=lambda: False)
        server.wait()
        assert (clock.now, process.wait(120)) == (35.0, -signal.SIGTERM)


@pytest.mark.parametrize(("fault", "status"), [("", 0), ("3 minibatches are left", 3)])
def test_rank_0_of_a_job_reports_an_incomplete_run_and_still_writes_its_files(tmp_path, fault, status):
    server = f"import json; print(json.dumps({{'fault': {fault!r}}}))"
    script = f"""
import atexit, subprocess, sys
from offbeat.launcher.hosting import JobServer
log = open("log", "w")
atexit.register(log.write, "last words")
process = subprocess.Popen([sys.executable, "-c", {server!r}], stdout=subprocess.PIPE)
atexit.register(JobServer(process, 120.0, lambda: False).end)
"""
    ended = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=240)
    assert (ended.returncode, (tmp_path / "log").read_text()) == (status, "last words")
    assert fault in ended.stderr
