"""Four learners behind links of 20 Mbit/s, one of them slow: tokens per second and waits, also with one killed.

Each learner and the server has its own network namespace, and a link to a bridge with 20 Mbit/s each way. The model is
a transformer of 0.25 M parameters, and a gradient lasts at least 100 ms, mostly by sleeping. A killed learner is started
again at once; with DistributedDataParallel all four are, as by torchrun. This benchmark needs root, and `ip` and `tc`.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from .measure import Row, over
from .peers.learner import TOKENS
from .systems import SCRIPTS, TIMEOUT, Failed, System, last_line

LEARNERS, RATE, REPEATS = 4, "20mbit", 3
SERVER, KILLED = LEARNERS, 1
"""The numbers of two machines."""
WARM = 24
"""Steps of each learner before the measurement."""
SECONDS = 21.0
"""The length of a measurement: two periods of DiLoCo."""
BRIDGE, HOST, PORT = "offbeat-bench", "10.79.0.{}", "5000"
SYSTEMS = [
    System("DecoupledDiLoCo", "ours_learner.py", "DecoupledDiLoCo"),
    System("DecoupledDiLoCo, 4 bits", "ours_learner.py", "Compressed"),
    System("DecoupledDiLoCo, no overtime", "ours_learner.py", "Waiting"),
    System("DiLoCo", "ours_learner.py", "DiLoCo"),
    System("DistributedDataParallel", "ddp_learner.py"),
]
CASES = "one slow", "one slow, one killed"


class Step(NamedTuple):
    """A line of a learner's log."""

    end: float  # seconds of `time.monotonic`
    waited: float  # seconds in which it did not compute


def run() -> list[Row]:
    try:
        with machines():
            turns = [{system: measure(system) for system in SYSTEMS} for _ in range(REPEATS)]
    except (OSError, subprocess.CalledProcessError, Failed) as error:
        return [Row(system.name, "tokens/s", (math.nan,), note=f"did not run: {error}") for system in SYSTEMS]
    rows = []
    for case in CASES:
        steps = {system: [turn[system][case] for turn in turns] for system in SYSTEMS}
        first, _, _, *others = rates = [
            Row(s.name, "tokens/s", tuple(len(turn) * TOKENS / SECONDS for turn in steps[s]), case, peer=not s.ours)
            for s in SYSTEMS
        ]
        rows += [*rates, *(over(first, other, f"{first.what} / {other.what}", case, aim=1.0) for other in others)]
        for system in SYSTEMS:
            longest = tuple(1000 * max(step.waited for step in turn) for turn in steps[system])
            rows.append(Row(system.name, "ms", longest, f"{case}: longest wait", less=True, peer=not system.ours))
    return rows


def measure(system: System) -> dict[str, list[Step]]:
    """The steps of all learners in each of the `CASES`. The kill is at the beginning of the second."""
    with tempfile.TemporaryDirectory() as folder, closing(Processes(system, Path(folder))) as processes:
        processes.start(range(LEARNERS + system.ours))
        processes.wait(lambda: all(len(processes.steps(rank)) >= WARM for rank in range(LEARNERS)))
        undisturbed = processes.watch()
        processes.start([KILLED] if system.ours else range(LEARNERS))
        return dict(zip(CASES, (undisturbed, processes.watch()), strict=True))


class Processes:
    """The processes of a system, one on each machine. They train until they are killed."""

    def __init__(self, system: System, folder: Path) -> None:
        self.system, self.folder = system, folder
        self.running: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, ranks: Sequence[int]) -> None:
        """Kill the processes of these machines, and start new ones."""
        self._kill(ranks)
        for rank in ranks:
            words = [str(SCRIPTS / self.system.script), self.system.argument]
            if rank == SERVER:
                words = ["-m", "offbeat", "server", "--host", "0.0.0.0", "--port", PORT, "--workers", str(LEARNERS)]
            variables = {**os.environ, "OMP_NUM_THREADS": "1"}
            if self.system.ours:
                variables |= {"OFFBEAT_SERVER": f"{HOST.format(SERVER + 1)}:{PORT}", "OFFBEAT_WORKER": str(rank)}
                variables |= {"OFFBEAT_TOKEN": "a token of this benchmark"}
            else:
                variables |= {"MASTER_ADDR": HOST.format(1), "MASTER_PORT": PORT, "GLOO_SOCKET_IFNAME": "wire"}
                variables |= {"RANK": str(rank), "WORLD_SIZE": str(LEARNERS)}
            with open(self.folder / f"{rank}.out", "ab") as out, open(self.folder / f"{rank}.err", "wb") as err:
                words = ["ip", "netns", "exec", f"{BRIDGE}-{rank}", sys.executable, *words]
                self.running[rank] = subprocess.Popen(words, cwd=self.folder, env=variables, stdout=out, stderr=err)

    def steps(self, rank: int) -> list[Step]:
        """The steps of a learner so far."""
        *lines, _ = (self.folder / f"{rank}.out").read_text().split("\n")
        return [Step(*map(float, line.split())) for line in lines]

    def watch(self) -> list[Step]:
        """The steps that end in the next `SECONDS`."""
        end = time.monotonic() + SECONDS
        self.wait(lambda: time.monotonic() > end)
        return [step for rank in range(LEARNERS) for step in self.steps(rank) if end - SECONDS < step.end <= end]

    def wait(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()``. Raises `Failed` if a process ends, or if it takes too long."""
        limit = time.monotonic() + TIMEOUT
        while not condition():
            for rank, process in self.running.items():
                if process.poll() is not None:
                    raise Failed(f"{self.system.name}: {last_line((self.folder / f'{rank}.err').read_text())}")
            if time.monotonic() > limit:
                raise Failed(f"{self.system.name} was not warm within {TIMEOUT:g} s")
            time.sleep(0.1)

    def close(self) -> None:
        self._kill(list(self.running))

    def _kill(self, ranks: Sequence[int]) -> None:
        for process in [self.running.pop(rank) for rank in ranks if rank in self.running]:
            process.kill()
            process.wait()


@contextmanager
def machines(rates: Sequence[str] = (RATE,) * (LEARNERS + 1)) -> Iterator[None]:
    """Create a network namespace for each machine, with a link of its rate to a common bridge. Remove them at the end."""
    names = [f"{BRIDGE}-{r}" for r in range(len(rates))]
    try:
        command("ip", "link", "add", BRIDGE, "type", "bridge")
        command("ip", "link", "set", BRIDGE, "up")
        for r, name in enumerate(names):
            end = f"{BRIDGE}{r}"
            command("ip", "netns", "add", name)
            command("ip", "link", "add", end, "type", "veth", "peer", "name", "wire", "netns", name)
            command("ip", "link", "set", end, "master", BRIDGE, "up")
            command("ip", "-n", name, "address", "add", f"{HOST.format(r + 1)}/24", "dev", "wire")
            for device in ("lo", "wire"):
                command("ip", "-n", name, "link", "set", device, "up")
            slow = ["root", "tbf", "rate", rates[r], "burst", "32kb", "latency", "400ms"]
            command("tc", "qdisc", "add", "dev", end, *slow)
            command("tc", "-n", name, "qdisc", "add", "dev", "wire", *slow)
        yield
    finally:
        for name in names:
            with suppress(subprocess.CalledProcessError):
                command("ip", "netns", "delete", name)
        with suppress(subprocess.CalledProcessError):
            command("ip", "link", "delete", BRIDGE)


def admit_only(machine: int, port: str) -> None:
    """Let a machine drop all TCP packets that do not come from this ``port``, as a firewall does."""
    rule, arriving = ("ip", "-n", f"{BRIDGE}-{machine}", "rule"), ("iif", "wire", "ipproto", "tcp")
    command(*rule, "add", "priority", "1", *arriving, "sport", port, "lookup", "local")
    command(*rule, "add", "priority", "2", *arriving, "blackhole")
    command(*rule, "add", "priority", "3", "lookup", "local")
    command(*rule, "delete", "priority", "0")  # it would deliver them first


def command(*words: str) -> None:
    """Run a command. Raises ``CalledProcessError`` if it fails."""
    subprocess.run(words, check=True, capture_output=True, timeout=20)
