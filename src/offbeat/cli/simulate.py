"""Commands that start no real run: methods, tasks, simulate, compare, replay, report."""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import shlex
import signal
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import torch
from rich.markup import escape
from tyro.conf import Positional, arg

from .. import tracking
from .._base.json import dumps
from .._base.log import Lines, lines_to
from ..core.gossip import GossipMethod
from ..core.method import Method, ServerMethod
from ..core.periodic import PeriodicMethod
from ..core.values import require, require_count
from ..errors import Failure
from ..experiment import Cell, Comparison, Grid, compare, rerun, warmed
from ..experiment.summaries import WATCHDOG, entries, outcome
from ..launcher.folder import choose
from ..methods import all_methods, find
from ..names import method_of, read
from ..runtime.host import snapshot
from ..simulator.chips import Chips
from ..simulator.cluster import Cluster
from ..simulator.gradients import AUTO, Count
from ..simulator.simulation import Simulation, against_alone
from ..simulator.speedup import Alone, lengths, recipe_of
from ..tasks import catalogue
from ..trace import Trace
from ..watch.watcher import Watcher
from .command import FAILED, INTERRUPTED, Command, usage_errors, writable
from .display import command_line, counting, err, out, page, progress, show_work, shown, table, watching
from .flags import (
    MethodName,
    ModuleNames,
    PresetName,
    TaskName,
    described,
    load,
    preset_of,
    task_class,
    value_of,
    words_after,
)
from .on_ray import executor

CURE = "name another folder with --out"


@contextlib.contextmanager
def sigterm_as_ctrl_c() -> Iterator[None]:
    """Inside ``with``, SIGTERM raises ``KeyboardInterrupt``. Batch systems send it when a job's time is over."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@dataclass(frozen=True)
class Methods(Command):
    """List all methods, or describe one in full."""

    name: Positional[str | None] = None
    """The method to describe."""

    def run(self, argv: Sequence[str]) -> int:
        if self.name is not None:
            with usage_errors():
                cls = find(self.name)
            out.print(f"[bold]{cls.name}[/]  {cls.__name__}, {kind(cls)}\n")
            out.print(escape(inspect.getdoc(cls) or "") + "\n", soft_wrap=True)
            out.print(table(["field", "default", ""], [[n, d, h] for n, d, h in described(cls)], right=()))
            return 0
        lines = [
            [c.name, c.__name__, kind(c), " ".join((c.__doc__ or "").split("\n\n")[0].split())] for c in all_methods()
        ]
        out.print(table(["method", "class", "kind", ""], lines, right=()))
        return 0


@dataclass(frozen=True)
class Tasks(Command):
    """List all tasks, the data that each needs, and whether it was found."""

    def run(self, argv: Sequence[str]) -> int:
        lines = []
        for item in catalogue():
            where = item.where
            if where is None:
                data = "needs no files"
            elif where.present:
                data = f"{where.title}: found in {next(iter(where.found.values())).parent}"
            else:
                data = f"{where.title}: {len(where.missing)} files missing; put them in {where.folders[0]}"
            lines.append([item.name, item.summary, data])
        out.print(table(["task", "", "data"], lines, right=()))
        return 0


@dataclass(frozen=True)
class Simulate(Command):
    """Train one method on a simulated cluster; write its trace, a summary and a page with pictures."""

    settings: Annotated[Any, arg(name="method")]
    """Settings of the method that --method names."""
    cluster: Cluster
    """The cluster."""
    data: Annotated[Any, arg(name="task")]
    """Settings of the task that --task names."""
    method: MethodName = "dana-zero"
    task: TaskName = "digits"
    preset: PresetName = None
    chips: Annotated[int | None, arg(help_behavior_hint="(default: those of the preset)")] = None
    """With --preset chips: the number of accelerators, which are divided equally among the workers."""
    gradients: int = 4000
    """Number of minibatch gradients, over all workers."""
    evaluations: int = 20
    """Number of evaluations of the model that would be shipped, evenly spaced over the run; at least 1."""
    warmup: float = 0.0
    """Fraction of the run over which the learning rate rises to its full value, 0 to 1."""
    seed: int = 0
    """Random seed of the task (weights, order of the data) and of the cluster."""
    batched: Count = 1
    """Number of gradients, of different workers, that are computed in one call. The same number gives the same bits.
    auto: measure whether --batched or --threaded is the fastest, with which number, and print it."""
    threaded: int = 1
    """Number of gradients that are computed at once, each by a thread. For networks that are too large to gain from
    --batched and too small to use all cores."""
    speedup: bool = False
    """Measure how many times faster the run reaches its final loss than the fastest machine alone. That machine runs
    the recipe at several lengths, for up to 4 times as many gradients in all."""
    track: Annotated[tuple[str, ...], arg(metavar="TRACKER [TRACKER ...]")] = ()
    """Trackers that get the figures at the end: csv, tensorboard, wandb, mlflow, or MODULE:CLASS of your own."""
    imports: ModuleNames = ()
    """Modules with methods and other classes of your own, such as mypackage.methods."""
    out: Annotated[Path | None, arg(metavar="FOLDER", help_behavior_hint="(default: runs/METHOD-TASK-WORKERSw)")] = None
    """The folder for trace, summary and page."""

    def __post_init__(self) -> None:
        require_count(self, "evaluations")
        require(self, "warmup", 0 <= self.warmup <= 1, "must be in [0, 1]")

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Self:
        load(words_after(argv, "--import"))
        method, task = method_of(value_of(argv, "--method", cls.method)), task_class(value_of(argv, "--task", cls.task))
        preset = preset_of(value_of(argv, "--preset", ""))
        return cls(settings=method, cluster=preset() if preset else Cluster(), data=task())

    def _cluster(self) -> Cluster:
        cluster = self.cluster
        if self.chips is None:
            return cluster
        if not isinstance(cluster.speed, Chips):
            raise ValueError(f"--chips {self.chips} needs --preset chips")
        require_count(self, "chips", cluster.workers)
        return replace(cluster, speed=replace(cluster.speed, chips=self.chips // cluster.workers))

    @sigterm_as_ctrl_c()
    def run(self, argv: Sequence[str]) -> int:
        workers = self.cluster.workers
        name = type(self.settings).name
        if "OMP_NUM_THREADS" not in os.environ:
            torch.set_num_threads(1)  # as in a cell of a comparison; small networks gain nothing from more
        with usage_errors():
            method = warmed(self.settings, self.warmup, self.gradients, workers)
            task = replace(self.data, seed=self.seed)
            every = max(1, self.gradients // self.evaluations)
            at_once = self.batched, self.threaded
            simulation = Simulation(method, task, self._cluster(), self.gradients, self.seed, every, *at_once)
            alone, measure = Alone(), None
            if self.speedup:
                measure = against_alone(recipe_of(method, self.gradients, workers), task, self.gradients, alone)
            trackers = {tracker: tracking.find(tracker) for tracker in self.track}
            default = Path("runs") / f"{name}-{self.task}-{workers}w"
            folder = writable(choose(self.out, default, same=_same_command(argv), cure=CURE))
        figures: dict[str, float] = {}
        failure, message, status, speedup = "", "", 0, None
        try:
            with progress(self.gradients) as show_progress:
                simulation.watch = watching(show_progress)
                run = simulation.run()
            figures = run.summary()
            if measure:
                err.print("one machine alone runs the recipe at growing lengths, until it has this loss")
                with progress(sum(lengths(self.gradients))) as show_progress:
                    alone.watch = counting(show_progress)
                    run.speedup = speedup = measure(run, simulation.cluster, self.seed)
                figures = run.summary()
        except Failure as error:
            failure, message, status = type(error).__name__, str(error), FAILED
        except KeyboardInterrupt:
            message, status = f"interrupted after {len(simulation.trace)} of {self.gradients} gradients", INTERRUPTED
        for notice in simulation.trace.notices:
            if notice.what != "failed":
                err.print(f"offbeat: after {notice.gradients:,} gradients: {shown(notice.text)}")
        if verdict := simulation.trace.verdict:
            failure, message, status = WATCHDOG, verdict, FAILED
        work = simulation.trace.work()
        summary = {
            "command": command_line(argv),
            "failure": failure,
            "message": message,
            "figures": figures,
            "waiting": work.waiting,
        }
        if self.batched == AUTO:
            way = "threaded" if simulation.trace.header["threaded"] > 1 else "batched"
            out.print(
                f"gradients were computed with --{way} {simulation.trace.header[way]}, measured to be the fastest"
            )
        simulation.trace.write(folder / "trace.jsonl")
        (folder / "summary.json").write_text(dumps(summary, indent=1) + "\n", encoding="utf-8")
        if trackers:
            with lines_to(Lines()):
                Watcher(folder, trackers=trackers).run(lambda: False)
        if figures:
            out.print(table([name, f"workers: {workers}"], entries(figures, simulation.trace)))
        show_work(work, simulation.trace.header)
        if speedup:
            out.print(f"speed-up over the fastest machine alone, at the same loss: {speedup}", soft_wrap=True)
        page((simulation.trace, summary), folder)
        if message:
            err.print(f"offbeat: {shown(message)}\nthe trace until then is {shown(folder / 'trace.jsonl')}")
        return status


@dataclass(frozen=True)
class Compare(Command):
    """Run each method with each number of workers and seed, for equally many gradients; write results and a page."""

    grid: Grid
    """The grid."""
    data: Annotated[Any, arg(name="task")]
    """Settings of the task that --task names."""
    task: TaskName = "digits"
    preset: PresetName = None
    jobs: Annotated[int | None, arg(help_behavior_hint="(default: one for each CPU that may be used)")] = None
    """Number of processes that run cells. The results do not depend on it."""
    on: Literal["here", "ray"] = "here"
    """Where cells run: on this machine, or on the Ray cluster that it is part of."""
    batched: Count = 1
    """Number of gradients that are computed in one call, for all seeds together. The same number gives the same bits.
    auto: measure which number is the fastest for each number of workers, and print it."""
    out: Annotated[Path | None, arg(metavar="FOLDER", help_behavior_hint="(default: runs/compare-TASK)")] = None
    """The folder for results, traces and page."""
    resume: bool = False
    """Keep the runs that an interrupted comparison of the same grid has written, and do only the others."""
    imports: ModuleNames = ()
    """Modules with methods and other classes of your own, such as mypackage.methods."""

    def __post_init__(self) -> None:
        require(self, "jobs", self.jobs is None or self.jobs >= 1, "must be at least 1")

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Self:
        load(words_after(argv, "--import"))
        preset = preset_of(value_of(argv, "--preset", ""))
        cluster = preset() if preset else None
        settings = {n: getattr(cluster, n) for n in ("speed", "network", "faults")} if cluster else {}
        return cls(grid=Grid(**settings), data=task_class(value_of(argv, "--task", cls.task))())

    @sigterm_as_ctrl_c()
    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            grid = replace(self.grid, task=self.data)
            header = {"command": command_line(argv), **grid.header()}
            default = Path("runs") / f"compare-{self.task}"
            folder = writable(choose(self.out, default, self.resume, _same_command(argv), CURE))
            comparison = Comparison(header, _finished_cells(folder, header) if self.resume else [])
            where = None if self.on == "here" else executor()
        keys, kept = grid.keys, {cell.key for cell in comparison.cells}
        try:
            with progress((len(keys) - len(kept)) * grid.gradients) as show_progress:

                def watch(cell: Cell) -> None:
                    nonlocal comparison
                    done = {c.key: c for c in (*comparison.cells, cell)}
                    cells = [done[key] for key in keys if key in done]
                    larger = Comparison(header, cells)
                    larger.write(folder, [cell])
                    comparison = larger  # only now, because an interruption may prevent the write
                    ended = f"{cell.key}: {outcome(cell.figures, cell.failure)}"
                    gradients = (len(cells) - len(kept)) * grid.gradients
                    show_progress(gradients, f", {len(cells)} of {len(keys)} runs; {ended}")

                compare(grid, jobs=self.jobs, batched=self.batched, watch=watch, done=kept, executor=where)
        finally:
            cells = comparison.cells
            if 0 < len(cells) < len(keys):
                err.print(
                    f"{len(cells)} of {len(keys)} runs are kept: offbeat report {shown(shlex.quote(str(folder)))} "
                    "shows them, and --resume adds the others"
                )
        titles, *lines = comparison.table()
        out.print(table(titles, lines))
        if self.batched == AUTO:
            for workers in grid.workers:
                count = max((cell.trace.header["batched"] for cell in cells if cell.key.workers == workers), default=1)
                out.print(f"gradients of {workers} workers were computed {count} at a time, measured to be the fastest")
        for cell in cells:
            if cell.failure:
                err.print(shown(f"{cell.key}: {cell.message}"))
        page(comparison, folder)
        return 0


@dataclass(frozen=True)
class Replay(Command):
    """Repeat a recorded run: simulate it from its header, or replay the order of a real run in one process."""

    trace: Positional[Path]
    """The trace, or the folder of a run."""
    problem: Annotated[str | None, arg(metavar="TASK", help_behavior_hint="(default: the trace's own)")] = None
    """The problem of a run of your own script, as a task such as "Digits()"."""
    imports: ModuleNames = ()
    """Modules with methods and other classes of your own, such as mypackage.methods."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            load(self.imports)
            path = self.trace / "trace.jsonl" if self.trace.is_dir() else self.trace
            trace = Trace.read(path)
            problem = None if self.problem is None else read(self.problem)
            with progress(max(1, len(trace))) as show_progress:
                run = rerun(trace, problem, watching(show_progress))
        lines = entries(run.summary(), run.trace)
        model = path.parent / "model.pt"
        if model.exists() and trace.header.get("engine") == "runtime":
            x = snapshot.vector(model)
            if x.shape == run.x.shape:
                lines.append(["distance to the recorded run's model", f"{float((x - run.x).abs().max()):.3g}"])
        out.print(table(["replay", ""], lines))
        return 0


@dataclass(frozen=True)
class Report(Command):
    """Draw the page of an earlier run or comparison again."""

    folder: Positional[Path]
    """The folder of a run, or of a comparison by `offbeat compare`."""

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            from ..report import load

            result = load(self.folder)
        page(result, writable(self.folder))
        return 0


def kind(cls: type[Method]) -> str:
    kinds = (ServerMethod, GossipMethod, PeriodicMethod)
    return next((k.__name__.removesuffix("Method").lower() for k in kinds if issubclass(cls, k)), "")


def _finished_cells(folder: Path, header: dict[str, Any]) -> list[Cell]:
    """The cells in ``folder``. Raises ``ValueError`` if it holds anything else than the comparison of ``header``."""
    if not (folder / "comparison.json").exists():
        choose(folder, folder, cure=CURE)
        return []
    earlier = Comparison.read(folder)
    for name, value in json.loads(dumps(header)).items():
        if name != "command" and earlier.header.get(name) != value:
            raise ValueError(
                f"{folder} holds a comparison with {name} = {earlier.header.get(name)}, not {value}: {CURE}"
            )
    return list(earlier.cells)


def _same_command(argv: Sequence[str]) -> Callable[[Path], bool]:
    """A function that returns whether a folder has the results of this same command, which would be equal again."""

    def same(folder: Path) -> bool:
        for name in ("summary.json", "comparison.json"):
            with contextlib.suppress(OSError, ValueError, AttributeError):
                if json.loads((folder / name).read_text(encoding="utf-8")).get("command") == command_line(argv):
                    return True
        return False

    return same
