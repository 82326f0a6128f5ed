"""The command ``offbeat compare``, which compares methods in the simulator, on a built-in task or on a user's script.

A comparison consists of *cells*. Each is one simulated run, with one method, number of workers and seed.
"""

import math
import os
import re
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

from cyclopts import Parameter

from .._base.log import without_values
from .._base.machine import cpus
from .._base.provenance import versions
from ..core.method import Method
from ..core.values import require
from ..experiment import Cell, Comparison, Grid, Key, store
from ..experiment.script_cells import AloneFailed, InputChanged, ScriptCells
from ..experiment.script_comparison import ScriptComparison
from ..experiment.script_run import OUTPUT, REFUSED, UserProgram
from ..experiment.store import ALONE
from ..launcher.folder import choose, claim, holds_run
from ..names import load, method_of, read
from ..replica.simulated.folder import SimulationOrder, SimulationStatus
from ..simulator.gradients import AUTO, Count
from .command import FAILED, USAGE, Command, require_counts, sigterm_as_ctrl_c, usage_errors, writable
from .display import command_line, err, for_sh, out, page, show_table, shown, stored_command
from .experiments import CURE, has_entries, identity_of, program_of, run_with_progress
from .flags import (
    Adapt,
    KeepsBest,
    MemoryLimit,
    ModuleNames,
    PresetName,
    Target,
    TaskName,
    given_flags,
    preset_of,
    refuse_beside_script,
    require_script,
    task_class,
    typed_variables,
    value_of,
    words_after,
)
from .on_ray import executor

SCRIPT_GRID: dict[str, Any] = {
    "methods": ("auto", "dana-zero", "gem", "slowmo", "pull-gossip", "all-reduce"),
    "workers": (4,),
    "seeds": (0,),
}
"""What a script is compared with by default: whole steps, and the five papers."""
LINE_EVERY = 15.0
"""Seconds between two lines about the progress of a script's cell."""
NEEDS_PORT = "{} needs a port first (docs/recipes/index.md), or --trainer if it has a Hugging Face Trainer. Then run"
"""What precedes the command that launches a script which does not use offbeat."""

Keep = Callable[[Cell], int]
"""Stores a finished cell, and returns the number of cells that are done."""


@dataclass(frozen=True)
class Compare(Command):
    """Compare methods on simulated workers: offbeat compare [OPTIONS] SCRIPT [ARGUMENTS], or --task TASK."""

    DETAILS: ClassVar = (
        "It simulates every combination of method, number of workers and seed, and writes a table and a page. Try "
        "offbeat compare --methods dana-ga gem slowmo --workers 4 16 train.py.\n\n"
        "A script runs once for each combination, and once alone. The same command continues an interrupted comparison."
    )
    YIELDING: ClassVar = (*Command.YIELDING, "trainer", "memory", "score")
    IMPORTS_SEVERAL_FILES: ClassVar = True
    GROUPS: ClassVar = {
        "script": "methods workers score higher_is_better keeps_best target seeds gains adapt gradients jobs memory out "
        "resume imports trainer",
        "cluster": "preset speed faults",
        "network": "",
        "task": "task lr momentum weight_decay warmup evaluations on batched",
    }
    GROUP_NOTES: ClassVar = {
        "task": "Only for a built-in task, in place of a script. It also takes the options above that are not about a "
        f"script, with the defaults --methods {' '.join(map(str, Grid.methods))} --workers "
        f"{' '.join(map(str, Grid.workers))} --seeds {' '.join(map(str, Grid.seeds))} --gradients {Grid.gradients}, and a "
        "job for each CPU."
    }
    SHOWN: ClassVar = {
        name: Parameter(help=about, show_default=" ".join(map(str, SCRIPT_GRID.get(name, ["until the script ends"]))))
        for name, about in {
            "methods": 'Methods by name (offbeat methods lists them), optionally with settings, as in "gem(kappa=2)".',
            "workers": "Numbers of simulated workers.",
            "seeds": "Repeat each run with these seeds. 0 leaves a script its own.",
            "gradients": "End each run after this many steps of all workers together.",
        }.items()
    }

    grid: Grid
    """The methods, numbers of workers and seeds to compare, and the settings that they share."""
    data: Annotated[Any, Parameter(name="task")]
    """Settings of the task chosen with --task."""
    task: TaskName = "digits"
    preset: PresetName = None
    jobs: Annotated[int | None, Parameter(show_default="1")] = None
    """Number of simulations to run in parallel."""
    on: Literal["here", "ray"] = "here"
    """Where to run the simulations: on this machine, or on the Ray cluster that it belongs to."""
    batched: Count = 1
    """Compute this many gradients in one call, across all seeds. Results are reproducible bit for bit with the same
    number. auto finds the fastest number for each number of workers, and prints it."""
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="runs/compare-SCRIPT")] = None
    """The folder for the results, traces and report."""
    resume: bool = False
    """Continue an interrupted comparison of the same grid: keep its finished runs, and do only the remaining ones."""
    imports: ModuleNames = ()
    trainer: bool = False
    """Run an unchanged program that uses a Hugging Face Trainer, as offbeat launch does."""
    score: Annotated[
        str | None,
        Parameter(
            metavar="PATTERN", show_default="the evaluation of a Trainer or Lightning, or else the training loss"
        ),
    ] = None
    """Take the score from the last line of the script's output that matches this regular expression: the number in its
    first group, or else the one that follows, as in --score "val loss"."""
    higher_is_better: bool = False
    """With --score: the higher number wins, as for an accuracy."""
    keeps_best: KeepsBest = False
    target: Target = None
    adapt: Adapt = False
    gains: tuple[float, ...] = (1.0,)
    """Factors of the script's learning rate to try, with each method and for the script alone. They take the place of the
    default adaptation."""
    memory: MemoryLimit = None
    script: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        is_valid = len(set(self.gains)) == len(self.gains) > 0 and all(0 < gain < math.inf for gain in self.gains)
        require(self, "gains", is_valid, "must be different finite numbers above 0")
        require(self, "target", self.target is None or math.isfinite(self.target), "must be a finite number")
        require(self, "memory", self.memory is None or self.memory > 0, "must be above 0 GB")
        try:
            re.compile(self.score or "")
        except re.error as error:
            raise ValueError(f"--score {self.score}: must be a regular expression ({error})") from None
        require_counts(self, "jobs")

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Self:
        load(words_after(argv, "--import"))
        preset = preset_of(value_of(argv, "--preset", ""))
        cluster = preset() if preset else None
        settings = {n: getattr(cluster, n) for n in ("speed", "network", "faults")} if cluster else {}
        return cls(grid=Grid(lr=None, **settings), data=task_class(value_of(argv, "--task", cls.task))())

    @sigterm_as_ctrl_c()
    def run(self, argv: Sequence[str]) -> int:
        return self._compare_on_script(argv) if self.script else self._compare_on_task(argv)

    def _compare_on_task(self, argv: Sequence[str]) -> int:
        with usage_errors():
            require_script(
                self, "trainer", "score", "higher_is_better", "keeps_best", "target", "adapt", "gains", "memory"
            )
            grid, command = replace(self.grid, task=self.data), stored_command(argv)
            is_same = partial(has_entries, store.FILE, {"command": command, "methods": grid.settings})
            folder = choose(self.out, Path("runs") / f"compare-{self.task}", self.resume, is_same, CURE)
            grid = _as_begun(grid, folder, argv) if self.resume else grid
            comparison = Comparison({"command": command, **grid.header()}, [])
            comparison = _continued(comparison, folder) if self.resume else comparison
            writable(folder)
            where = None if self.on == "here" else executor()
        kept = {cell.key for cell in comparison.cells}

        def run_missing(keep: Keep) -> None:
            run_with_progress([grid], lambda _, cell: keep(cell), kept, self.jobs, self.batched, where)

        comparison = _completed(comparison, folder, run_missing, "--resume adds the others")
        for workers in grid.workers if self.batched == AUTO else ():
            count = max(cell.trace.header.get("batched", 1) for cell in comparison.cells if cell.key.workers == workers)
            out.print(f"gradients of {workers} workers were computed {count} at a time, measured to be the fastest")
        page(comparison, folder)
        return 0

    def _compare_on_script(self, argv: Sequence[str]) -> int:
        given, jobs = given_flags(argv, self.script), self.jobs or 1
        with usage_errors():
            refuse_beside_script(self, argv, True, "task lr momentum weight_decay warmup evaluations batched on")
            for name in "higher_is_better", "keeps_best":
                require(self, name, self.score is not None or not getattr(self, name), "needs --score")
            grid = replace(self.grid, **{name: value for name, value in SCRIPT_GRID.items() if name not in given})
            program = program_of(self.script, self.trainer, self.imports, self.memory)
            if jobs > 1 and "OMP_NUM_THREADS" not in os.environ:
                program = program.with_variables({"OMP_NUM_THREADS": str(max(1, cpus() // jobs))})
            methods = {str(text): method_of(str(text)) for text in grid.methods}
            for method in methods.values():
                for workers in grid.workers:
                    method.check(workers)
            planned = ScriptComparison(self._script_header(argv, program, methods, grid), [])

            def goes_on(folder: Path) -> bool:
                """A complete comparison is run anew, since the script's data may have changed. That is not so if the user
                has named it, or only judges it in another way."""
                if planned.difference(folder):
                    return False
                return planned.is_judged_otherwise(folder) or bool(_continued(planned, folder).missing)

            default, is_asked = Path("runs") / f"compare-{Path(program.name).stem}", self.resume or self.out is not None
            folder, lock = claim(self.out, default, "compare", writable, is_asked, goes_on, CURE)
        with lock:
            with usage_errors():
                if is_asked and planned.header["adapts"] is None and (folder / store.FILE).is_file():
                    planned.header["adapts"] = store.content_of(folder).get("adapts")  # it goes on as it began
                comparison = _continued(planned, folder)
            header = comparison.header
            script, adapts, gradients = for_sh(header["script"]), header["adapts"], header["gradients"]
            order = SimulationOrder("", script, adapts=adapts, gradients=gradients, is_cell=True)
            programs = {label: program.with_variables(typed_variables(label)) for label in (ALONE, *methods)}
            cells = ScriptCells(comparison, folder, programs, methods, grid.cluster, order)
            try:
                comparison = _completed(
                    comparison, folder, partial(_run_script, cells, jobs), "the same command goes on"
                )
            except AloneFailed as failed:
                where = f"The output of the script alone is in {(folder / failed.cell.file).with_name(OUTPUT)}"
                err.print(f"offbeat: {shown(failed)}\n{shown(where)}")
                return USAGE if failed.cell.failure == REFUSED else FAILED
            except InputChanged as changed:
                err.print(f"offbeat: {shown(changed)}")
                return USAGE
            _show_best(comparison, program)
            page(comparison, folder)
        return 0

    def _script_header(
        self, argv: Sequence[str], program: UserProgram, methods: dict[str, Method], grid: Grid
    ) -> dict[str, Any]:
        given = given_flags(argv, self.script)
        return {
            **identity_of(argv, program, self.imports),
            "script": without_values(program.words),
            "name": Path(program.name).name,
            "is_trainer": self.trainer,
            "imports": list(self.imports),
            "pattern": self.score,
            "is_higher_better": self.higher_is_better,
            "score": None,
            "keeps_best": self.keeps_best,
            "target": self.target,
            "adapts": self.adapt if {"adapt", "gains"} & given.keys() else None,
            "gradients": grid.gradients if "gradients" in given else None,
            "methods": {label: repr(method) for label, method in methods.items()},
            "workers": list(grid.workers),
            "seeds": list(grid.seeds),
            "gains": list(self.gains),
            **{name: repr(getattr(grid, name)) for name in ("speed", "network", "faults")},
            "versions": versions(),
        }


def _as_begun(grid: Grid, folder: Path, argv: Sequence[str]) -> Grid:
    """``grid`` with the settings of the methods in ``folder``, unless ``argv`` names others. Defaults may have changed."""
    stored = store.content_of(folder) if (folder / store.FILE).is_file() else {}
    if stored.get("kind") != "task" or list(stored.get("methods", ())) != list(grid.lineup):
        return grid
    typed = [flag for name, flag in given_flags(argv, ()).items() if name in ("lr", "momentum", "weight_decay")]
    if any(value_of(argv, flag, "") != value_of(shlex.split(stored.get("command", "")), flag, "") for flag in typed):
        return grid
    methods = tuple((label, read(text)) for label, text in stored["methods"].items())
    return replace(grid, methods=methods, lr=None, momentum=None, weight_decay=None)


def _continued[C: Comparison](planned: C, folder: Path) -> C:
    """The ``planned`` comparison with the cells in ``folder``. Raises ``ValueError`` if that holds any other run."""
    if not holds_run(folder):
        return planned
    if difference := planned.difference(folder):
        raise ValueError(f"{folder} holds {difference}: {CURE}")
    earlier = planned.read(folder)
    header = planned.header | {name: earlier.header[name] for name in earlier.header.keys() & {"score"}}
    header["versions"] = {
        name: " and ".join(dict.fromkeys([*earlier.header.get("versions", {}).get(name, now).split(" and "), now]))
        for name, now in planned.header["versions"].items()
    }
    return replace(planned, header=header, cells=earlier.cells)


def _completed[C: Comparison](comparison: C, folder: Path, run_missing: Callable[[Keep], None], cure: str) -> C:
    """Run the cells that a ``comparison`` lacks, store each in ``folder``, and show the results. Returns them.

    After an interruption, the ``cure`` says how to go on.
    """
    total = len(comparison.keys)

    def keep(cell: Cell) -> int:
        nonlocal comparison
        larger = comparison.with_cell(cell)
        larger.write(folder, [cell])
        comparison = larger  # only now, because an interruption may prevent the write
        return total - len(larger.missing)

    if kept := total - len(comparison.missing):
        err.print(f"offbeat: {kept} of {total} runs are kept from {shown(folder)}")
    try:
        run_missing(keep)
    except BaseException:
        if kept := total - len(comparison.missing):
            report = f"offbeat report {shlex.quote(str(folder))}"
            err.print(f"{kept} of {total} runs are kept: {shown(report)} shows them, and {cure}")
        raise
    show_table(comparison)
    comparison.write(folder, [])  # its header may have changed, even if no cell was missing
    return comparison


def _run_script(cells: ScriptCells, jobs: int, keep: Keep) -> None:
    """Run the missing ``cells`` of a script, with a line for each, and now and then one about a running cell."""
    total, name = len(cells.comparison.keys), cells.programs[ALONE].name
    if count := len(cells.comparison.missing):
        err.print(f"offbeat: {shown(name)} will run {count} time{'s' * (count > 1)}")
    last_line = time.perf_counter()

    def on_cell(cell: Cell) -> None:
        nonlocal last_line
        last_line, result = time.perf_counter(), cell.shown_failure.lower() or f"{cells.comparison.score_in(cell):.4g}"
        err.print(f"{keep(cell)} of {total} runs; {shown(cell.key)}: {result}")

    def on_wait(key: Key, status: SimulationStatus | None) -> None:
        nonlocal last_line
        if (now := time.perf_counter()) >= last_line + LINE_EVERY:
            last_line = now
            err.print(f"{shown(key)}: {'before its first step' if status is None else status}")

    cells.run(jobs, on_cell, on_wait)


def _show_best(comparison: ScriptComparison, program: UserProgram) -> None:
    """Print the command that launches the ``program`` with the best method, and all that speaks against it.

    That is the first at the user's target, or else the one with the best score.
    """
    header, placings, winner = comparison.header, comparison.placings(), comparison.winner
    if winner is None:
        return
    timed = [(each.crossing.seconds, each) for each in placings if each.crossing and each.row.label != ALONE]
    if timed and header["target"] is not None:
        title, placing = "first method at the target", min(timed, key=lambda pair: pair[0])[1]
    else:
        title, placing = "best score", next(each for each in placings if each.row.cells[0] is winner.cells[0])
    best, remarks = placing.row, list(placing.remarks)
    if lead := comparison.lead_of_alone(best):
        title = title.replace("score", "method")
        remarks.insert(0, f"the script alone did better, {lead}")
    remarks += ["never reaches the target"] * (header["target"] is not None and not timed)
    flags = ["--import", *header["imports"]] if header["imports"] else []
    flags += ["--method", best.label, "--workers", str(best.workers)]
    flags += ["--gain", f"{best.gain:g}"] if best.gain != 1 else ["--no-adapt"] * (header["adapts"] is False)
    flags += ["--adapt"] * bool(header["adapts"]) + ["--trainer"] * header["is_trainer"]
    command = command_line(["launch", *flags, *program.words], program.words, out)
    if best.cells[0].trace.header.get("unchanged") and not header["is_trainer"]:
        command = f"{NEEDS_PORT.format(program.name)} {command}"
    out.print(shown(f"{title}{f' ({"; ".join(remarks)})' if remarks else ''}: {command}"), soft_wrap=True)
