"""A run of `script` on real processes, and what happens to it. A seed determines both, but not the timing."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random

import offbeat as ob
from offbeat.runtime.host import snapshot
from tests.support.gate import Gate
from tests.support.runs import ForkServer, Processes, Run, load_model, wait_until

from .accounts import BITS
from .audit import Audit, Step, messages_of

DISTURBANCES = ("pause", "kill", "terminate", "restart_host", "interrupt")
"""Methods of `AccountedRun`."""
BETWEEN = 15
"""Steps of a worker between two disturbances."""


@dataclass(frozen=True)
class Plan:
    """The settings of a run and of its script."""

    seed: int = 0
    workers: int = 1
    bits: float | None = 32
    seconds: float | None = 0.04
    overlap: bool | None = None
    in_blocks: bool = False
    dtype: str = "float64"
    epochs: int = 1
    minibatches: int = 120
    """Of all epochs together."""
    moving: int = 120
    """See `accounts.direction`."""
    step: float = 0.004
    """Seconds that a step sleeps."""
    edits: float = 0.0
    """The chance that the script moves the weights of a minibatch itself."""
    evaluations: float = 0.0
    """The chance that it evaluates the run's model after a step."""
    every: float = 0.3
    """Seconds between two snapshots."""
    late: tuple[int, ...] = ()
    """Workers that wait for `AccountedRun.join`."""
    disturbances: tuple[str, ...] = ()

    @classmethod
    def drawn(cls, seed: int) -> Plan:
        """The plan of a seed. Any 12 seeds in a row have each code, small and in blocks."""
        rng, bits = Random(seed), BITS[seed % len(BITS)]
        workers, is_lossy = rng.randint(1, 4), bits not in (None, 32)
        late = tuple(worker for worker in range(1, workers) if rng.random() < 0.3)
        disturbances = [*rng.sample(DISTURBANCES, rng.randint(1, 3)), *["join"] * len(late)]
        rng.shuffle(disturbances)
        moving = 6 * (BETWEEN * workers * (len(disturbances) + 1) // 6 + 5)
        return cls(
            seed,
            workers,
            bits,
            seconds=0.04 if is_lossy else rng.choice([0.04, 0.1, None]),
            overlap=rng.choice([None, False, True]),
            in_blocks=(seed + seed // len(BITS)) % 2 == 1,
            dtype=rng.choice(["float32", "float64"]),
            epochs=rng.randint(1, 3),
            minibatches=moving + is_lossy * rng.choice([0, 90]) * workers,
            moving=moving,
            edits=rng.choice([0.0, 0.0, 0.05]),
            evaluations=rng.choice([0.0, 0.03]),
            late=late,
            disturbances=tuple(disturbances),
        )


def fork_server_for(folder: Path, in_blocks: bool) -> ForkServer:
    """A new fork server in ``folder`` for plans with this `Plan.in_blocks`."""
    return ForkServer(folder, *[f"{__package__}.in_blocks"] * in_blocks)


class AccountedRun(Run):
    """`offbeat launch` with the script of a ``plan``. It starts at once, and its workers wait at the gate."""

    def __init__(self, processes: Processes, plan: Plan) -> None:
        self.processes, self.folder, self.plan = processes, processes.folder / "run", plan
        self.gate, self.rng, self.absent = Gate(str(processes.folder)), Random(plan.seed), list(plan.late)
        self.gate.install()
        for name in ("script.py", "accounts.py"):
            shutil.copy(Path(__file__).with_name(name), processes.folder)
        method = f"added-moves(bits={plan.bits}, seconds={plan.seconds}, overlap={plan.overlap})"
        self.argv = ["--workers", str(plan.workers), "--method", method, "--out", "run", "--every", str(plan.every)]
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
        steps = {}
        for worker in range(self.plan.workers):
            file = self.processes.folder / f"steps-{worker}"
            for line in file.read_text().splitlines() if file.exists() else ():
                minibatch, *step = json.loads(line)
                steps[worker, minibatch] = Step(*step)
        is_lossy = self.plan.bits not in (None, 32)
        messages = messages_of(ob.Trace.read(self.folder / "trace.jsonl").entries(), is_lossy)
        return Audit(load_model(self.folder), messages, steps, self.plan.moving, is_lossy)

    def take_steps(self, steps: int) -> None:
        """Let each worker take so many ``steps``. Returns while they do, or if the run has ended."""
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
    audit = AccountedRun(processes, plan).play()
    missing = sorted(set(range(plan.minibatches)) - set(audit.counted))
    return audit.violations() + [f"the run has ended without the minibatches {missing}"] * bool(missing)
