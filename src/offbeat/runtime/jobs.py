"""Finds out from environment variables whether a launcher has started this process as one of several: a job.

Each function is for one launcher. It returns None if that launcher has not started this process. It raises
``ValueError`` if the job has other processes, but they could not find each other. Otherwise each of them would silently
train a model of its own.
"""

import contextlib
import os
import re
import socket
import struct
import zlib
from collections.abc import Iterator, Mapping
from itertools import product
from typing import NamedTuple

from .._base.security import is_loopback

PORT, PORTS = 29_400, 3_000
"""The ports for jobs whose launcher sets none: `PORTS` ports from `PORT` on. The ID of a job decides which one it
gets."""
EPHEMERAL = 32_768
"""The system assigns the ports from this one on, to outgoing connections and to listeners that ask for any port."""
RESERVED_STEPS = 0xFFFF_FFF0
"""SLURM's step IDs from this one on are not those of ``srun``, but of a batch script, or of the shell of ``salloc``."""
JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "JOB_ID")
"""The variables with the ID of a job of SLURM, PBS, LSF and Grid Engine."""


class Job(NamedTuple):
    """A group of processes that a launcher such as torchrun has started together, as one of them sees it."""

    rank: int
    """The number of this process in the job, from 0 on."""
    size: int
    """The number of processes in the job."""
    address: str
    """The name or address of rank 0's machine; empty if all ranks are on one machine."""
    port: int
    """The port at which rank 0 hosts the run."""
    name: str = ""
    """A name that only this job has, and keeps after a restart; empty if the launcher gives none."""
    restarted: bool = False
    """Whether the launcher has restarted the job."""
    other: str = ""
    """The name or address of another machine of the job; empty if none is known."""
    key: str = ""
    """For a job without a name: a text that tells it from others that run at the same time; empty if there is none."""
    reusable: bool = False
    """Whether the user chooses the name, so that a later job may have it too."""


def find_job(environment: Mapping[str, str]) -> Job | None:
    """The job of this process; None if no known launcher has started it, or only this one process."""
    for launcher in (torchrun, mpi, slurm, kubeflow, skypilot, dstack):
        if (job := launcher(environment)) is not None:
            if is_loopback(job.address):
                job = job._replace(address="")
            return job if job.size > 1 else None
    return None


def torchrun(environment: Mapping[str, str]) -> Job | None:
    """torchrun, and services that set the same variables.

    Its own store uses ``MASTER_PORT``, so the run gets the next port, which a user can open in a firewall. A standalone
    job has an ID and an ephemeral port, and any connection may hold the next one. Its run gets half of that number,
    which is below `EPHEMERAL` and differs between jobs.
    """
    if "RANK" not in environment or "MASTER_ADDR" not in environment:
        return None
    size, name = number(environment, "WORLD_SIZE", 1), environment.get("TORCHELASTIC_RUN_ID", "none")
    port, is_local = number(environment, "MASTER_PORT", PORT - 1), number(environment, "LOCAL_WORLD_SIZE") == size
    is_standalone = is_local and name != "none" and port >= EPHEMERAL
    return Job(
        number(environment, "RANK"),
        size,
        "" if is_local else environment["MASTER_ADDR"],
        port // 2 if is_standalone else port + 1,
        "" if name == "none" else f"torchrun-{name}",
        number(environment, "TORCHELASTIC_RESTART_COUNT") > 0,
        reusable=True,
    )


def mpi(environment: Mapping[str, str]) -> Job | None:
    """``mpirun`` of Open MPI, MPICH and Intel MPI."""
    for prefix, local_size in (("OMPI_COMM_WORLD_", "OMPI_COMM_WORLD_LOCAL_SIZE"), ("PMI_", "MPI_LOCALNRANKS")):
        if f"{prefix}SIZE" not in environment or local_size not in environment:
            continue
        size, address = number(environment, f"{prefix}SIZE"), environment.get("MASTER_ADDR", "")
        if number(environment, local_size) == size:
            address = ""
        elif not address:
            raise ValueError(
                f"mpirun has started {size} processes on several machines, but the address of rank 0 is unknown: name "
                "its machine with mpirun -x MASTER_ADDR=HOST (Open MPI) or mpirun -genv MASTER_ADDR HOST (MPICH)"
            )
        key = environment.get("PMIX_NAMESPACE") or _hydra_key(environment, on_one_machine=not address)
        port = PORT + (int(key) if key.isdecimal() else zlib.crc32(os.fsencode(key))) % PORTS  # Open MPI 5 gives a text
        rank, port = number(environment, f"{prefix}RANK"), number(environment, "MASTER_PORT", port - 1) + 1
        return Job(rank, size, address, port, key=key)
    return None


def _hydra_key(environment: Mapping[str, str], on_one_machine: bool) -> str:
    """The `Job.key` under the launcher of MPICH and Intel MPI, which names no job.

    It has the ID that a scheduler has given. On one machine it also has that of the launcher's process, which is at the
    other end of the socket ``PMI_FD``. (The parent may be a shell, and then differs between the ranks.)
    """
    parts = [environment[name] for name in JOB_IDS if name in environment]
    if on_one_machine and hasattr(socket, "SO_PEERCRED"):
        with (
            contextlib.suppress(OSError),
            socket.fromfd(number(environment, "PMI_FD", -1), socket.AF_UNIX, socket.SOCK_STREAM) as sock,
        ):
            parts.append(str(struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]))
    return "-".join(parts)


def slurm(environment: Mapping[str, str]) -> Job | None:
    """``srun`` of SLURM. A requeued job keeps its ID, and the IDs of its steps begin at 0 again, so the name stays the
    same."""
    if "SLURM_PROCID" not in environment:
        return None
    size = number(environment, "SLURM_NTASKS", 1)
    if not 0 <= number(environment, "SLURM_STEP_ID", -1) < RESERVED_STEPS:
        if size > 1:
            raise ValueError(
                f"SLURM has given this job {size} tasks, and its batch script or shell has started one process: write "
                "srun before python, or srun --ntasks 1 for a run of one worker"
            )
        return None
    job, step = number(environment, "SLURM_JOB_ID"), number(environment, "SLURM_STEP_ID")
    machines = list(hosts(environment["SLURM_STEP_NODELIST"]))
    return Job(
        number(environment, "SLURM_PROCID"),
        size,
        machines[0] if len(machines) > 1 else "",
        PORT + (job + 1009 * step) % PORTS,
        f"slurm-{job}.{step}",
        other=machines[-1],
    )


def kubeflow(environment: Mapping[str, str]) -> Job | None:
    """A TrainJob of Kubeflow. Its variables are for torchrun, which is not necessary with one process on each node."""
    size = number(environment, "PET_NNODES", 1) if environment.get("PET_NNODES", "1").isdecimal() else 1
    if size == 1 or "PET_MASTER_ADDR" not in environment:
        return None
    if environment.get("PET_NPROC_PER_NODE", "1") != "1":
        raise ValueError(
            f"this job has {size} nodes of {environment['PET_NPROC_PER_NODE']} processes each, and only one was "
            "started here: start the script with torchrun"
        )
    address, port = environment["PET_MASTER_ADDR"], number(environment, "PET_MASTER_PORT", PORT)
    return Job(number(environment, "PET_NODE_RANK"), size, address, port)


def skypilot(environment: Mapping[str, str]) -> Job | None:
    """A task of SkyPilot on several nodes, with one process on each."""
    machines = environment.get("SKYPILOT_NODE_IPS", "").split()
    if not machines:
        return None
    name = environment.get("SKYPILOT_TASK_ID", "")
    return Job(number(environment, "SKYPILOT_NODE_RANK"), len(machines), machines[0], PORT, name, other=machines[-1])


def dstack(environment: Mapping[str, str]) -> Job | None:
    """A distributed task of dstack, with one process on each node."""
    if "DSTACK_MASTER_NODE_IP" not in environment:
        return None
    size = number(environment, "DSTACK_NODES_NUM", 1)
    return Job(number(environment, "DSTACK_NODE_RANK"), size, environment["DSTACK_MASTER_NODE_IP"], PORT)


def number(environment: Mapping[str, str], name: str, default: int = 0) -> int:
    """The value of a variable, or ``default`` if it is empty or not set. Raises ``ValueError`` if it is not a
    number."""
    text = environment.get(name, "")
    try:
        return int(text) if text else default
    except ValueError:
        raise ValueError(f"{name} = {text!r}: must be a whole number") from None


def hosts(nodes: str) -> Iterator[str]:
    """The names in a node list of SLURM: ``gpu03``, ``gpu04`` and ``login1`` for ``gpu[03-04],login1``."""
    for entry in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", nodes):
        parts = re.split(r"\[([^\]]*)\]", entry)  # fixed text and lists of ranges alternate
        yield from map("".join, product(*([part] if k % 2 == 0 else _expanded(part) for k, part in enumerate(parts))))


def _expanded(ranges: str) -> Iterator[str]:
    """The numbers in a list of ranges: 08, 09, 10 and 12 for ``08-10,12``."""
    for piece in ranges.split(","):
        first, _, last = piece.partition("-")
        yield from (f"{n:0{len(first)}}" for n in range(int(first), int(last or first) + 1))
