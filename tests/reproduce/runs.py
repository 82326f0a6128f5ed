"""Real and invented runs of studies."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from offbeat.experiment import Cell, Grid, Key, run_grids
from offbeat.reproduce import Results
from offbeat.reproduce.study import trace_of
from offbeat.trace import Evaluation


def reproduce(grids: Sequence[Grid], folder: Path) -> dict[Key, Cell]:
    """The cells of the ``grids``, as they are stored in ``folder``. Runs the missing ones."""
    results = Results(folder)
    run_grids(grids, results.keep, results.of(*grids), jobs=1)
    return results.of(*grids)


def made_up(
    figures: dict[str, float],
    failure: str = "",
    means: dict[str, list[float]] | None = None,
    evaluations: Iterable[Mapping[str, float]] = (),
) -> Cell:
    """A stored run. Each of its ``evaluations`` has the ``seconds`` among its figures."""
    notes = [Evaluation(each["seconds"], k, dict(each)) for k, each in enumerate(evaluations, 1)]
    return Cell(Key("", 1, 0), figures, failure, "", trace_of({"means": means}, notes))
