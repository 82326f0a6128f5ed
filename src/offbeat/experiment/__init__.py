"""Experiments: each method with each number of workers and each seed, on one task, with equally many gradients.

grid = Grid(("asgd", "dana-zero", GapAware(momentum=0.8)), Digits(), workers=(1, 8, 32))
comparison = compare(grid, jobs=2)
comparison.write("runs/first")
"""

from ..errors import CellFailed
from .cells import Cell, Key
from .comparison import Comparison, ComparisonRow
from .grid import Grid, warmed
from .processes import compare, run_grids
from .reruns import rerun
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
