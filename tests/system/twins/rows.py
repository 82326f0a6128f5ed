"""A row of a table of twin runs, and the comparison of its two runs."""

import csv
import json
import random
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import pytest
import torch
from torch import Tensor, nn

from offbeat.errors import RunRefused
from offbeat.runtime.rendezvous import Rendezvous
from tests.system.twins.pcs import PCs

PROMISE = "trains as it would alone"
TIMES = re.compile("runtime|second|_time")
"""Keys of logs and files whose values are times."""
OWN = re.compile("offbeat")
"""Keys and files that only a run has."""
UNREAD = re.compile(r"rng_state|random_states|training_args|README|hparams")
"""Files of which only the names are compared. They have paths, or generators that an audit or dropout may advance."""


class Seat(NamedTuple):
    """Where a program runs."""

    rendezvous: Rendezvous | None  # None: alone, and without offbeat as far as the program allows
    folder: Path  # for its files
    paced: Callable[[Any], Any]  # see `PCs.train`

    @property
    def is_guest(self) -> bool:
        return self.rendezvous is not None and self.rendezvous.worker == 1


class Outcome(NamedTuple):
    """What a program has computed."""

    model: nn.Module
    logs: Any = ()  # numbers and texts, in lists and dictionaries


@dataclass(frozen=True)
class Row:
    """A ``program``, which gets a `Seat` and the ``options``, and what its shared run must show."""

    name: str
    program: Callable[..., Outcome]
    options: dict[str, Any] = field(default_factory=dict)
    refused: str = ""
    """Words of the error with which the run must end, because it cannot be the lone one."""
    says: str = ""
    """Words of a run that is the lone one all the same, with a bar between those of two warnings. Any other warning fails the row."""
    helped: float = 0.25
    """The least part of the micro-batches whose gradients must come from the guest."""
    tolerance: float = 1e-4
    """For the distance of the weights, relative to the way that they have come, and for each logged number."""
    pcs: dict[str, Any] = field(default_factory=dict)
    """Attributes of the `PCs`."""


def table(*rows: Row) -> pytest.MarkDecorator:
    """Runs a test for each ``row``."""
    return pytest.mark.parametrize("row", rows, ids=lambda row: row.name)


def seed_all(seed: int) -> None:
    torch.manual_seed(seed), random.seed(seed), numpy.random.seed(seed)


class Twins(NamedTuple):
    """The outcomes of a row."""

    alone: Outcome
    main: Outcome
    guest: Outcome
    way: float  # that the lone weights have come

    @property
    def distance(self) -> float:
        """Of the main worker's weights from the lone ones, relative to the `way`."""
        return _distance(self.alone.model, self.main.model) / self.way


def run_row(row: Row, pcs: PCs, folder: Path) -> Twins:
    """Run a row's program alone and on the ``pcs``."""
    start: dict[Tensor, Tensor] = {}

    def program(rendezvous: Rendezvous | None, paced: Callable[[Any], Any]) -> Outcome:
        def watched(module: nn.Module) -> Any:
            start.update({p: p.detach().clone() for p in module.parameters()})
            return paced(module)

        own = folder / ("alone" if rendezvous is None else f"worker {rendezvous.worker}")
        own.mkdir()
        seed_all(0)
        return row.program(Seat(rendezvous, own, watched), **row.options)

    vars(pcs).update({"second": 0.25} | row.pcs)
    alone, main, guest = pcs.train(program)
    ways = (float((p.detach().double() - start[p]).square().sum()) for p in alone.model.parameters() if p in start)
    return Twins(alone, main, guest, sum(ways) ** 0.5)


def compare(row: Row, pcs: PCs, folder: Path) -> None:
    """Check that a row's shared run is its lone one, or is refused. No warning excuses a difference."""
    if row.refused:
        with pytest.raises(RunRefused, match=re.escape(row.refused)):
            run_row(row, pcs, folder)
        return
    alone, main, guest, way = twins = run_row(row, pcs, folder)
    notices = pcs.run.trace().notices
    terminal = "\n".join(notice.text for notice in notices)
    records = pcs.run.state.records
    assert records.helped[1] >= row.helped * records.steps[0] > 0 or not row.helped, terminal
    assert twins.distance < row.tolerance, terminal
    assert _distance(alone.model, guest.model, only_trained=True) / way < row.tolerance
    assert _differences(_leaves(alone.logs), _leaves(main.logs), row.tolerance) == []
    assert _differences(_files(folder / "alone"), _files(folder / "worker 0"), row.tolerance) == []
    said = row.says.split("|") if row.says else []
    assert all(words in terminal for words in said or [PROMISE]), terminal
    assert [one.text for one in notices if one.what != "choice" and not any(w in one.text for w in said)] == []


def _distance(a: nn.Module, b: nn.Module, only_trained: bool = False) -> float:
    ours, theirs = a.state_dict(keep_vars=True), b.state_dict()
    assert ours.keys() == theirs.keys()
    names = [name for name, tensor in ours.items() if tensor.requires_grad or not only_trained]
    return sum(float((ours[name].detach().double() - theirs[name].double()).square().sum()) for name in names) ** 0.5


def _leaves(value: Any, path: str = "") -> dict[str, Any]:
    """The numbers, tensors and texts in ``value``, by their paths."""
    if not isinstance(value, Mapping | list | tuple):
        return {path: value} if isinstance(value, int | float | str | Tensor | None) else {}
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    kept = ((key, item) for key, item in items if not (TIMES.search(str(key)) or OWN.search(str(key))))
    return {inner: leaf for key, item in kept for inner, leaf in _leaves(item, f"{path}/{key}").items()}


def _differences(alone: dict[str, Any], shared: dict[str, Any], tolerance: float) -> list[str]:
    found = [f"{path} is {'missing' if path in alone else 'extra'}" for path in sorted(alone.keys() ^ shared.keys())]
    pairs = ((path, value, shared[path]) for path, value in alone.items() if path in shared)
    return found + [f"{path}: {b!s:.60} for {a!s:.60}" for path, a, b in pairs if not _is_close(a, b, tolerance)]


def _is_close(a: Any, b: Any, tolerance: float) -> bool:
    if isinstance(a, str | None) or isinstance(b, str | None):
        return a == b or str(a).replace("/alone", "/worker 0") == b
    a, b = (torch.as_tensor(one, dtype=torch.float64).detach().nan_to_num(1e30, 1e30, -1e30) for one in (a, b))
    return a.shape == b.shape and bool((a - b).norm() <= tolerance * (a.norm() + 0.01))


def _files(folder: Path) -> dict[str, Any]:
    """The `_leaves` of all files."""
    files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return _leaves({name: ["exists", _content(path)] for name, path in files.items()})


def _content(path: Path) -> Any:
    if UNREAD.search(path.name):
        return None
    if path.suffix == ".safetensors":
        return pytest.importorskip("safetensors.torch").load_file(path)
    if path.suffix == ".json":
        return json.loads(path.read_text("utf-8"))
    if path.suffix == ".csv":
        lines = csv.DictReader(path.read_text("utf-8").splitlines())
        return [{name: float(text) for name, text in line.items() if text} for line in lines]
    if path.suffix == ".ckpt":  # its loops and callbacks have counts of calls, which a helper makes in part
        content = torch.load(path, weights_only=False)
        return {
            key: content[key] for key in ("epoch", "global_step", "state_dict", "optimizer_states", "lr_schedulers")
        }
    return torch.load(path, weights_only=False) if path.suffix in (".pt", ".pth", ".bin") else path.read_bytes().hex()
