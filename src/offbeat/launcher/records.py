"""What a `Supervisor` remembers about one process of the run, through all its restarts."""

from __future__ import annotations

import builtins
import math
import os
import re
import signal
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from .._base.porting import advice

SHOWN_LINES = 8
"""Lines at the end of a process's output that are shown to the user."""
HEALTHY = 60.0
"""After a process has run for this number of seconds, the pause before its restart is reset to `PAUSE`."""
PAUSE, MAX_PAUSE = 0.25, 10.0
"""Seconds before the first restart, and at most; they double with each restart."""
CRASHED = 0xC000_0000
"""Exit statuses from this one on are errors of Windows, such as an access violation."""
PROGRAM_ERRORS = (
    TypeError,
    ValueError,
    NameError,
    ImportError,
    SyntaxError,
    AttributeError,
    LookupError,
    AssertionError,
    NotImplementedError,
)
"""Exceptions that the same program raises again when it is restarted."""
PACKAGE = Path(__file__).parent.parent
REFUSAL = re.compile(rf'^  File "{re.escape(f"{PACKAGE}{os.sep}")}.*\n +raise .*\n(?:    .*\n)*ValueError: (.*)', re.M)
"""The end of a traceback whose last frame is a ``raise`` of offbeat."""
TRACEBACK = "Traceback (most recent call last):"
"""It may follow a progress bar in the same line."""


class ProcessState(Enum):
    IDLE = auto()  # not started yet
    RUNNING = auto()
    DEAD = auto()  # has ended, and may be restarted
    WAITING = auto()  # for its restart
    ENDED = auto()  # for good


@dataclass
class ProcessRecord:
    """A server or a worker. Times are in seconds of the monotonic clock."""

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
    failure: str = ""  # the last error before a first step, without its numbers
    failures: int = 0  # how often in a row it was the same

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
    def error(self) -> str:
        """The line of the exception at the end of a traceback, or else the last line of the output."""
        start = max((i for i, line in enumerate(self.lines) if line.endswith(TRACEBACK)), default=-1)
        below = [line for line in self.lines[start + 1 :] if line.strip() and not line[0].isspace()]
        return (below[0] if start >= 0 else below[-1]) if below else ""

    @property
    def is_program_error(self) -> bool:
        """Whether `error` is one that a restart would not cure."""
        kind = getattr(builtins, self.error.partition(":")[0].strip(), None)
        return isinstance(kind, type) and issubclass(kind, PROGRAM_ERRORS)

    @property
    def refusal(self) -> str:
        """The message of a ``ValueError`` that offbeat has raised on purpose, which says what to change; else empty.

        It need not be the last `error`: a command that has started the script adds its own.
        """
        found = REFUSAL.findall("\n".join(self.lines)) if self.code > 0 else []
        return found[-1] if found else ""

    def count_failure(self) -> None:
        """Count a failure before the first step. An error that differs from the last one starts a new count."""
        same = re.sub(r"0x[0-9a-f]+|\d+", "#", self.error)
        self.failures, self.failure = (self.failures + 1 if same == self.failure else 1), same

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
