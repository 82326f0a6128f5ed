"""Workers of several ranks, which use DDP or FSDP2, give the same results as workers of one rank."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import offbeat as ob
from offbeat.core.server import ParameterServer, for_share
from offbeat.core.tree import leaves
from tests import ROOT
from tests.support.cases import matrix_except
from tests.support.gate import Gate
from tests.support.runs import ForkServer, Processes, gradient_counts, make_logger, time_limit, wait_until

SCRIPT = """
import sys
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
import offbeat as ob
from gate import Gate
from tests.runtime.worker.test_ranks import data, net

wrapper, method, optimizer, passes = sys.argv[1:]
torch.set_num_threads(1)
dist.init_process_group("gloo")
model = net()
if wrapper == "FSDP2":
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = DistributedDataParallel(model)
own_optimizer = torch.optim.AdamW(model.parameters(), lr=0.01) if optimizer == "AdamW" else None
replica = ob.Replica(model, eval(method, {"ob": ob}), optimizer=own_optimizer, group=dist.group.WORLD)
for _ in range(int(passes)):
    for x, y in replica.shard(DataLoader(data(), batch_size=8)):
        if replica.ranks.rank == 0:
            Gate().wait(replica.id)
        (model(x) - y).square().mean().backward()
        replica.step()
parameters = [p.full_tensor() if wrapper == "FSDP2" else p for p in model.parameters()]
torch.save(torch.cat([p.detach().reshape(-1) for p in parameters]), f"{replica.id}-{replica.ranks.rank}.pt")
replica.leave()
dist.destroy_process_group()
"""


def data() -> TensorDataset:
    torch.manual_seed(1)
    return TensorDataset(torch.randn(96, 5).double(), torch.randn(96, 3).double())


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3)).double()


@pytest.fixture(scope="module")
def small_blocks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    server = ForkServer(tmp_path_factory.mktemp("blocks"), "small_blocks")
    yield server
    server.close()


@pytest.fixture
def in_blocks(small_blocks: ForkServer, tmp_path: Path) -> Iterator[Processes]:
    """Like ``processes``, but workers and hosts keep the model in blocks."""
    processes = Processes(small_blocks, tmp_path)
    with time_limit():
        yield processes
    processes.kill_all()


def start(
    processes: Processes,
    wrapper: str,
    method: str,
    *options: str,
    optimizer: str = "none",
    held: bool = False,
    passes: int = 2,
    backend: str = "",
) -> subprocess.Popen[str]:
    """Launch the script with workers of two ranks. ``options`` are those of `offbeat launch`.

    If the workers are ``held``, they take only the steps that the `Gate` of the test's folder allows.
    """
    if not held:
        Gate(str(processes.folder)).open()
    (processes.folder / "teams.py").write_text(SCRIPT)
    script = ("teams.py", wrapper, method, optimizer, str(passes))
    paths = [str(ROOT), os.environ.get("PYTHONPATH", "")]
    environment = {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "OFFBEAT_BACKEND": backend}
    environment["OFFBEAT_NO_TLS"] = "1" if backend else "0"
    return processes.offbeat("launch", *options, "--ranks", "2", "--out", "run", *script, **environment)


def output_of(processes: Processes, process: subprocess.Popen[str]) -> str:
    """Wait for a launch, which must succeed, and return its output."""
    assert processes.wait(process) == 0, processes.output(process) + logs(processes.folder)
    return processes.output(process)


def logs(folder: Path) -> str:
    """The log files of all workers, as one text."""
    return "".join(f"\n{file.name}:\n{file.read_text()}" for file in sorted(folder.glob("run/logs/*")))


def train_on_one_rank(method: ob.Method, optimizer: str, finish: bool = False) -> Tensor:
    """The parameters after the same training by one worker of one rank; with ``finish``, the result of its run."""
    model = net()
    own_optimizer = torch.optim.AdamW(model.parameters(), lr=0.01) if optimizer == "AdamW" else None
    replica = ob.Replica(model, method, optimizer=own_optimizer)
    for _ in range(2):
        for x, y in replica.shard(DataLoader(data(), batch_size=8)):
            (model(x) - y).square().mean().backward()
            replica.step()
    if finish:
        replica.finish()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


CASES = [
    ("DDP", "ob.methods.DanaZero(0.05)", "none"),
    ("FSDP2", "ob.methods.SlowMo(period=4, beta=0.5, buffering='average')", "AdamW"),
    ("FSDP2", "ob.methods.DanaZero(0.05)", "none"),
    ("DDP", "ob.methods.SlowMo(period=4, beta=0.5, buffering='average')", "AdamW"),
    ("FSDP2", "ob.methods.SGP()", "none"),
]


STREAMING = "ob.methods.StreamingDiLoCo(ob.SGD(0.05), period=4, fragments=2, fragmentation=ob.Strided())"
DECOUPLED = "ob.methods.DecoupledDiLoCo(ob.SGD(0.05), period=6, fragments=3, overtime=0)"
LOSSLESS = "ob.methods.Compressed({}, code=ob.methods.Largest(1.0))"  # it rounds each number by itself
CASES += [(wrapper, STREAMING, "AdamW") for wrapper in ("DDP", "FSDP2")]
CASES += [("DDP", DECOUPLED, "none"), ("DDP", "ob.methods.StreamingDiLoCo(ob.SGD(0.05), fragments=1)", "none")]
CASES += [(wrapper, LOSSLESS.format(STREAMING), "none") for wrapper in ("DDP", "FSDP2")]
CASES += [("DDP", f"ob.methods.Rounded({LOSSLESS.format('ob.ASGD(0.05)')})", "none")]
SUMS = "ob.DanaZero(0.05, correction=ob.methods.GlobalGapPenalty())"  # its look-ahead is a gap even for one worker
CASES += [(wrapper, method, "none") for wrapper in ("DDP", "FSDP2") for method in (SUMS, LOSSLESS.format(SUMS))]
CASES += [("DDP", f"ob.methods.Overlap({SUMS})", "none")]
CASES += [("FSDP2", "ob.AllReduce()", "AdamW")]
IN_BLOCKS = [
    ("DDP", LOSSLESS.format(STREAMING), "AdamW"),
    ("DDP", DECOUPLED, "none"),
    ("FSDP2", STREAMING, "AdamW"),
    ("FSDP2", SUMS, "none"),
    *CASES[:4],
]


def assert_ends_like_one_rank(wrapper: str, method: str, optimizer: str, processes: Processes) -> None:
    output_of(processes, start(processes, wrapper, method, "--workers", "1", "--restarts", "0", optimizer=optimizer))
    expected = train_on_one_rank(eval(method, {"ob": ob}), optimizer)
    for rank in range(2):
        torch.testing.assert_close(torch.load(processes.folder / f"0-{rank}.pt"), expected, rtol=0, atol=1e-12)
    result = train_on_one_rank(eval(method, {"ob": ob}), optimizer, finish=True)
    torch.testing.assert_close(shipped(processes.folder), result, rtol=0, atol=1e-12)


def shipped(folder: Path) -> Tensor:
    """The parameters in the files of the run, which are made of the parts at the hosts of both ranks."""
    model, content = net(), torch.load(folder / "run/model.pt")
    (file,) = (folder / "run").rglob("*.safetensors")
    torch.testing.assert_close(load_file(file), content, rtol=0, atol=0)
    model.load_state_dict(content)
    return parameters_to_vector(model.parameters())


@pytest.mark.parametrize(("wrapper", "method", "optimizer"), matrix_except(CASES, *CASES[:2], CASES[5]))
def test_a_worker_of_two_ranks_ends_with_the_model_of_one_rank(
    wrapper: str, method: str, optimizer: str, processes: Processes
) -> None:
    assert_ends_like_one_rank(wrapper, method, optimizer, processes)


@pytest.mark.parametrize(("wrapper", "method", "optimizer"), matrix_except(IN_BLOCKS, IN_BLOCKS[0], IN_BLOCKS[3]))
def test_two_ranks_with_a_model_in_blocks_end_with_the_model_of_one_rank(
    wrapper: str, method: str, optimizer: str, in_blocks: Processes
) -> None:
    assert_ends_like_one_rank(wrapper, method, optimizer, in_blocks)


def test_a_rank_keeps_and_sends_only_its_share_of_the_vectors_of_the_method() -> None:
    """Of four ranks. The parameters stay whole."""
    method = ob.methods.Compressed(ob.methods.StreamingDiLoCo(ob.SGD(0.05)), code=ob.methods.Levels(8))
    reply = ParameterServer.start(method, torch.zeros(4096)).join(0)
    of_rank = for_share(method.for_model(4096, {}), 1, 4)
    w = of_rank.local(of_rank.init(reply), torch.ones(4096))
    assert len(leaves(of_rank.push(w))[0]) == method.packed(4096 // 4 // 4)
    w = of_rank.arrived(of_rank.pull(w, None), (torch.ones(1024), *reply[1:]))
    assert (len(w.error), len(w.state.start), len(w.state.x)) == (1024, 1024, 4096)


KILLED = [("DDP", "ob.methods.DanaZero(0.02)", "")]
KILLED += [("FSDP2", "ob.methods.LocalSGD(period=4)", backend) for backend in ("", "gloo")]
KILLED += [
    ("FSDP2", "ob.methods.DecoupledDiLoCo(ob.SGD(0.02), period=4, fragments=4, fragmentation=ob.Balanced())", "")
]
KILLED += [(wrapper, STREAMING, "") for wrapper in ("DDP", "FSDP2")]
KILLED += [("DDP", "ob.methods.Compressed(ob.DecoupledDiLoCo(ob.SGD(0.02), period=4, fragments=4, quorum=2))", "")]
KILLED += [("DDP", SUMS, ""), ("DDP", "ob.AllReduce()", "")]


@pytest.mark.parametrize(("wrapper", "method", "backend"), matrix_except(KILLED, KILLED[0], KILLED[4]))
def test_a_worker_restarts_as_a_whole_if_one_of_its_ranks_is_killed(
    wrapper: str, method: str, backend: str, processes: Processes, tmp_path: Path
) -> None:
    """The other worker continues, and both ranks of each worker end with the same model."""
    process = start(
        processes, wrapper, method, "--workers", "2", "--timeout", "6", held=True, passes=8, backend=backend
    )
    trace, gate = tmp_path / "run/shard-0/trace.jsonl", Gate(str(tmp_path))
    wait_until(lambda: logs(tmp_path).count("has joined") >= 4, "both workers, at the hosts of both ranks")
    gate.allow(24, range(2))
    wait_until(lambda: len(gradient_counts(trace)) == 2, "gradients of both workers")
    ranks = processes.running("teams", rank="1")
    assert len(ranks) == 2
    os.kill(ranks[0], signal.SIGKILL)
    wait_until(lambda: "starting it again" in processes.output(process), "the launcher's message")
    gate.open()
    output = output_of(processes, process)
    assert output.count("starting it again") == 1, output + logs(tmp_path)
    assert len(ob.Trace.read(trace)) == 8 * 12
    assert "through main memory" not in logs(tmp_path)
    for worker in range(2):
        a, b = (torch.load(tmp_path / f"{worker}-{rank}.pt") for rank in range(2))
        torch.testing.assert_close(a, b, rtol=0, atol=0)


@pytest.mark.parametrize("wrapper", matrix_except(["DDP", "FSDP2"], "DDP"))
def test_the_ranks_of_a_worker_agree_on_rounds_by_the_clock_and_miss_one_together(
    wrapper: str, in_blocks: Processes
) -> None:
    method, folder = "ob.DiLoCo(seconds=0.1, grace=0.5)", in_blocks.folder
    process = start(in_blocks, wrapper, method, "--workers", "2", optimizer="AdamW", held=True, passes=8)
    gate = Gate(str(folder))
    wait_until(lambda: logs(folder).count("has joined") >= 4, "both workers, at the hosts of both ranks")

    def logs_after_steps(text: str, count: int, workers: list[int]) -> bool:
        if logs(folder).count(text) < count:
            gate.allow(1, workers)
            time.sleep(0.2)  # longer than a round, so that few steps are used
        return logs(folder).count(text) >= count

    wait_until(lambda: logs_after_steps("worker 1 is late for round", 1, [0]), "worker 1 is left out")
    wait_until(lambda: logs_after_steps("worker 1 was late for round", 2, [0, 1]), "both its ranks know that")
    gate.open()
    output_of(in_blocks, process)
    for shard in range(2):
        trace = ob.Trace.read(folder / f"run/shard-{shard}/trace.jsonl")
        assert len(trace) == 8 * 12
        assert "left out" in [incident.what for incident in trace.incidents]
    for worker in range(2):
        assert torch.equal(*(torch.load(folder / f"{worker}-{rank}.pt") for rank in range(2)))


@pytest.mark.parametrize("wrapper", matrix_except(["DDP", "FSDP2"], "DDP"))
def test_a_run_of_two_ranks_in_fragments_resumes_with_its_model(wrapper: str, in_blocks: Processes) -> None:
    """The resumed run has no minibatch left, so its ranks get the model as it was."""
    method, folder = f"ob.methods.Compressed({STREAMING})", in_blocks.folder
    output_of(in_blocks, start(in_blocks, wrapper, method, "--workers", "1"))
    trained = shipped(folder)
    for file in "0-0.pt", "0-1.pt", "run/model.pt":
        (folder / file).unlink()
    output_of(in_blocks, start(in_blocks, wrapper, method, "--workers", "1", "--resume"))
    for x in torch.load(folder / "0-0.pt"), torch.load(folder / "0-1.pt"), shipped(folder):
        assert torch.equal(x, trained)
    output_of(in_blocks, start(in_blocks, wrapper, method, "--workers", "2", "--resume", passes=6))
    assert len(ob.Trace.read(folder / "run/shard-0/trace.jsonl")) == 6 * 12
    assert not torch.equal(shipped(folder), trained)


def test_a_worker_of_several_ranks_refuses_methods_whose_messages_cannot_be_divided() -> None:
    """Each rank exchanges its part of a message by itself."""
    from offbeat.entry import enter
    from offbeat.runtime.rendezvous import Rendezvous
    from offbeat.runtime.worker.ranks import RankGroup

    ranks = RankGroup()
    ranks.size = 2
    rendezvous = Rendezvous(("127.0.0.1:1", "127.0.0.1:2"))

    @dataclass(frozen=True)
    class _Halved(ob.ASGD):
        def packed(self, size: int) -> int:
            return size // 2

    for method in (_Halved(), ob.methods.Rounded(_Halved())):
        with pytest.raises(ValueError, match=r"messages so that they cannot be cut into parts.* fully_shard"):
            enter(rendezvous, torch.zeros(3), method, {}, ob.names.read, make_logger(), ranks=ranks)
    with pytest.raises(ValueError, match="gossip does not arrive at all ranks at once"):
        enter(rendezvous, torch.zeros(3), ob.methods.SGP(), {}, ob.names.read, make_logger(), ranks=ranks)
    with pytest.raises(ValueError, match=r"a worker of 2 ranks, and 1 servers .* offbeat launch --ranks 2"):
        enter(
            Rendezvous(("127.0.0.1:1",)),
            torch.zeros(3),
            ob.methods.ASGD(),
            {},
            ob.names.read,
            make_logger(),
            ranks=ranks,
        )
