"""How fast shared steps are, what limits them, and the lines that tell the user."""

from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from ..auto.outlook import NO_GAIN
from ..core.tiles import Bits
from .auditor import AuditFindings
from .codings import Coding
from .plan import MAIN, WorkerSpeed, seconds_ahead, seconds_in_lockstep
from .times import total_computing

NOTABLE = 1.15
"""The factor by which a cure must speed up the run to be named, and by which a speed-up must change to be told again."""
STEADY = 8
"""Steps for which such a change must last."""


class Prospect(NamedTuple):
    """All that the speed of a run follows from. Times are seconds for each step, and speed-ups are relative to the
    script alone on the fastest worker."""

    steps: Sequence[Sequence[float]]  # the sizes of some steps' micro-batches
    speeds: Mapping[int, WorkerSpeed]
    loading: float = 0.0  # which each worker does for all micro-batches
    serial: float = 0.0  # for the optimizer, and the rest of the script
    coding: float = 0.0  # by the main worker, while it does not compute
    is_ahead: bool = False  # whether helpers work one step ahead
    keeps_last: bool = True  # see `Ends`
    uncut: Sequence[Sequence[float]] = ()  # the sizes of the micro-batches, if those of the steps are of their parts

    def alone(self, worker: int) -> float:
        """Of a step that this ``worker`` takes alone."""
        return (
            total_computing(self.speeds[worker], self.uncut or self.steps) / len(self.steps)
            + self.loading
            + self.serial
        )

    @property
    def fastest(self) -> int:
        return min(self.speeds, key=self.alone)

    @property
    def between(self) -> float:
        """What the main worker does between two steps."""
        return self.coding + self.loading + self.serial

    @property
    def seconds(self) -> float:
        """Of a shared step. The main worker does not deal if it is faster alone."""
        if self.is_ahead:
            return min(seconds_ahead(self.steps, self.speeds, self.between, self.keeps_last), self.alone(MAIN))
        return min(seconds_in_lockstep(self.steps, self.speeds) + self.between, self.alone(MAIN))

    @property
    def shared(self) -> float:
        """The speed-up of shared steps."""
        return self.alone(self.fastest) / self.seconds

    def throughput(self, workers: int) -> float:
        """That of this many of the fastest ``workers``, if each took steps of its own and never waited."""
        seconds = sorted(map(self.alone, self.speeds))[:workers]
        return sum(seconds[0] / each for each in seconds)

    def with_speeds(self, change: Callable[[int, WorkerSpeed], WorkerSpeed]) -> Prospect:
        return self._replace(speeds={worker: change(worker, speed) for worker, speed in self.speeds.items()})


class SpeedLimit(NamedTuple):
    """Something that may hold a run back, and what the user can do about it, both as clauses of a notice. It is named only if
    the run would be notably faster ``without`` it: see `worst_of`."""

    cause: str
    cure: str
    without: Prospect  # the run after that cure


def limits(prospect: Prospect) -> list[SpeedLimit]:
    """Those that follow from a ``prospect`` alone. Its measurer knows the parts of each `WorkerSpeed.delay`."""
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
    """The limit whose cure gains most; None if none gains much."""
    seconds, worst = min(((limit.without.seconds, limit) for limit in candidates), key=itemgetter(0))
    return worst if NOTABLE * seconds <= prospect.seconds else None


class Evidence(NamedTuple):
    """What the main worker knows before a step: all that a notice says, and all that limits its promise. The bottleneck is a
    function, because finding it takes many plans, and only a notice needs it."""

    prospect: Prospect
    coding: Coding
    is_known: bool  # whether all helpers have had enough jobs
    limit: Callable[[], SpeedLimit | None]
    audits: AuditFindings = AuditFindings()
    lapse: str = ""  # what a restart has lost
    gradient_error: float | None = None  # the last one that was measured, if working ahead would pay
    has_cut_norm: bool = False  # whether batch norm has had a part of a micro-batch
    was_ahead: bool = False  # whether any gradient so far was early

    @property
    def apart(self) -> list[str]:
        """In what the script differs from its lone run, although all works as it should."""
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
        """A sentence on the reason, other than a lag, not to promise the lone result; empty if there is none."""
        return self.lapse and f"The result will differ from that of the script alone, since {self.lapse}"

    @property
    def _lag(self) -> str:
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
    """What the last notice about shared steps has said. A new one is due only if it would say something else, so that the
    terminal stays quiet while measured times vary."""

    workers: int = 0
    speedup: float = 0.0
    is_ahead: bool = False
    caveat: str = ""


class Announcer:
    """Words the notices about the speed and the result of shared steps, and says when one is due.

    If sharing ``is_forced``, the user has chosen it already, and hears nothing of whole steps.
    """

    def __init__(self, is_forced: bool) -> None:
        self._may_suggest = not is_forced  # whole steps, which it does once
        self._told = Announcement()
        self._apart: set[str] = set()  # all that a line has named of `Evidence.apart`
        self._changed: int | None = None  # the step since which that speed-up seems wrong

    def notice(self, evidence: Evidence, step: int, most_workers: int) -> str:
        """What is to be said before this ``step``; usually nothing. Whole steps could use the ``most_workers``."""
        if not evidence.is_known:
            return ""
        return self._news(evidence, step) or self._suggestion(evidence.prospect, most_workers)

    def _suggestion(self, prospect: Prospect, most_workers: int) -> str:
        """What whole steps would give and cost, after a notice has said that sharing does not pay."""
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
        """The line for each further helper, for each new caveat, and after a lasting change."""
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
