"""Predicts how much faster shared steps are than one worker, finds the bottleneck, and words the notices about both."""

from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from ..auto.outlook import NO_GAIN
from ..core.tiles import Bits
from .auditor import AuditFindings
from .pieces import Coding
from .plan import MAIN, WorkerSpeed, seconds_ahead, seconds_in_lockstep
from .times import total_computing

NOTABLE = 1.15
"""The factor by which a cure must speed up the run to be suggested. A speed-up is announced again if it changes by the
square of this."""
STEADY = 8
"""The number of steps for which such a change must last before it is announced."""


class Prospect(NamedTuple):
    """A performance model of a run, from which its speed with and without helpers is predicted.

    Times are seconds per step. Speed-ups are relative to the script running alone on the fastest worker.
    """

    steps: Sequence[Sequence[float]]
    """A few typical steps, each as the sizes of its micro-batches."""
    speeds: Mapping[int, WorkerSpeed]
    """The speed of each worker, by number."""
    loading: float = 0.0
    """The time for loading all micro-batches of a step, which a worker needs however many of them it computes."""
    serial: float = 0.0
    """The time for the optimizer and the rest of the script."""
    coding: float = 0.0
    """The time in which the main worker encodes and decodes messages instead of computing."""
    is_ahead: bool = False
    """Whether helpers work one step ahead."""
    keeps_last: bool = True
    """Whether the main worker must compute each step's last micro-batch: see `Ends`."""
    uncut: Sequence[Sequence[float]] = ()
    """If the steps are cut, the sizes of their whole micro-batches. `steps` then has those of the parts."""

    def alone(self, worker: int) -> float:
        """Return the seconds of a step that this ``worker`` takes without any help."""
        return (
            total_computing(self.speeds[worker], self.uncut or self.steps) / len(self.steps)
            + self.loading
            + self.serial
        )

    @property
    def fastest(self) -> int:
        """The number of the worker that would be fastest alone."""
        return min(self.speeds, key=self.alone)

    @property
    def between(self) -> float:
        """The seconds that the main worker needs between two steps."""
        return self.coding + self.loading + self.serial

    @property
    def seconds(self) -> float:
        """The seconds of a shared step. That is at most the main worker's time alone, since it deals no jobs that slow
        it down."""
        if self.is_ahead:
            return min(seconds_ahead(self.steps, self.speeds, self.between, self.keeps_last), self.alone(MAIN))
        return min(seconds_in_lockstep(self.steps, self.speeds) + self.between, self.alone(MAIN))

    @property
    def shared(self) -> float:
        """The speed-up of shared steps over the fastest worker alone."""
        return self.alone(self.fastest) / self.seconds

    def throughput(self, workers: int) -> float:
        """Return the relative throughput of this many of the fastest ``workers``, if each took steps of its own and
        never waited."""
        seconds = sorted(map(self.alone, self.speeds))[:workers]
        return sum(seconds[0] / each for each in seconds)

    def with_speeds(self, change: Callable[[int, WorkerSpeed], WorkerSpeed]) -> Prospect:
        """Return a copy in which ``change`` has replaced each speed. It gets the worker's number and its speed."""
        return self._replace(speeds={worker: change(worker, speed) for worker, speed in self.speeds.items()})


class SpeedLimit(NamedTuple):
    """A possible bottleneck of a run, and what the user can do about it. A notice names it only if the run would be
    notably faster without it: see `worst_of`."""

    cause: str
    """The bottleneck, as a clause of that notice."""
    cure: str
    """The advice, likewise."""
    without: Prospect
    """The model of the run after the user has followed that advice."""


def limits(prospect: Prospect) -> list[SpeedLimit]:
    """Return the bottlenecks that a ``prospect`` shows by itself, which is only a slow main worker. `Measures.limit_of`
    adds those for which one must know what each `WorkerSpeed.delay` consists of."""
    speeds, fastest = prospect.speeds, prospect.fastest
    if prospect.alone(MAIN) < NOTABLE * prospect.alone(fastest):  # a swap of equals can only find a luckier plan
        return []
    swapped = {MAIN: speeds[fastest], fastest: speeds[MAIN]}
    slow_main = SpeedLimit(
        f"worker {fastest} is faster than worker 0, which computes a part of every step",
        f"launch on the machine of worker {fastest}",
        prospect.with_speeds(lambda w, s: s._replace(pace=swapped.get(w, s).pace, floor=swapped.get(w, s).floor)),
    )
    return [slow_main]


def worst_of(prospect: Prospect, candidates: Sequence[SpeedLimit]) -> SpeedLimit | None:
    """Return the bottleneck whose cure would gain most, or None if none gains the factor `NOTABLE`."""
    seconds, worst = min(((limit.without.seconds, limit) for limit in candidates), key=itemgetter(0))
    return worst if NOTABLE * seconds <= prospect.seconds else None


class Evidence(NamedTuple):
    """What the main worker knows before a step about the run's speed, and about how its result may differ from that of
    the script alone. A notice is worded from this."""

    prospect: Prospect
    coding: Coding
    """The quantization that is in use."""
    is_known: bool
    """Whether enough has been measured to say anything. All helpers must have had several jobs."""
    limit: Callable[[], SpeedLimit | None]
    """Returns the bottleneck. It is a function because that takes many plans, and only a notice needs it."""
    audits: AuditFindings = AuditFindings()
    lapse: str = ""
    """Why the run can no longer give the result of the script alone, such as state that a restart has lost; else
    empty."""
    gradient_error: float | None = None
    """The measured error of early gradients, if working ahead would pay."""
    has_cut_norm: bool = False
    """Whether batch norm has seen a part of a micro-batch in place of the whole."""
    was_ahead: bool = False
    """Whether any early gradient has counted so far."""

    @property
    def apart(self) -> list[str]:
        """The ways in which the run differs from the script alone even though everything works as it should."""
        is_exact = self.coding.weight_delta is self.coding.gradient is Bits.DENSE
        differences = [] if is_exact else ["quantization"]
        differences += ["batch norm within each part"] if self.has_cut_norm else []
        return [*differences, "its random numbers"] if self.audits.is_random else differences

    @property
    def promise(self) -> list[str]:
        """Up to two sentences on what the user may expect of the result."""
        if caveats := [sentence for sentence in (self._lag, self.caveat) if sentence]:
            return caveats
        apart, count = " and ".join(self.apart), self.audits.passed
        checked = f" ({count} audit{'s' if count > 1 else ''} found no difference)" if count else ""
        return [f"The script trains as it would alone{apart and f', apart from {apart}'}{checked}"]

    @property
    def caveat(self) -> str:
        """A sentence about the `lapse`, or "" if there is none."""
        return self.lapse and f"The result will differ from that of the script alone, since {self.lapse}"

    @property
    def _lag(self) -> str:
        """A sentence on how working ahead affects the result, or "" if helpers have never done so."""
        if self.prospect.is_ahead:
            gradient = "" if self.gradient_error is None else f"a gradient by {_percent(self.gradient_error)}, and "
            return f"Helpers work one step ahead (see --ahead), which changes {gradient}the result a little"
        cause = (
            ""
            if self.gradient_error is None
            else f", since that would change a gradient by {_percent(self.gradient_error)}"
        )
        return f"Helpers no longer work ahead{cause}" if self.was_ahead else ""


def _percent(share: float) -> str:
    return f"about {100 * share:.0f} %" if share >= 0.01 else "1 % or less"


class Announcement(NamedTuple):
    """What the last notice about shared steps has said. A new notice is due only if it would say something else, so
    that the terminal stays quiet while measured times vary."""

    workers: int = 0
    speedup: float = 0.0
    is_ahead: bool = False
    caveat: str = ""


class Announcer:
    """Words the notices about the speed and the result of shared steps, and decides when one is due.

    Args:
        is_forced: Whether the user has explicitly asked for shared steps. If so, whole steps are never suggested.
    """

    def __init__(self, is_forced: bool) -> None:
        self._may_suggest = not is_forced  # whole steps, which it does once
        self._told = Announcement()
        self._apart: set[str] = set()  # all that a line has named of `Evidence.apart`
        self._changed: int | None = None  # the step since which that speed-up seems wrong

    def notice(self, evidence: Evidence, step: int, most_workers: int) -> str:
        """Return the notice to show before this ``step``, which is usually "". ``most_workers`` is the number of
        workers that a run with whole steps could use."""
        if not evidence.is_known:
            return ""
        return self._news(evidence, step) or self._suggestion(evidence.prospect, most_workers)

    def _suggestion(self, prospect: Prospect, most_workers: int) -> str:
        """Return a suggestion to use whole steps, at most once, if sharing is known not to pay and they would be
        faster."""
        if not self._may_suggest or max(self._told.speedup, prospect.shared) >= NO_GAIN:
            return ""
        if (throughput := prospect.throughput(most_workers)) < NOTABLE:
            return ""
        self._may_suggest = False
        return (
            f"a new run with --share-steps never would have up to {throughput:.1f} times the throughput of the fastest "
            "worker. It would take whole steps (local SGD), and end with another and often worse model"
        )

    def _news(self, evidence: Evidence, step: int) -> str:
        """Return a notice if there is a further helper, a new caveat, or a lasting change of the speed-up."""
        prospect, told = evidence.prospect, self._told
        news = Announcement(len(prospect.speeds), prospect.shared, prospect.is_ahead, evidence.caveat)
        has_changed = max(news.speedup, told.speedup) > NOTABLE**2 * min(news.speedup, told.speedup)
        self._changed = (self._changed or step) if has_changed else None
        is_told = news.workers <= told.workers and (news.is_ahead, news.caveat) == (told.is_ahead, told.caveat)
        is_told &= self._apart.issuperset(evidence.apart)
        if is_told and step < (self._changed or step) + STEADY:
            return ""
        self._apart.update(evidence.apart)
        self._told, self._changed = news, None
        return _for_sharing(evidence)


def _for_sharing(evidence: Evidence) -> str:
    """Word the notice about how the steps are shared. It has at most three sentences."""
    prospect, limit = evidence.prospect, evidence.limit()
    seconds = prospect.seconds
    if seconds >= prospect.alone(MAIN):
        sentences = ["worker 0 takes its steps alone, since sharing them would be no faster", "It tries again later"]
    else:
        speed = f"up to {prospect.alone(prospect.fastest) / seconds:.1f} times as fast as the fastest alone"
        if prospect.alone(MAIN) < NO_GAIN * seconds:
            speed = "hardly faster than worker 0 alone, so the others get few jobs or none"
        count = len(prospect.steps[-1])
        way = "cut the batch of each step" if prospect.uncut else f"share the {count} micro-batches of each step"
        sentences = [f"{len(prospect.speeds)} workers {way} with {evidence.coding}, {speed}", *evidence.promise]
    if limit is not None and len(sentences) < 3:  # what changes the result matters more than speed
        sentences.append(f"The bottleneck is that {limit.cause}: to gain more, {limit.cure}")
    return ". ".join(sentences)
