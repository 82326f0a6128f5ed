"""The commands ``offbeat simulate``, ``offbeat replay`` and ``offbeat report``. None of them starts a real run."""

import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

import torch
from cyclopts import Parameter

from .. import tracking
from .._base.files import replace_text
from .._base.json import dumps
from .._base.log import Lines, lines_to, without_values
from ..auto.choice import Automatic
from ..core.values import require, require_count
from ..errors import Failure
from ..experiment import rerun, warmed
from ..experiment.script_comparison import ScriptComparison
from ..experiment.script_run import SUMMARY
from ..experiment.summaries import WATCHDOG, entries
from ..launcher.folder import choose, claim
from ..names import load, method_of
from ..replica.simulated.folder import SimulationOrder
from ..simulator.cluster import Cluster
from ..simulator.gradients import AUTO, Count
from ..simulator.run import Run
from ..simulator.simulate import against_alone, losses_alone
from ..simulator.simulation import Simulation
from ..simulator.speed import Chips
from ..simulator.speedup import Alone, fastest_step, lengths, recipe_of
from ..storage import snapshot
from ..trace import Trace
from ..watch.watcher import Watcher
from .command import FAILED, INTERRUPTED, Command, Positional, sigterm_as_ctrl_c, usage_errors, writable
from .display import (
    counting,
    err,
    for_sh,
    out,
    page,
    progress,
    read_for_page,
    show_table,
    show_throughput,
    shown,
    stored_command,
    table,
    watching,
)
from .experiments import CURE, has_entries, identity_of, program_of, simulate_script
from .flags import (
    Adapt,
    Gain,
    KeepsBest,
    MemoryLimit,
    MethodName,
    ModuleNames,
    PresetName,
    Target,
    TaskName,
    Trackers,
    given_flags,
    preset_of,
    refuse_beside_script,
    require_script,
    task_class,
    task_of,
    typed,
    typed_variables,
    value_of,
    words_after,
)


@dataclass(frozen=True)
class Simulate(Command):
    """Train with one method on simulated workers: offbeat simulate [OPTIONS] SCRIPT [ARGUMENTS], or --task TASK."""

    DETAILS: ClassVar = (
        "A script is any program that offbeat launch takes. It runs once, in one process, and each of its steps is the "
        "next step of some simulated worker. Try offbeat simulate --method dana-ga --workers 32 train.py.\n\n"
        "The results are a trace, a summary, and a page with plots."
    )
    YIELDING: ClassVar = (*Command.YIELDING, "trainer", "memory")
    IMPORTS_SEVERAL_FILES: ClassVar = True
    GROUPS: ClassVar = {
        "script": "method workers gradients seed adapt gain memory track out imports trainer",
        "method": "warmup",
        "cluster": "preset chips",
        "network": "",
        "task": "task evaluations speedup batched threaded",
    }
    GROUP_NOTES: ClassVar = {
        "method": "For a script, only with --method. Name one before --help to see its own settings in place of those of "
        "dana-zero.",
        "task": "Only for a built-in task, in place of a script. It also takes the options above that are not about a "
        "script, with the defaults --method dana-zero --gradients 4000.",
    }

    settings: Annotated[Any, Parameter(name="method")]
    """Settings of the method chosen with --method."""
    cluster: Cluster
    """The simulated cluster."""
    data: Annotated[Any, Parameter(name="task")]
    """Settings of the task chosen with --task."""
    method: Annotated[MethodName, Parameter(show_default="auto")] = "dana-zero"
    task: TaskName = "digits"
    preset: PresetName = None
    chips: Annotated[int | None, Parameter(show_default="the preset's")] = None
    """With --preset chips: the number of accelerators, which are divided equally among the workers."""
    gradients: Annotated[int, Parameter(show_default="until the script ends")] = 4000
    """Length of the run: the total number of minibatch gradients of all workers."""
    evaluations: int = 20
    """Number of times to evaluate the model, evenly spaced over the run."""
    warmup: float = 0.0
    """Fraction of the run, from 0 to 1, over which the learning rate warms up."""
    seed: int = 0
    """Random seed for the initial weights, the order of the data, and the cluster. 0 leaves a script its own seed."""
    trainer: bool = False
    """Run an unchanged program that uses a Hugging Face Trainer, as offbeat launch does."""
    adapt: Adapt = False
    gain: Gain = 1.0
    memory: MemoryLimit = None
    batched: Count = 1
    """Compute the gradients of this many workers in one call. Results are reproducible bit for bit with the same
    number. auto times --batched and --threaded with several numbers, uses the fastest, and prints it."""
    threaded: int = 1
    """Compute this many gradients in parallel threads. This is for models that are too large to benefit from --batched,
    but too small to use all cores."""
    speedup: bool = False
    """Measure how many times faster the run reaches its final loss than its fastest machine would alone. This simulates
    that machine for several run lengths, with up to 4 times as many gradients in total."""
    track: Trackers = ()
    """At the end, log metrics to these trackers: csv, tensorboard, wandb, mlflow, or your own MODULE:CLASS."""
    imports: ModuleNames = ()
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="runs/METHOD-SCRIPT-WORKERSw")] = None
    """The folder for the trace, summary and report."""
    script: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        require(self, "gain", 0 < self.gain < math.inf, "must be a finite number above 0")
        require(self, "memory", self.memory is None or self.memory > 0, "must be above 0 GB")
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

    def _why_slower(self, run: Run, speedup: float, cluster: Cluster, lone: Callable[[int], float]) -> str:
        """Why a ``run`` has a ``speedup`` below 1, and what to try. ``lone`` is one machine's loss at a length."""
        gradients, fact = self.gradients, "this run is slower than one machine"
        throughput = gradients * fastest_step(cluster, self.seed) / run.seconds
        if throughput < 1:
            return (
                f"{fact}, because its workers wait so long that they compute fewer gradients per second. Try a faster "
                "network, or a method that waits less"
            )
        best = min((length for length in lengths(gradients) if length <= gradients), key=lone)
        if best < gradients and lone(best) <= run.figures["loss"]:
            return (
                f"{fact}, because it is longer than the task needs. One machine has the loss {lone(best):.3g} after "
                f"{best:,} gradients, and {lone(gradients):.3g} after all {gradients:,}. To see the speed-up "
                f"while the loss still falls, use --gradients {best}"
            )
        cure = "--method auto"
        if isinstance(self.settings, Automatic):
            cure = "--workers 2, or more --gradients" if cluster.workers > 2 else "more --gradients"
        return (
            f"{fact}, which needs only about {gradients * speedup / throughput:,.0f} of its {gradients:,} gradients for "
            "that loss. Workers learn less from a gradient, since they get each other's updates late or averaged. Check "
            f"with another --seed, and try {cure}"
        )

    def _run_script(self, argv: Sequence[str]) -> int:
        given, workers = given_flags(argv, self.script), self.cluster.workers
        with usage_errors():
            if "speedup" in given:
                raise ValueError("--speedup is only for a task: offbeat compare shows the speed-up of a script")
            refuse_beside_script(self, argv, "method" in given, "task evaluations batched threaded")
            require_count(self, "gradients")
            cure = "needs --gradients, the number of gradients of the whole run"
            require(self, "warmup", "gradients" in given or not self.warmup, cure)
            method = warmed(self.settings, self.warmup, self.gradients, workers) if "method" in given else None
            if method is not None:
                method.check(workers)
            program = program_of(self.script, self.trainer, self.imports, self.memory)
            variables = typed_variables(self.method, argv, self.script)
            gradients = self.gradients if "gradients" in given else None
            adapts = self.adapt if {"adapt", "gain"} & given.keys() else None
            order = SimulationOrder(
                repr(self._cluster()), for_sh(without_values(self.script)), self.seed, self.gain, adapts, gradients
            )
            trackers = {tracker: tracking.find(tracker) for tracker in self.track}
            about = identity_of(argv, program, self.imports)
            name = "auto" if method is None else method.name
            default = Path("runs") / f"{name}-{Path(program.name).stem}-{workers}w"
            folder, lock = claim(self.out, default, "simulate", writable, cure=CURE)
        with lock:
            result, status = simulate_script(program.with_variables(variables), method, order, folder, about)
            if len(result.trace):
                name = result.trace.header["method"].partition("(")[0] if method is None else name
                _show_run(name, workers, result.trace, summary := about | result.summary())
                _publish(result.trace, summary, folder, trackers)
            elif result.message:
                err.print(f"offbeat: {shown(result.message)}")
        return status

    @sigterm_as_ctrl_c()
    def run(self, argv: Sequence[str]) -> int:
        if self.script:
            return self._run_script(argv)
        with usage_errors():
            require_script(self, "trainer", "adapt", "gain", "memory")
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
                recipe = recipe_of(method, self.gradients, workers)
                measure = against_alone(recipe, task, self.gradients, alone)
            trackers = {tracker: tracking.find(tracker) for tracker in self.track}
            default = Path("runs") / f"{name}-{self.task}-{workers}w"

            def is_same(folder: Path) -> bool:
                """The user's own methods and tasks may have changed since."""
                return not self.imports and has_entries(SUMMARY, {"command": stored_command(argv)}, folder)

            folder = writable(choose(self.out, default, same=is_same, cure=CURE))
        figures: dict[str, float] = {}
        failure, message, status, speedup = "", "", 0, None
        why_slower = ""
        try:
            with progress(self.gradients) as show_progress:
                simulation.watch = watching(show_progress)
                run = simulation.run()
            figures = run.summary()
            if measure:
                err.print("simulating one machine alone, in longer and longer runs, until it reaches this loss")
                with progress(sum(lengths(self.gradients))) as show_progress:
                    alone.watch = counting(show_progress)
                    run.speedup = speedup = measure(run, simulation.cluster, self.seed)
                    if workers > 1 and 0 < round(speedup.value, 2) < 1:
                        lone = losses_alone(recipe, task, self.gradients, alone)
                        why_slower = self._why_slower(run, speedup.value, simulation.cluster, lone)
                figures = run.summary()
        except Failure as error:
            failure, message, status = type(error).__name__, str(error), FAILED
        except KeyboardInterrupt:
            message, status = f"interrupted after {len(simulation.trace)} of {self.gradients} gradients", INTERRUPTED
        if verdict := simulation.trace.verdict:
            failure, message, status = WATCHDOG, verdict, FAILED
        throughput = simulation.trace.throughput()
        summary = {
            "command": stored_command(argv),
            "failure": failure,
            "message": message,
            "figures": figures,
            "waiting": throughput.waiting,
        }
        if self.batched == AUTO:
            way = "threaded" if simulation.trace.header["threaded"] > 1 else "batched"
            out.print(
                f"gradients were computed with --{way} {simulation.trace.header[way]}, measured to be the fastest"
            )
        remarks = [f"speed-up over the fastest machine alone, at the same loss: {speedup}"] if speedup else []
        _show_run(
            name, workers, simulation.trace, summary, [*remarks, *filter(None, [why_slower])]
        )  # the disk may be full
        simulation.trace.write(folder / "trace.jsonl")
        replace_text(folder / SUMMARY, dumps(summary, indent=1) + "\n")
        _publish(simulation.trace, summary, folder, trackers)
        return status


def _show_run(name: str, workers: int, trace: Trace, summary: dict[str, Any], remarks: Sequence[str] = ()) -> None:
    """Show the results of a simulation with the method ``name``."""
    for notice in trace.notices:
        if notice.what != "failed":
            err.print(f"offbeat: after {notice.gradients:,} gradients: {shown(notice.text)}")
    if summary["figures"]:
        out.print(table([name, f"workers: {workers}"], entries(summary["figures"], trace)))
    show_throughput(trace.throughput(), trace.header)
    for remark in remarks:
        out.print(remark, soft_wrap=True)


def _publish(trace: Trace, summary: dict[str, Any], folder: Path, trackers: Any) -> None:
    """Pass the simulation that is stored in ``folder`` to the ``trackers``, write its page, and say why it has failed."""
    if trackers:
        with lines_to(Lines()):
            Watcher(folder, trackers=trackers).run(lambda: False)
    page((trace, summary), folder)
    if message := summary["message"]:
        err.print(f"offbeat: {shown(message)}\nthe trace up to that point is in {shown(folder / 'trace.jsonl')}")


@dataclass(frozen=True)
class Replay(Command):
    """Repeat a recorded run: rerun a simulation, or replay the updates of a real run in one process."""

    trace: Positional[Path]
    """The trace file, or the folder of a run."""
    task: Annotated[str | None, Parameter(metavar="TASK", show_default="the recorded task")] = None
    """For a run of your own script: a task that computes the same gradients, such as digits or "Digits(batch=16)"."""
    imports: ModuleNames = ()

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            load(self.imports)
            path = self.trace / "trace.jsonl" if self.trace.is_dir() else self.trace
            trace = Trace.read(path)
            problem = None if self.task is None else task_of(self.task)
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
class ReportCommand(Command):
    """Regenerate the HTML report of an earlier run or comparison."""

    folder: Positional[Path]
    """The folder of a run, or of a comparison made by `offbeat compare`."""
    target: Annotated[Target, Parameter(show_default="that of the comparison")] = None
    keeps_best: Annotated[KeepsBest, Parameter(show_default="as in the comparison")] = False

    def __post_init__(self) -> None:
        require(self, "target", self.target is None or math.isfinite(self.target), "must be a finite number")

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            from .. import report

            result = report.load(self.folder, read_for_page)
            if isinstance(result, ScriptComparison):
                result = result.judged(self.target, typed(self, "keeps_best", argv))
            elif flags := given_flags(argv, ()):
                raise ValueError(
                    f"{min(flags.values())} is only for the comparison of a script, and {self.folder} has none: leave it out"
                )
        if isinstance(result, ScriptComparison):
            show_table(result)
        out.print(f"page: {shown(report.page(result, writable(self.folder)))}", soft_wrap=True)
        return 0
