"""The gain of release 0.5.0, whose traces and snapshots lack it. This module never changes."""

from __future__ import annotations

import math
from typing import NamedTuple

from ..gain import Gain


class FormerFeedback(NamedTuple):
    """Takes the place of `Feedback`. Release 0.4.0 had only its first two fields."""

    agreement: float = 0.25
    compared: float = 0.0
    calm: float = 0.0
    swing: float = 0.0
    persistence: float = 0.0

    @property
    def lacks_onset(self) -> bool:
        return False

    def after(self, agreement: float, persistence: float | None, steps: float) -> FormerFeedback:
        persistence = 1.0 if persistence is None else max(0.0, persistence)
        if self.compared > 1:
            agreement = (self.agreement + agreement) / 2
        calm = 0.0 if agreement > 0.6 else self.calm + steps
        swing = max(self.swing * math.exp(-steps / 1000), agreement * (1 - persistence))
        if self.compared != 1:
            persistence = (self.persistence + persistence) / 2 if self.compared else 0.0
        return FormerFeedback(agreement, self.compared + 1, calm, swing, persistence)

    def gain(self, size: float, steps: float, whole: float, keeps_momentum: bool, delay: float) -> Gain:
        """``steps`` is the length of the round, and ``delay`` the fraction of it that overlaps an exchange."""
        tolerated = 0.35 * min(1.0, self.calm / 80)
        c = max(0.0, self.agreement - tolerated) / (1 - tolerated)
        total = max(1.0, size * min(1.0, (1 + 0.2 * (1 - c)) / (1 + (size - 1) * c)))
        total = min(total, 1.5) if keeps_momentum else total
        steep = 0.45 * math.sqrt(4 / max(steps, 4))
        strain = min(1.0, max(0.0, self.swing - steep) / (0.75 - steep))
        rate = max(min(total, 1.5), total**0.25) ** (1 - strain) * max(0.7, 1 / size) ** strain
        divisor, damping = max(size, whole), delay * (1 - self.persistence**2)
        if damping > 0:
            total = min(total, max(1.0, rate, rate * (size / divisor) / damping))
        return Gain(total, rate, divisor, 1 - rate / total * (size / divisor))
