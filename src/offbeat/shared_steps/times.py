"""Robust statistics of the times that the main worker measures: of computing, of each link in each direction, and of
whatever else delays a job."""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from operator import mul
from statistics import median_low
from typing import NamedTuple

from ..runtime.protocol.accounts.jobs import Timing, Transit
from .pieces import Coding
from .plan import BACKWARD, FORWARD, WorkerSpeed

KEPT = 5
"""How many measurements an estimate rests on."""
SAMPLES = 64
"""How many micro-batches show how a worker's time depends on their size, and how its speed varies. They must span more
than one spell, or a `forecast` would take each change for noise at first."""
HORIZON = 3
"""The micro-batches for which a plan usually looks ahead."""
LASTING = 12
"""A speed that has held for this many micro-batches is expected to last."""
FEW_QUIET = 3
"""Fewer micro-batches without messages say nothing about a worker's speed alone."""
FLAT = 1.2
"""Times within this factor count as equal."""
INSTANT = 1e-12
"""The least seconds of a computation, so that paces have ratios."""


class TransitMeter:
    """Times the pieces that arrive over one link.

    A sender may pause between pieces, so their arrivals alone say nothing about the link. But each has the time at
    which it was sent. The clocks need not agree: the quickest piece shows their difference, together with the latency.
    """

    def __init__(self) -> None:
        self._pieces: list[tuple[float, float, float, float]] = []

    def add(self, sent: float, arrived: float, wire: float, size: float) -> None:
        """``wire``: the seconds from the piece's first byte to its last, which miss whatever came in one burst."""
        self._pieces.append((sent, arrived, wire, size))

    def take(self) -> Transit:
        """The pieces since the last call."""
        pieces, self._pieces = self._pieces, []
        if not pieces:
            return Transit()
        quickest = min(arrived - sent - wire for sent, arrived, wire, _ in pieces)
        busy, free = 0.0, -math.inf
        for sent, arrived, _, _ in pieces:
            busy += max(0.0, arrived - max(free, sent + quickest))
            free = arrived
        return Transit(sum(size for *_, size in pieces), min(busy, 1e9), min(max(0.0, free - sent - quickest), 1e9))


class RunningMedian(deque[float]):
    """Keeps the last `KEPT` measurements of one quantity. Their median is its `usual` value, so a single stall changes
    no plan, and a lasting change shows within three measurements."""

    def __init__(self) -> None:
        super().__init__(maxlen=KEPT)

    def usual(self, default: float = 0.0) -> float:
        return median_low(self) if self else default


class ComputeTimes:
    """Learns how one worker's time for a micro-batch depends on its size: it is a pace times the size, but at least a
    floor.

    It keeps the last `SAMPLES` micro-batches and uses medians, so that a slow first one does not count for long.
    `forecast` follows changes of the worker's speed.
    """

    def __init__(self) -> None:
        self.samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES)  # sizes and seconds
        self._are_quiet: deque[bool] = deque(maxlen=SAMPLES)  # of the samples
        self._shape: tuple[float, float, bool] | None = None  # see `_fit`
        self._speed: tuple[float, WorkerSpeed] | None = None  # the last one, after the pace that it has assumed

    def add(self, size: float, seconds: float, is_quiet: bool = True) -> None:
        """Add a micro-batch. It ``is_quiet`` if no message was coded or passed on meanwhile."""
        self.samples.append((size, max(seconds, INSTANT)))
        self._are_quiet.append(is_quiet)
        self._shape = self._speed = None

    def undisturbed(self, speed: WorkerSpeed) -> float:
        """The share of its time at this ``speed`` that it would need without messages, which may use the same cores."""
        last = zip(reversed(self.samples), reversed(self._are_quiet), strict=False)
        levels = [(seconds / speed.computing(size), is_quiet) for (size, seconds), is_quiet in last]
        quiet = [level for level, is_quiet in levels if is_quiet]
        if len(quiet) < FEW_QUIET:
            return 1.0
        return min(1.0, _clipped(quiet)[0] / _clipped([level for level, _ in levels])[0])

    def speed(self, guess: WorkerSpeed) -> WorkerSpeed:
        """Its pace and its floor. The last micro-batches give their level, and all give their ratio. If all have taken
        about the same time, its pace may be far better than they show, and is taken from the ``guess``."""
        if not (samples := list(self.samples)):
            return guess
        pace, floor, is_flat = self._shape = self._shape or _fit(samples)
        if guess.floor and is_flat:
            pace = min(pace, guess.pace * max(1.0, floor / guess.floor))
        if (known := self._speed) is None or known[0] != pace:
            level, spread = forecast([seconds / max(floor, size * pace) for size, seconds in samples])
            known = self._speed = pace, WorkerSpeed(level * pace, level * floor, spread=spread)
        return known[1]

    def linear_speed(self, guess: WorkerSpeed) -> WorkerSpeed:
        """Its speed without a floor. Cuts give each worker about the same time, from which no floor can be told."""
        if not self.samples:
            return guess
        pace, spread = forecast([seconds / size for size, seconds in self.samples])
        return WorkerSpeed(pace, spread=spread)


def _fit(samples: Sequence[tuple[float, float]]) -> tuple[float, float, bool]:
    """The pace of the largest micro-batches, the time of the smallest ones, and whether both have taken about as
    long."""
    by_size = sorted(samples, key=lambda sample: sample[0])
    count = max(min(3, math.ceil(len(samples) / 2)), len(samples) // 4)
    floor, top = (median_low(seconds for _, seconds in part) for part in (by_size[:count], by_size[-count:]))
    return median_low(seconds / size for size, seconds in by_size[-count:]), floor, top < FLAT * floor


def _clipped(times: Sequence[float]) -> tuple[float, float, float]:
    """The mean of ``times`` that are clipped to their inner three quarters, and those bounds. Of two, the shorter
    counts."""
    ordered, outer = sorted(times), math.ceil(len(times) / 8)
    low, high = (ordered[outer], ordered[-1 - outer]) if len(times) > 2 else (ordered[0], ordered[0])
    return sum(min(max(each, low), high) for each in times) / len(times), low, high


def forecast(times: Sequence[float]) -> tuple[float, float]:
    """What to expect of the next few of these ``times``, and their spread as a fraction of their mean.

    The last time counts as far as each has so far resembled the one before, and the mean counts otherwise. So noise and
    stalls move nothing, a short spell moves little, and a long one is followed.
    """
    mean, low, high = _clipped(times)
    if len(times) <= 2:
        return mean, 0.0
    offsets = [each - mean for each in times]
    variance = sum(each * each for each in offsets)
    correlation = max(0.0, sum(map(mul, offsets, offsets[1:])) / variance) if variance else 0.0
    expected, recent = mean + correlation**HORIZON * offsets[-1], times[-LASTING:]
    return min(max(expected, min(recent)), max(recent)), (high - low) / (high + low)


class LinkTimes:
    """Predicts how long a message takes in one direction of one link, from the last messages there. It predicts 0
    before the first one, and errs on the slow side for a message that is longer than the last."""

    def __init__(self) -> None:
        self._recent = RunningMedian()  # seconds for a byte
        self._last = 0.0  # the size of the last one

    def add(self, size: float, transit: Transit, users: int) -> None:
        """Add messages of this ``size``, which have shared the link with those of other ``users``."""
        if transit.bytes:
            self._recent.append(transit.busy / transit.bytes / max(1, users))
            self._last = size

    def seconds(self, size: float) -> float:
        """For a message of this ``size``. A short one may pass in one burst, and so says little about a long one."""
        return size * max(self._recent.usual(), self._recent[-1] if size > self._last > 0 else 0.0)


class MainLink(NamedTuple):
    """The two directions of the main worker's link to the host. Each weight delta crosses it once and each helper's
    gradient too, so it bounds the speed of all helpers. On the host's machine it takes next to no time."""

    out: LinkTimes
    back: LinkTimes


class HelperTimes:
    """The measured times of one helper's recent jobs, broken down into computing, both directions of its link, and
    other delays. `speed` puts them together for any coding."""

    def __init__(self) -> None:
        self.jobs = 0
        self.forget()

    def forget(self) -> None:
        """Let the next job decide, because the earlier ones are long ago."""
        self.compute = ComputeTimes()
        self.down, self.up = LinkTimes(), LinkTimes()
        self.latency, self.coding, self.late = RunningMedian(), RunningMedian(), RunningMedian()
        self._answers = deque[float](maxlen=KEPT)
        self._hidden = FORWARD, BACKWARD

    @property
    def answer_time(self) -> float:
        """The seconds within which its claims are answered, except after a single stall."""
        return sorted(self._answers)[-2:][0] if self._answers else self.latency.usual()

    def add(self, timing: Timing, seconds: float | None, coding: Coding, followers: int, senders: int) -> None:
        """Add a job that has taken these ``seconds``, apart from its `compute` times; None: it has waited behind
        another. Its weight delta went to ``followers`` helpers, and ``senders`` of them had jobs."""
        self.jobs += 1
        self.down.add(coding.weight_delta_bytes, timing.down, followers)
        self.up.add(coding.gradient_bytes, timing.up, senders)
        self.coding.append(timing.coding)
        if timing.answer_time is not None:
            self._answers.append(timing.answer_time)
        if seconds is None:
            return
        self.late.append(timing.late)
        known = sum(timing.computed.values()) + timing.waited + timing.coding + timing.late
        self.latency.append(max(0.0, seconds - known - timing.up.lag - timing.main_in.lag - timing.main_out.lag))
        if self.jobs > 1:  # in its first job, a helper only watches how the script uses its weights
            self._hidden = timing.forward, timing.backward

    def speed(self, computing: WorkerSpeed, coding: Coding, main: MainLink | None) -> WorkerSpeed:
        """Its speed with this ``coding``, if it has that of ``computing``. Its job follows the weight delta over the
        link of the ``main`` worker, so nothing hides that part."""
        out = back = 0.0
        if main is not None:
            out, back = main.out.seconds(coding.weight_delta_bytes), main.back.seconds(coding.gradient_bytes)
        delay = self.latency.usual() + self.coding.usual() + self.late.usual() + out
        down, up = self.down.seconds(coding.weight_delta_bytes), max(back, self.up.seconds(coding.gradient_bytes))
        link = delay, down, up, *self._hidden, coding.pieces, out
        return WorkerSpeed(computing.pace, computing.floor, *link, spread=computing.spread)


def total_computing(speed: WorkerSpeed, steps: Iterable[Sequence[float]]) -> float:
    """The seconds for all micro-batches of ``steps``, each of which has their sizes."""
    return sum(speed.computing(size) for sizes in steps for size in sizes)
