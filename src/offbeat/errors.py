"""The exceptions of runs that fail, and of the connections between their processes."""

from __future__ import annotations  # `inspect.signature` would fail on names that only type checkers import

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a launcher needs these exceptions, and no torch
    from .trace import Trace


class Failure(RuntimeError):
    """A run could not continue. ``trace`` is its record up to that moment."""

    def __init__(self, message: str, trace: Trace) -> None:
        super().__init__(message)
        self.trace = trace


class Diverged(Failure):
    """The gradient or loss of ``worker`` at ``step`` is not finite, or the gradient has the wrong shape."""

    def __init__(self, message: str, trace: Trace, worker: int, step: int) -> None:
        super().__init__(message, trace)
        self.worker = worker
        self.step = step


class Deadlock(Failure):
    """Processes are waiting for each other, and none can continue. The message lists what each is waiting for."""


class WorkerLost(Failure):
    """No worker is left to compute the remaining gradients."""


class MustRestart(SystemExit):
    """Ends the main worker's process after the run has gone back to a checkpoint.

    The script is ahead of that checkpoint, so its launcher has to start it again. This is a ``SystemExit``, so that no
    script takes it for an error that it could handle.
    """

    STATUS = 75

    def __init__(self, reason: str) -> None:
        super().__init__(self.STATUS)
        self.reason = reason


class RunRefused(ValueError):
    """The run would give a wrong result, so it ends at all workers, and none is restarted. The message says what to change.

    Inside of offbeat, call `HostClient.refuse`. It tells the host first, which then refuses each
    further request, so a script that catches the exception does not get on either. A worker that is not in the run
    raises it directly, and its launcher stops the workers of that machine.
    """

    PREFIX = "the run is refused: "
    ends_run = True  # see `LastWords`

    def __str__(self) -> str:
        return self.PREFIX + super().__str__()


class LinkLost(ConnectionError):
    """The connection to another process is lost, or cannot be made. The message names that process and the reason."""


class RunOver(LinkLost):
    """The run's host has ended for good, so a worker makes no further attempt to reach it."""


class NumberTaken(LinkLost):
    """Another process has this worker's number. It is considered dead after ``timeout`` seconds without a response."""

    def __init__(self, message: str, timeout: float) -> None:
        super().__init__(message)
        self.timeout = timeout


class UpdateRefused(LinkLost):
    """The host has refused an update, and blames this worker's machine for it. The worker reloads the run's model."""


class MessageRejected(LinkLost):
    """The host has rejected an update from this worker, because it contains NaN or inf or would put them in the model.

    ``step`` is the worker's step at that time, or -1 if it is not known yet.
    """

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step


class CellFailed(RuntimeError):
    """A run of a comparison has failed for another reason than a `Failure`: its process died, or the code has a bug."""
