"""Methods with periodic averages: workers take some steps on their own, and then all of them are averaged exactly.

Synchronous SGD (which averages each gradient), local SGD, SlowMo, BMUF and DiLoCo are of this kind, `PeriodicMethod`.
A *period* is the training between two averages. An `OuterMethod` consists of an inner method, which each worker runs
during a period, and a slow state, which changes at each average. The inner method may be a `Local`, a
`RoundGossipMethod`, or another `PeriodicMethod`.

A period has a fixed number of steps, or is a *timed round*, in which each worker takes as many steps as fit.
`StepTimes` and `RoundClock` decide which steps fit, when such a round ends, and which peers are late for it. The
simulator and the coordinator of a real run both use them. They read no clock: callers pass the time in seconds.
"""

import math
from abc import abstractmethod
from collections import deque
from collections.abc import Collection
from dataclasses import KW_ONLY, dataclass, fields
from numbers import Real
from statistics import median_low
from typing import Any, ClassVar, Literal, NamedTuple

from torch import Tensor

from .gossip import PairGossipMethod, PushGossipMethod, RoundGossipMethod
from .method import Averageable, Combining, Local, Message, Method
from .topology import Members
from .values import require, require_count

TOLERANCE = 1e-9
"""Seconds by which a step may exceed its round, because sums of times are rounded."""


class StepTimes:
    """Keeps the durations of a worker's last three steps, to predict whether another one fits into a timed round."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=3)

    def add(self, seconds: float) -> None:
        self._seconds.append(seconds)

    @property
    def usual(self) -> float:
        """The seconds of a typical step; 0 until there are two. A single long step, which may compile or evaluate a
        model, therefore does not count.
        """
        return median_low(self._seconds) if len(self._seconds) > 1 else 0.0

    def fits(self, seconds: float) -> bool:
        """Whether another step is expected to take at most ``seconds``. At least one step must have been added."""
        return median_low(self._seconds) <= seconds + TOLERANCE


class RoundClock:
    """Decides when a timed round of ``seconds`` ends, and which members are late. For ``grace`` see
    `OuterMethod.grace`.

    A round begins when its first member does. It lasts at least as long as the usual step of its slowest member, so
    that each one can contribute. A member is *due* at the end of the round, but not before it has had the time of two
    usual steps: it may have got its state late. It is *late* if it has not arrived ``grace`` seconds after it was due,
    and after the first member has arrived. So a pause of all members, for example to evaluate, makes none of them late.
    """

    def __init__(self, seconds: float, grace: float | None) -> None:
        self.seconds, self.grace = seconds, grace
        self._usual: dict[int, float] = {}  # `StepTimes.usual`, by worker
        self._begin = self._end = 0.0
        self._begun: dict[int, float] = {}  # when each member has begun the round
        self._arrived: dict[int, float] = {}  # when each has arrived at its end

    def measure(self, worker: int, usual: float) -> None:
        """Record the `StepTimes.usual` of a worker."""
        self._usual[worker] = usual

    def begin(self, worker: int, members: Collection[int], now: float) -> float:
        """Record that one of the ``members`` begins the round. Returns the time at which the round ends."""
        if not self._begun:
            self._begin, self._end = now, now + max([self.seconds, *(self._usual.get(m, 0.0) for m in members)])
        self._begun[worker] = now
        return self._end

    def arrive(self, worker: int, now: float) -> None:
        """Record that a member has taken its last step of the round."""
        self._arrived[worker] = now

    def remove(self, worker: int) -> None:
        """Record that a worker is no member of the round any longer."""
        self._begun.pop(worker, None)
        self._arrived.pop(worker, None)

    @property
    def deadline(self) -> float:
        """When the next member will be `late`."""
        return min(self._deadlines().values(), default=math.inf)

    def late(self, now: float) -> list[int]:
        """The members that are late by now. The caller must `remove` them."""
        return sorted(worker for worker, deadline in self._deadlines().items() if deadline <= now)

    def close(self, members: Collection[int]) -> Members:
        """End the round if all its ``members`` have arrived, and return them in ascending order; else none."""
        if len(self._arrived) < len(members):
            return ()
        arrived, self._begun, self._arrived = tuple(sorted(self._arrived)), {}, {}
        return arrived

    def _deadlines(self) -> dict[int, float]:
        if not self._arrived:
            return {}
        grace = (self._end - self._begin) / 2 if self.grace is None else self.grace
        earliest = max(self._end, next(iter(self._arrived.values())))
        return {
            worker: max(earliest, begun + 2 * self._usual.get(worker, 0.0)) + grace
            for worker, begun in self._begun.items()
            if worker not in self._arrived
        }


@dataclass(frozen=True)
class PeriodicMethod(Averageable):
    """Workers that train on their own for a period, and then wait for each other's contribution to an average.

    A worker that dies is missing from the present average and all later ones. A newcomer begins after the next average,
    with the state that all workers have then (`welcome`).
    """

    averages_all: ClassVar[bool] = False
    """Whether each period ends with an average of all workers, so that a checkpoint needs the model of only one. A
    subclass with its own `contribute` or `group` does not inherit this, and may declare it again."""

    def length(self, done: int) -> int:
        """The number of steps in the period that begins after ``done`` gradients of this worker.

        Only an `OuterMethod` may have more than 1. Its steps are those of the inner method, or whole periods if that is
        periodic too.
        """
        return 1

    def boundary(self, step: int) -> int:
        """The first gradient number, from ``step`` on, at which a period of this method begins."""
        begin = 0
        while begin < min(step, self.span_constant_from):
            begin += self.span(begin)
        if begin >= step:
            return begin
        span = self.span(begin)
        return begin - (begin - step) // span * span

    @property
    def length_constant_from(self) -> float:
        """The gradient number from which `length` is constant.

        By default it is infinite if the method overrides `length`. Then `boundary` must add up all periods from the
        start, so such a method should override this too.
        """
        return 0 if type(self).length in (PeriodicMethod.length, OuterMethod.length) else math.inf

    @property
    def span_constant_from(self) -> float:
        """The gradient number from which `span` is constant."""
        return self.length_constant_from

    def span(self, done: int) -> int:
        """The number of gradients of this worker in the period that begins after ``done`` of them.

        A timed round counts as one, regardless of its number of gradients.
        """
        return self.length(done)

    def group(self, node: int, members: Members) -> Members:
        """The workers with which ``node`` averages, itself included: all ``members``, unless the method has groups."""
        return members

    @abstractmethod
    def contribute(self, w: Any) -> Message | None:
        """The worker's contribution to the average. None: no average is taken, and no worker waits."""

    @abstractmethod
    def absorb(self, w: Any, mean: Message | None) -> Any:
        """The worker's state after ``mean``, the mean of all contributions, which is None if `contribute` gave None."""

    def welcome(self, w: Any) -> tuple[Any, Any]:
        """Like `Method.welcome`. It is called after an average, when all workers have states like ``w``."""
        return w, w


class Nested(NamedTuple):
    """The state of a worker of an `OuterMethod`."""

    inner: Any  # the inner method's state
    slow: Any  # the slow state


InnerMethod = Local | RoundGossipMethod | PeriodicMethod
"""The possible inner methods. They can be averaged exactly, because no message is in transit at an average."""


@dataclass(frozen=True)
class OuterMethod(PeriodicMethod):
    """Runs ``inner`` for ``period`` steps, then averages all workers exactly and updates a slow state, and repeats.

    A subclass defines `outer`, and if it keeps a slow state also `begin` and `rebase`.

    With ``seconds``, a period is a timed round. Each worker takes as many steps as fit, and at least one, so none waits
    for a slow one, and all updates start from the same parameters. The updates have equal weights, so that every
    gradient counts equally. The workers also average their step counts and their sums of learning rates. They therefore
    all follow one schedule for the inner learning rate, and a slow state that depends on these numbers stays the same
    everywhere.
    """

    averages_all = True
    combines: ClassVar[Combining | None] = "mean"
    """A subclass with its own `outer` step must declare this again."""
    inner: InnerMethod = Local()
    """The method that each worker runs between two averages."""
    _: KW_ONLY
    period: int = 12
    """Steps of ``inner`` between two averages (tau, H), at least 1."""
    buffering: Literal["maintain", "reset", "average"] | None = "maintain"
    """What an average does to the inner optimizer's state (momentum): keep it, reset it, or average it too."""
    seconds: float | None = None
    """Seconds between two averages, above 0, instead of ``period``; None: average every ``period`` steps. A round lasts
    longer if a typical step of some worker takes longer than this."""
    grace: float | None = None
    """Seconds that the others wait for a worker that is late for a round, at least 0; None: half a round. A worker
    always gets the time for two of its typical steps. After the grace period its steps of that round are dropped, and
    it continues from a later average, like a new worker."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if "__repr__" not in vars(cls):  # else `dataclass` would make another one
            cls.__repr__ = cls.__repr__  # type: ignore[method-assign]

    def __repr__(self) -> str:
        """Omits ``seconds`` and ``grace`` unless they are used, because stored runs are recognised by this text."""
        unused = ("seconds", "grace") if self.seconds is None else ()
        shown = (f.name for f in fields(self) if f.repr and f.name not in unused)
        return f"{type(self).__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"

    def __post_init__(self) -> None:
        if isinstance(self.inner, PushGossipMethod | PairGossipMethod):
            raise TypeError(
                f"{type(self).__name__}.inner = {self.inner!r}: its messages may be in transit, or its workers visited, "
                "during an average, so the mean would not be exact; "
                "take a Local or a round gossip method (SGP, OSGP, DPSGD)"
            )
        if not isinstance(self.inner, InnerMethod):
            raise TypeError(
                f"{type(self).__name__}.inner = {self.inner!r}: must be a Local, round gossip or periodic method"
                + (f"; for a period write period={self.inner}" if isinstance(self.inner, int) else "")
            )
        require_count(self, "period")
        known = ("maintain", "reset", "average")
        require(
            self, "buffering", self.buffering in (*known, type(self).buffering), f"must be one of {', '.join(known)}"
        )
        require(
            self, "inner", not is_timed(self.inner), "its rounds cannot be nested: give seconds to the outer method"
        )
        if self.grace is not None:
            valid = _is_number(self.grace) and 0 <= self.grace < math.inf
            require(self, "grace", valid, "must be a finite number of at least 0, or None")
            require(self, "grace", self.seconds is not None, "only timed rounds have a grace period: set seconds too")
        if self.seconds is not None:
            self._check_clock(self.seconds)

    def _check_clock(self, seconds: float) -> None:
        """Raise ``ValueError`` unless this method can run in timed rounds of ``seconds``."""
        valid = _is_number(seconds) and 0 < seconds < math.inf
        require(self, "seconds", valid, "must be a finite number above 0, or None")
        cure = (
            f"workers of {type(self.inner).__name__} must take equal numbers of steps: give period, or inner=Local(...)"
        )
        require(self, "seconds", isinstance(self.inner, Local), cure)
        is_plain = all(getattr(type(self), name) is getattr(OuterMethod, name) for name in ("length", "contribute"))
        cure = "this method has its own rule for when or what workers average: give period, or take LocalSGD or SlowMo"
        require(self, "seconds", is_plain, cure)

    # what a subclass defines

    def begin(self, x: Tensor, inner: Any) -> Any:
        """The slow state before the first period, which starts at ``x`` [d] with the inner method's state ``inner``."""
        return ()

    def outer(self, slow: Any, inner: Any, x: Tensor) -> tuple[Any, Tensor]:
        """Apply the average ``x`` [d] after a period. ``inner`` is the inner method's state at the end of the period.

        Return the new slow state, and the parameters [d] from which the worker continues: ``x`` by default.
        """
        return slow, x

    def rebase(self, slow: Any, x: Tensor) -> Any:
        """The slow state after an enclosing method or the user's script has set the parameters to ``x`` [d]."""
        return slow

    # the handlers

    @property
    def in_place(self) -> bool:  # type: ignore[override]
        return self.inner.in_place

    @property
    def passes_gradient(self) -> bool | None:  # type: ignore[override]
        return self.inner.passes_gradient

    @property
    def resets_slots(self) -> bool:
        """Whether an average empties the inner optimizer's state."""
        return self.buffering == "reset"

    def check(self, n: int) -> None:
        if not isinstance(self.inner, Local):  # which by itself accepts only one worker
            self.inner.check(n)

    def length(self, done: int) -> int:
        return self.period

    def span(self, done: int) -> int:
        if self.seconds is not None:
            return 1
        if not isinstance(self.inner, PeriodicMethod):
            return self.length(done)
        if done >= self.inner.span_constant_from:
            return self.length(done) * self.inner.span(done)
        total = 0
        for _ in range(self.length(done)):
            total += self.inner.span(done + total)
        return total

    @property
    def span_constant_from(self) -> float:
        return (
            max(self.length_constant_from, self.inner.span_constant_from)
            if isinstance(self.inner, PeriodicMethod)
            else self.length_constant_from
        )

    def init(self, start: Tensor) -> Nested:
        inner = self.inner.init(start)
        return Nested(inner, self.begin(start, inner))

    def params(self, w: Nested) -> Tensor:
        return self.inner.params(w.inner)

    def local(self, w: Nested, g: Tensor) -> Nested:
        return w._replace(inner=self.inner.local(w.inner, g))

    def contribute(self, w: Nested) -> Message | None:
        share = self.inner.share(w.inner)
        slots = self.inner.slots(w.inner) if self.buffering == "average" else ()
        return share, *slots, *(() if self.seconds is None else self.inner.pace(w.inner))

    def absorb(self, w: Nested, mean: Message | None) -> Nested:
        share, *slots = (self.inner.share(w.inner),) if mean is None else mean
        if self.seconds is not None and mean is not None:
            assert isinstance(self.inner, Local)
            *slots, steps, rates = slots
            w = w._replace(inner=self.inner.with_pace(w.inner, steps, rates))
        slow, x = self.outer(w.slow, w.inner, self.inner.average(share))
        inner = self.inner.shift(w.inner, x) if mean is None else self.inner.load(w.inner, x)
        if slots:
            inner = self.inner.with_slots(inner, tuple(slots))
        elif self.resets_slots:
            inner = self.inner.restart(inner)
        return Nested(inner, slow)

    def welcome(self, w: Nested) -> tuple[Nested, Nested]:
        if self.buffering == "average":  # all workers have the same slots now
            return w, w
        return w, w._replace(inner=self.inner.restart(w.inner))

    def moved(self, w: Nested, x: Tensor, begins: bool) -> Nested | None:
        """Take over the script's change of the parameters to ``x`` [d].

        At the start of a period, ``x`` becomes the period's starting point. A later change counts like a step.
        """
        inner = self.inner.moved(w.inner, x, begins)
        return None if inner is None else Nested(inner, self.rebase(w.slow, x) if begins else w.slow)

    # what an enclosing method needs

    def pace(self, w: Nested) -> tuple[Tensor, Tensor]:
        return self.inner.pace(w.inner)

    def slots(self, w: Nested) -> tuple[Tensor, ...]:
        return self.inner.slots(w.inner)

    def with_slots(self, w: Nested, slots: tuple[Tensor, ...]) -> Nested:
        return w._replace(inner=self.inner.with_slots(w.inner, slots))

    def restart(self, w: Nested) -> Nested:
        return w._replace(inner=self.inner.restart(w.inner))

    def share(self, w: Nested) -> Message:
        return self.inner.share(w.inner)

    def average(self, mean: Message) -> Tensor:
        return self.inner.average(mean)

    def load(self, w: Nested, x: Tensor) -> Nested:
        return Nested(self.inner.load(w.inner, x), self.rebase(w.slow, x))

    def shift(self, w: Nested, x: Tensor) -> Nested:
        return Nested(self.inner.shift(w.inner, x), self.rebase(w.slow, x))


def is_timed(method: Method) -> bool:
    """Whether ``method`` has timed rounds."""
    return isinstance(method, OuterMethod) and method.seconds is not None


def round_clock(method: Method) -> RoundClock | None:
    """A clock for the rounds of a new run with ``method``; None unless it `is_timed`."""
    if isinstance(method, OuterMethod) and method.seconds is not None:
        return RoundClock(method.seconds, method.grace)
    return None


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)
