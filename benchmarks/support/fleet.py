"""`Fleet`: a script on several machines, which are network namespaces, under offbeat's commands, over gloo or
under torchrun."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import offbeat as ob

from . import namespaces

ROOT = Path(__file__).parents[2]
ENDING = 30.0
"""Seconds for the processes to end when they are asked to."""


class Failed(Exception):
    """A run has no result."""


FAILURES = Failed, OSError, subprocess.CalledProcessError
"""What a run may raise, also where namespaces cannot be made."""


class Fleet:
    """The processes of one run on ``size`` machines, which may take ``patience`` seconds. Their files and their output
    are in ``folder``. Each process has one thread. If the fleet ``is_pinned``, each machine has one core of its own.

    The script uses `peers.starting_line` to learn its machine, to wait for the others, and to hand in its result.
    """

    def __init__(self, size: int, folder: Path, patience: float, is_pinned: bool = False) -> None:
        self._cores = sorted(os.sched_getaffinity(0)) if is_pinned else None
        if self._cores is not None and len(self._cores) < size:
            raise Failed(f"{size} machines need as many cores, and this one has {len(self._cores)}")
        self.size, self.folder, self._patience, self._began = size, folder, patience, time.perf_counter()
        self._processes: list[subprocess.Popen[bytes]] = []

    def with_offbeat(self, script: Sequence[str], flags: Sequence[str] = ()) -> list[dict[str, Any]]:
        """Run ``offbeat launch --invite`` with further ``flags`` on the first machine, and ``offbeat join`` on the others.
        Returns the result of each ``script``."""

        def command(name: str, rank: int) -> list[str]:
            pc = f"pc{rank}"
            return ["-m", "offbeat", name, "--name", pc, "--out", str(self.folder / pc), "--workers", "1"]

        self._start([*command("launch", 0), "--invite", "--advertise", namespaces.HOST.format(1), *flags, *script])
        self._wait((invitation := self.folder / "pc0" / "invitation").exists)
        for rank in range(1, self.size):
            words = [*command("join", rank), "--no-model", *script]
            self._start(words, OFFBEAT_INVITATION=invitation.read_text().strip())
        return self._results()

    def with_gloo(self, script: Sequence[str]) -> list[dict[str, Any]]:
        """Run the ``script`` on each machine, with the variables for a process group. Returns the result of each."""
        group = {"MASTER_ADDR": namespaces.HOST.format(1), "MASTER_PORT": namespaces.PORT, "GLOO_SOCKET_IFNAME": "wire"}
        for rank in range(self.size):
            self._start(script, RANK=str(rank), WORLD_SIZE=str(self.size), **group)
        return self._results()

    def with_torchrun(self, script: Sequence[str], rate: str) -> list[dict[str, Any]]:
        """Run the ``script`` under torchrun on each machine. Returns the result of each. The links get this ``rate`` once
        all scripts are ready. Before that, DDP sends the whole model, which may use the fleet's own rate."""
        group = [
            "--nnodes",
            str(self.size),
            "--master-addr",
            namespaces.HOST.format(1),
            "--master-port",
            namespaces.PORT,
        ]
        for rank in range(self.size):
            words = ["-m", "torch.distributed.run", *group, "--node-rank", str(rank), *script]
            self._start(words, GLOO_SOCKET_IFNAME="wire")
        self._wait(lambda: len(list(self.folder.glob("ready-*"))) == self.size)
        for rank in range(self.size):
            namespaces.set_rates(rank, rate, rate)
        return self._results()

    def plainly(self, script: Sequence[str]) -> list[dict[str, Any]]:
        """Run the ``script`` on the only machine. Returns its result, in a list."""
        self._start(script)
        return self._results()

    def trace(self) -> ob.Trace:
        """The trace of `with_offbeat`."""
        return ob.Trace.read(self.folder / "pc0" / "trace.jsonl")

    def pids(self) -> list[int]:
        """The ID of the command of each machine that has been started."""
        return [process.pid for process in self._processes]

    def _start(self, words: Sequence[str], **variables: str) -> None:
        """Start ``python WORDS`` on the next machine."""
        rank, paths = len(self._processes), filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])
        variables |= {"FLEET_RANK": str(rank), "FLEET_SIZE": str(self.size), "FLEET_FOLDER": str(self.folder)}
        variables |= {"FLEET_OWNER": str(os.getpid())}
        variables |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": os.pathsep.join(paths)}
        pinned = [] if self._cores is None else ["taskset", "-c", str(self._cores[rank])]
        command = ["ip", "netns", "exec", f"{namespaces.BRIDGE}-{rank}", *pinned, sys.executable, *words]
        with open(self.folder / f"{rank}.txt", "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self._processes.append(subprocess.Popen(command, env=os.environ | variables, **streams))

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Wait for a ``condition``. Raises `Failed` if a process fails first, or if it takes too long."""
        while True:
            is_met = condition()
            for rank, process in enumerate(self._processes):
                if process.poll():
                    lines = (self.folder / f"{rank}.txt").read_text(errors="replace").strip().splitlines()
                    raise Failed(f"machine {rank} has the status {process.returncode}: {''.join(lines[-1:])[:200]}")
            if is_met:
                return
            if time.perf_counter() - self._began > self._patience:
                raise Failed(f"the run has not ended within {self._patience:g} s")
            time.sleep(0.1)

    def _results(self) -> list[dict[str, Any]]:
        self._wait(lambda: all(process.poll() is not None for process in self._processes))
        results = [json.loads(file.read_text()) for file in sorted(self.folder.glob("result-*.json"))]
        if len(results) < self.size:
            raise Failed(f"only {len(results)} of {self.size} machines have come to the end of their scripts")
        return results

    def close(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            try:
                process.wait(ENDING)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def fleet(size: int, rate: str, patience: float, keep: Path | None = None, is_pinned: bool = False) -> Iterator[Fleet]:
    """A `Fleet` whose links have this ``rate``. Its logs, its trace and its page are copied to ``keep`` at the end."""
    if sys.platform != "linux" or os.geteuid() or not (shutil.which("ip") and shutil.which("tc")):
        raise Failed("network namespaces need Linux, root, and the commands `ip` and `tc` of iproute2")
    with tempfile.TemporaryDirectory() as folder, namespaces.machines([rate] * size):
        machines = Fleet(size, Path(folder), patience, is_pinned)
        try:
            yield machines
        finally:
            machines.close()
            if keep is not None:
                large = shutil.ignore_patterns("snapshots", "model.*", "invitation")
                shutil.copytree(folder, keep, ignore=large, dirs_exist_ok=True)


def round_of(trace: ob.Trace) -> float:
    """The steps in a message."""
    return len(trace) / int((trace.column("sent") > 0).sum())
