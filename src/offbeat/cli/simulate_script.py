"""``offbeat simulate`` and ``offbeat compare`` for a user's script."""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import math
import os
import re
import shlex
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from .._base.cpus import cpus
from .._base.provenance import versions
from .._base.redaction import arguments_digest, without_values
from ..core.method import Method
from ..experiment import Grid
from ..experiment.script_cells import AloneFailed, ScriptCells
from ..experiment.script_comparison import ALONE, ScriptCell, ScriptComparison, ScriptKey
from ..experiment.script_run import OUTPUT, REFUSED, SUMMARY, ScriptProcess, ScriptResult, UserProgram
from ..launcher.folder import claim, holds_run
from ..replica.simulated.folder import SimulationOrder, SimulationStatus
from ..runtime.shutdown import grace
from .command import FAILED, INTERRUPTED, USAGE, UsageError, usage_errors, writable
from .display import command_line, err, out, page, shown, stored_command, table
from .flags import typed_variables
from .program import import_variables, script_variables, worker_command
from .quoting import for_sh

CURE = "name another folder with --out"
PATIENCE = 60.0
"""Seconds after which the terminal says that a script has no replica yet."""
NO_REPLICA_YET = (
    "offbeat: {} has not created a replica yet, so nothing is simulated so far. If it is training a Hugging Face Trainer, "
    "stop it and add --trainer"
)
LINE_EVERY = 15.0
"""Seconds between two lines about the progress of a cell."""
SHARED = (
    "script",
    "digest",
    "arguments",
    "is_trainer",
    "pattern",
    "is_higher_better",
    "adapts",
    "gradients",
    "speed",
    "network",
    "faults",
)
"""The settings that all cells of a comparison have in common. Methods, workers, gains and seeds may be added to it."""


def program_of(script: Sequence[str], is_trainer: bool, imports: Sequence[str], memory: float | None) -> UserProgram:
    """How to start ``script`` in a simulation. Raises ``ValueError`` if there is no such program."""
    variables = import_variables(imports, script) | ({} if memory is None else {"OFFBEAT_MEMORY": str(memory)})
    variables = script_variables(variables, is_trainer)
    return UserProgram(script, worker_command(script, is_trainer), variables)


def identity_of(argv: Sequence[str], program: UserProgram, imports: Sequence[str]) -> dict[str, str]:
    """The command for a summary, a digest of the script and of the files to import, and one of the script's arguments."""
    files = [path for word in (program.words[0], *imports) if (path := Path(word)).is_file()]
    return {
        "command": stored_command(argv, program.words),
        "digest": hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:16],
        "arguments": arguments_digest(program.words),
    }


def simulate_script(
    program: UserProgram, method: Method | None, order: SimulationOrder, folder: Path, about: Mapping[str, object]
) -> tuple[ScriptResult, int]:
    """Run the simulation on this terminal. Returns its result, and the command's exit status."""
    process, is_interrupted = ScriptProcess(program, method, order, folder), False
    try:
        with contextlib.suppress(ImportError):  # meanwhile, for the page
            importlib.import_module("..report", __package__)
        if process.child.wait(PATIENCE) is None and process.status is None:
            err.print(NO_REPLICA_YET.format(shown(program.name)))
        process.child.wait()
    except KeyboardInterrupt:
        is_interrupted = True
        if process.child.wait(1.0) is None:  # Ctrl-C reaches it too, but SIGTERM does not
            process.child.ask()
            process.child.wait(grace())
    finally:
        process.child.kill()
    result = process.result(**about)
    if is_interrupted:
        message = f"interrupted after {result.status.steps:,} steps"
        return result._replace(failure="", message=message), INTERRUPTED
    return result, {"": 0, REFUSED: USAGE}.get(result.failure, FAILED)


def has_summary(folder: Path, about: Mapping[str, object]) -> bool:
    """Whether ``folder`` has the simulation that these entries are ``about``, which would be the same again."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        return bool(about.items() <= json.loads((folder / SUMMARY).read_text("utf-8")).items())
    return False


class ScriptComparer:
    """Compares the ``methods``, by their labels, on a ``program``. The ``grid`` has the workers, seeds and clusters."""

    def __init__(
        self, program: UserProgram, methods: Mapping[str, Method], grid: Grid, header: dict[str, Any], jobs: int
    ) -> None:
        """``header`` has the other `SHARED` settings and the gains. Raises ``ValueError`` for those that are invalid."""
        if header["pattern"] is not None:
            try:
                re.compile(header["pattern"])
            except re.error as error:
                raise ValueError(f"--score {header['pattern']}: must be a regular expression ({error})") from None
        for method in methods.values():
            for workers in grid.workers:
                method.check(workers)
        if jobs > 1 and "OMP_NUM_THREADS" not in os.environ:
            program = program.with_variables({"OMP_NUM_THREADS": str(max(1, cpus() // jobs))})
        self.program, self.methods, self.grid, self.jobs = program, methods, grid, jobs
        self.header = header | {
            "script": without_values(program.words),
            "name": Path(program.name).name,
            "methods": {label: repr(method) for label, method in methods.items()},
            "workers": list(grid.workers),
            "seeds": list(grid.seeds),
            "versions": versions(),
            **{name: repr(getattr(grid, name)) for name in ("speed", "network", "faults")},
        }
        self._due = 0.0  # when the next line of progress is

    def run(self, named: Path | None, resume: bool) -> int:
        """Run what the folder lacks, and show the results. Returns the exit status."""

        def goes_on(folder: Path) -> bool:
            """A complete comparison is run anew, unless the user has named it: the script's data may have changed."""
            earlier = None if self._difference(folder) else ScriptComparison.read(folder)
            return earlier is not None and (named is not None or bool(self._cells(earlier, folder).missing))

        with usage_errors():
            if self.header["adapts"] is None and named is not None and (begun := ScriptComparison.read(named)):
                self.header["adapts"] = begun.header["adapts"]  # it goes on as it began
            if named is not None and holds_run(named) and (difference := self._difference(named)):
                raise ValueError(f"{named} holds {difference}: {CURE}")
            default = Path("runs") / f"compare-{Path(self.header['name']).stem}"
            folder, lock = claim(named, default, "compare", writable, resume, goes_on, CURE)
        with lock:
            with usage_errors():
                if holds_run(folder) and (difference := self._difference(folder)):
                    raise ValueError(f"{folder} holds {difference}: {CURE}")
                earlier = ScriptComparison.read(folder) or ScriptComparison({})
            comparison = ScriptComparison(self.header, earlier.score, earlier.cells)
            if status := self._run_cells(self._cells(comparison, folder)):
                return status
            comparison.write(folder)
            self._show(comparison, folder)
        return 0

    def _difference(self, folder: Path) -> str:
        """What ``folder`` holds, if that is no comparison whose cells this one can use."""
        if (earlier := ScriptComparison.read(folder)) is None:
            return "another kind of run"
        stored = earlier.header
        if "arguments" not in stored:  # up to 0.12, a comparison had their values
            stored = stored | {
                "script": without_values(stored["script"]),
                "arguments": arguments_digest(stored["script"]),
            }
        for name in SHARED:
            if (theirs := stored.get(name)) != (ours := self.header[name]):
                unshown = {
                    "digest": "of another version of the script",
                    "arguments": "with other arguments for the script",
                }
                return f"a comparison {unshown.get(name, f'with {name} = {theirs}, not {ours}')}"
        other = next(
            (m for m, text in earlier.header["methods"].items() if self.header["methods"].get(m, text) != text), ""
        )
        return other and f"a comparison in which {other} has other settings"

    def _cells(self, comparison: ScriptComparison, folder: Path) -> ScriptCells:
        header = self.header
        order = SimulationOrder(
            "", for_sh(header["script"]), adapts=header["adapts"], gradients=header["gradients"], is_cell=True
        )
        programs = {label: self.program.with_variables(typed_variables(label)) for label in (ALONE, *self.methods)}
        scoring = header["pattern"], header["is_higher_better"]
        return ScriptCells(comparison, folder, programs, self.methods, self.grid.cluster, order, *scoring)

    def _run_cells(self, cells: ScriptCells) -> int:
        """Returns an exit status if the comparison cannot be shown."""
        total, count, folder, name = len(cells.comparison.keys), len(cells.missing), cells.folder, self.program.name
        if count < total:
            err.print(f"offbeat: {total - count} of {total} runs are kept from {shown(folder)}")
        if count:
            err.print(
                f"offbeat: {shown(name)} will run {count} time{'s' * (count > 1)}, and write its own files each time, "
                f"over any that exist. Only the folders of a Trainer or of Lightning go to {shown(folder / 'cells')}"
            )
        began = self._due = time.perf_counter()
        self._due += LINE_EVERY

        def on_cell(cell: ScriptCell) -> None:
            self._due = time.perf_counter() + LINE_EVERY
            outcome = cell.failure.lower() or f"{cell.score:.4g}"
            err.print(f"{total - len(cells.missing)} of {total} runs; {shown(cell.key)}: {outcome}")

        def on_wait(key: ScriptKey, status: SimulationStatus | None) -> None:
            if (now := time.perf_counter()) >= self._due:
                self._due = now + LINE_EVERY
                if status is None and cells.comparison.score is None and now > began + PATIENCE:
                    err.print(NO_REPLICA_YET.format(shown(name)))
                else:
                    err.print(f"{shown(key)}: {'waiting for its replica' if status is None else status}")

        try:
            cells.run(self.jobs, on_cell, on_wait)
        except AloneFailed as failed:
            where = f"The output of the script alone is in {folder / failed.cell.folder / OUTPUT}"
            if failed.cell.failure == REFUSED:
                raise UsageError(f"{failed}\n{where}") from None
            err.print(f"offbeat: {shown(failed)}\n{shown(where)}")
            return FAILED
        except KeyboardInterrupt:
            if kept := total - len(cells.missing):
                report = f"offbeat report {shlex.quote(str(folder))}"
                err.print(f"{kept} of {total} runs are kept: {shown(report)} shows them, and the same command goes on")
            raise
        return 0

    def _show(self, comparison: ScriptComparison, folder: Path) -> None:
        titles, *lines = comparison.table()
        out.print(table(titles, lines, right=[k for k, title in enumerate(titles) if k and title]))
        for text in *comparison.notes(), *comparison.explanations():
            out.print(shown(text), soft_wrap=True)
        best = comparison.best([row for row in comparison.rows() if row.label != ALONE])
        if best is not None and math.isfinite(best.score):
            flags = ["--method", best.label, "--workers", str(best.workers)]
            flags = ["--import", *self.header["imports"], *flags] if self.header["imports"] else flags
            adapts = self.header["adapts"]
            flags += ["--gain", f"{best.gain:g}"] if best.gain != 1 else ["--no-adapt"] * (adapts is False)
            flags += ["--adapt"] * bool(adapts)
            flags += ["--trainer"] * self.header["is_trainer"]
            verdict = comparison.payoff(best).verdict
            command = command_line(["launch", *flags, *self.program.words], self.program.words, out)
            out.print(f"best score{f' ({verdict})' if verdict else ''}: {shown(command)}", soft_wrap=True)
        page(comparison, folder)
