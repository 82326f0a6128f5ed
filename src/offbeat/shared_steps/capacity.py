"""`Capacity`: the largest micro-batches that a helper can compute."""

from __future__ import annotations

import math
from dataclasses import dataclass

FIRST_BAN, GROWTH = 200, 4
"""The steps for which a helper gets no micro-batch of a size at which it has failed, and the factor for each further
failure. A ban ends because a script also fails for other reasons than memory."""


@dataclass
class Capacity:
    """It outlasts the helper's processes, since an error for lack of memory ends most scripts."""

    largest: float = 0.0  # of those that it has computed
    limit: float = math.inf  # it gets only smaller ones
    until: int = 0  # the step at which that ends
    ban: int = FIRST_BAN
    has_broken_off: bool = False

    def fail(self, size: float, step: int, smallest: float, is_broken_off: bool) -> bool:
        """Record that the helper has failed on a micro-batch. Returns whether its ``size`` may be the cause. Until the
        helper has computed any, it is hoped to manage the ``smallest`` one of the ``step``. See `Timing` for
        ``is_broken_off``: a script may begin with a look at one micro-batch."""
        if is_broken_off and not (self.largest or self.has_broken_off):
            self.has_broken_off = True
            return False
        if (fitting := self.largest or smallest) >= size:
            return False
        self.limit, self.until, self.ban = (fitting + size) / 2, step + self.ban, GROWTH * self.ban
        return True

    def begin(self, step: int) -> None:
        if step >= self.until:
            self.limit = math.inf
