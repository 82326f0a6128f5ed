"""Shared steps or whole ones: which are faster at the same loss, what limits them, and the lines that tell the user."""

import math
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from typing import Literal, NamedTuple, get_args

from .auditor import AuditFindings
from .codecs import Bits
from .codings import Coding
from .gaps import LIMIT
from .plan import MAIN, WorkerSpeed, seconds_ahead, seconds_in_lockstep
from .times import total_computing

Wish = Literal["auto", "always", "never"]
"""Whether a user wants steps to be shared."""
ADDED_POWER, ADDED_MOST = 0.6, 1.7
"""See `Prospect.whole`. `docs/decisions/shared-steps.md` has the reasons."""
CLEAR, CLOSE = 1.25, 1.1
"""Whole steps must seem `CLEAR` times as fast as shared ones to be chosen. The run returns below `CLOSE` times."""
LASTING_STEPS, LASTING_SECONDS = 24, 30.0
"""For how long they must seem so. Both double whenever the run has returned."""
SHORT_RUN = 100
"""With fewer steps left, whole ones do not make up for their warm-up and their last round."""
LOST_EXCHANGES = 3
"""The exchanges that whole steps cannot hide: at their start and at the run's end."""
NOTABLE = 1.15
"""The factor by which a cure must speed up the run to be named, and by which a speed-up must change to be told again."""
STEADY = 8
"""Steps for which such a change must last."""
NO_GAIN = 1.05
"""A speed-up below this counts as none."""
FEWER = "train fewer parameters (which changes the model)"
LARGER = "use a larger batch (which changes the model)"
SPLIT = "changes the model only if it has batch norm, or a loss that compares the examples of a batch"
"""What follows from smaller micro-batches."""


class StepChoice(NamedTuple):
    """Whether the run shares its steps from now on, and the notice that tells the user. The engine must follow it before its
    next step. The ``text`` is empty if there is nothing to tell."""

    shares: bool
    text: str


def checked_wish(name: str, value: object) -> Wish:
    """``value``, which the user has given as ``name``. Raises ``ValueError`` unless it is a `Wish`."""
    wishes: tuple[Wish, ...] = get_args(Wish)
    if value not in wishes:
        raise ValueError(f"{name} = {value!r}: must be auto, always or never")
    return wishes[wishes.index(value)]


def whole_steps(cause: str) -> str:
    """The line that says why a run does not share its steps."""
    return f"the workers take whole steps (local SGD), since {cause}"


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

    def alone(self, worker: int) -> float:
        """Of a step that this ``worker`` takes alone."""
        return total_computing(self.speeds[worker], self.steps) / len(self.steps) + self.loading + self.serial

    @property
    def fastest(self) -> int:
        return min(self.speeds, key=self.alone)

    @property
    def seconds(self) -> float:
        """Of a shared step. The main worker does not deal if it is faster alone."""
        between = self.coding + self.loading + self.serial
        if self.is_ahead:
            return min(seconds_ahead(self.steps, self.speeds, between, self.keeps_last), self.alone(MAIN))
        return min(seconds_in_lockstep(self.steps, self.speeds) + between, self.alone(MAIN))

    @property
    def shared(self) -> float:
        """The speed-up of shared steps."""
        return self.alone(self.fastest) / self.seconds

    def whole(self, steps_left: float = math.inf) -> float:
        """The speed-up at the same loss that whole steps can expect in the rest of the run, if a step's batch is large."""
        step = self.alone(self.fastest)
        throughput = sum(step / self.alone(worker) for worker in self.speeds)
        exchange = max(speed.delay + (len(self.speeds) - 1) * (speed.down + speed.up) for speed in self.speeds.values())
        lost = LOST_EXCHANGES * exchange / (max(1.0, steps_left) * step)
        return float(1 / (1 / min(throughput**ADDED_POWER, ADDED_MOST) + lost))

    def favours_whole(self, steps_left: float = math.inf) -> bool:
        return steps_left >= SHORT_RUN and self.whole(steps_left) >= CLEAR * self.shared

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
    speeds, fastest, count = prospect.speeds, prospect.fastest, len(prospect.steps[-1])
    swapped = {MAIN: speeds[fastest], fastest: speeds[MAIN]}
    halves = [[size / 2 for size in sizes for _ in range(2)] for sizes in prospect.steps]
    slow_main = SpeedLimit(
        f"worker {fastest} is faster than worker 0, which computes a part of every step",
        f"launch on the machine of worker {fastest}",
        prospect.with_speeds(lambda w, s: s._replace(pace=swapped.get(w, s).pace, floor=swapped.get(w, s).floor)),
    )
    too_few = SpeedLimit(
        f"{count} micro-batches are too few for these workers" if count > 1 else "a step has only one micro-batch",
        f"halve the batch size and double the accumulation (which {SPLIT})",
        prospect._replace(steps=halves).with_speeds(_with_lower_floor(halves)),
    )
    if prospect.alone(MAIN) < NOTABLE * prospect.alone(fastest):  # a swap of equals can only find a luckier plan
        return [too_few]
    return [slow_main, too_few]


def _with_lower_floor(steps: Sequence[Sequence[float]]) -> Callable[[int, WorkerSpeed], WorkerSpeed]:
    """A floor that is just the time of the smallest micro-batches so far need not hold for smaller ones."""
    smallest = 2 * min(map(min, steps))
    return lambda _, speed: speed if speed.floor > NOTABLE * smallest * speed.pace else speed._replace(floor=0.0)


def worst_of(prospect: Prospect, candidates: Sequence[SpeedLimit]) -> SpeedLimit | None:
    """The limit whose cure gains most; None if none gains much."""
    seconds, worst = min(((limit.without.seconds, limit) for limit in candidates), key=itemgetter(0))
    return worst if NOTABLE * seconds <= prospect.seconds else None


class Evidence(NamedTuple):
    """What the main worker knows before a step: all that `ModeSelector` chooses by, and all that limits the promise of its
    notice. The bottleneck is a function, because finding it takes many plans, and only a notice needs it."""

    prospect: Prospect
    coding: Coding
    is_known: bool  # whether all helpers have had enough jobs
    limit: Callable[[], SpeedLimit | None]
    audits: AuditFindings = AuditFindings()
    lapse: str = ""  # what a restart has lost
    gap: float | None = None  # the last one that was measured, if working ahead would pay
    was_ahead: bool = False  # whether any gradient so far was early

    @property
    def has_turns(self) -> bool:
        """Whether steps can only be shared by taking turns."""
        return len(self.prospect.steps[-1]) == 1

    @property
    def against_turns(self) -> str:
        """The gap as a cause, if that is what keeps the workers from taking turns."""
        if self.gap is None or self.gap <= LIMIT or self.prospect.is_ahead or not self.has_turns:
            return ""
        return f"taking turns would change a gradient by {_percent(self.gap)}"

    @property
    def apart(self) -> list[str]:
        """In what the script differs from its lone run, although all works as it should."""
        is_exact = self.coding.move is self.coding.gradient is Bits.DENSE
        differences = [] if is_exact else ["quantization"]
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
            gradient = "" if self.gap is None else f"a gradient by {_percent(self.gap)}, and "
            return f"Helpers work one step ahead (see --ahead), which changes {gradient}the result a little"
        cause = "" if self.gap is None else f", since that would change a gradient by {_percent(self.gap)}"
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


class ModeSelector:
    """Chooses between shared and whole steps, again at each step, and words the notices about that.

    It changes its choice only after the other way has seemed better for a while, and waits longer after each return, so a run
    does not flip back and forth. If it ``is_forced``, the run shares its steps in any case.
    """

    def __init__(self, is_forced: bool) -> None:
        self.shares = True
        self._is_forced = is_forced
        self._patience = 1  # the factor of `LASTING_STEPS` and `LASTING_SECONDS`
        self._against: tuple[int, float] | None = None  # the step and the time since which the other way seems better
        self._told = Announcement()
        self._apart: set[str] = set()  # all that a line has named of `Evidence.apart`
        self._changed: int | None = None  # the step since which that speed-up seems wrong

    def judge(self, evidence: Evidence | None, step: int, now: float, steps_left: float) -> StepChoice | None:
        """The choice for this ``step`` if there is something to tell. Without ``evidence``, no helper is timed."""
        if evidence is None:
            self._against = None
            return None if self.shares else self._turn(StepChoice(True, ""))
        prospect = evidence.prospect
        if not self.shares:
            is_over = prospect.whole() < CLOSE * prospect.shared
            if self._has_lasted(is_over, step, now, STEADY / LASTING_STEPS):
                self._patience *= 2
                return self._turn(StepChoice(True, "the workers share their steps again, since that is now as fast"))
            return None
        is_better = not self._is_forced and prospect.favours_whole(steps_left)
        if self._has_lasted(is_better, step, now, self._patience):
            return self._turn(StepChoice(False, _against_sharing(evidence)))
        return self._news(evidence, step) if evidence.is_known else None

    def _has_lasted(self, holds: bool, step: int, now: float, factor: float) -> bool:
        if not holds:
            self._against = None
            return False
        first_step, began = self._against = self._against or (step, now)
        return step - first_step >= factor * LASTING_STEPS and now - began >= factor * LASTING_SECONDS

    def _turn(self, choice: StepChoice) -> StepChoice:
        self.shares, self._against, self._told = choice.shares, None, Announcement()
        return choice

    def _news(self, evidence: Evidence, step: int) -> StepChoice | None:
        """The line for shared steps: for each further helper, for each new caveat, and after a lasting change."""
        prospect, told = evidence.prospect, self._told
        news = Announcement(len(prospect.speeds), prospect.shared, prospect.is_ahead, evidence.caveat)
        has_changed = max(news.speedup, told.speedup) > NOTABLE**2 * min(news.speedup, told.speedup)
        self._changed = (self._changed or step) if has_changed else None
        is_told = news.workers <= told.workers and (news.is_ahead, news.caveat) == (told.is_ahead, told.caveat)
        is_told &= self._apart.issuperset(evidence.apart)
        if is_told and step < (self._changed or step) + STEADY:
            return None
        self._apart.update(evidence.apart)
        self._told, self._changed = news, None
        return StepChoice(True, _for_sharing(evidence))


def _for_sharing(evidence: Evidence) -> str:
    prospect, limit = evidence.prospect, evidence.limit()
    seconds = prospect.seconds
    if seconds >= prospect.alone(MAIN):
        cause = evidence.against_turns or "sharing them would be no faster"
        sentences = [f"worker 0 takes its steps alone, since {cause}", "It tries again later"]
    else:
        speed = f"up to {prospect.alone(prospect.fastest) / seconds:.1f} times as fast as the fastest alone"
        if prospect.alone(MAIN) < NO_GAIN * seconds:
            speed = "hardly faster than worker 0 alone, so the others get few jobs or none"
        count = len(prospect.steps[-1])
        way = (
            "take turns to compute the steps" if evidence.has_turns else f"share the {count} micro-batches of each step"
        )
        sentences = [f"{len(prospect.speeds)} workers {way} with {evidence.coding}, {speed}", *evidence.promise]
    if limit is not None and len(sentences) < 3:  # what changes the result matters more than speed
        sentences.append(f"The bottleneck is that {limit.cause}: to gain more, {limit.cure}")
    return ". ".join(sentences)


def _against_sharing(evidence: Evidence) -> str:
    prospect, limit = evidence.prospect, evidence.limit()
    cause = evidence.against_turns or ("sharing them gains little" if limit is None else limit.cause)
    sentences = [whole_steps(cause)]
    if not evidence.has_turns:  # that flag means lockstep, in which one micro-batch cannot be shared
        speedup = prospect._replace(is_ahead=False).shared
        flag = "Shared steps (--share-steps always) would give nearly the model of one worker"
        sentences.append(f"{flag}, up to {speedup:.1f} times as fast")
    sentences.append("The run returns to shared steps when they pay" + (f": for that, {limit.cure}" if limit else ""))
    return ". ".join(sentences)
