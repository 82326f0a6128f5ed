"""The exceptions of runs that fail, and of the connections between their processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a launcher needs these exceptions, and no torch
    from .trace import Trace


class Failure(RuntimeError):
    """A run could not go on. ``trace`` is its record up to that moment."""

    def __init__(self, message: str, trace: Trace) -> None:
        super().__init__(message)
        self.trace = trace


class Diverged(Failure):
    """A gradient or a loss is not finite, or a gradient has the wrong shape: that of ``worker`` at its ``step``."""

    def __init__(self, message: str, trace: Trace, worker: int, step: int) -> None:
        super().__init__(message, trace)
        self.worker = worker
        self.step = step


class Deadlock(Failure):
    """Nodes wait for each other, and no event is left that could end this. The message lists what they wait for."""


class WorkerLost(Failure):
    """No worker is left to compute the remaining gradients."""


class LinkLost(ConnectionError):
    """The connection to another process is lost, or cannot be made. The message names that process and the reason."""


class NumberTaken(LinkLost):
    """This worker's number belongs to another process, which counts as dead after ``timeout`` seconds of silence."""

    def __init__(self, message: str, timeout: float) -> None:
        super().__init__(message)
        self.timeout = timeout


class MessageRejected(LinkLost):
    """The host has rejected a message of this worker, which is not finite or would make the model so.

    ``step`` is the worker's step at that time, or -1 if it is not known yet.
    """

    def __init__(self, message: str, step: int) -> None:
        super().__init__(message)
        self.step = step
