"""`Grid` plans a comparison on a task: it labels the methods, applies shared settings, and builds the simulations."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import cached_property, wraps
from itertools import count, groupby, islice, product
from typing import Any, cast

from ..core.descent import Rule
from ..core.lr import local_rule
from ..core.method import Method
from ..core.problem import Point, Problem, is_batched
from ..core.schedule import Rate, Warmup
from ..core.server_optimizer import server_rule
from ..core.values import limit_of, refuse, require, require_count, signature_of
from ..methods import AsyncAdam, find
from ..names import constructor, names, read
from ..simulator.cluster import Cluster, Fault
from ..simulator.gradients import AUTO, Count, fastest, torch_threads
from ..simulator.network import Network
from ..simulator.simulation import Simulation
from ..simulator.speed import Gamma, Speed
from ..tasks import Digits
from .store import Key, digest

LONGEST_LABEL = 60
"""Characters in a label that a grid makes for a method object."""


def warmed(method: Method, warmup: float, gradients: int, workers: int) -> Method:
    """``method`` with an ``lr`` that rises linearly over the first ``warmup`` (0 to 1) of the run's steps."""
    rise = Warmup(max(1, round(warmup * method.horizon(gradients, workers))))
    return _changed(method, "lr", lambda lr: lr * rise) if warmup else method


def _changed(value: Any, name: str, change: Callable[[Any], Any], fixed: Collection[str] = ()) -> Any:
    """``value`` with ``change`` applied to its field ``name``, or without one, to that of its rules and inner methods.

    Fields of ``value`` in ``fixed`` are not changed.
    """
    free = [f.name for f in fields(value) if f.name not in fixed]
    if name in free:
        return replace(value, **{name: change(getattr(value, name))})
    parts = {part: getattr(value, part) for part in free if isinstance(getattr(value, part), Rule | Method)}
    return replace(value, **{part: _changed(inner, name, change) for part, inner in parts.items()})


def _is_adaptive(method: Method) -> bool:
    """Whether ``method`` steps like Adam, whose learning rates are far below those of SGD."""
    rule = local_rule(method) or server_rule(method)
    return isinstance(method, AsyncAdam) or (rule is not None and rule.adaptive)


def _set_to(name: str, value: Any) -> Callable[[Any], Any]:
    """A change to ``value``, for `_changed`. A method without momentum stays without it."""
    return lambda old: old if name == "momentum" and not old else value


@dataclass(frozen=True)
class Grid:
    """Every method with every number of workers and every seed: one cell each, all with the same number of gradients.

    ``lr``, ``momentum`` and ``weight_decay`` apply to each method that has such a field, also in its rule or its inner
    method. A setting that an entry of ``methods`` names is kept, even if it equals the default of its class. The
    default ``lr`` suits SGD, so methods with Adam keep their own unless you give one. With many workers it is too high
    for some: ``lr=None`` leaves each method its own default, as ``offbeat compare`` does.

    Examples:
        >>> grid = ob.Grid(("asgd", "dana-zero"), ob.tasks.Quadratic(), workers=(2, 4), seeds=(0,), gradients=40)
        >>> len(grid.keys)
        4
    """

    methods: tuple[str | Method | tuple[str, Method], ...] = (
        "asgd",
        "nag-asgd",
        "multi-asgd",
        "dana-zero",
        "dana-slim",
        "dana-ga",
        "gap-aware",
        "staleness-aware",
        "gem",
    )
    """Methods by name (``offbeat methods`` lists them), optionally with settings, as in ``"gem(kappa=2)"``. In Python
    also method objects, or pairs of a label and a method."""
    task: Problem = Digits()
    """The task to train: a dataclass with a field ``seed``."""
    workers: tuple[int, ...] = (1, 8, 32)
    """Numbers of workers, each at least 1."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Random seeds, each for the task and the cluster of its cells."""
    gradients: int = 4000
    """Minibatch gradients of each cell, over all workers."""
    lr: Rate | None = 0.05
    """Learning rate of every method, a number or a schedule; None: each method's default."""
    momentum: float | None = 0.9
    """Momentum of every method that uses momentum (plain ASGD does not); None: each method's default."""
    weight_decay: float | None = None
    """Weight decay of every method; None: each method's default."""
    warmup: float = 0.05
    """Fraction of a run over which the learning rate rises to its full value, 0 to 1."""
    evaluations: int = 20
    """Number of evaluations of the model, evenly spaced over the run; at least 1."""
    speed: Speed = Gamma()
    """Seconds per gradient."""
    network: Network = Network()
    """Cost of messages; none by default."""
    faults: tuple[Fault, ...] = ()
    """Faults of the cluster, such as ``Crashes(1 / 200)``."""

    def __post_init__(self) -> None:
        for name in ("methods", "workers", "seeds"):
            values = getattr(self, name)
            require(self, name, len(values) > 0, "give at least one")
            require(self, name, len(set(values)) == len(values), "one of them is listed twice: leave it out")
        for name, size in ("seeds", len(self.seeds)), ("runs", len(self.methods) * len(self.workers) * len(self.seeds)):
            if size > limit_of(name):
                raise ValueError(f"a comparison may have at most {limit_of(name):,} {name}, not {size:,}: divide it")
        for workers in self.workers:
            self.cluster(workers)
        require(self, "seeds", all(isinstance(seed, int) for seed in self.seeds), "must be integers")
        require_count(self, "gradients")
        require_count(self, "evaluations")
        require(self, "warmup", 0 <= self.warmup <= 1, "must be in [0, 1]")
        seeded = "seed" in getattr(self.task, "__dataclass_fields__", ())
        require(self, "task", seeded, "must be a dataclass with a field `seed`")
        _ = self.lineup  # raises an error for an invalid entry

    @cached_property
    def lineup(self) -> dict[str, Method]:
        """The methods with all settings except the warm-up, by label: the name and the settings of the entry.

        The label of a method object has at most 60 characters, and a number if another method has the same one.
        """
        entries = [(entry, *self._labelled(entry)) for entry in self.methods]
        methods: dict[str, Method] = {}
        taken = {label: method for entry, label, method in entries if not isinstance(entry, Method)}
        for entry, label, method in entries:
            if isinstance(entry, Method):
                short = label if len(label) <= LONGEST_LABEL else _short_label(entry)
                numbered = (f"{short} #{number}" if number > 1 else short for number in count(1))
                label = next(each for each in numbered if taken.setdefault(each, method) == method)
            if label in methods:
                refuse(self, "methods", label, "it is listed twice: leave one out")
            methods[label] = method
        return methods

    def _labelled(self, entry: str | Method | tuple[str, Method]) -> tuple[str, Method]:
        """The full label of an entry, and its method with the settings of the grid."""
        shared = {"lr": self.lr, "momentum": self.momentum, "weight_decay": self.weight_decay}
        label, cls, given = _entry(entry)
        method = constructor(cls)(**given)
        kept = {*given, "lr"} if self.lr is Grid.lr and _is_adaptive(method) else given
        for name, value in shared.items():
            if value is not None and name not in kept:
                method = _changed(method, name, _set_to(name, value), fixed=given)
        return label, method

    @property
    def settings(self) -> dict[str, str]:
        """The `lineup` as text."""
        return {label: repr(method) for label, method in self.lineup.items()}

    @property
    def keys(self) -> list[Key]:
        """All cells, in order."""
        return [Key(*key) for key in product(self.lineup, self.workers, self.seeds)]

    def cluster(self, workers: int) -> Cluster:
        """The cluster for cells with this number of workers."""
        return Cluster(workers, self.speed, network=self.network, faults=self.faults)

    def simulation(self, key: Key, batched: int = 1) -> Simulation:
        """A new simulation of a cell. Cells share their data."""
        method = warmed(self.lineup[key.label], self.warmup, self.gradients, key.workers)
        task = self._task(key.seed)
        every = max(1, self.gradients // self.evaluations)
        return Simulation(method, task, self.cluster(key.workers), self.gradients, key.seed, every, batched)

    def _task(self, seed: int) -> Problem:
        """The task with this seed."""
        if is_batched(self.task):
            return self.task.with_seed(seed)
        return cast(Problem, replace(cast(Any, self.task), seed=seed))

    def batch_sizes(self, batched: Count) -> dict[int, int]:
        """The largest number of gradients that are computed in one call, for each number of workers."""
        if batched != AUTO:
            return dict.fromkeys(self.workers, batched)
        task = self._task(self.seeds[0])
        x, gradients = task.x0(), len(self.keys) // len(self.workers) * self.gradients
        with torch_threads(1):
            return {n: fastest(task, [Point(task, x, k, 0) for k in range(n)], gradients)[0] for n in self.workers}

    def groups(self, batch_sizes: dict[int, int]) -> list[list[Key]]:
        """The cells in the order in which they are run, in groups whose gradients are computed in the same calls."""
        batched_keys = [key for key in self.keys if batch_sizes[key.workers] > 1]
        groups = groupby(batched_keys, key=lambda key: (key.label, key.workers))
        return [list(keys) for _, keys in groups] + [[key] for key in self.keys if batch_sizes[key.workers] == 1]

    def header(self, example: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """The header of the grid's `Comparison`. ``example`` is the header of one of its traces.

        Without one it prepares each run once, so that errors in task, data or settings are raised before any run
        starts.
        """
        if example is None:
            with torch_threads(1):  # as in the cells: initial weights may depend on their number
                *_, example = (self.simulation(key).trace.header for key in self.keys if key.seed == self.seeds[0])
        alone = {str(s): self.gradients / sum(islice(self.speed.stream(s, 0), self.gradients)) for s in self.seeds}
        return {
            "task": repr(self.task),
            "methods": self.settings,
            "workers": list(self.workers),
            "seeds": list(self.seeds),
            "gradients": self.gradients,
            "warmup": self.warmup,
            "speed": repr(self.speed),
            "network": repr(self.network),
            "faults": repr(self.faults),
            "alone": alone,  # gradients per second of a single worker that never waits, by seed
            "parameters": example.get("parameters"),
            "provenance": example.get("provenance", {}),
            "versions": example["versions"],
        }


def _short_label(method: Method) -> str:
    label = method.name + _settings(method)
    return label if len(label) <= LONGEST_LABEL else f"{label[: LONGEST_LABEL - 12]}... {digest(label)}"


def _settings(value: Any) -> str:
    """The fields of a dataclass that are not at their defaults, in brackets, and likewise those of its parts."""

    def text(part: Any) -> str:
        return min(repr(part), type(part).__name__ + _settings(part), key=len) if is_dataclass(part) else repr(part)

    parts = {f.name: getattr(value, f.name) for f in fields(value) if f.repr and getattr(value, f.name) != f.default}
    return f"({', '.join(f'{name}={text(part)}' for name, part in parts.items())})"


def _entry(entry: str | Method | tuple[str, Method]) -> tuple[str, type[Method], dict[str, Any]]:
    """The label and the class of a grid's entry, and the fields that the entry sets."""
    if isinstance(entry, tuple):
        label, value = entry
        return label, *_entry(value)[1:]
    if isinstance(entry, Method):
        cls = type(entry)
        # a value that was typed is another object than the default, even if they are equal
        defaults = {f.name: f.default for f in fields(entry)}
        given = {name: getattr(entry, name) for name in defaults if getattr(entry, name) is not defaults[name]}
        own = ", ".join(f"{name}={value!r}" for name, value in given.items() if value != defaults[name])
        return f"{cls.name}({own})" if own else cls.name, cls, given
    name, bracket, rest = entry.strip().partition("(")
    cls = find(name.strip())

    @wraps(constructor(cls), updated=())
    def settings(*args: Any, **kwargs: Any) -> dict[str, Any]:
        return dict(signature_of(settings).bind_partial(*args, **kwargs).arguments)

    given = read(f"{cls.__name__}({rest}", {**names(), cls.__name__: settings}) if bracket else {}
    return cls.name + bracket + rest, cls, given
