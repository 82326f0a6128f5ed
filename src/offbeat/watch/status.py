"""Reads and writes ``status.json`` in a run's folder. The server replaces it once a second, and watchers read it."""

import json
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .._base.files import replace_text
from .._base.json import dumps
from .._base.throughput import Names

FILE = "status.json"
STALE = 10.0
"""Seconds without a new status after which a run counts as silent."""


def write(folder: Path, status: dict[str, Any]) -> None:
    """Write ``status`` to the run's folder. The file is replaced atomically, so that no reader sees a part of it.

    Raises ``OSError``.
    """
    replace_text(folder / FILE, dumps(status))


@dataclass(frozen=True)
class RunStatus:
    """The last status that a run's server has reported, with its age, from which follows whether the run is alive."""

    content: dict[str, Any] = field(default_factory=dict)
    """The content of the file: see `Host.status`. Empty without a file: in a simulation, or before a run begins."""
    recorded: bool = False
    """Whether the folder has a trace."""
    age: float = 0.0
    """Seconds since the file was written."""

    @classmethod
    def read(cls, folder: Path) -> RunStatus:
        """Read the status of the run in ``folder``."""
        path, recorded = folder / FILE, (folder / "trace.jsonl").exists()
        try:
            content = json.loads(path.read_text(encoding="utf-8"))
            age = max(0.0, time.time() - path.stat().st_mtime)
        except OSError, ValueError:
            content = None
        return cls(content, recorded, age) if isinstance(content, dict) else cls({}, recorded)

    @property
    def over(self) -> bool:
        """Whether the run is over. A trace without a status is that of a simulation, which is written at its end."""
        return bool(self.content.get("over")) if self.content else self.recorded

    @property
    def phase(self) -> str:
        """The state of the run in words."""
        if self.over:
            return "over"
        if not self.content:
            return "starting"
        if self.age > STALE:
            return f"silent: no status from the server for {self.age:.0f} s"
        return f"ending: {self.content['ending']}" if self.content.get("ending") else "running"

    @property
    def seconds(self) -> float | None:
        """Seconds since the run began; None if unknown, or if the run is over."""
        seconds = self.content.get("seconds")
        return None if self.over or not isinstance(seconds, int | float) else seconds + min(self.age, STALE)

    @property
    def names(self) -> Names:
        """What the workers are called."""
        return Names.of(self.content.get("machines", ()))

    @property
    def devices(self) -> dict[int, str]:
        """Where each worker computes, as far as that is known."""
        return {int(worker): device for worker, device in self.content.get("devices", {}).items() if device}

    @property
    def shares(self) -> dict[int, float]:
        """Each worker's share of all steps so far. Those before a takeover are nobody's."""
        steps, inherited = self.content.get("steps", {}), self.content.get("inherited", {})
        total = max(1, sum(steps.values()))
        helped = self.content.get("helped", {})
        return {
            int(worker): (steps.get(worker, 0) - inherited.get(worker, 0) + helped.get(worker, 0)) / total
            for worker in sorted(steps | helped, key=int)
        }

    @property
    def speedup(self) -> float | None:
        """Over the fastest worker alone. It is known only if the main worker has taken all steps, with helpers."""
        others = (count for worker, count in self.content.get("steps", {}).items() if int(worker))
        figure: float | None = self.content.get("work", {}).get("relative_work")
        return figure if self.content.get("helped") and not any(others) else None

    @property
    def total(self) -> int | None:
        """Minibatches of the whole run; None if unknown."""
        total = self.content.get("total")
        return total if isinstance(total, int) else None


def unit_of_progress(minibatches: int, steps: int) -> str:
    """What a run calls the ``minibatches`` that it has used. A script may take one step for several of them."""
    return "minibatches" if minibatches >= 2 * steps > 0 else "steps"
