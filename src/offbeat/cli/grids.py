"""Runs the cells of a comparison or a study, and shows their progress."""

from collections.abc import Callable, Collection, Sequence

from ..experiment import Cell, Grid, Key, run_grids
from ..experiment.processes import Executor
from ..experiment.summaries import outcome
from ..simulator.gradients import Count
from .display import progress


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
