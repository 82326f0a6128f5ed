"""What the launcher remembers about each process of a run: how it has ended, how often, and when to restart it."""

import math
import signal
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto

from .._base.last_words import LastWords, Status
from .._base.porting import advice

SHOWN_LINES = 8
"""Lines at the end of a process's output that are shown to the user."""
HEALTHY = 60.0
"""After a process has run for this number of seconds, the pause before its restart is reset to `PAUSE`."""
PAUSE, MAX_PAUSE = 0.25, 10.0
"""Seconds before the first restart, and at most; they double with each restart."""
QUICK = 30.0
"""A process that fails within this number of seconds of its start has failed at the start."""
CRASHED = 0xC000_0000
"""Exit statuses from this one on are errors of Windows, such as an access violation."""


class ProcessState(Enum):
    """Where a process is in its cycle of starts, deaths and restarts."""

    IDLE = auto()  # not started yet
    RUNNING = auto()
    DEAD = auto()  # has ended, and may be restarted
    WAITING = auto()  # for its restart
    ENDED = auto()  # for good


@dataclass
class ProcessRecord:
    """What the launcher remembers about a server or a worker, through all its restarts.

    Times are in seconds of the monotonic clock.
    """

    name: str
    number: int
    is_server: bool
    log: str
    state: ProcessState = ProcessState.IDLE
    listening: bool = False  # a server accepts workers

    started: float = 0.0
    ended: float = 0.0
    code: int = -1  # of the last exit, as in `Exited`
    lines: tuple[str, ...] = ()  # the end of its output then
    words: LastWords = field(default_factory=LastWords)

    terminated: bool = False  # it was asked to stop
    killed: bool = False  # by the launcher
    returns: bool = False  # it was asked to stop only for a pause
    grace: float = 0.0  # seconds between the two
    deadline: float = math.inf  # when they are over

    joins: int = 0  # of a worker: how often it had joined when its process was started
    steps: int = 0  # of a worker: its gradients until then
    joined: bool = False  # whether its process has joined
    stepped: bool = False  # whether its process has delivered a gradient
    was_stopped: bool = False  # whether its process has left the run because it was asked to, by anyone

    pause: float = 0.0  # seconds before the last restart
    restart_at: float = 0.0
    restarts: float = 0.0  # a leaky bucket: the limit for an hour leaks out in an hour
    counted: float = 0.0  # when the bucket was last updated
    failure: int = 0  # the last `status`
    failures: int = 0  # how often in a row it has failed at its start with that one
    failed_at: Counter[int | str] = field(default_factory=Counter)  # its failures, by the run's steps and by checkpoint

    @property
    def has_ended_itself(self) -> bool:
        """Whether its script has come to its end, or has exited without an error."""
        return self.state is ProcessState.ENDED and self.code == 0 and not (self.was_stopped or self.terminated)

    @property
    def outcome(self) -> str:
        """How the process has ended, as the end of a sentence."""
        if self.code >= CRASHED:
            return f"has crashed with status 0x{self.code:X}"
        return f"was killed by {signal_name(-self.code)}" if self.code < 0 else f"ended with status {self.code}"

    @property
    def output(self) -> str:
        """The `refusal`, or else the end of its output, to append to a message."""
        shown = [f"ValueError: {self.refusal}"] if self.refusal else self.lines[-SHOWN_LINES:]
        lines = "".join(f"\n    {line}" for line in (*shown, *advice(shown)))
        return lines or f" (it has printed nothing; its log is {self.log})"

    @property
    def status(self) -> int:
        """Its exit status, or the finer one of its `LastWords`."""
        is_finer = self.code > 0 and self.words.status is not Status.UNKNOWN
        return self.words.status if is_finer else self.code

    @property
    def refusal(self) -> str:
        """What offbeat has told its script to change; empty unless that is why it has ended."""
        return self.words.refusal if self.code > 0 else ""

    @property
    def has_failed_at_start(self) -> bool:
        """Whether it has ended with an error before it trained. A helper trains for hours without a step of its own."""
        if self.code <= 0 or self.stepped:
            return False
        if self.status == Status.WRONG_PROGRAM or self.ended - self.started < QUICK:
            return True
        return not (self.is_server or self.joined or self.status == Status.CUT_OFF)

    def count_failure(self) -> None:
        """Count its end among the `failures`."""
        if self.status != self.failure:
            self.failures = 0
        self.failure = self.status
        self.failures = self.failures + 1 if self.has_failed_at_start else 0

    def count_failure_at(self, place: int | str) -> int:
        """Count its end at a ``place`` of the run: its steps, or its last checkpoint. Returns how often it has failed there.

        A lost connection is not its fault, and neither is a signal that ends a server.
        """
        if self.is_server and self.code < 0:
            return 0
        if not self.is_server and (self.status == Status.CUT_OFF or not self.joined):
            return 0
        self.failed_at[place] += 1
        return self.failed_at[place]

    def count_restart(self, per_hour: int) -> bool:
        """Count a restart. Returns whether the limit ``per_hour`` still allows it."""
        self.restarts = max(0.0, self.restarts - (self.ended - self.counted) * per_hour / 3600) + 1
        self.counted = self.ended
        return self.restarts <= per_hour

    def back_off(self) -> float:
        """Seconds until its restart: `PAUSE` after `HEALTHY` seconds of running, otherwise twice the last pause."""
        healthy = self.ended - self.started >= HEALTHY or not self.pause
        self.pause = PAUSE if healthy else min(2 * self.pause, MAX_PAUSE)
        return self.pause


def signal_name(number: int) -> str:
    """Such as SIGTERM."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
