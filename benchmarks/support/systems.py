"""Runs offbeat and other software on the same work, each system in an environment of its own.

A system is a script in ``peers`` and the package that it needs. Its processes get the variables that torchrun sets.
"""

import contextlib
import random
import socket
import subprocess
import sys
import venv
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch

SCRIPTS = Path(__file__).parents[1] / "peers"
ENVIRONMENTS = Path("runs/bench/environments")
TIMEOUT = 240.0
"""Seconds after which a system counts as hanging."""


class Failed(Exception):
    """Raised if a system does not run. The text gives the reason."""


class Start(NamedTuple):
    """A process to start: its command, and environment variables in addition to those of this process."""

    command: list[str]
    variables: dict[str, str]


@dataclass(frozen=True)
class System:
    """A script that is started as ``ranks`` processes, with the variables that torchrun sets."""

    name: str
    script: str
    argument: str = ""
    package: str = ""
    """The packages that pip installs for it, separated by spaces, as well as torch and numpy; empty: it uses this
    environment."""
    ranks: int = 2
    """Number of its processes."""
    workers: int = 2
    """Number of its processes that measure their speed."""

    @property
    def ours(self) -> bool:
        """Whether the system is offbeat."""
        return self.script.startswith("ours")

    def python(self) -> Path:
        """The interpreter of its environment, which is created if it does not exist."""
        if not self.package:
            return Path(sys.executable)
        folder = ENVIRONMENTS / "".join(
            c for c in self.package.partition(" ")[0].partition("@")[0] if c.isalnum() or c in "-_"
        )
        python = folder.absolute() / "bin" / "python"
        if not (folder / "done").exists():
            venv.create(folder, clear=True, with_pip=True)
            version = torch.__version__.partition("+")[0]
            packages = [f"torch=={version}", "numpy", *self.package.split()]
            command = [str(python), "-m", "pip", "install", "--quiet", *packages]
            pip = subprocess.run(command, capture_output=True, text=True)
            if pip.returncode:
                raise Failed(f"pip cannot install {self.package}: {last_line(pip.stderr)}")
            (folder / "done").touch()
        return python

    def starts(self, python: Path, port: int) -> list[Start]:
        """The processes of the script. They may use ``port`` and the next port."""
        command = [str(python), str(SCRIPTS / self.script), *([self.argument] if self.argument else [])]
        variables = {"WORLD_SIZE": str(self.ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        return [Start(command, {**variables, "RANK": str(r), "LOCAL_RANK": str(r)}) for r in range(self.ranks)]

    def helpers(self, python: Path, port: int) -> list[Start]:
        """Further processes, which run until those of the script have ended."""
        return []


@dataclass(frozen=True)
class WithLighthouse(System):
    """A system with torchft, whose lighthouse runs as a helper. It decides which workers take part, and uses the next
    port."""

    def helpers(self, python: Path, port: int) -> list[Start]:
        flags = ["--bind", f"127.0.0.1:{port + 1}", "--min_replicas", "2", "--join_timeout_ms", "2000"]
        return [Start([str(python.with_name("torchft_lighthouse")), *flags], {})]


def last_line(text: str) -> str:
    """The most informative line of an error: the last one that is not indented, as lines of a traceback are."""
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith(" ")]
    return lines[-1][:160] if lines else "it ended without a message"


def free_ports() -> int:
    """A port that is free, as is the next one. The system does not assign it to other connections."""
    while True:
        port = random.randrange(10_000, 30_000, 2)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port
