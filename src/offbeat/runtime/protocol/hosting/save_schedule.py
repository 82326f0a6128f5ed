"""When snapshots, checkpoints, moving averages and guests' copies are saved. All times are in seconds."""

import math
from collections import deque
from statistics import median

SHORTEST, USUAL, LONGEST = 30.0, 600.0, 1800.0
"""The interval of a young run, that of an old one, and the most to which slow writes can stretch it."""
AGE_FACTOR = 20.0
"""Between `SHORTEST` and `USUAL`, a crash costs at most one part in this number of the time so far."""
SNAPSHOT_COST, CHECKPOINT_COST, AVERAGE_COST = 20.0, 50.0, 100.0
"""Saves are this many times as far apart as one takes. The latter two can hold up a script."""
WRITES = 5
"""How many of the last writes count for the median duration."""
COPY_BYTES_PER_SECOND = 5e8
"""Bytes per second at which a file is expected to enter the file system's cache."""
RETRY_PAUSE = 5.0
"""The pause after a failed write. It doubles with each further failure, up to the interval."""
COPY_INTERVAL = 540.0
"""The age at which a guest's copy is replaced. That leaves a minute of `USUAL` to write the next one."""
DOWNLOAD_BYTES_PER_SECOND = 2e6
"""Bytes per second at which a guest gets checkpoints on average, which spares the processors and its disk."""
NOTABLE_WRITES = 20.0
"""Gigabytes a day from which a user is told. Fewer would take decades to wear out an SSD."""


def usual_interval(age: float) -> float:
    """The interval for quick saves in a run of this ``age``. Rare ones spare the disk of a long run."""
    return max(SHORTEST, min(USUAL, age / AGE_FACTOR))


def download_interval(size: float) -> float:
    """The least time between the starts of two checkpoints of ``size`` bytes on their way to a guest."""
    return min(size / DOWNLOAD_BYTES_PER_SECOND, COPY_INTERVAL)


class SaveSchedule:
    """Says when one kind of file is to be saved next. The first save is due at once, unless `plan` is called before.

    Saves are ``cost_factor`` times as far apart as the median of the last writes has taken, but at most `LONGEST`. So
    one write that stalls changes nothing, and a slow disk cannot end the saving. It has no clock: its owner passes the
    time, reports each write, and compares `due` with the present.
    """

    def __init__(self, cost_factor: float = 0.0) -> None:
        self.interval = SHORTEST
        """From the last `plan` to the next save."""
        self.due = -math.inf
        """The time of the next save."""
        self._cost_factor = cost_factor
        self._durations = deque([0.0] * (WRITES // 2), maxlen=WRITES)  # so that the first write does not decide alone
        self._retry_pause = 0.0
        self._longest = math.inf  # see `plan_restart`

    def plan(self, now: float, least: float, is_fixed: bool = False, expected: float = 0.0) -> None:
        """Make the next save due at ``least`` this long after ``now``, or exactly if the interval ``is_fixed``. A write
        is ``expected`` to take at least that long."""
        self.interval = least
        if not is_fixed:
            duration = max(expected, median(self._durations))
            self.interval = max(least, min(LONGEST, self._cost_factor * duration))
        self._longest *= 2
        self.interval = min(self.interval, self._longest)
        self.due = now + self.interval

    def plan_restart(self, now: float, interval: float, restarts: int) -> None:
        """`plan` for a process that continues from a save, whose successor was due after this ``interval``.

        None of the processes so far has lived that long. So each of the ``restarts`` from that save halves the
        interval, and each further save only doubles it again.
        """
        self.interval = self._longest = interval * 0.5**restarts
        self.due = now + self.interval

    def note_saved(self, duration: float) -> None:
        """Record a write that has succeeded."""
        self._durations.append(duration)
        self._retry_pause = 0.0

    def note_failed(self, now: float) -> None:
        """Record a write that has failed, and make the next attempt due soon."""
        self._retry_pause = min(max(RETRY_PAUSE, 2 * self._retry_pause), self.interval)
        self.due = now + self._retry_pause

    def hurry(self) -> None:
        """Make the next save due at once."""
        self.due = -math.inf

    @property
    def is_retrying(self) -> bool:
        """Whether the last write has failed."""
        return self._retry_pause > 0


def daily_use(snapshot: float, weights: float, checkpoint: float, every: float | None, has_guests: bool) -> str:
    """A sentence on what a long run writes and sends in a day; empty if that is less than `NOTABLE_WRITES`.

    ``snapshot``, ``weights`` and ``checkpoint`` are sizes in bytes, the last one 0 with whole steps. ``every`` is the
    user's interval.
    """

    def interval(size: float, cost_factor: float) -> float:
        schedule = SaveSchedule(cost_factor)
        schedule.plan(0.0, every or USUAL, every is not None, size / COPY_BYTES_PER_SECOND)
        return schedule.interval

    def daily(size: float, seconds: float) -> float:
        return size / 1e9 * 86_400 / seconds

    between_checkpoints = interval(checkpoint, CHECKPOINT_COST)
    written = daily(snapshot, interval(snapshot, SNAPSHOT_COST)) + daily(checkpoint, between_checkpoints)
    if written < NOTABLE_WRITES:
        return ""
    text = f"in a long run, saving writes about {written:,.0f} GB a day to the host's disk"
    cure = "A longer --snapshot-every lowers that"
    if has_guests:
        downloaded = daily(checkpoint, max(between_checkpoints, download_interval(checkpoint)))
        text += f". Each guest writes about {downloaded + daily(weights, COPY_INTERVAL):,.0f} GB"
        if checkpoint:
            text += f", and downloads up to {downloaded:,.0f} GB for that"
        cure += ", and offbeat join --no-copy spares a guest"
    return f"{text}. {cure}"
