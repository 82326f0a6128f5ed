"""The commands ``offbeat predict`` and ``offbeat advise``, which estimate other runs from the trace of one."""

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from .._base.files import replace_text
from .._base.json import dumps
from ..auto.choice import Automatic
from ..core.method import Method
from ..core.values import brief, limit_of, require
from ..errors import Failure
from ..names import load, method_of, read
from ..predict import KINDS, Fit, Prediction, advise, calibrated, fit, predict
from ..predict.advice import (
    Preset,
    estimated_throughput,
    measured_speedups,
    recorded_recipe,
    sharing_prospect,
    useful_machines,
)
from ..shared_steps.lag import CLEAR_GAIN, gain_ahead
from ..simulator.presets import PRESETS
from ..simulator.speedup import lengths
from ..trace import Trace
from .command import Command, Positional, require_counts, usage_errors, writable
from .display import counting, dispensable, err, out, progress, shown, stored_command, table
from .flags import ModuleNames, preset_of

RecordPath = Annotated[Positional[Path], Parameter(name="RUN")]
PlacePreset = Annotated[
    str | None,
    Parameter(
        metavar="NAME",
        help="Predict for this predefined cluster, using the recorded gradient times and one machine per worker: "
        f"{', '.join(PRESETS)}.",
    ),
]


@dataclass(frozen=True)
class Predict(Command):
    """Predict from a recorded run how fast other methods and numbers of workers would be, and what limits them."""

    record: RecordPath
    """The folder or trace file of a recorded run. One minute with at least two workers is enough."""
    workers: tuple[int, ...] = (4, 8, 16, 32)
    """The numbers of workers to predict for."""
    methods: Annotated[
        tuple[str, ...],
        Parameter(metavar="METHOD...", show_default="the recorded one, and one of each kind"),
    ] = ()
    """The methods to predict for: names, optionally with settings, as in "local-sgd(period=4)"."""
    preset: PlacePreset = None
    imports: ModuleNames = ()
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="the run's folder")] = None
    """The folder for predict.png and predict.json."""

    def __post_init__(self) -> None:
        require(self, "workers", len(self.workers) > 0, "give at least one number")
        for n in self.workers:
            require(
                self,
                "workers",
                1 <= n <= limit_of("workers"),
                f"each must be at least 1, and at most {limit_of('workers'):,}",
            )

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            load(self.imports)
            preset = preset_of(self.preset)
            record = read_record(self.record)
            methods = _methods(record, self.methods)
            folder = writable(self.out or (self.record if self.record.is_dir() else self.record.parent))
            record, at_record = calibrated(record, _recorded_method(record))
        predictions, failures = [], []
        for name, method in methods.items():
            for n in dict.fromkeys(self.workers):
                try:
                    predictions.append(predict(record, name, method, n, preset))
                except (Failure, ValueError) as error:
                    failures.append(f"{name} with {n} workers cannot run there: {error}")
        out.print(_summary(record, at_record), soft_wrap=True)
        out.print(_table(predictions))
        for note in (*record.notes, *failures):
            err.print(f"offbeat: {shown(note)}")
        result = {
            "command": stored_command(argv),
            "record": {
                f.name: repr(getattr(record, f.name)) for f in fields(record) if f.name not in ("speed", "notes")
            },
            "notes": list(record.notes),
            "model_at_record": asdict(at_record),
            "predictions": [asdict(p) for p in predictions],
        }
        replace_text(folder / "predict.json", dumps(result, indent=1) + "\n")
        if predictions:
            with dispensable("picture", "the command again"):
                from ..predict.picture import draw

                out.print(f"picture: {shown(draw(record, predictions, folder))}", soft_wrap=True)
        return 0


@dataclass(frozen=True)
class Advise(Command):
    """Estimate from a recorded run how many machines are worth joining, and rank methods by speed."""

    record: RecordPath
    """The folder or trace file of a recorded run. One minute with at least two workers is enough."""
    workers: Annotated[int | None, Parameter(show_default="as in the recorded run")] = None
    """Number of workers to rank the methods for. The gain is shown for 2, 4, 8, ... machines, up to this number."""
    micro_batches: int | None = None
    """The micro-batches of a step, for the estimate of data parallel training. By default, as in the record."""
    estimate: bool = False
    """Estimate only the throughput, even if the run trained a built-in task. This takes seconds, whereas measuring the
    speed-up trains the task about 7 times."""
    preset: PlacePreset = None
    imports: ModuleNames = ()

    def __post_init__(self) -> None:
        require_counts(self, "workers", "micro_batches")

    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            load(self.imports)
            preset = preset_of(self.preset)
            record = read_record(self.record)
            record, at_record = calibrated(record, _recorded_method(record))
        workers = self.workers or record.workers
        where = f" on {self.preset}" if self.preset else ""
        counts = sorted({2, 4, 8, *(2**k for k in range(1, workers.bit_length())), workers} - {1})
        if (micro_batches := self.micro_batches or record.micro_batches) > 1 or self.micro_batches or not record.task:
            out.print(_with_shared_steps(record, micro_batches, counts, preset) + "\n", soft_wrap=True)
        title, source, gains = _gains(record, counts, preset, self.estimate)
        out.print(
            f"Machines like the recorded ones{shown(where)} in the automatic mode, against one alone:",
            soft_wrap=True,
        )
        out.print(table(["machines", title], [[str(n), gain] for n, gain in zip(counts, gains, strict=True)]))
        out.print(shown(source), soft_wrap=True)
        out.print(_how_many(record, max(counts), preset) + "\n", soft_wrap=True)
        out.print(_summary(record, at_record), soft_wrap=True)
        out.print(f"named methods for {workers} workers{shown(where)}, the best first:")
        for rank, advice in enumerate(advise(record, workers, preset), start=1):
            per_second = (
                record.gradients_per_second
                if advice.measured
                else advice.prediction.rate
                if advice.prediction
                else math.nan
            )
            speed = f"{per_second:,.1f} gradients/s, " if per_second == per_second else ""
            source = "measured" if advice.measured else "computed"
            out.print(
                f"{rank:2}. [bold]{shown(advice.candidate.name)}[/]  {source}: {speed}{shown(advice.why)}. "
                f"Rule of thumb: {shown(advice.candidate.rule)}.",
                soft_wrap=True,
            )
        out.print(
            "Measured speeds are those of the record, computed ones are simulated from it. How much a method learns "
            "from a gradient is a rule of thumb: try the first two or three, each with its own learning rate."
        )
        for note in record.notes:
            err.print(f"offbeat: {shown(note)}")
        return 0


def _gains(record: Fit, counts: Sequence[int], preset: Preset, estimate: bool) -> tuple[str, str, list[str]]:
    """What the figures are, where they come from, and one for each of the ``counts`` of machines, as texts."""
    reason = "--estimate was given"
    if not estimate:
        try:
            recipe = recorded_recipe(record)
            recipe.problem.x0()  # so that missing data is found before any run
        except (ValueError, OSError) as error:
            reason = str(error)
        else:
            err.print("simulating the recorded task on these machines and on one alone; --estimate skips that")
            with progress(len(counts) * recipe.gradients + sum(lengths(recipe.gradients))) as show_progress:
                results = list(measured_speedups(record, recipe, counts, preset, counting(show_progress)))
            return (
                "times faster at the same loss",
                f"Measured by simulation, with one seed: {recipe.gradients:,} gradients of {brief(recipe.problem)} with "
                f"{type(recipe.rule).__name__} at the recorded learning rates.",
                [type(result).__name__.lower() if isinstance(result, Failure) else str(result) for result in results],
            )
    return (
        "times the throughput",
        f"This is an estimate for a long run, from times alone: {reason}. The speed-up at the same loss is usually "
        "lower, and depends on how your model learns; ob.simulate(..., speedup=True) measures that.",
        [f"about {k:.1f}" if (k := estimated_throughput(record, n, preset)) > 0 else "unknown" for n in counts],
    )


def _with_shared_steps(record: Fit, micro_batches: int, counts: Sequence[int], preset: Preset) -> str:
    """What each of the ``counts`` of machines gains by sharing steps."""
    steps = f"of {micro_batches} micro-batches" if micro_batches > 1 else "whose batches are cut"
    lines, note = [f"With data parallel steps {steps}, you get the model of one machine up to"], ""
    for count in counts:
        lockstep = sharing_prospect(record, micro_batches, count, preset)
        line = f"  {lockstep.shared:.1f} times as fast with {count} machines"
        if gain_ahead(lockstep) >= CLEAR_GAIN:
            best = lockstep._replace(is_ahead=True)
            note = "Helpers work ahead only if the run finds a small gradient error. That changes the model a little. "
            line += f", or {best.shared:.1f} times if helpers work one step ahead"
        lines.append(line)
    return "\n".join([*lines, f"{note}The rest is about local SGD (--share-steps never)."])


def _how_many(record: Fit, most: int, preset: Preset) -> str:
    """A sentence that says how many of ``most`` machines are worth joining."""
    useful, length = useful_machines(record, most, preset)
    if useful == most:
        return f"All {most} machines are worth joining in a run of {length:,} minibatches; --workers asks about more."
    return (
        f"{useful} machine{' is' if useful == 1 else 's are'} worth joining in a run of {length:,} minibatches: further "
        "ones would stand by. A longer run, a faster link or fewer trained parameters can use more."
    )


def read_record(path: Path) -> Fit:
    """The model of the cluster recorded at ``path``, a trace or the folder of a run, also with several servers."""
    if path.is_dir() and not (path / "trace.jsonl").exists():
        parts = sorted(path.glob("shard-*/trace.jsonl"), key=lambda p: int(p.parent.name.rpartition("-")[2]))
        if not parts:
            raise ValueError(f"{path} holds no trace: give the folder of `offbeat launch` or `offbeat simulate`")
        first, *others = map(Trace.read, parts)
        return fit(first, others)
    return fit(Trace.read(path / "trace.jsonl" if path.is_dir() else path))


def _recorded_method(record: Fit) -> Method:
    try:
        method = read(record.method)
    except ValueError as error:
        raise ValueError(f"{error}; name the module of a method of your own with --import") from None
    if isinstance(method, Automatic):
        method = method.adding()
    if not isinstance(method, Method):
        raise ValueError(f"the record's method is {record.method[:200]!r}, which is not a method")
    return method


def _methods(record: Fit, names: Sequence[str]) -> dict[str, Method]:
    """The methods with these names, by name. Without ``names``: the recorded method, and one of each other kind."""
    if names:
        return {text: method_of(text) for text in names}
    recorded = _recorded_method(record)
    return {type(recorded).name: recorded} | {name: method_of(name) for name in KINDS if name != type(recorded).name}


def _summary(record: Fit, at_record: Prediction) -> str:
    """What the record contains, and how well the model reproduces it, as text."""
    machines = record.machines
    lines = [
        f"record: {record.method.partition('(')[0]}, {record.workers} workers, {record.seconds:,.0f} s: "
        f"{record.gradients_per_second:,.1f} gradients/s, {100 * record.waiting:.0f} % of the time between gradients",
        f"model:  {at_record.rate:,.1f} gradients/s for the same "
        f"({100 * (at_record.rate / record.gradients_per_second - 1):+.1f} %), "
        f"{100 * at_record.waiting:.0f} % between gradients; predictions for this cluster are corrected by that",
    ]
    costs = f"a gradient takes {_ms(record.alone)} alone"
    if machines is not None:
        costs += f", an exchange {_ms(machines.handling)} of a worker's processor"
        costs += f" and {_ms(machines.service)} of the server's" if machines.service else ""
        where = "all on one machine" if machines.workers is None else f"{machines.workers} workers on a machine"
        costs += f"; {machines.cores:g} cores, {where}, shared fairly by busy threads"
    if record.known is not None:
        lines.append("check:  the record is simulated, so its cluster is known: the last column is simulated on it")
    return "\n".join([*lines, costs])


def _table(predictions: Sequence[Prediction]) -> object:
    known = any(p.known is not None for p in predictions)
    titles = ["method", "workers", "gradients/s", "MB/s", "waiting", "lag", "limited by", *(["known"] if known else [])]
    lines = [
        [
            p.method,
            str(p.workers),
            f"{p.rate:,.1f}",
            f"{p.bytes / 1e6:,.1f}",
            f"{100 * p.waiting:.0f} %",
            f"{p.lag:.1f}",
            p.limit,
            *([f"{p.known:,.1f} ({100 * (p.rate / p.known - 1):+.1f} %)" if p.known else ""] if known else []),
        ]
        for p in predictions
    ]
    return table(titles, lines, right=(1, 2, 3, 4, 5, 7))


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:,.3g} ms" if seconds < 1 else f"{seconds:,.3g} s"
