"""`Capacity`: the largest micro-batches that a helper can compute."""

import math
from collections import deque
from collections.abc import Iterable

from .backoff import Backoff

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
