"""`LeadLimit`: keeps the other workers near the main one, so that its script misses none of its checkpoints.

The main worker takes no step while it saves or evaluates. The others train on, but they wait before the run's model
would be too far advanced for the main worker's next file:

- They begin no epoch until the main worker has come to the one before.
- They take at most `LeadLimit.slack` minibatches after its last sign of progress. Each may finish `ROUNDS` rounds in
  any case, so that long rounds on a slow link are not cut short.

Nobody waits for a main worker that is away, or that waits for the others itself.
"""

import math
from collections.abc import Callable, Sequence

from .leases import Leases
from .minibatches import EPOCHS, MAIN, NEAR, Lease, Opening, PassKey

ROUNDS = 2
"""The messages that a worker may send between two of the main worker's, in the ordinary course of a run."""
PATIENCE = 3600.0
"""Seconds after which the others go on without a main worker whose script seems to hang."""


class LeadLimit:
    """Decides when a worker must wait for the main one. It holds nobody until a script sends `StayNear`."""

    def __init__(self, leases: Leases) -> None:
        self.now: Callable[[], float] = lambda: 0.0  # a host sets its clock
        self.may_hold = True  # whether the method lets the main worker train while others do not
        self.is_tied = False
        self.slack = math.inf
        self.slips = 0  # see `Bulletin.slips`
        self._leases = leases
        self._roster = leases.roster
        self._lead = 0  # the minibatches that others have used since the main worker's last progress
        self._taut_since = math.inf

    def tie(self, slack: int | None) -> None:
        """Turn the limit on. ``slack`` is how many minibatches the others may lead by; None: only epochs count."""
        self.is_tied = True
        if slack is not None:
            self.slack = min(self.slack, max(slack, NEAR))

    @property
    def waited(self) -> float:
        """The seconds for which workers have waited for the main one's next progress."""
        return max(0.0, self.now() - self._taut_since)

    def note_progress(self) -> None:
        """Record that the main worker trains, or waits for the others."""
        self._lead = 0
        self._taut_since = math.inf
        for stay in self._roster.present.values():
            stay.messages = 0

    def note_used(self, worker: int, leases: Sequence[Lease]) -> None:
        """Record the minibatches of a worker's message."""
        count = sum(lease.key.has_positions for lease in leases)
        if not count:
            return
        if worker == MAIN:
            self.note_progress()
            return
        stay = self._roster.stay(worker)
        stay.messages += 1
        stay.was_held = False
        self._lead += count
        is_bound = self._binds(worker) and self.slack < math.inf
        if self._lead > NEAR and not is_bound:
            self.slips += 1

    def allowance(self, worker: int) -> float:
        """How many more minibatches of its present pass a worker may lease now."""
        stay = self._roster.stay(worker)
        is_training = stay.key is not None and stay.key.has_positions
        if not (is_training and stay.messages >= ROUNDS and self._binds(worker)):
            return math.inf
        held = sum(len(other.held) for other in self._roster.others(MAIN).values())
        return max(0, self.slack - self._lead - held)

    def try_hold_before(self, worker: int, key: PassKey) -> bool:
        """Hold a worker back if it is too early for it to open the pass ``key``. Returns whether it must wait."""
        if not (key.is_first_of_epoch and self._binds(worker)):
            return False
        main_epoch = self._roster.stay(MAIN).reached.get(EPOCHS, -1)
        return self._hold(worker, main_epoch < self._leases.passes.newest(EPOCHS) < key.number)

    def try_hold_within(self, worker: int, opening: Opening) -> bool:
        """Hold a worker back if it may have no more minibatches of its pass for now. Returns whether it must wait."""
        if not self._binds(worker):
            return False
        passes = self._leases.passes
        has_more = any(passes[key].waiting for key in (opening.key, *passes.like(opening)) if key in passes)
        return self._hold(worker, has_more and not self.allowance(worker))

    def _hold(self, worker: int, is_due: bool) -> bool:
        if is_due:
            self._roster.stay(worker).was_held = True
            self._taut_since = min(self._taut_since, self.now())
        return is_due

    def _binds(self, worker: int) -> bool:
        """Whether the limit applies to ``worker`` at present."""
        main = self._roster[MAIN].stay
        if worker == MAIN or main is None or main.is_ahead:
            return False
        is_pointless = self._leases.shares_steps or self._leases.is_closed
        if is_pointless or self.waited > PATIENCE:
            return False
        return self.is_tied and self.may_hold
