"""`Attendance`: for which steps of the run the main worker's script has been there.

A script with intervals asks its host to keep the other workers near: see `protocol.accounts.lead_limit`. While that
holds, its model is as close to each step as the rounds allow, so it misses none.
"""

import math
from collections.abc import Callable

from ...runtime.protocol.accounts.requests import StayNear
from ...runtime.worker.driver import Driver
from .cursor import Cursor, tolerance


class Attendance:
    """Knows whether the main worker's model is close enough to a step of the run to be saved under that step's name.

    A script that acts at intervals asks its host to keep the other workers near: see `LeadLimit`. While that holds, its
    model is as close to each step as the rounds allow, so it misses none. ``ask`` sends a request to the host.
    """

    def __init__(self, worker: Driver, cursor: Cursor, ask: Callable[[StayNear], object]) -> None:
        self._worker = worker
        self._cursor = cursor
        self._ask = ask
        self._request: StayNear | None = None
        self._since = math.inf  # the position from which on nothing has disturbed the run
        self._seen: tuple[int, int] | None = None  # the `_disturbances` until then

    def expect_epochs(self) -> None:
        """Record that the script may act at the end of each epoch, and would skip those that the run has left behind."""
        if self._request is None:
            self._request = StayNear()
            self.tell_host()

    def expect_interval(self, steps: int) -> None:
        """Record that the script acts every ``steps`` steps."""
        known = None if self._request is None else self._request.slack
        if known is None or tolerance(steps) < known:
            self._request = StayNear(tolerance(steps))
            self.tell_host()

    def tell_host(self) -> None:
        """Ask the host to keep the other workers near, if the script needs that."""
        if self._request is not None and not self._worker.left:
            self._ask(self._request)

    @property
    def _disturbances(self) -> tuple[int, int]:
        return self._worker.joins, self._worker.slips

    def note_position(self) -> None:
        """Record that the worker has begun a minibatch."""
        if self._seen != self._disturbances:
            self._seen = self._disturbances
            self._since = self._cursor.position

    def is_near(self, due: int, interval: int, step: int) -> bool:
        """Whether the model at ``step`` may stand for that of the step ``due``, which is a multiple of ``interval``."""
        was_there = self._seen == self._disturbances and due >= self._since
        return was_there or self._cursor.is_near(due, interval, step)
