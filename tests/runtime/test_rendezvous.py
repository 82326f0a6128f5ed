"""A process finds its run by the environment variables of its launcher: offbeat's own, torchrun, Slurm and others."""

import os
import socket
from pathlib import Path

import pytest

from offbeat.errors import LinkLost
from offbeat.launcher import hosting
from offbeat.runtime.jobs import PORT, PORTS, Job, find_job, hosts
from offbeat.runtime.rendezvous import AddressFile, Rendezvous, own_address, resolve
from offbeat.watch import status
from tests.support.runs import Processes

SECRET = "a secret of sixteen bytes or more"
TORCHRUN = {"RANK": "2", "WORLD_SIZE": "4", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "5000"}
STANDALONE = TORCHRUN | {"LOCAL_WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": "6f1c", "MASTER_PORT": "42771"}
SLURM = {
    "SLURM_PROCID": "1",
    "SLURM_NTASKS": "3",
    "SLURM_STEP_ID": "1",
    "SLURM_JOB_NODELIST": "gpu[01-09]",
    "SLURM_STEP_NODELIST": "gpu[03-05]",
    "SLURM_JOB_ID": "70001",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "1",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
    "PMIX_NAMESPACE": "95944705",
}
MPICH = {"PMI_RANK": "3", "PMI_SIZE": "4", "MPI_LOCALNRANKS": "4"}
KUBEFLOW = {"PET_NNODES": "4", "PET_NODE_RANK": "2", "PET_MASTER_ADDR": "job-node-0-0.job", "PET_MASTER_PORT": "29500"}
SKYPILOT = {"SKYPILOT_NODE_IPS": "10.0.0.1\n10.0.0.2", "SKYPILOT_NODE_RANK": "1", "SKYPILOT_TASK_ID": "sky-1-train"}
DSTACK = {"DSTACK_MASTER_NODE_IP": "10.0.0.1", "DSTACK_NODE_RANK": "1", "DSTACK_NODES_NUM": "2"}
SLURM_PORT = PORT + (70_001 + 1009) % PORTS


@pytest.mark.parametrize(
    ("environment", "servers", "worker"),
    [
        (TORCHRUN, "10.0.0.1:5001", 2),
        (TORCHRUN | {"LOCAL_WORLD_SIZE": "4"}, "127.0.0.1:5001", 2),
        (STANDALONE | {"MASTER_PORT": "5000"}, "127.0.0.1:5001", 2),
        (STANDALONE | {"TORCHELASTIC_RUN_ID": "none"}, "127.0.0.1:42772", 2),
        (STANDALONE | {"LOCAL_WORLD_SIZE": "2"}, "10.0.0.1:42772", 2),
        (SLURM, f"gpu03:{SLURM_PORT}", 1),
        (SLURM | {"SLURM_STEP_NODELIST": "gpu03"}, f"127.0.0.1:{SLURM_PORT}", 1),
        (OPEN_MPI | SLURM, f"127.0.0.1:{PORT + 95_944_705 % PORTS}", 1),
        (OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2", "MASTER_ADDR": "n1", "MASTER_PORT": "7000"}, "n1:7001", 1),
        (MPICH, f"127.0.0.1:{PORT}", 3),
        (KUBEFLOW, "job-node-0-0.job:29500", 2),
        (KUBEFLOW | TORCHRUN, "10.0.0.1:5001", 2),
        (SKYPILOT, f"10.0.0.1:{PORT}", 1),
        (DSTACK, f"10.0.0.1:{PORT}", 1),
    ],
)
def test_all_processes_of_a_job_join_one_run(environment: dict[str, str], servers: str, worker: int) -> None:
    rendezvous = Rendezvous.read({**environment, "OFFBEAT_TOKEN": SECRET})
    assert (rendezvous.servers, rendezvous.worker) == ((servers,), worker)
    assert Rendezvous.read(environment, launchers=False) == Rendezvous()


def test_a_standalone_job_has_its_own_port_that_no_outgoing_connection_takes() -> None:
    """Linux gives odd ports from 32,768 on to listeners such as torchrun's store, and the even ones to connections."""
    assigned = range(32_769, 65_536, 2)
    ports = {find_job(STANDALONE | {"MASTER_PORT": str(port)}).port for port in assigned}
    assert len(ports) == len(assigned)
    assert min(ports) >= 1024
    assert max(ports) < 32_768


@pytest.mark.parametrize(
    ("job", "name", "values"),
    [
        (OPEN_MPI, "PMIX_NAMESPACE", ("prterun-node1-4711@1", "prterun-node1-4712@1")),  # of Open MPI 5
        (OPEN_MPI, "PMIX_NAMESPACE", ("95944705", "95944706")),
        (MPICH | {"MPI_LOCALNRANKS": "2", "MASTER_ADDR": "n1"}, "PBS_JOBID", ("7.head", "8.head")),
    ],
)
def test_each_job_of_mpi_has_its_own_port_and_secret(job: dict[str, str], name: str, values: tuple[str, str]) -> None:
    first, second = (Rendezvous.read(job | {name: value, "OFFBEAT_TOKEN": SECRET}) for value in values)
    rank_0 = {"OMPI_COMM_WORLD_RANK": "0", "PMI_RANK": "0"}
    other_rank = Rendezvous.read(job | rank_0 | {name: values[0], "OFFBEAT_TOKEN": SECRET})
    assert first.servers == other_rank.servers != second.servers
    assert first.token == other_rank.token != second.token


@pytest.mark.skipif(not hasattr(socket, "SO_PEERCRED"), reason="only Linux names the other end of a socket")
def test_a_job_of_mpich_on_one_machine_is_known_by_its_launcher() -> None:
    launcher, rank = socket.socketpair()
    with launcher, rank:
        job = find_job(MPICH | {"PMI_FD": str(rank.fileno())})
    assert job is not None
    assert (job.key, job.port) == (str(os.getpid()), PORT + os.getpid() % PORTS)


@pytest.mark.parametrize(
    ("complete", "changes", "resumed"),
    [(False, {}, True), (True, {"restarted": True}, True), (True, {"reusable": False}, True), (True, {}, False)],
)
def test_a_new_job_with_the_id_of_a_complete_run_is_refused(
    complete: bool, changes: dict[str, bool], resumed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A name that the user has chosen may be used again. That of SLURM returns only with the same job."""
    monkeypatch.setenv("OFFBEAT_OUT", str(tmp_path))
    monkeypatch.setattr(hosting, "_is_running", lambda run: False)
    run = Rendezvous.read(TORCHRUN | {"RANK": "0", "LOCAL_WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": "mine"})
    job = run.job._replace(**changes)
    (tmp_path / "trace.jsonl").touch()
    (tmp_path / hosting.NAME).write_text(job.name)
    status.write(tmp_path, {"over": True, "complete": complete})
    if resumed:
        _, lock, resumes = hosting._claim_folder(run, job)
        lock.close()
        assert resumes
    else:
        with pytest.raises(ValueError, match="holds a run already: set OFFBEAT_OUT to another folder"):
            hosting._claim_folder(run, job)


@pytest.mark.parametrize("job", [TORCHRUN, STANDALONE, SLURM, OPEN_MPI, MPICH, KUBEFLOW])
def test_a_job_without_a_token_has_one_that_only_its_user_knows(
    job: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = []
    for user in "one", "one", "other":
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / user))
        tokens.append(Rendezvous.read(job).token)
    assert tokens[0] == tokens[1] != tokens[2]


def test_a_job_with_a_loopback_address_is_on_one_machine() -> None:
    rendezvous = Rendezvous.read(TORCHRUN | {"MASTER_ADDR": "localhost"})
    assert (rendezvous.servers, rendezvous.host) == (("127.0.0.1:5001",), "")


def test_rank_0_hosts_the_run_of_its_job() -> None:
    rank_0 = {**SLURM, "SLURM_PROCID": "0", "OFFBEAT_TOKEN": SECRET}
    rendezvous = Rendezvous.read(rank_0)
    assert rendezvous.job == Job(0, 3, "gpu03", SLURM_PORT, "slurm-70001.1", other="gpu05")
    assert rendezvous.token == Rendezvous.read({**SLURM, "OFFBEAT_TOKEN": SECRET}).token != SECRET
    next_step = Rendezvous.read({**rank_0, "SLURM_STEP_ID": "2"})
    assert next_step.token != rendezvous.token, "two steps, which may get the same port, have one token"
    restarted = Rendezvous.read({**TORCHRUN, "RANK": "0", "TORCHELASTIC_RESTART_COUNT": "1", "OFFBEAT_TOKEN": SECRET})
    assert restarted.job is not None
    assert restarted.job.restarted


@pytest.mark.parametrize(
    ("environment", "cure"),
    [
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "3", "SLURM_JOB_ID": "1"}, "write srun before python"),
        (SLURM | {"SLURM_STEP_ID": "4294967290"}, "write srun before python"),
        (SLURM | {"SLURM_STEP_ID": "-6"}, "write srun before python"),
        (OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, "mpirun -x MASTER_ADDR=HOST"),
        (KUBEFLOW | {"PET_NPROC_PER_NODE": "8"}, "start the script with torchrun"),
        (TORCHRUN | {"OFFBEAT_TOKEN": "short"}, "set OFFBEAT_TOKEN"),
        ({**TORCHRUN, "RANK": "x"}, "RANK = 'x': must be a whole number"),
        ({"OFFBEAT_WORKER": "x"}, "OFFBEAT_WORKER = 'x': must be a number"),
        ({"OFFBEAT_PATIENCE": "x"}, "OFFBEAT_PATIENCE = 'x': must be a number"),
    ],
)
def test_a_job_whose_processes_cannot_find_each_other_is_refused(environment: dict[str, str], cure: str) -> None:
    """Otherwise each process would silently train a model of its own."""
    with pytest.raises(ValueError, match=cure):
        Rendezvous.read(environment)


@pytest.mark.parametrize(
    "environment",
    [{}, TORCHRUN | {"RANK": "0", "WORLD_SIZE": "1"}, SLURM | {"SLURM_PROCID": "0", "SLURM_NTASKS": "1"}, MPICH | {"PMI_SIZE": "1", "MPI_LOCALNRANKS": "1"}],
)  # fmt: skip
def test_a_job_of_one_process_trains_without_a_host(environment: dict[str, str]) -> None:
    assert Rendezvous.read(environment) == Rendezvous()


def test_offbeats_own_variables_take_precedence() -> None:
    ours = {"OFFBEAT_SERVER": "h:1", "OFFBEAT_WORKER": "7", "OFFBEAT_TOKEN": "a secret", "OFFBEAT_PATIENCE": "3"}
    rendezvous = Rendezvous.read({**TORCHRUN, **SLURM, **ours, "OFFBEAT_HOST": "10.0.0.7"})
    assert rendezvous == Rendezvous(("h:1",), "a secret", 7, patience=3.0, host="10.0.0.7")
    assert "a secret" not in repr(rendezvous)


@pytest.mark.parametrize(
    ("nodes", "names"),
    [
        ("a", "a"),
        ("a,b-2", "a b-2"),
        ("n[1-3]", "n1 n2 n3"),
        ("n[007-008,11],m", "n007 n008 n11 m"),
        ("r[0-1]n[2,4]-ib", "r0n2-ib r0n4-ib r1n2-ib r1n4-ib"),
    ],
)
def test_a_slurm_node_list_is_expanded_to_names(nodes: str, names: str) -> None:
    assert list(hosts(nodes)) == names.split()


def test_a_file_can_hold_the_address_of_the_run(tmp_path: Path) -> None:
    """Each attempt to connect reads it again, because the server may have moved. Only its owner can read the token."""
    path = tmp_path / "address"
    variables = {"OFFBEAT_SERVER": f"file:{path}", "OFFBEAT_PATIENCE": "0"}
    with pytest.raises(LinkLost, match="address does not say where the run is"):
        Rendezvous.read(variables)
    AddressFile(path).write("10.0.0.1:5000", "the run's")
    rendezvous = Rendezvous.read(variables)
    assert (rendezvous.token, resolve(rendezvous.servers[0])) == ("the run's", "10.0.0.1:5000")
    AddressFile(path).write("10.0.0.2:6000", "the run's")
    assert resolve(rendezvous.servers[0]) == "10.0.0.2:6000"
    assert path.stat().st_mode & 0o777 == 0o600


def test_own_address_is_not_a_loopback_address() -> None:
    assert own_address("127.0.0.1", "no such name.") == own_address()
    assert not own_address().startswith("127.")


SCRIPT = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import offbeat as ob
torch.set_num_threads(1)
torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 5), torch.randn(64, 2))
model = nn.Linear(5, 2)
replica = ob.Replica(model, METHOD)
count = 0
for _ in range(2):
    for x, y in replica.shard(DataLoader(data, batch_size=4)):
        nn.functional.mse_loss(model(x), y).backward()
        replica.step()
        count += 1
print(f"took {count}\\n", end="", flush=True)
"""


@pytest.mark.parametrize("method", ["ob.methods.SGP()", "ob.methods.ADPSGD()", "ob.methods.DanaZero(0.01)"])
def test_a_script_under_torchrun_needs_no_more_settings(method: str, processes: Processes, tmp_path: Path) -> None:
    """The script names the method, and rank 0 hosts the run."""
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.replace("METHOD", method))
    port = str(20_000 + os.getpid() % 10_000)
    command = ["-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port", port, str(script)]
    process = processes.start(*command, OFFBEAT_OUT=str(tmp_path / "out"), OMP_NUM_THREADS="1")
    assert processes.wait(process) == 0, processes.output(process)
    counts = [int(line.split()[1]) for line in processes.output(process).splitlines() if line.startswith("took")]
    assert len(counts) == 2, processes.output(process)
    assert sum(counts) == 2 * 16
    assert (tmp_path / "out" / "model.pt").exists()
