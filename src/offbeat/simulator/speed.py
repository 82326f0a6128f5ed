"""Distributions of the time that a worker takes for a gradient, in virtual seconds.

A `Speed` gives each worker an endless stream of step times. The k-th one is a pure function of (seed, worker, k).
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass
from itertools import cycle, repeat
from random import Random

from ..core.seeds import derive
from ..core.values import require, require_count


@dataclass(frozen=True)
class Speed(ABC):
    """The base class for distributions of step times, which are the seconds that a worker takes for a gradient."""

    @abstractmethod
    def stream(self, seed: int, worker: int) -> Iterator[float]:
        """The times of ``worker``'s gradients, in seconds, endless."""


@dataclass(frozen=True)
class Fixed(Speed):
    """Equal times for all gradients of a worker: one number for all workers, or one for each.

    Examples:
        >>> times = ob.Fixed((1.0, 4.0)).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [4.0, 4.0, 4.0]
    """

    seconds: float | tuple[float, ...] = 1.0
    """Seconds per gradient, above 0. With a tuple, worker i uses entry i modulo its length."""

    def __post_init__(self) -> None:
        each = self.seconds if isinstance(self.seconds, tuple) else (self.seconds,)
        require(self, "seconds", len(each) > 0 and all(0 < t < math.inf for t in each), "must be finite and above 0")

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        return repeat(self.seconds[worker % len(self.seconds)] if isinstance(self.seconds, tuple) else self.seconds)


@dataclass(frozen=True)
class _Spread(Speed):
    """The base class for step times that vary around a mean, which is itself drawn at random for each machine."""

    mean: float = 1.0
    """Mean over machines and gradients, in seconds, above 0."""
    cv: float = 0.1
    """Coefficient of variation of one machine's times, at least 0."""
    machine_cv: float = 0.0
    """Coefficient of variation of the machines' means, at least 0."""

    def __post_init__(self) -> None:
        require(self, "mean", 0 < self.mean < math.inf, "must be finite and above 0 seconds")
        require(self, "cv", 0 <= self.cv < math.inf, "must be finite and at least 0")
        require(self, "machine_cv", 0 <= self.machine_cv < math.inf, "must be finite and at least 0")

    @staticmethod
    @abstractmethod
    def draw(rng: Random, mean: float, cv: float) -> Iterator[float]:
        """Endless draws of the distribution with this mean and coefficient of variation above 0."""

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        rng = Random(derive(seed, worker))
        mean = next(self.draw(rng, self.mean, self.machine_cv)) if self.machine_cv else self.mean
        return self.draw(rng, mean, self.cv) if self.cv else repeat(mean)


@dataclass(frozen=True)
class Gamma(_Spread):
    """Gamma-distributed step times (the CVB method): each machine's mean is drawn first, and then its times around it.

    Ali, Siegel, Maheswaran, Hensgen, Ali. Task execution time modeling for heterogeneous computing systems. HCW 2000.
    ``Gamma(cv=0.1)`` is a homogeneous cluster, ``Gamma(cv=0.1, machine_cv=0.6)`` a heterogeneous one.

    Examples:
        >>> times = ob.Gamma(mean=1.0, cv=0.1).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [1.05, 0.89, 1.09]
    """

    @staticmethod
    def draw(rng: Random, mean: float, cv: float) -> Iterator[float]:
        shape, scale = 1 / cv**2, mean * cv**2
        while True:
            yield rng.gammavariate(shape, scale)


@dataclass(frozen=True)
class LogNormal(_Spread):
    """Log-normal times around a log-normal mean for each machine: a heavier tail than `Gamma` at the same cv.

    Examples:
        >>> times = ob.LogNormal(mean=1.0, cv=0.5).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [1.84, 0.61, 1.21]
    """

    @staticmethod
    def draw(rng: Random, mean: float, cv: float) -> Iterator[float]:
        variance = math.log1p(cv**2)
        location, sigma = math.log(mean) - variance / 2, math.sqrt(variance)
        while True:
            yield rng.lognormvariate(location, sigma)


@dataclass(frozen=True)
class Recorded(Speed):
    """Measured times. When a worker has used all times of its record, it repeats them from the beginning.

    If there are more workers than records, worker i uses record i modulo their number, starting at a random position.

    Examples:
        >>> times = ob.Recorded(((1.0,), (2.0, 3.0))).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [2.0, 3.0, 2.0]
    """

    seconds: tuple[tuple[float, ...], ...]
    """For each worker its seconds per gradient, in order, above 0."""

    def __post_init__(self) -> None:
        ok = len(self.seconds) > 0 and all(r and all(0 < t < math.inf for t in r) for r in self.seconds)
        require(self, "seconds", ok, "must be records of finite times above 0, none of them empty")

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        record = self.seconds[worker % len(self.seconds)]
        first = derive(seed, worker) % len(record) if worker >= len(self.seconds) else 0
        return cycle((*record[first:], *record[:first]))


YEAR = 365.25 * 86400
"""Seconds."""


@dataclass(frozen=True)
class Chips(Speed):
    """Step times of a worker with ``chips`` chips, each interrupted once in ``between`` seconds on average.

    An elastic worker stops for ``shrink`` seconds after an interruption and continues without the chip. When the chip
    is back after ``away`` seconds, the worker stops for ``grow`` seconds to take it in again, together with all others
    that are back by then. A worker that is not elastic stands still for the sum of the three times. Interruptions
    while a worker stands still have no further effect.

    The interruptions of all chips are one Poisson process, so simulating a million chips costs no more than one. The
    defaults of the three times are assumptions, because we found none in the abstract of Douillard et al. (Decoupled
    DiLoCo, arXiv:2604.21428) or in notes on it. They are fitted to the figures that those notes report for a single
    worker.

    Examples:
        >>> times = ob.Chips(chips=1000, seconds=2.0).stream(seed=0, worker=1)
        >>> [round(next(times), 2) for _ in range(3)]
        [2.0, 2.0, 2.0]
    """

    chips: int = 100_000
    """Chips of each worker, at least 1."""
    seconds: float = 10.0
    """Seconds per gradient when all chips work, above 0."""
    _: KW_ONLY
    elastic: bool = True
    """Whether the worker continues with the remaining chips after an interruption."""
    between: float = YEAR
    """Mean seconds between two interruptions of one chip, above 0."""
    shrink: float = 15.0
    """Seconds to notice an interruption and to continue without the chip, at least 0."""
    away: float = 45.0
    """Seconds until the chip is back, at least 0."""
    grow: float = 5.0
    """Seconds to integrate the chip again, at least 0."""

    def __post_init__(self) -> None:
        require_count(self, "chips")
        for name in ("seconds", "between"):
            require(self, name, 0 < getattr(self, name) < math.inf, "must be finite and above 0 seconds")
        for name in ("shrink", "away", "grow"):
            require(self, name, 0 <= getattr(self, name) < math.inf, "must be finite and at least 0 seconds")

    def stream(self, seed: int, worker: int) -> Iterator[float]:
        draw, per_second = Random(derive(seed, worker)).expovariate, self.chips / self.between
        now, interruption = 0.0, draw(per_second)
        back = deque[float]()  # the time at which each missing chip is back
        while True:
            began, left = now, self.seconds  # `left`: remaining seconds of the gradient, if all chips worked
            while left > 0:
                pace = max(0, self.chips - len(back)) / self.chips
                event = max(now, min(interruption, back[0]) if back else interruption)
                if pace and now + left / pace <= event:
                    now, left = now + left / pace, 0.0
                    break
                left -= (event - now) * pace
                if back and back[0] <= event:
                    now = event + self.grow
                    while back and back[0] <= now:
                        back.popleft()
                elif self.elastic:
                    now = event + self.shrink
                    back.append(event + self.away)
                else:
                    now = event + self.shrink + self.away + self.grow
                interruption = now + draw(per_second)  # a Poisson process has no memory
            yield now - began
