"""The dealer's records: of each `Helper` and its `Capacity`, of each `OpenJob`, and of each `OpenStep`.

They say where every micro-batch of an unfinished step is, and which kind of work a helper may get.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from ..runtime.protocol.accounts.jobs import JobExtent, WeightRead
from .auditor import AuditRecord
from .backoff import Backoff
from .pieces import Coding
from .plan import WorkerSpeed

FIRST_REST, LONGEST_REST = 4, 256
"""The steps between two trials of a helper that gets no other jobs."""
FAULTS = 3
"""Jobs in a row without a usable gradient, after which a helper gets only trials."""
FIRST_READING, LONGEST_READING = 16, 1024
"""The steps for which a habit of reading the weights is believed without a further job."""
RECENT_READ = 64
"""The steps after any read of the weights in which the script may well read them again, as for a merge now and then."""


@dataclass
class OpenJob:
    """The dealer's record of a job: the micro-batches that a helper has, and when their gradient is expected.

    The record lasts until the helper reports, even if the job is overdue by then. A gradient that has arrived
    completely still counts after the helper has left. Only the dealer and its planner and measures change it.
    """

    helper: Helper
    sizes: dict[int, float]  # by index
    coding: Coding
    followers: int
    """The number of helpers that were sent the job's weight delta, and so have shared the link."""
    senders: int
    """The number of jobs that were dealt together, whose gradients share the link."""
    began: float
    expected: float
    """When its gradient is expected at the main worker."""
    has_arrived: bool = False
    repeated: float = 0.0  # the size of a micro-batch that it computes twice, to measure the gradient error
    is_early: bool = False  # whether it was given out during the step before its own
    is_duplicate: bool = False  # whether it repeats micro-batches of the main worker, so that nobody awaits it
    is_sent: bool = True  # see `Audit.sends_gradient`
    computing: float = 0.0  # the seconds that the helper is expected to need for its micro-batches
    sending: float = 0.0  # and after them, until its gradient is there
    transfer: float = 0.0  # for which its whole gradient is on the link
    is_open: bool = False
    """Whether the job may still grow: see `plan`."""
    has_begun: bool = False
    """Whether a claim has shown that the helper has begun it."""
    timed: set[int] = field(default_factory=set)  # the micro-batches whose times are recorded

    @property
    def extent(self) -> JobExtent:
        return JobExtent(list(self.sizes), self.is_open)

    def grow(self, sizes: Mapping[int, float], speed: WorkerSpeed) -> None:
        """Add micro-batches with these ``sizes``, which the helper computes with this ``speed``."""
        self.sizes.update(sizes)
        more = sum(map(speed.computing, sizes.values()))
        sending = speed.sending(self.last_size, self.senders)
        self.expected += more + sending - self.sending
        self.computing += more
        self.sending = sending

    @property
    def last_size(self) -> float:
        return next(reversed(self.sizes.values()))

    @property
    def computed(self) -> float:
        """When the helper is expected to be free for another job."""
        return self.expected - self.sending

    def note_claim(self, done: int, speed: WorkerSpeed, now: float) -> None:
        """Correct the expectation, since the helper has ``done`` this many micro-batches, and begins the next one
        ``now``."""
        self.has_begun = True
        self.expected = now + sum(map(speed.computing, list(self.sizes.values())[done:])) + self.sending


class Helper:
    """The dealer's record of a helper, from joining until leaving: its jobs, its failures, and its script's habits.

    A helper that the plans leave out gets a *trial* from time to time, to measure its speed again. That is a small
    micro-batch which the main worker computes too, so that no step waits for it.

    Args:
        is_near: Whether it and the main worker are both on the host's machine.
        audits: What its audits have shown. The `Auditor` keeps this up to date.
        step: The main worker's step in which it joins.
    """

    def __init__(self, is_near: bool, audits: AuditRecord, step: int = 0) -> None:
        self.is_near = is_near
        self.audits = audits
        self.jobs: dict[int, OpenJob] = {}
        """Its jobs, by step. There are at most two. Each stays until the helper reports, even if it is no longer
        awaited."""
        self.last_step = step
        """The last step for which it has got a job."""
        self.last_share = step
        """The last step for which it has got a job whose gradient was to count."""
        self.faults = 0
        """How many of its latest jobs in a row have brought no usable gradient."""
        self.rest = Backoff(FIRST_REST, LONGEST_REST)
        self.has_other_data = False
        """Whether its own data differ from the main worker's."""
        self._last_read: WeightRead | None = None
        self._reading = Backoff(FIRST_READING, LONGEST_READING)
        self._may_read_until = 0

    @property
    def is_planned(self) -> bool:
        """Whether the plan of a step may give it a share."""
        return self.faults < FAULTS and not self.audits.owed

    def try_begin_trial(self, step: int, is_known: bool) -> bool:
        """Return whether the helper gets a trial in this ``step``, and if so schedule the next one. Until its speed
        ``is_known``, it always gets one, since it may be faster than it seems."""
        # One that loads slowly drops a job that it has not expected, to be ready for the next step.
        if is_known and self.faults % FAULTS:
            return True
        if not is_known:
            self.rest.recover()
        elif self.rest.is_paused(step):
            return False
        self.rest.pause(step)
        return True

    def note_read(self, read: WeightRead, step: int) -> None:
        """Record what its script has done after a job. A single read, as for a log, is no habit."""
        if read is WeightRead.NONE:
            self._reading.recover()
        else:
            self._may_read_until = step + RECENT_READ
            if self._last_read is not WeightRead.NONE:
                self._reading.extend(step)
        self._last_read = read

    def may_read(self, step: int) -> bool:
        """Whether its script may read the weights after this ``step``, even if that is no habit."""
        return step < self._may_read_until or self.habitual_read(step) is not None

    def habitual_read(self, step: int) -> WeightRead | None:
        """How its script is expected to read the weights after this ``step``; None if it is not."""
        return self._last_read if self._reading.is_paused(step) else None

    def note_fault(self, is_grave: bool = False) -> None:
        """Record a job without a usable gradient. If that ``is_grave``, it counts as the last one of `FAULTS`."""
        self.faults += (FAULTS - self.faults % FAULTS) if is_grave else 1

    def note_success(self, is_checked: bool) -> None:
        """Record a complete job. Unless its gradient ``is_checked``, a helper that has rested gets one more chance."""
        self.faults = 0 if is_checked or self.faults < FAULTS else FAULTS - 1


class HelperPool(dict[int, Helper]):
    """The helpers that are connected at present, by their worker numbers. Only the `Dealer` adds and removes them."""

    @property
    def idle(self) -> list[int]:
        """The helpers that have no job."""
        return [worker for worker, helper in self.items() if not helper.jobs]

    def note_read(self, worker: int, read: WeightRead | None, step: int) -> None:
        """Record the `JobDone.read` that a helper has reported during this ``step``, unless it has left."""
        if read is not None and worker in self:
            self[worker].note_read(read, step)

    def habitual_read(self, step: int) -> WeightRead | None:
        """Return how some helper's script is expected to read the weights after this ``step``; None if none is."""
        return next(filter(None, (helper.habitual_read(step) for helper in self.values())), None)


First = Literal["free", "wanted", "needed"]
"""Whether the main worker keeps a step's first micro-batch: never, if there are two for each worker, or always."""


class Ends(NamedTuple):
    """Says whether the main worker must compute a step's first or last micro-batch itself. Its script could notice
    otherwise: a library may wait for the last micro-batch before it steps, or watch the first one. No plan gives those
    to a helper."""

    first: First = "free"
    keeps_last: bool = True
    needs_notice: bool = False
    """Whether a helper's script must know before a micro-batch that it is its last: see `JobCourse`."""


class OpenStep:
    """Tracks the micro-batches of an unfinished step, which has this ``number``. Each micro-batch is in exactly one
    place at any time: in the `queue` of those that nobody has yet, in a job that is `awaited`, or `counted` in the
    gradient."""

    def __init__(self, number: int, sizes: Sequence[float], ends: Ends) -> None:
        self.number = number
        self.sizes = sizes
        self.uncut = sizes
        """The sizes of the script's micro-batches. If those are cut, everything else here is about their parts."""
        self.ends = ends
        self.queue = list(range(len(sizes)))
        self.awaited: dict[int, OpenJob] = {}
        """The jobs whose gradients are to count, by helper."""
        self.counted: Counter[int] = Counter()
        """How many micro-batches each worker has contributed."""
        self.shares: dict[int, float] = {}
        """The fraction of the step that each helper has contributed."""
        self.early = 0
        """How many micro-batches were computed at an estimate of the weights."""
        self.gradient_error: float | None = None
        """The error of an early gradient, if a helper has reported one during this step."""
        self.is_audited = False
        """Whether the main worker computes all of it, for an audit."""
        self.reserved: set[int] = set()
        """Further micro-batches that the main worker keeps."""
        self.began, self.ended = 0.0, math.inf
        """When the main worker has begun it, and when it has had the whole gradient."""
        self.own_seconds = 0.0
        """The seconds that the main worker has spent computing, and coding messages."""
        self.own: int | None = None
        """The last micro-batch that the main worker has begun."""
        self.own_began: float | None = None
        """When it began that micro-batch; None once it has finished it."""
        self.seconds = 0.0
        """The step's duration according to the latest plan."""
        self.considered: set[int] = set()
        """The helpers that a deal has taken into account."""
        self.served: set[int] = set()
        """The helpers that have got a job. None gets a second one, whose gradient could be mistaken for that of the
        first."""
        self.dealt: set[int] = set()
        """The helpers that have had a job which was to count. Even one that is taken back changes the order of the
        rest."""
        self.has_planned = False
        """Whether a helper has got a job whose gradient is to count."""
        self.was_planned_ahead = False
        """Whether early jobs for this step have been considered, during the step before it."""

    @property
    def is_cut(self) -> bool:
        return len(self.sizes) > len(self.uncut)

    @property
    def queued(self) -> dict[int, float]:
        """The sizes of the micro-batches in the queue, by index."""
        return {index: self.sizes[index] for index in self.queue}

    @property
    def open_jobs(self) -> dict[int, OpenJob]:
        """Those that may still grow, by helper. Without any, the main worker computes the queue."""
        return {helper: job for helper, job in self.awaited.items() if job.is_open}

    def take(self, indices: Iterable[int]) -> dict[int, float]:
        """Remove micro-batches from the queue. Returns their sizes."""
        taken = {index: self.sizes[index] for index in indices}
        self.queue = [index for index in self.queue if index not in taken]
        return taken

    def kept(self, workers: int) -> set[int]:
        """The micro-batches in the queue that no helper may get, in a run with this many ``workers``."""
        count, (first, keeps_last, _) = len(self.sizes), self.ends
        kept = self.reserved | ({count - 1} if keeps_last else set())
        if first == "needed" or (first == "wanted" and count >= 2 * workers):
            kept.add(0)
        return kept.intersection(self.queue)

    def take_back(self, helper: int) -> None:
        """Put the micro-batches of a helper's job back into the queue, if that is awaited."""
        if (job := self.awaited.pop(helper, None)) is not None:
            self.requeue(job.sizes)

    def requeue(self, indices: Iterable[int]) -> None:
        self.queue = sorted([*self.queue, *indices])


FIRST_BAN, LONGEST_BAN = 200, 3200
"""The steps for which a helper gets no micro-batch of a size at which it has failed. A ban ends because memory may be
free again, and because a script also fails for other reasons."""
REMEMBERED = 64
"""How many of a helper's last micro-batches show what fits."""


class Capacity:
    """Limits the size of a helper's micro-batches, once it has failed on a larger one than any that it is known to
    manage. The limit outlasts the helper's process, since running out of memory ends most scripts, but it expires after
    a while."""

    def __init__(self) -> None:
        self.limit = math.inf
        """The helper gets only smaller sizes."""
        self._fitting: deque[float] = deque(maxlen=REMEMBERED)
        self._ban = Backoff(FIRST_BAN, LONGEST_BAN)
        self._failed = math.inf  # the size that has caused the last ban
        self._is_tried = False  # whether the helper has computed a micro-batch, or has broken one off

    def add(self, sizes: Iterable[float]) -> None:
        """Record that the helper has computed micro-batches of these ``sizes``."""
        for size in sizes:
            self._fitting.append(size)
            self._is_tried = True
            if size >= self._failed:
                self._failed = math.inf
                self._ban.recover()

    def fail(self, size: float, step: int, smallest: float, is_broken_off: bool) -> bool:
        """Record that the helper has failed on a micro-batch. Returns whether it gets a `limit` for that.

        A failure outdates the successes with this ``size`` or more, since another program may have taken memory. So the
        second one sets a limit. Without any success, the helper is hoped to manage the ``smallest`` size of the
        ``step``. See `Timing` for ``is_broken_off``: a script may begin with a look at one micro-batch.
        """
        if is_broken_off and not self._is_tried:
            self._is_tried = True
            return False
        fitting = max(self._fitting, default=smallest)
        if fitting >= size:
            self._fitting = deque((each for each in self._fitting if each < size), maxlen=REMEMBERED)
            return False
        self.limit, self._failed = (fitting + size) / 2, size
        self._ban.pause(step)
        return True

    def begin(self, step: int) -> None:
        """Lift the limit if its time is over with this ``step``."""
        if not self._ban.is_paused(step):
            self.limit = math.inf
