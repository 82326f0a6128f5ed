"""Compares methods by simulation, each with several numbers of workers and seeds, and with equally many gradients.

    grid = Grid(("asgd", "dana-zero", GapAware(momentum=0.8)), Digits(), workers=(1, 8, 32))
    comparison = compare(grid, jobs=2)
    comparison.write("runs/first")

One run of a comparison is a *cell*. For a task, `grid` lists the cells, `processes` runs them, and `comparison`
averages their results. The modules whose names begin with ``script_`` do the same for a user's training script.
Both kinds are saved by `store`.
"""

from ..errors import CellFailed
from .comparison import Comparison, ComparisonRow
from .grid import Grid, warmed
from .processes import compare, run_grids
from .reruns import rerun
from .store import Cell, Key
from .tuning import tune

__all__ = [
    "Cell",
    "CellFailed",
    "Comparison",
    "ComparisonRow",
    "Grid",
    "Key",
    "compare",
    "rerun",
    "run_grids",
    "tune",
    "warmed",
]
