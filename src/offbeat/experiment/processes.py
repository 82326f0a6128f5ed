"""Runs the cells of grids: in this process, in a pool of processes, or on an executor that the caller provides."""

import os
import signal
import threading
import time
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, NamedTuple, Protocol

import loky

from .._base.machine import cpus
from ..core.values import check_count, limit_of
from ..errors import CellFailed, Failure
from ..simulator.gradients import Count, check_batched, torch_threads
from ..simulator.run import Run
from ..simulator.simulation import Simulation, run_all
from ..trace import Event
from .comparison import Comparison
from .grid import Grid
from .store import Cell, Key

REPORT_EVERY = 1.0
"""Seconds between two reports on the progress of a cell."""
PAUSE = 0.05
"""Seconds between two looks at the cells that run in other processes."""


class Future(Protocol):
    """The part of ``concurrent.futures.Future`` that a comparison needs from the result of `Executor.submit`."""

    def done(self) -> bool: ...
    def result(self) -> Any: ...


class Executor(Protocol):
    """Runs functions elsewhere, as a ``concurrent.futures.Executor`` does."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Future: ...


Advance = Callable[[Key, int], None]
"""Called regularly for each running cell, with the number of its gradients so far."""


def _ignore(key: Key, gradients: int) -> None:
    pass


def compare(
    grid: Grid,
    *,
    jobs: int | None = None,
    batched: Count = 1,
    watch: Callable[[Cell], None] | None = None,
    done: Collection[Key] = (),
    executor: Executor | None = None,
) -> Comparison:
    """Run every cell of ``grid``. A cell that ends with a `Failure` is part of the result.

    As with `simulate`, the same arguments give bit-identical results. The number of ``jobs`` does not affect them.

    Args:
        grid: The methods, numbers of workers and seeds.
        jobs: The number of processes; None: one for each CPU that this process may use.
        batched: The maximum gradients per call, for all seeds of a cell together. ``"auto"`` measures which number is
            the fastest, once for each number of workers, and the headers of the traces contain it.
        watch: Called with each cell when it is finished.
        done: Cells to leave out.
        executor: Runs the cells elsewhere, such as on a cluster by `offbeat.ray`, submitit, Dask or MPI.

    Raises:
        ValueError: For invalid settings. A task raises its own errors about its data.
        CellFailed: If a process dies.

    Examples:
        >>> grid = ob.Grid(("asgd", "dana-zero"), ob.tasks.Quadratic(), workers=(2, 4), seeds=(0,), gradients=40)
        >>> [(cell.key.label, cell.key.workers) for cell in ob.compare(grid, jobs=1).cells]
        [('asgd', 2), ('asgd', 4), ('dana-zero', 2), ('dana-zero', 4)]
    """
    header, cells = grid.header(), dict[Key, Cell]()

    def keep(_: Grid, cell: Cell) -> None:
        cells[cell.key] = cell
        if watch:
            watch(cell)

    run_grids([grid], keep, done, jobs, batched, executor)
    return Comparison(header, [cells[key] for key in grid.keys if key in cells])


def run_grids(
    grids: Sequence[Grid],
    watch: Callable[[Grid, Cell], None],
    done: Collection[Key] = (),
    jobs: int | None = None,
    batched: Count = 1,
    executor: Executor | None = None,
    advance: Advance = _ignore,
) -> None:
    """Run the cells of all ``grids`` together, in the same processes.

    ``watch`` is called with the grid and the cell when a cell is finished, and ``advance`` while it runs, unless an
    executor has it. The other arguments are those of `compare`.
    """
    jobs = min(cpus(), limit_of("jobs")) if jobs is None else jobs
    check_count("jobs", jobs)
    check_batched(batched)
    work = []
    for grid_index, grid in enumerate(grids):
        if any(key not in done for key in grid.keys):
            sizes = grid.batch_sizes(batched)
            left = ([key for key in keys if key not in done] for keys in grid.groups(sizes))
            work += [CellGroup(grid_index, sizes, keys) for keys in left if keys]
    # Longest first: a long group that starts last would run alone.
    work.sort(key=lambda group: -grids[group.grid_index].gradients)
    if executor is not None:
        results = _run_by_executor(grids, work, executor)
    else:
        results = _run_here(grids, work, advance) if jobs == 1 else _run_in_processes(grids, work, jobs, advance)
    with closing(results):
        for grid_index, cells in results:
            for cell in cells:
                watch(grids[grid_index], cell)


class CellGroup(NamedTuple):
    """Cells that differ only in their seeds, and run side by side so that their gradients can be batched."""

    grid_index: int
    """The index of their grid."""
    batch_sizes: dict[int, int]
    """See `Grid.batch_sizes`."""
    keys: list[Key]


Results = Generator[tuple[int, list[Cell]]]
"""Yields the cells of each group when it is finished, with the index of their grid."""


def _run_group(grid: Grid, group: CellGroup, advance: Advance = _ignore) -> list[Cell]:
    """Run the cells of a group. They get one thread wherever they run, since the last bits of a sum depend on that."""
    with torch_threads(1):
        runs = [grid.simulation(key, group.batch_sizes[key.workers]) for key in group.keys]
        if advance is not _ignore:
            for key, run in zip(group.keys, runs, strict=True):
                _report_progress(run, partial(advance, key))
        return [_as_cell(key, run) for key, run in zip(group.keys, run_all(runs), strict=True)]


def _report_progress(simulation: Simulation, report: Callable[[int], None]) -> None:
    trace, earlier, due = simulation.trace, simulation.watch, time.perf_counter() + REPORT_EVERY

    def watch(event: Event) -> None:
        nonlocal due
        if earlier:
            earlier(event)
        if time.perf_counter() >= due:
            due = time.perf_counter() + REPORT_EVERY
            report(len(trace))

    simulation.watch = watch


def _as_cell(key: Key, run: Run | Failure) -> Cell:
    if isinstance(run, Failure):
        return Cell(key, {}, type(run).__name__, str(run), run.trace)
    return Cell(key, run.summary(), "", "", run.trace)


def _run_here(grids: Sequence[Grid], work: list[CellGroup], advance: Advance) -> Results:
    """Run one group after the other in this process."""
    for group in work:
        yield group.grid_index, _run_group(grids[group.grid_index], group, advance)


def _run_by_executor(grids: Sequence[Grid], work: list[CellGroup], executor: Executor) -> Results:
    """Run the groups by ``executor``."""
    batch = getattr(executor, "batch", nullcontext)  # submitit then submits them as one job array
    with batch():
        futures = [executor.submit(_run_group, grids[group.grid_index], group) for group in work]
    yield from _as_finished(futures, work, partial(time.sleep, PAUSE))


def _run_in_processes(grids: Sequence[Grid], work: list[CellGroup], jobs: int, advance: Advance) -> Results:
    """Run the groups in a pool of ``jobs`` processes. Each gets the grids once, and a pipe for its progress."""
    link, far_end = Pipe()

    def pause() -> None:
        if link.poll(PAUSE):
            advance(*link.recv())

    pool = loky.ProcessPoolExecutor(min(jobs, len(work)) or 1, initializer=_join_pool, initargs=(grids, far_end))
    with link, far_end:
        try:
            with _no_interrupt():
                futures = [pool.submit(_run_in_pool, group) for group in work]
            yield from _as_finished(futures, work, pause)
        finally:
            pool.shutdown(kill_workers=True)


def _as_finished(futures: Sequence[Future], work: list[CellGroup], pause: Callable[[], None]) -> Results:
    """The results of the ``futures``, one for each group of the ``work``, in the order in which they are finished."""
    left = dict(enumerate(work))
    while left:
        pause()
        for index in [index for index in left if futures[index].done()]:
            group = left.pop(index)
            try:
                cells = futures[index].result()
            except Exception as error:
                names = " and ".join(map(str, group.keys))
                if isinstance(error, loky.process_executor.TerminatedWorkerError):
                    cause = "It may have run out of memory, so try fewer jobs"
                    raise CellFailed(f"a process has died in the cell {names}, or in one beside it. {cause}") from error
                raise CellFailed(f"the cell {names} failed: {error.__cause__ or error}") from error
            yield group.grid_index, cells


_of_pool: dict[str, Any] = {}
"""In a process of the pool: the ``grids``, and the ``link`` to its parent."""


def _join_pool(grids: Sequence[Grid], link: Connection) -> None:
    """Prepare a process of the pool. It ends when its parent does, which cannot see to that if it is killed."""

    def end_with_parent() -> None:
        wait([link])  # the parent never sends anything
        os._exit(1)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=end_with_parent, daemon=True).start()
    _of_pool.update(grids=grids, link=link)


def _run_in_pool(group: CellGroup) -> list[Cell]:
    return _run_group(_of_pool["grids"][group.grid_index], group, lambda *progress: _of_pool["link"].send(progress))


@contextmanager
def _no_interrupt() -> Iterator[None]:
    """Processes that are started inside ``with`` ignore Ctrl-C. This process handles it, and ends them."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread handles signals
        return
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
