"""Starts the simulation of a user's script in a child process, and collects its result.

`replica.simulated` is the other side, which runs inside that process.
"""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from .._base import last_words, seeds
from .._base.children import KILLED, TERMINATED, Child
from .._base.files import append_privately, replace_text
from .._base.json import dumps
from .._base.log import without_values_of
from ..core.method import Method
from ..replica.simulated import folder as files
from ..replica.simulated.folder import BEGUN, NOTES, TRACE, SimulationOrder, SimulationStatus
from ..run_folder.model_file import MODEL
from ..trace import Trace, salvaged
from .script_files import RunFiles, open_channels
from .summaries import WATCHDOG

OUTPUT, SUMMARY, LAST_WORDS = "output.txt", "summary.json", ".last-words.json"
REFUSED, CRASHED, STOPPED = "Refused", "Crashed", "Stopped"
"""The failures of a script that cannot be simulated as it is, of one that ends with an error of its own, and of one
that was asked to stop, whatever its exit status."""
FULL = 1 << 16
"""Free bytes below which a disk counts as full."""
NATIVE_CODE = "If native code or another program opens that file, give it a temporary one: see docs/guide/run-files.md"
NO_STEP = "{} has taken no step of an optimizer, so there is nothing to simulate: see docs/guide/compare.md"


@dataclass(frozen=True)
class UserProgram:
    """A user's script: the ``words`` that they have typed, and the ``command`` and environment that start it."""

    words: Sequence[str]
    command: Sequence[str]
    variables: Mapping[str, str]
    channels: Sequence[str] = field(default_factory=open_channels)  # as they were before any run

    @property
    def name(self) -> str:
        return self.words[1] if self.words[0] == "-m" else self.words[0]

    def with_variables(self, variables: Mapping[str, str]) -> UserProgram:
        return replace(self, variables={**self.variables, **variables})


class ScriptResult(NamedTuple):
    """The outcome of a simulated script: its trace, its last status, and any failure with its message."""

    trace: Trace  # empty if the script has not come to write one
    status: SimulationStatus
    failure: str  # empty if there is none
    message: str

    def summary(self) -> dict[str, Any]:
        figures, waiting = self.status.figures, self.trace.throughput().waiting
        return {"failure": self.failure, "message": self.message, "figures": figures, "waiting": waiting}


class ScriptProcess:
    """A child process that runs ``program`` on simulated workers, with its results in ``folder``.

    ``method`` is None if the script chooses it. The files that the script writes land in ``folder`` too: see
    `RunFiles`, whose errors the constructor raises. A cell passes the folder of its ``comparison``, and its output goes
    to a file. Any other simulation shares the terminal of this process.
    """

    def __init__(
        self,
        program: UserProgram,
        method: Method | None,
        order: SimulationOrder,
        folder: Path,
        comparison: Path | None = None,
    ) -> None:
        self.program, self.folder, self._is_cell = program, folder, order.is_cell
        self.files = RunFiles(folder, [*NOTES, TRACE, MODEL, LAST_WORDS], BEGUN, program.channels, comparison)
        for name in TRACE, SUMMARY, MODEL, LAST_WORDS:
            (folder / name).unlink(missing_ok=True)
        files.clear(folder)
        order.write(folder)
        variables = {**os.environ, **program.variables, **self.files.variables}
        variables |= {
            "OFFBEAT_SIMULATION": str(folder.absolute()),
            "OFFBEAT_METHOD": "" if method is None else repr(method),
            last_words.VARIABLE: str((folder / LAST_WORDS).absolute()),
            # so that a script without a seed of its own is repeated exactly, too
            seeds.START_VARIABLE: str(order.seed % seeds.START_SEEDS),
            seeds.HASH_VARIABLE: seeds.choose_seed(""),
        }
        if not order.is_cell:
            self.child = Child(program.command, variables, shares_terminal=True)
            return
        variables |= {"PYTHONUNBUFFERED": "1"}
        with append_privately(folder / OUTPUT) as output:  # scripts print their arguments
            self.child = Child(
                program.command, variables, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT
            )

    @property
    def status(self) -> SimulationStatus | None:
        return SimulationStatus.read(self.folder)

    def abandon(self) -> None:
        """End the process, whose results nobody will ask for."""
        self.child.kill()
        self.child.wait()
        self.files.close()

    def result(self, about: Mapping[str, object], is_stopped: bool = False) -> ScriptResult:
        """Wait for the process, read its results, and write ``summary.json``.

        Args:
            about: Further entries for the summary.
            is_stopped: Whether this process has asked the child to end.
        """
        self.child.wait()
        status, words = self.status, last_words.LastWords.take(self.folder / LAST_WORDS)
        files.clear(self.folder)
        self.files.close([self.child.pid, *([status.process] if status else [])])
        trace = salvaged(self.folder / TRACE) if status is not None and status.has_ended else Trace()
        failure = self._failure(status, trace, words.refusal, is_stopped)
        result = ScriptResult(trace, status or SimulationStatus(), *failure)
        if len(trace):
            replace_text(self.folder / SUMMARY, dumps({**about, **result.summary()}, indent=1) + "\n")
            self.files.keep()
        else:  # the folder holds no run
            (self.folder / TRACE).unlink(missing_ok=True)
        return result

    def _failure(
        self, status: SimulationStatus | None, trace: Trace, refusal: str, is_stopped: bool
    ) -> tuple[str, str]:
        """The name of the run's failure, and a message. Both are empty if it has not failed."""
        name, code = self.program.name, self.child.wait()
        if is_stopped or self.files.was_signalled or code in (-TERMINATED, -signal.SIGINT):
            return STOPPED, f"{name} was interrupted after {status.steps if status else 0:,} steps"
        if reason := self.files.refusal():
            return (
                REFUSED,
                f"{name} is refused: {without_values_of(self.program.words, reason) if self._is_cell else reason}",
            )
        if status is not None and status.failure:
            return status.failure, status.message
        if code and refusal:
            return REFUSED, f"{name} is refused: {refusal}"
        if code:
            when = "before its first step" if status is None else f"after {status.steps:,} steps"
            if code == -KILLED:
                return CRASHED, f"{name} was killed {when}, perhaps for lack of memory: try fewer workers"
            if shutil.disk_usage(self.folder).free < FULL:  # then it could not even write its error
                return CRASHED, f"{name} has failed {when}, and the disk of {self.folder} is full: free some space"
            error = self._last_line() or "see its error above"
            cure = f". {NATIVE_CODE}" if self.files.explains(error) else ""
            return CRASHED, f"{name} has failed with status {code} {when}: {error}{cure}"
        if status is None:
            return REFUSED, NO_STEP.format(name)
        if not len(trace):
            why = (
                "has taken no step" if status.has_ended else "has ended without leaving its run: call replica.finish()"
            )
            return REFUSED, f"{name} {why}"
        return (WATCHDOG, trace.verdict) if trace.verdict else ("", "")

    def _last_line(self) -> str:
        """The end of a cell's output, apart from offbeat's own lines."""
        with contextlib.suppress(OSError):
            lines = (self.folder / OUTPUT).read_text("utf-8", "replace").splitlines() if self._is_cell else []
            last = next((line for line in reversed(lines) if line.strip() and not is_own_line(line)), "")
            return without_values_of(self.program.words, last)[:300]
        return ""


def is_own_line(line: str) -> bool:
    """Whether offbeat has printed this ``line`` of a script's output."""
    return line.startswith("offbeat: ")
