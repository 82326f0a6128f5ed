"""A run of `script` on real processes, with the disturbances of its plan."""

import json
import os
import shutil
import signal
import time
from dataclasses import asdict
from pathlib import Path
from random import Random

from offbeat.storage import snapshot
from tests.support.gate import Gate
from tests.support.runs import ForkServer, Processes, Run, wait_until

from .audit import Audit
from .books import Books
from .plan import BETWEEN, Plan


def fork_server_for(folder: Path, in_blocks: bool) -> ForkServer:
    """A new fork server in ``folder`` for plans with this `Plan.in_blocks`."""
    return ForkServer(folder, *[f"{__package__}.in_blocks"] * in_blocks)


class AccountedRun(Run):
    """`offbeat launch` with the script of a ``plan``. It starts at once, and its workers wait at the gate."""

    def __init__(self, processes: Processes, plan: Plan) -> None:
        self.processes, self.folder, self.plan = processes, processes.folder / "run", plan
        self.gate, self.rng, self.absent = Gate(str(processes.folder)), Random(plan.seed), list(plan.late)
        shutil.copy(Path(__file__).with_name("script.py"), processes.folder)
        method = f"added-moves(bits={plan.bits}, seconds={plan.seconds}, overlap={plan.overlap})"
        self.argv = [
            "--workers",
            str(plan.workers),
            "--method",
            method,
            "--out",
            "run",
            "--snapshot-every",
            str(plan.every),
        ]
        self.argv += ["script.py", json.dumps(asdict(plan))]
        self.process = processes.offbeat("launch", *self.argv)

    def play(self) -> Audit:
        """Disturb the run as the plan says, and let it end."""
        for disturbance in self.plan.disturbances:
            self.take_steps(BETWEEN)
            getattr(self, disturbance)()
        for _ in list(self.absent):
            self.join()
        self.wait(replays=False)
        return self.audit()

    def audit(self) -> Audit:
        """The ledger of the run, which has ended."""
        return Books(self.plan, self.processes.folder).audit

    def take_steps(self, steps: int) -> None:
        """Let each worker take this many ``steps``. Returns while they do, or if the run has ended."""
        goal = self.gate.passed() + self.rng.randint(steps // 2, steps)
        self.gate.allow(steps, range(self.plan.workers))
        wait_until(lambda: self.gate.passed() >= goal or self.process.poll() is not None, f"{goal} steps")

    def _signal(self, number: int) -> int:
        """Send a signal to a worker that trains. Returns its process ID."""
        worker = self.rng.choice([worker for worker in range(self.plan.workers) if worker not in self.absent])
        os.kill(pid := self.pid("script", str(worker)), number)
        return pid

    # disturbances

    def join(self) -> None:
        worker = self.absent.pop(0)
        (self.processes.folder / f"join-{worker}").touch()
        self.wait_for(f"worker {worker} has joined")

    def pause(self) -> None:
        """Stop a worker for several rounds of the others."""
        pid = self._signal(signal.SIGSTOP)
        self.gate.allow(BETWEEN // 2, range(self.plan.workers))
        time.sleep(0.3)
        os.kill(pid, signal.SIGCONT)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)

    def terminate(self) -> None:
        self._signal(signal.SIGTERM)

    def restart_host(self) -> None:
        """Kill the host while the workers step, once it has a snapshot."""
        wait_until(lambda: snapshot.list_snapshots(self.folder / "snapshots"), "a snapshot")
        self.take_steps(BETWEEN // 2)
        os.kill(self.pid("server"), signal.SIGKILL)

    def interrupt(self) -> None:
        """Press Ctrl-C, check the model that the run leaves, and resume it."""
        self.stop()
        if (self.folder / "model.pt").exists():
            assert not self.audit().violations(), self.audit().violations()
        self.process = self.processes.offbeat("launch", "--resume", *self.argv)

    def stop(self) -> None:
        """Press Ctrl-C, and wait for the end of the run. Each worker may take a few more steps."""
        self.process.send_signal(signal.SIGINT)
        self.wait_for("SIGINT: workers have")
        self.gate.allow(BETWEEN, range(self.plan.workers))
        self.processes.wait(self.process)
        self.gate.allow(0, range(self.plan.workers))


def violations(processes: Processes, plan: Plan) -> list[str]:
    """Run a plan, and return what is wrong with its ledger."""
    AccountedRun(processes, plan).play()
    return Books(plan, processes.folder).violations()
