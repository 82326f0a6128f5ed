"""The speed table of `benchmarks.median`, on the virtual clock."""

from functools import cache
from statistics import fmean

import pytest

from benchmarks.median import PUBLISHED
from tests.support.median_runs import CELLS, run

SEEDS = range(3)
LEAST = {
    "two": {"lockstep": 1.7, "default": 1.92},
    "varying": {"lockstep": 1.5, "default": 1.8},
    "uneven": {"lockstep": 1.23, "default": 1.35},
    "four": {"lockstep": 2.35, "default": 3.25},
    "wifi": {"lockstep": 1.35, "default": 1.68},
    "plain": {"default": 1.6},
    "evaluations": {"lockstep": 1.9, "default": 2.49},
}
"""The mean throughputs that a change must keep. Beside a slow PC, that is the one of tuned DDP."""


@cache
def cells(name, way):
    return [run(PUBLISHED[name], way, seed)._replace(trace=None) for seed in SEEDS]


@pytest.mark.parametrize(("name", "way"), CELLS)
def test_no_run_is_more_than_two_percent_slower_than_the_script_alone(name, way):
    assert min(min(cell.timed, cell.whole) for cell in cells(name, way)) >= 0.98


@pytest.mark.parametrize(("name", "way"), [(name, way) for name, ways in LEAST.items() for way in ways])
def test_a_cell_keeps_its_speed(name, way):
    assert fmean(cell.timed for cell in cells(name, way)) >= LEAST[name][way]
