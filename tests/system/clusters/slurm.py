"""A real SLURM cluster on `Machines`, from Debian's packages."""

import os
import re
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from tests.system.clusters.namespaces import Machines

PROGRAMS = ("slurmctld", "slurmd", "srun", "munged")
CONF = """
ClusterName=test
SlurmctldHost=head({head})
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=bf_interval=1,sched_interval=1,batch_sched_delay=0,sched_min_interval=0
AccountingStorageType=accounting_storage/none
JobAcctGatherType=jobacct_gather/none
ReturnToService=2
SlurmdTimeout=10
SlurmctldTimeout=10
MessageTimeout=10
TCPTimeout=2
MinJobAge=300
KillWait=30
JobRequeue=1
SlurmdParameters=config_overrides
NodeName=n[1-{nodes}] CPUs=8 RealMemory=2000
PartitionName=main Nodes=n[1-{nodes}] Default=YES MaxTime=INFINITE State=UP OverSubscribe=FORCE
"""
"""Typical settings of a cluster, except that time-outs are short: a node counts as down after 10 s of silence."""


class Slurm:
    """A running cluster with a machine "head" and ``nodes`` others: "n1", "n2", ..."""

    def __init__(self, folder: Path, nodes: int) -> None:
        self.folder = folder
        self.machines = Machines(folder, "head", *(f"n{k + 1}" for k in range(nodes)))
        (folder / "state").mkdir()
        head = self.machines.address("head")
        (folder / "slurm.conf").write_text(CONF.format(folder=folder, head=head, nodes=nodes))
        key = folder / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o600)
        self.munge = subprocess.Popen(
            ["/usr/sbin/munged", "--foreground", "--force", f"--socket={folder}/munge.socket", f"--key-file={key}"]
            + [f"--{name}-file={folder}/munge.{name}" for name in ("pid", "seed", "log")],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.variables = {"SLURM_CONF": str(folder / "slurm.conf")}
        self.machines.start("head", "/usr/sbin/slurmctld", "-D", "-c", "-i", **self.variables)
        for name in self.machines.names[1:]:
            self.start_node(name)
        self.wait_until(lambda: self.run("sinfo", "-h", "-o", "%D", "-t", "idle").strip() == str(nodes), "idle nodes")

    def start_node(self, name: str) -> None:
        """Start SLURM's daemon on a node."""
        self.machines.start(name, "/usr/sbin/slurmd", "-D", "-N", name, **self.variables)

    def run(self, *command: str, **variables: str) -> str:
        """Run a command on the head, and return its output."""
        return self.machines.run("head", *command, **self.variables, **variables)

    def start(self, *command: str, **variables: str) -> subprocess.Popen[str]:
        return self.machines.start("head", *command, **self.variables, **variables)

    def submit(self, script: Path, *options: str, arguments: Sequence[str] = (), **variables: str) -> str:
        """Submit a batch script, and return the job's ID."""
        output = self.run(
            "sbatch",
            *options,
            f"--output={self.folder}/%j.out",
            "--open-mode=append",
            str(script),
            *arguments,
            **variables,
        )
        return re.findall(r"\d+", output)[-1]

    def state(self, job: str) -> str:
        """The state of a job, such as "RUNNING"."""
        match = re.search(r"JobState=(\w+)", self.run("scontrol", "show", "job", job))
        assert match is not None
        return match[1]

    def output(self, job: str) -> str:
        """What a job has printed so far."""
        path = self.folder / f"{job}.out"
        return path.read_text() if path.exists() else ""

    def wait(self, job: str, seconds: float = 120.0) -> str:
        """Wait for the end of a job, and return its output."""
        self.wait_until(
            lambda: self.state(job) not in ("PENDING", "RUNNING", "COMPLETING", "CONFIGURING"),
            f"the end of job {job}",
            seconds,
            job,
        )
        return self.output(job)

    def wait_until(self, condition: object, awaited: str, seconds: float = 120.0, job: str = "") -> None:
        """Poll ``condition()`` until it is true. Raises ``TimeoutError`` with ``awaited`` and the output of ``job``."""
        end = time.perf_counter() + seconds
        while not condition():  # type: ignore[operator]
            if time.perf_counter() > end:
                raise TimeoutError(f"{awaited}: not within {seconds:g} s\n{self.output(job)}")
            time.sleep(0.1)

    def stop(self) -> None:
        """Stop the cluster and remove its machines."""
        self.machines.remove()
        self.munge.terminate()
        self.munge.wait()
