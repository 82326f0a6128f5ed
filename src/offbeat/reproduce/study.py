"""What all studies share: their base class, and the store of their runs.

`Results` stores each run under a hash of its settings, so that no run is done twice, even by another study. The rows of
the tables, the list of papers and the estimates of duration are here too.
"""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

import hashlib
import json
import math
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean, median, stdev
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Self

from .. import __version__
from .._base.formats import OtherVersion
from .._base.json import dumps, number
from .._base.provenance import checkout, hardware
from ..auto.choice import Automatic
from ..core.method import Method
from ..core.problem import Problem
from ..experiment import Cell, Comparison, Grid, Key
from ..experiment.summaries import show
from ..simulator.gradients import torch_threads
from ..storage.migrations.comparisons import upgrade_study_run
from ..trace import Evaluation, Trace
from .verdicts import Claim

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Scale = Literal["laptop", "paper"]
"""``laptop``: what two cores can do. ``paper``: a larger net and data, nearer to the paper's, for a GPU."""


def seconds_until(evaluations: Iterable[Evaluation], figure: str, goal: float) -> float:
    """The time at which ``figure`` first reached ``goal``, interpolated between two ``evaluations``; inf: never.

    A loss must fall to the goal, any other figure must rise to it.
    """
    sign = -1 if figure.endswith("loss") else 1
    then, before = 0.0, math.nan
    for now, _, figures in evaluations:
        if sign * (value := figures[figure]) >= sign * goal:
            return then + (goal - before) / (value - before) * (now - then) if math.isfinite(before) else now
        then, before = now, value
    return math.inf


class Published(NamedTuple):
    """A number that a paper gives."""

    value: float
    source: str
    """Its place in the paper, and how reliable it is."""


class Finding(NamedTuple):
    """A row of a study's table: a metric of one method over all seeds, and the paper's value if it has one."""

    label: str
    workers: int
    figure: str
    values: list[float]
    """One for each seed that has a value."""
    failed: int = 0
    """Number of seeds without a value, because their runs diverged or did not reach a goal."""
    published: Published | None = None

    @property
    def mean(self) -> float:
        return fmean(self.values) if self.values else math.nan

    @property
    def spread(self) -> float | None:
        """The sample standard deviation; None with fewer than two seeds."""
        return stdev(self.values) if len(self.values) > 1 else None

    def text(self, miss: str = "failed") -> str:
        """The mean and its spread, and the number of seeds that are not in it, with the word ``miss``."""
        parts = [show(self.figure, self.mean, self.spread)] if self.values else []
        if self.failed:
            parts.append(f"{self.failed} of {self.failed + len(self.values)} {miss}")
        return ", ".join(parts)

    def texts(self) -> list[str]:
        """The cells of its row in a table."""
        ours = self.text()
        if self.published is None:
            return [self.label, str(self.workers), ours, "", "", ""]
        published = self.published.value
        difference = self.mean - published
        difference = difference if abs(difference) > 5e-4 * abs(published) else 0.0  # a smaller difference is rounding
        return [
            self.label,
            str(self.workers),
            ours,
            show(self.figure, published),
            show(self.figure, difference) if self.values else "",
            self.published.source,
        ]


def finding(
    label: str, workers: int, figure: str, values: Iterable[float], published: Published | None = None
) -> Finding:
    """A row of ``values``, one for each seed; those that are not finite count as failed."""
    each = list(values)
    finite = list(filter(math.isfinite, each))
    return Finding(label, workers, figure, finite, len(each) - len(finite), published)


def ratio(
    label: str, workers: int, one: Sequence[float], other: Sequence[float], published: Published | None = None
) -> Finding:
    """How many times as large ``one`` is as ``other``, for each seed."""
    ratios = (a / b if 0 < b < math.inf else math.nan for a, b in zip(one, other, strict=True))
    return finding(label, workers, "ratio", ratios, published)


def runs(results: Mapping[Key, Cell], label: str, workers: int) -> list[Cell]:
    """The outcomes of a method, one for each seed."""
    return [outcome for key, outcome in results.items() if (key.label, key.workers) == (label, workers)]


def each(results: Mapping[Key, Cell], label: str, workers: int, figure: str) -> list[float]:
    """A figure of a method, for each seed; nan if its run failed."""
    return [outcome.figures.get(figure, math.nan) for outcome in runs(results, label, workers)]


TITLES = ["method", "workers", "ours", "published", "difference", "source"]


def texts(rows: Sequence[Finding]) -> list[list[str]]:
    """A table of ``rows`` with its titles, without empty columns.

    If nothing is published, there is a line for each method and a column for each number of workers.
    """
    if any(row.published for row in rows):
        lines = [TITLES, *(row.texts() for row in rows)]
        used = [any(line[i] for line in lines[1:]) for i in range(len(TITLES))]
        return [[text for text, keep in zip(line, used, strict=True) if keep] for line in lines]
    counts = sorted({row.workers for row in rows})
    cells = {(row.label, row.workers): row.texts()[2] for row in rows}
    labels = dict.fromkeys(row.label for row in rows)
    return [
        [TITLES[0], *(f"{n} worker{'s' if n > 1 else ''}" for n in counts)],
        *([label, *(cells.get((label, n), "") for n in counts)] for label in labels),
    ]


@dataclass(frozen=True)
class Study(ABC):
    """The base class of studies. A subclass states a claim, lists the runs that test it, and presents their results.

    Runs come in stages, so that later ones can depend on earlier results: see `complete`.
    """

    name: ClassVar[str]
    """Its name on the command line."""
    paper: ClassVar[str]
    claim: ClassVar[str]
    """The claim of the paper, in our words."""
    setting: ClassVar[dict[Scale, str]]
    """The task, length and cluster of its runs."""
    minutes: ClassVar[int] = 1
    """Roughly how long one core needs for it at laptop scale."""
    data: ClassVar[tuple[str, ...]] = ()
    """The tasks whose files it needs at laptop scale, by their names on the command line."""
    seeds: ClassVar[int] = 1
    """The default number of seeds."""
    first_seed: ClassVar[int] = 0

    scale: Scale = "laptop"

    def at(self, scale: Scale) -> Self:
        """The study that reads the results of this scale."""
        return replace(self, scale=scale)

    def further(self, results: dict[Key, Cell], seeds: Sequence[int]) -> list[Grid]:
        """The runs that follow from the ``results`` so far, such as those at a chosen learning rate."""
        return []

    def awaited(self, due: Collection[Key]) -> list[tuple[Problem, int]]:
        """The task and the gradients of each long run that can only begin after the runs that are ``due`` now."""
        return []

    def complete(
        self, scale: Scale, seeds: Sequence[int], run: Callable[[list[Grid]], dict[Key, Cell]]
    ) -> dict[Key, Cell]:
        """The results of its `grids` and of all `further` ones. ``run`` does the runs of each stage."""
        results = run(self.grids(scale, seeds))
        while grids := self.at(scale).further(results, seeds):
            results |= run(grids)
        return results

    def claims(self, results: dict[Key, Cell]) -> list[Claim]:
        """The claims that get a verdict. A study without any only reports figures."""
        return []

    def trials(self, results: dict[Key, Cell]) -> list[dict[str, Any]]:
        """The runs among which its searches have chosen, each with its settings and its score."""
        return []

    def curves(self, results: dict[Key, Cell]) -> list[dict[str, Any]]:
        """The panels of learning curves that its record keeps, for `draw_curves`."""
        return []

    def grids(self, scale: Scale, seeds: Sequence[int]) -> list[Grid]:
        """The runs with which it begins. No two grids have the same cell."""
        return self.at(scale).further({}, seeds)

    @abstractmethod
    def rows(self, results: dict[Key, Cell]) -> list[Finding]:
        """The figures that the claim is about."""

    def table(self, results: dict[Key, Cell]) -> list[list[str]]:
        """The rows as text, with the titles first."""
        return texts(self.rows(results))

    def remarks(self, results: dict[Key, Cell]) -> list[str]:
        """Paragraphs below the table."""
        return []

    @abstractmethod
    def draw(self, results: dict[Key, Cell]) -> Figure:
        """The picture of the results."""


def as_they_are(
    methods: Mapping[str, Method], task: Problem, workers: int, seeds: Sequence[int], gradients: int, **settings: Any
) -> Grid:
    """A grid that leaves the hyperparameters of ``methods`` unchanged, and adds no warm-up.

    The keys of ``methods`` are their labels, and ``settings`` are other fields of the grid. By default only the last
    model is evaluated.
    """
    return Grid(
        tuple(methods.items()),
        task,
        (workers,),
        tuple(seeds),
        gradients,
        lr=None,
        momentum=None,
        warmup=0.0,
        **dict[str, Any](evaluations=1) | settings,
    )


def over_seeds(
    results: Mapping[Key, Cell], figure: str, published: dict[tuple[str, int], Published] | None = None
) -> list[Finding]:
    """A row for each method and number of workers, in the order of the results."""
    cells = dict.fromkeys((key.label, key.workers) for key in results)
    return [finding(*cell, figure, each(results, *cell, figure), (published or {}).get(cell)) for cell in cells]


def by_workers(axes: Any, rows: Sequence[Finding], worst: float, **settings: Any) -> None:
    """Draw a figure over the number of workers, a line for each method. Cells whose runs all diverged get ``worst``.

    ``settings`` are those of the axes.
    """
    from ..report import label_ends, styles

    looks = styles(dict.fromkeys(row.label for row in rows))
    ends: dict[str, tuple[float, float]] = {}
    for label, look in looks.items():
        mine = [row for row in rows if row.label == label]
        x, y = [row.workers for row in mine], [row.mean if row.values else worst for row in mine]
        errors = [row.spread or 0.0 for row in mine]
        axes.errorbar(x, y, errors, color=look.color, ls=look.linestyle, marker=look.marker, ms=4.5, capsize=2, lw=1.8)
        ends[label] = x[-1], y[-1]
    axes.grid(axis="y")
    counts = sorted({row.workers for row in rows})
    axes.set(xlabel="workers", xscale="log", **settings)
    axes.set_xticks(counts, map(str, counts))
    axes.minorticks_off()
    label_ends(axes, ends, looks)


class Paper(NamedTuple):
    """One of the five papers that offbeat implements, with its methods."""

    title: str
    methods: tuple[str, ...]
    """Those that it proposes or compares, by their names on the command line."""


PAPERS = {
    "dana": Paper("DANA", ("dana-zero", "dana-slim", "dana-dc")),
    "gap-aware": Paper("Gap-Aware", ("gap-aware", "gap-aware-adam", "dana-ga")),
    "gem": Paper("GEM", ("gem",)),
    "slowmo": Paper("SlowMo", ("slowmo", "slowmo-no-average")),
    "jin": Paper("Jin et al.", ("pull-gossip", "push-gossip", "easgd", "eamsgd", "all-reduce")),
}
"""By the name of its study and of its page in the manual."""


PROBES, PROBE_SECONDS = 15, 3.0
"""A task is timed for this many gradients, or until this time is over."""


def expected_seconds(runs: Iterable[tuple[Problem, int]]) -> float:
    """The time that one process needs for the gradients of ``runs``, each a task and their number."""
    gradients = Counter[Problem]()
    for task, count in runs:
        gradients[task] += count
    with torch_threads(1):  # as in a run
        return sum(count * _gradient_seconds(task) for task, count in gradients.items())


def _gradient_seconds(task: Problem) -> float:
    x, times = task.x0(), list[float]()
    task.grad(x, 0, 0)  # the first one allocates, and chooses kernels
    while len(times) < PROBES and sum(times) < PROBE_SECONDS:
        began = time.perf_counter()
        float(task.grad(x, 0, len(times))[1])  # waits for a GPU
        times.append(time.perf_counter() - began)
    return median(times)


def in_words(seconds: float) -> str:
    """A rough duration, such as "5 hours"."""
    for unit, duration in ("days", 86_400), ("hours", 3600), ("minutes", 60):
        if seconds >= 1.5 * duration:
            return f"{seconds / duration:,.0f} {unit}"
    return "1 minute"


SINCE = "0.12.0"
"""The first release whose runs are the same as this one's. Raise it when equal settings get other results. The
automatic mode changes more often, so its runs count only in their own release."""
POINTS = 100
"""The number of `means` of a run."""


class Results:
    """A folder with a `Comparison` for each method and number of workers, which has a cell for each seed.

    A trace there has the evaluations and the `means` of its run, and no events, which would take gigabytes.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._machine, self._commit = hardware(), checkout()
        folder.mkdir(parents=True, exist_ok=True)

    def of(self, *grids: Grid) -> dict[Key, Cell]:
        """The cells of the ``grids`` that are done, in their order. A run with a damaged file is not done."""
        found = {}
        for grid in grids:
            for label, workers in product(grid.lineup, grid.workers):
                stored = self._row(grid, Key(label, workers, 0))
                for key in (Key(label, workers, seed) for seed in grid.seeds):
                    if cell := stored.get(key) or self._migrated(grid, key):
                        found[key] = cell
        return found

    def keep(self, grid: Grid, cell: Cell) -> None:
        """Store a finished run, completely or not at all."""
        whole = cell.trace
        parts = {name: whole.column(name).tensor_split(min(POINTS, len(whole)) or 1) for name in ("seconds", "loss")}
        header = whole.header | {
            "versions": whole.header["versions"] | self._commit,
            "machine": self._machine,
            "means": {name: [float(part.nanmean()) for part in column] for name, column in parts.items()},
        }
        figures = cell.figures and cell.figures | {"wire_megabytes": whole.wire_bytes / 1e6}
        message = cell.message or whole.verdict
        self._add(grid, Cell(cell.key, figures, cell.failure, message, trace_of(header, whole.evaluations)))

    def _add(self, grid: Grid, cell: Cell) -> None:
        key, cells = cell.key, self._row(grid, cell.key) | {cell.key: cell}
        row = replace(grid, workers=(key.workers,), seeds=tuple(sorted(each.seed for each in cells)))
        header = row.header(cell.trace.header) | {"methods": {key.label: grid.settings[key.label]}}
        header["versions"] = joined(each.trace.header["versions"] for each in cells.values())
        Comparison(header, [cells[each] for each in sorted(cells)]).write(self._folder_of(grid, key), [cell])

    def _row(self, grid: Grid, key: Key) -> dict[Key, Cell]:
        """The cells that differ from ``key`` only in their seeds. Another study may have given them another label."""
        try:
            stored = Comparison.read(self._folder_of(grid, key)).cells
        except OtherVersion:
            raise
        except FileNotFoundError, ValueError:
            return {}
        cells = [replace(cell, key=key._replace(seed=cell.key.seed)) for cell in stored]
        return {cell.key: cell for cell in cells if cell.trace.header and not cell.trace.cut}

    def _migrated(self, grid: Grid, key: Key) -> Cell | None:
        """The run that 0.12.0 has stored in a file of its own, if there is one. It is added to its comparison."""
        with suppress(FileNotFoundError, ValueError, LookupError, TypeError):
            content = json.loads((self.folder / f"{name_of(grid, key)}.json").read_text(encoding="utf-8"))
            run = upgrade_study_run(content, grid.evaluations)
            trace = trace_of(run["header"], [Evaluation(**each) for each in run["evaluations"]])
            self._add(grid, cell := Cell(key, run["figures"], run["failure"], run["failure"], trace))
            return cell
        return None

    def _folder_of(self, grid: Grid, key: Key) -> Path:
        method = type(grid.lineup[key.label]).__name__
        return self.folder / f"{method}-{key.workers}w-{name_of(grid, key._replace(seed=0))}"


def name_of(grid: Grid, key: Key) -> str:
    """A hash of everything that the result of a run depends on."""
    settings = {
        "version": __version__ if isinstance(grid.lineup[key.label], Automatic) else SINCE,
        "method": repr(grid.lineup[key.label]),
        "warmup": grid.warmup,
        "task": repr(grid.task),
        "cluster": repr(grid.cluster(key.workers)),
        "gradients": grid.gradients,
        "evaluations": grid.evaluations,
        "seed": key.seed,
    } | ({} if type(grid) is Grid else {"grid": type(grid).__name__})
    return hashlib.sha256(dumps(settings).encode()).hexdigest()[:24]


def trace_of(header: dict[str, Any], evaluations: Iterable[Evaluation]) -> Trace:
    """A trace without events."""
    trace = Trace(header)
    for evaluation in evaluations:
        trace.note(evaluation)
    return trace


def means(cell: Cell, name: str) -> list[float]:
    """The mean ``"seconds"`` or ``"loss"`` of a stored run, in each of `POINTS` parts of about the same length."""
    return list(map(number, cell.trace.header["means"][name]))


def joined(records: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """One record of the versions or machines of several runs, with "and" between the values that differ."""
    each = list(records)
    names = dict.fromkeys(name for record in each for name in record)
    return {name: " and ".join(sorted({record[name] for record in each if name in record})) for name in names}
