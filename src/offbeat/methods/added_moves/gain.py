"""The gain of `AddedMoves`: how much further than the mean of the workers' moves a round takes the model.

The rule's main sign is the *agreement* c: the mean cosine between the changes of the workers' moves from one round to
the next. Noise and a steady slope give 0. It rises to 1 if all workers correct the same overshoot.

- At the start and after a jolt, any agreement lowers the gain. Training from scratch has some, so it starts gently.
  Careful fine-tuning has none, so it has the full gain at once.
- A run whose very first moves agree is on a steep slope, where all workers learn the same. Its schedule passes faster
  than its model changes, which cuts its warm-up short. So it begins at a lower rate, with a warm-up of our own.
- A run that stays calm tolerates more and more agreement, because a healthy run also corrects its steep directions.
- Strong agreement of moves that do not keep their direction is a *swing*. It shows a learning rate at the edge of
  stability. For a long time afterwards the workers take shorter steps, and the server's momentum supplies the gain.

`docs/decisions/automatic.md` has the reasons for the constants.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from ...core.sketch import no_sketch

BOLDNESS = 0.2
"""The fraction by which the gain exceeds what the agreement allows, as long as that is small."""
FIRST_AGREEMENT = 0.25
"""The agreement until it is measured, which may take a good part of a run with long rounds. It allows a gain of 1.8
for two workers, and of less than 4.6 for any number."""
WARM_UP, WARM_RATE, FULL_ONSET = 180, 0.5, 0.2
"""The factor of the learning rate is at most 1 after `WARM_UP` minibatches, and in proportion before and after, but not
below `WARM_RATE`. That holds in full if `Feedback.onset` is at least `FULL_ONSET`."""
SHORT_RUN = 720
"""A run with fewer minibatches cannot make up for a slow start. Its warm-up shrinks with the square of its length."""
TOLERATED, RAMP = 0.35, 80
"""The agreement that does not lower the gain grows from 0 to `TOLERATED`, in `RAMP` calm steps of the fastest worker."""
JOLT = 0.6
"""A higher agreement ends the calm."""
INNER, SAFE_RATE = 1 / 4, 1.5
"""The workers' learning rate supplies the gain G up to `SAFE_RATE`, or G ** `INNER` if that is larger."""
STEEP, EDGE, EDGE_RATE = 0.45, 0.75, 0.7
"""The factor of the learning rate falls to `EDGE_RATE` as the swing rises from `STEEP` to `EDGE`."""
SHORT_ROUND = 4
"""In a round of more steps, a worker goes further up the opposite side of a valley. `STEEP` then falls with the square
root of the steps."""
FULL_SHARE = 0.5
"""In a steep direction, a worker with this share of the fastest one's steps goes all the way too. So it counts as a
whole worker in the mean of the moves."""
HIDDEN = 0.35
"""The share of a swing that the errors of a ternary or sparse codec hide."""
LATENESS = 4.0
"""A run gets no momentum from its server until it has used this multiple of the minibatches that are late in a round."""
MEMORY = 1000
"""The steps of the fastest worker in which a swing fades by the factor e."""


class Changes(NamedTuple):
    """Sums over the sketches of a round's moves, and of the same workers' moves before."""

    new: Tensor  # [1, SKETCH]
    old: Tensor  # [1, SKETCH]
    products: float = 0.0  # of each worker's new and old move
    lengths: float = 0.0  # of each worker's change
    squares: float = 0.0  # of these lengths

    @classmethod
    def none(cls, x: Tensor) -> Changes:
        """The sums before the first move, on the device of ``x``."""
        return cls(no_sketch(x), no_sketch(x))

    def add(self, new: Tensor, old: Tensor) -> Changes:
        length, product = float((new - old).norm()), float((new * old).sum())
        sums = self.products + product, self.lengths + length, self.squares + length * length
        return Changes(self.new + new, self.old + old, *sums)

    def persistence(self) -> float:
        """The cosine between this round's move and the one before, at least 0. It is 1 if either is missing."""
        lengths = float(self.new.norm() * self.old.norm())
        return max(0.0, float((self.new * self.old).sum()) / lengths) if lengths else 1.0

    def agreement(self) -> float | None:
        """c of this round; None unless two workers have moved. Small changes on top of a steady move count little."""
        squares, pairs = self.squares, self.lengths * self.lengths - self.squares
        if not pairs > 1e-9 * squares:
            return None
        steady = max(0.0, float((self.new * self.old).sum()) - self.products)
        return max(-1.0, (float((self.new - self.old).square().sum()) - squares) / (pairs + steady))


class Gain(NamedTuple):
    """The gain of a round, and how it comes about."""

    total: float = 1.0
    """G, at most the combined speed of the workers. It is below 1 only in the warm-up."""
    rate: float = 1.0
    """r, the factor for the workers' learning rate; at most G."""
    divisor: float = 1.0
    """m, by which the server divides the sum of the moves."""
    momentum: float = 0.0
    """mu, the server's momentum, which supplies the rest."""


class Feedback(NamedTuple):
    """What a run has shown so far."""

    agreement: float = FIRST_AGREEMENT
    """c, smoothed over the last rounds."""
    compared: float = 0.0
    """The rounds in which it was measured."""
    calm: float = 0.0
    """The steps of the fastest worker in those rounds, since the last jolt."""
    swing: float = 0.0
    """The strongest swing, from 0 to 1, as far as it has not faded."""
    persistence: float = 0.0
    """`Changes.persistence`, smoothed over the last rounds; 0 until it is measured."""
    onset: float = FIRST_AGREEMENT
    """The agreement of the first moves."""

    def after(self, agreement: float, persistence: float, steps: float) -> Feedback:
        """The feedback after a round in which the fastest worker has taken ``steps``. See `Changes` for the rest."""
        if self.compared > 1:  # the first moves have none before them, so they also agree on a steady slope
            agreement = (self.agreement + agreement) / 2
        calm = 0.0 if agreement > JOLT else self.calm + steps
        swing = max(self.swing * math.exp(-steps / MEMORY), agreement * (1 - persistence))
        if self.compared != 1:
            persistence = (self.persistence + persistence) / 2 if self.compared else 0.0
        onset = self.onset if self.compared else agreement
        return Feedback(agreement, self.compared + 1, calm, swing, persistence, onset)

    def through_codec(self) -> Feedback:
        """The feedback of a run whose moves are compressed, with the swing that the moves themselves would show."""
        return self._replace(swing=min(1.0, self.swing / (1 - HIDDEN)))

    def strain(self, steps: float = 1.0) -> float:
        """How close to the edge of stability the run is, from 0 to 1, for rounds of so many ``steps``."""
        steep = STEEP * math.sqrt(SHORT_ROUND / max(steps, SHORT_ROUND))
        return min(1.0, max(0.0, self.swing - steep) / (EDGE - steep))

    def gain(
        self,
        size: float,
        steps: float,
        whole: float,
        keeps_momentum: bool = False,
        damping: float = 0.0,
    ) -> Gain:
        """The gain for a round in which the fastest worker takes ``steps``, and all take ``size`` times as many. They
        count as ``whole`` workers: see `whole_workers`.

        A worker that ``keeps_momentum`` does not shorten it. The server's momentum on top of that would make the run
        swing slowly, which the agreement does not show. So the gain is then only what the learning rate can supply.
        The server's momentum is at most 1 - ``damping``: see `damping_for`.
        """
        tolerated = TOLERATED * min(1.0, self.calm / RAMP)
        c = max(0.0, self.agreement - tolerated) / (1 - tolerated)
        total = max(1.0, size * min(1.0, (1 + BOLDNESS * (1 - c)) / (1 + (size - 1) * c)))
        total = min(total, SAFE_RATE) if keeps_momentum else total
        strain = self.strain(steps)
        bold, careful = max(min(total, SAFE_RATE), total**INNER), max(EDGE_RATE, 1 / size)
        rate = bold ** (1 - strain) * careful**strain
        divisor = max(size, whole)
        if damping > 0:
            total = min(total, max(1.0, rate, rate * (size / divisor) / damping))
        return Gain(total, rate, divisor, 1 - rate / total * (size / divisor))

    def warmed(self, gain: Gain, size: float, position: float, total: float = 0.0) -> Gain:
        """The ``gain`` of workers with the combined speed ``size``, as far as the warm-up allows it after ``position`` of
        ``total`` minibatches (0: unknown). The server's momentum does not make up for the lower rate, because that does
        the same harm."""
        length = WARM_UP * min(1.0, (total or math.inf) / SHORT_RUN) ** 2
        allowed = max(WARM_RATE, 1 / size, position / length)
        factor = min(1.0, allowed / gain.rate) ** min(1.0, max(0.0, self.onset / FULL_ONSET) ** 2)
        return gain._replace(total=factor * gain.total, rate=factor * gain.rate)


def damping_for(late: float, position: float) -> float:
    """The least damping for a round in which so many minibatches are ``late``, after ``position`` minibatches.

    A step during an exchange lacks the last update, so it corrects an overshoot too late, and the agreement does not
    show that. It matters while the model changes fast, at the start of a run.
    """
    return LATENESS * late / max(position, 1.0)


def whole_workers(work: Sequence[float]) -> float:
    """How many workers a round has for the mean of its moves, if each is expected to take the steps in ``work``."""
    enough = FULL_SHARE * max(work, default=0.0)
    return sum(min(1.0, steps / enough) for steps in work)
