"""The runs that each release has stored, which every later release must open.

Each release has a folder in ``tests/releases``, which `tests/project/test_promises.py` checks against today's code:

    train.py            written by hand: the script of its runs
    stored.toml         written by hand: the commands whose results are stored
    stored/NAME/        recorded: the folder that a command left
    resumed/NAME.pt     recorded: the model after the release itself had resumed that run

The recorded files are made once, by the release's own code, and never change:

    PYTHONPATH=SOURCE_OF_THE_RELEASE python tests/project/promises.py tests/releases/COMMIT
"""

import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path

RELEASES = sorted(path.parent for path in (Path(__file__).parents[1] / "releases").glob("*/stored.toml"))
KEPT = (
    *("[!.]*.json", "*.jsonl", "*.pt", "snapshots/*", "traces/*", "cells/*/*.json*"),
    *("workers/*/*.pt", "workers/0/checkpoints/*"),
)
"""The files of a run that are stored. Logs and pages are not: no later release reads them. Nor is a comparison's
``.inputs.json``, which lists the files of the machine that made it."""


@dataclass(frozen=True)
class Stored:
    """A command of a release, and the folder that it left."""

    release: Path
    name: str
    command: list[str]
    """The words after ``offbeat``, without ``--out``."""
    first: tuple[str, ...] = ()
    """The last words of the command."""
    then: tuple[str, ...] = ()
    """The words that replace ``first`` to make the run longer; empty if it is not resumed."""
    gradients: int = 0
    """The number of gradients of the resumed run."""
    tolerance: float | None = None
    """How far a resumed model may be from the release's own, as a fraction of the way that it has moved since the
    snapshot. None: it depends on the order of events, and the replay of the trace is the check."""
    uninterrupted: bool = False
    """Whether the release's own model is that of one longer run, because it could not continue a complete one, or
    because a stop must change nothing."""
    is_stopped: bool = False
    """Whether the command gets a Ctrl-C when its script has made the file ``halfway``."""

    @property
    def folder(self) -> Path:
        return self.release / "stored" / self.name

    @property
    def resumed(self) -> Path:
        return self.release / "resumed" / f"{self.name}.pt"

    def words(self, *more: str) -> list[str]:
        """The arguments of ``offbeat`` for a run in the folder ``run``."""
        return [*self.command, "--out", "run", *more]

    def __str__(self) -> str:
        return f"{self.release.name}-{self.name}"


def stored_by(release: Path) -> list[Stored]:
    """The entries of a release's ``stored.toml``."""
    entries = tomllib.loads((release / "stored.toml").read_text("utf-8"))
    return [Stored(release, name, **entry) for name, entry in entries.items()]


def _stop_halfway(command: list[str], folder: Path) -> None:
    with subprocess.Popen(command, cwd=folder) as process:
        while not (folder / "halfway").exists():
            if process.poll() is not None:
                raise SystemExit(f"{' '.join(command)} has ended before its script made the file halfway")
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)


def record(release: Path) -> None:
    """Write the recorded files of a release, with the offbeat that this process has imported."""
    for stored in stored_by(release):
        with tempfile.TemporaryDirectory() as scratch:
            shutil.copy(release / "train.py", scratch)
            run, offbeat = Path(scratch, "run"), [sys.executable, "-m", "offbeat"]
            if stored.is_stopped:
                _stop_halfway([*offbeat, *stored.words(*stored.first)], Path(scratch))
            else:
                subprocess.run([*offbeat, *stored.words(*stored.first)], cwd=scratch, check=True)
            for path in (path for pattern in KEPT for path in run.glob(pattern)):
                (copy := stored.folder / path.relative_to(run)).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)
            if stored.tolerance is not None:
                if stored.uninterrupted:
                    shutil.rmtree(run)
                resume = () if stored.uninterrupted else ("--resume",)
                subprocess.run([*offbeat, *stored.words(*resume, *stored.then)], cwd=scratch, check=True)
                stored.resumed.parent.mkdir(exist_ok=True)
                shutil.copy(run / "model.pt", stored.resumed)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
