"""How the commands ``simulate``, ``compare`` and ``reproduce`` run their experiments.

`simulate_script` runs a user's script in a simulation, and tells the user what has become of the files that it wrote.
`run_with_progress` runs the simulations of a comparison or a study on a built-in task, with a progress bar.
"""

import contextlib
import hashlib
import importlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from .._base.log import arguments_digest
from ..core.method import Method
from ..experiment import Cell, Grid, Key, run_grids
from ..experiment.processes import Executor
from ..experiment.script_run import REFUSED, STOPPED, ScriptProcess, ScriptResult, UserProgram
from ..experiment.summaries import outcome
from ..replica.simulated.folder import SimulationOrder
from ..runtime.shutdown import grace
from ..simulator.gradients import Count
from .command import FAILED, INTERRUPTED, USAGE, usage_errors
from .display import err, progress, shown, stored_command
from .program import import_variables, script_variables, worker_command

CURE = "name another folder with --out"
MOST_NAMED = 5
"""Files in one message."""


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
    with usage_errors():
        process, is_interrupted = ScriptProcess(program, method, order, folder), False
    try:
        with contextlib.suppress(ImportError):  # meanwhile, for the page
            importlib.import_module("..report", __package__)
        process.child.wait()
    except KeyboardInterrupt:
        is_interrupted = True
        if process.child.wait(1.0) is None:  # Ctrl-C reaches it too, but SIGTERM does not
            process.child.ask()
            process.child.wait(grace())
    finally:
        process.child.kill()
    result = process.result(about, is_interrupted)
    for text in process.files.warnings():
        err.print(f"offbeat: {shown(text)}")
    if left := process.files.deliver(is_complete=not result.failure):
        names = ", ".join(left[:MOST_NAMED]) + (", ..." if len(left) > MOST_NAMED else "")
        why = (
            "the run is not complete" if result.failure else "they would replace yours, or a later run would find them"
        )
        err.print(f"offbeat: these files of the script stay in {shown(folder)}, because {why}: {shown(names)}")
    return result, {"": 0, REFUSED: USAGE, STOPPED: INTERRUPTED}.get(result.failure, FAILED)


def has_entries(file: str, entries: Mapping[str, object], folder: Path) -> bool:
    """Whether a ``file`` in ``folder`` has these ``entries``, so that its results would be the same again."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        return bool(entries.items() <= json.loads((folder / file).read_text("utf-8")).items())
    return False


def run_with_progress(
    grids: Sequence[Grid],
    keep: Callable[[Grid, Cell], object],
    done: Collection[Key],
    jobs: int | None,
    batched: Count,
    executor: Executor | None,
) -> None:
    """`run_grids`, with a progress bar."""
    due = {key: grid.gradients for grid in grids for key in grid.keys if key not in done}
    computed, ended, total = dict[Key, int](), list[str](), len(done) + len(due)
    with progress(sum(due.values())) as show_progress:

        def advance(key: Key, gradients: int) -> None:
            computed[key] = max(gradients, computed.get(key, 0))  # a report may arrive after the end of its run
            count = f", {len(done) + len(ended)} of {total} runs"
            show_progress(sum(computed.values()), "; ".join([count, *ended[-1:]]))

        def watch(grid: Grid, cell: Cell) -> None:
            keep(grid, cell)
            ended.append(f"{cell.key}: {outcome(cell.figures, cell.failure)}")
            advance(cell.key, grid.gradients)

        run_grids(grids, watch, done, jobs, batched, executor, advance)
