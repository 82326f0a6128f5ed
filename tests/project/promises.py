"""What a release has promised: its public names, the results of its programs, and the runs that it has stored.

Each release has a folder in ``tests/releases``, which `tests/project/test_promises.py` checks against today's code:

    programs/NAME.py    written by hand: a program for that release
    train.py            written by hand: the script of its runs
    imports.txt         written by hand: what its manual and its examples import from other modules than ``offbeat``
    stored.toml         written by hand: the commands whose results are stored
    names.txt           recorded: public names, arguments and flags
    programs/NAME.txt   recorded: what the program printed
    stored/NAME/        recorded: the folder that a command left
    resumed/NAME.pt     recorded: the model after the release itself had resumed that run

The recorded files are made once, by the release's own code, and never change:

    PYTHONPATH=SOURCE_OF_THE_RELEASE python tests/project/promises.py tests/releases/COMMIT
"""

from __future__ import annotations

import contextlib
import inspect
import io
import pkgutil
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any

import offbeat as ob
from offbeat import cli

RELEASES = sorted(path.parent for path in (Path(__file__).parents[1] / "releases").glob("*/stored.toml"))
KEPT = ("*.json", "*.jsonl", "*.pt", "snapshots/*", "traces/*", "workers/0/checkpoints/*", "cells/*/*.json*")
"""The files of a run that are stored. Logs and pages are not: no later release reads them."""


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


def public_names(more: Iterable[str], inherited: bool = True) -> set[str]:
    """All that a program may name: objects, their members, arguments by name and by position, commands and flags.

    The objects are those that ``ob``, ``ob.methods`` and ``ob.tasks`` list, the presets, and ``more``. Without
    ``inherited``, a method or a task has no lines for the members of its public bases, which keeps the record short.
    """
    modules = {"ob": ob.__all__, "ob.methods": ob.methods.__all__, "ob.tasks": ob.tasks.__all__}
    listed = [f"{prefix}.{name}" for prefix, names in modules.items() for name in names]
    names = set[str]()
    for name in (*listed, *(f"ob.presets.{preset.__name__}" for preset in ob.presets.PRESETS.values()), *more):
        value = attrgetter(name[3:])(ob) if name.startswith("ob.") else pkgutil.resolve_name(name)
        names.update(_with_arguments(name, value))
        for member in _members(value, inherited):
            names.update(_with_arguments(f"{name}.{member}", getattr(value, member, None)))
    for command in cli.COMMANDS:
        with contextlib.redirect_stdout(io.StringIO()) as text, contextlib.suppress(SystemExit):
            cli.main([command, "--help"])
        flags = re.findall(r"(?m)(?:^. |[A-Z], |--no-[\w-]+, )(--[a-z][\w.-]*)", text.getvalue())
        names.update([f"offbeat {command}", *(f"offbeat {command} {flag}" for flag in flags)])
    return names


def _members(value: Any, inherited: bool) -> set[str]:
    """The public members that a class has from offbeat."""
    bases = getattr(value, "__mro__", ())
    listed = set() if inherited else {ob.tasks.Recipe, *(getattr(ob, name) for name in ob.__all__)}
    covered = {owner for base in bases[1:] if base in listed and value not in listed for owner in base.__mro__}
    owners = [owner for owner in bases if owner.__module__.startswith("offbeat") and owner not in covered]
    return {
        member
        for owner in owners
        for member in (*vars(owner), *inspect.get_annotations(owner))
        if not member.startswith("_")
    }


def _with_arguments(name: str, value: Any) -> Iterator[str]:
    """``name``, and each way to give an argument to ``value``."""
    yield name
    try:
        parameters = [p for p in inspect.signature(value).parameters.values() if p.name != "self"]
    except (TypeError, ValueError):
        return
    for position, p in enumerate(parameters):
        if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY):
            yield f"{name}({p.name}=)"
        if p.kind in (p.POSITIONAL_OR_KEYWORD, p.POSITIONAL_ONLY):
            yield f"{name}({position}: {p.name})"


def _stop_halfway(command: list[str], folder: Path) -> None:
    with subprocess.Popen(command, cwd=folder) as process:
        while not (folder / "halfway").exists():
            if process.poll() is not None:
                raise SystemExit(f"{' '.join(command)} has ended before its script made the file halfway")
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)


def record(release: Path) -> None:
    """Write the recorded files of a release, with the offbeat that this process has imported."""
    names = public_names((release / "imports.txt").read_text("utf-8").split(), inherited=False)
    (release / "names.txt").write_text("".join(f"{name}\n" for name in sorted(names)), "utf-8")
    for program in sorted(release.glob("programs/*.py")):
        program.with_suffix(".txt").write_bytes(subprocess.check_output([sys.executable, program]))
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
