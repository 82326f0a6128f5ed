"""Measured figures, and their ratios."""

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass

Curve = tuple[tuple[float, float], ...]
"""Seconds, and the value of a figure at that time."""


@dataclass(frozen=True)
class Row:
    """One measured figure: its description, its unit, and its value in each repeat."""

    what: str
    unit: str
    values: tuple[float, ...]
    """At least one. A single NaN means that it could not be measured; ``note`` then gives the reason."""
    group: str = ""
    """The heading under which it appears in the table and in the picture."""
    note: str = ""
    """A remark, such as the version of the measured software."""
    aim: float | None = None
    """The value that it should reach. Only the terminal shows it."""
    less: bool = False
    """Whether lower values are better."""
    peer: bool = False
    """Whether it is a figure of other software."""
    curve: Curve = ()
    """The points that it adds to a picture over the seconds."""
    origin: str = ""
    """When, where and with which commit it was measured, in a record whose rows come from several commands."""

    @property
    def low(self) -> float:
        return min(self.values)

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def high(self) -> float:
        return max(self.values)


def over(ours: Row, theirs: Row, what: str, group: str = "", aim: float | None = None) -> Row:
    """The ratio of two rows with equally many repeats; NaN if one of them could not be measured."""
    return Row(what, "x", tuple(a / b for a, b in zip(ours.values, theirs.values, strict=False)), group, aim=aim)


def seconds(act: Callable[[], object]) -> float:
    """The seconds that one call takes."""
    start = time.perf_counter()
    act()
    return time.perf_counter() - start
