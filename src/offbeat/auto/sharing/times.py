"""What the main worker has measured of a helper's jobs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from .codings import Coding
from .plan import WorkerSpeed

KEPT = 5
"""How many measurements an estimate rests on."""
INSTANT = 1e-12
"""The least seconds of a computation, so that paces have ratios."""
Estimator = Callable[[Iterable[float]], float]


class Timing(NamedTuple):
    """The seconds of a job, as an engine has measured them."""

    arrival: float  # when its gradient has reached the main worker
    computed: float  # at the helper
    wire: float  # for which the gradient was crossing the link


class HelperTimes:
    """The last jobs of a helper."""

    def __init__(self) -> None:
        self.jobs = 0
        self._paces: deque[float] = deque(maxlen=KEPT)
        self._delays: deque[float] = deque(maxlen=KEPT)
        # seconds for a byte, by `Coding.is_dense`: a short message may pass in one burst, and seem to take none
        self._wires: dict[bool, deque[float]] = {}

    def add(self, timing: Timing, began: float, size: float, coding: Coding, helpers: int) -> None:
        """Add a job of this ``size``, given out at the time ``began``. ``helpers`` is the number of jobs in that deal."""
        per_byte = timing.wire / coding.gradient_bytes
        self.jobs += 1
        self._paces.append(max(timing.computed, INSTANT) / size)
        self._delays.append(max(0.0, timing.arrival - began - timing.computed - per_byte * coding.bytes))
        self._wires.setdefault(coding.is_dense, deque(maxlen=KEPT)).append(per_byte / helpers)

    def forget(self) -> None:
        """Let the next job decide, because the earlier ones are long ago."""
        self._paces.clear()
        self._delays.clear()
        self._wires.clear()

    def speed(self, coding: Coding, estimate: Estimator) -> WorkerSpeed:
        """Its speed with this ``coding``. It must have had a job."""
        wires = self._wires.get(coding.is_dense) or self._wires[not coding.is_dense]
        return WorkerSpeed(estimate(self._paces), estimate(self._delays), estimate(wires) * coding.bytes)
