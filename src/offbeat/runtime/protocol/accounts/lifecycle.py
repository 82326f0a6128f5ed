"""The course of a run: whether it has begun, for whom it waits, and when it is complete.

Worker 0 is the *main* worker of a run of scripts. Its script decides where the run starts, for example by loading a
checkpoint, and saves the result. So the other workers wait until it has begun. From then on, `ContinueFrom` and a
`SkipFirst` with ``is_start`` change nothing.

Only `RunLifecycle.end` decides whether a run is complete.
"""

import math
from collections.abc import Collection
from enum import StrEnum, auto

from ..config import RunConfig
from .leases import Leases
from .minibatches import COUNTED

MAIN_PATIENCE = 3600.0
"""Seconds for which workers wait for a main worker that has joined, or that a launcher looks after."""


class End(StrEnum):
    """The state of a run with respect to its end. The host reports it to the launcher, which acts on it."""

    AWAITS_START = auto()  # other workers wait until the main one begins
    TRAINING = auto()  # workers are joined, or some may still come
    AWAITS_LOST = auto()  # a worker whose connection has broken may be on its way back
    AWAITS_MAIN = auto()  # the others have ended their loops, and the main worker is away
    COMPLETE = auto()


class RunLifecycle:
    """Keeps track of which workers have finished or are lost, and decides from that when the run ends.

    Args:
        config: The settings of the run.
        leases: The run's accounts of minibatches.
        joined: A live view of the workers that are connected.
        now: The present time, in seconds.
        resumed: Whether an earlier process has hosted the run, so that its workers may come back.
    """

    def __init__(self, config: RunConfig, leases: Leases, joined: Collection[int], now: float, resumed: bool) -> None:
        self.config = config
        self.leases = leases
        self.joined = joined
        self.has_main = False  # whether its workers are scripts. Those of a task are all alike.
        self.has_begun = False  # whether the main worker has begun since the workers were last started
        self.is_stopping = False  # see `Host.expect_stop`
        self.waiting: dict[int, float] = {}  # since when each worker has waited for it to begin
        self.finished: set[int] = set()  # workers whose training loops have ended
        self.lost: set[int] = set()  # workers whose last connection has broken
        self.stranded = self.launched_with_guests if resumed else set()  # workers of the previous host
        self.idle_since = now  # valid while no worker is joined
        self._last_passes: dict[int, int] = {}  # the last `COUNTED` pass of each finished worker, if it is known

    @property
    def launched_with_guests(self) -> set[int]:
        """All launched workers if the run has an invitation, and else none.

        They may have joined after the last snapshot, so a resumed host expects them back.
        """
        return set(range(self.config.workers if self.config.has_invitation else 0))

    def try_hold_back(self, worker: int, now: float) -> bool:
        """Hold a worker back if the main worker has not begun yet. Returns whether it must wait."""
        if is_held := worker > 0 and self.has_main and not self.has_begun:
            self.waiting.setdefault(worker, now)
        return is_held

    def begin(self) -> None:
        """Record that the main worker has begun, so that the others wait no longer."""
        self.has_begun = True
        self.waiting = {}

    @property
    def patience(self) -> float:
        """The seconds for which the other workers wait for the main worker to begin."""
        return MAIN_PATIENCE if self.config.has_launcher or 0 in self.joined else self.config.linger

    def finish(self, worker: int) -> None:
        """Record that a worker's training loop has ended."""
        self.finished.add(worker)
        self.leases.finish(worker)
        if (number := self.leases.roster.stay(worker).reached.get(COUNTED)) is not None:
            self._last_passes[worker] = number

    def idle(self, now: float) -> float:
        """The seconds since the last worker left; 0 while a worker is joined."""
        return 0.0 if self.joined else now - self.idle_since

    def end(self, now: float, gradients: int) -> End:
        """Whether the run is complete, or else what it waits for. It has applied this number of ``gradients``."""
        config = self.config
        leases = self.leases
        has_lingered = self.idle(now) >= config.linger
        if leases.refusal and not (self.joined or config.has_launcher):  # a launcher stops its host itself
            return End.COMPLETE
        if self.waiting:
            return End.AWAITS_START
        if self.joined:
            return End.TRAINING
        is_used = leases.used >= (config.gradients or math.inf)
        has_ended = is_used or len(self.finished) >= config.workers
        is_trained = self.is_trained(gradients) or (leases.stopped and bool(self.finished))  # nobody gets the rest
        if self.returning and not has_lingered:
            return End.AWAITS_LOST
        if (has_ended or is_trained) and self.lacks_main and config.has_launcher:
            return End.AWAITS_MAIN
        return End.COMPLETE if has_ended or (is_trained and has_lingered) else End.TRAINING

    def is_trained(self, gradients: int) -> bool:
        """Whether a worker has left its training loop, the run has applied ``gradients``, and no minibatch is left."""
        # without gradients, the run may have begun anew after a crash of its host
        return bool((self.finished or self.leases.roster.may_return) and gradients) and self.leases.is_trained

    def is_done(self, gradients: int) -> bool:
        """Whether the run has done its work, or its scripts have said that it is to end.

        Unlike `end`, this does not ask whether the host must still wait for anybody.
        """
        leases = self.leases
        finished = self.finished
        has_ended = len(finished) >= self.config.workers or (bool(finished) and self.is_trained(gradients))
        return has_ended or leases.stopped or (leases.expected is not None and leases.used >= leases.expected)

    @property
    def lacks_main(self) -> bool:
        """Whether other workers have come to the end of their scripts, and the main one has not."""
        return self.has_main and bool(self.finished) and 0 not in self.finished | self.leases.roster.may_return

    @property
    def returning(self) -> set[int]:
        """The workers that may be on their way back: those of the previous host, and lost ones if minibatches are left.

        The number of loops that have ended does not show them, because more workers may join than were launched.
        """
        is_needed = not (self.leases.is_exhausted or self.leases.is_closed)
        return ((self.stranded | self.lost) if is_needed else self.stranded) - self.finished

    @property
    def miscounted(self) -> str:
        """A message if all scripts have ended before they came to a pass that the run had begun; else empty.

        That happens if a restarted script continues at an epoch of its own, without telling the run which.
        """
        leases = self.leases
        last = self._last_passes
        if not last or self.finished - last.keys() or leases.is_closed:
            return ""
        missed = [key.number for key in leases.passes.of_series(COUNTED) if key.number > max(last.values())]
        if not missed or len(self.finished) < self.config.workers:
            return ""
        return (
            f"the run is not complete: its scripts have ended in pass {max(last.values())}, and it had come to pass "
            f"{min(missed)}. A script that resumes at its own epoch must name it: replica.shard(loader, epoch=epoch)"
        )
