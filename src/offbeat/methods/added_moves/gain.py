"""The gain of `AddedMoves`: how much further than the mean of the workers' moves a round takes the model.

The rule begins with the plain sum, whose gain is the workers' combined speed. Its sign of trouble is the *agreement* c:
the mean cosine between the changes of the workers' moves from one round to the next. Noise and a steady slope give 0. It
rises to 1 if all workers correct the same overshoot.

- Agreement lowers the gain. A run that stays calm tolerates more and more of it, because a healthy run also corrects
  its steep directions.
- A run whose very first moves agree is on a steep slope, where all workers learn the same. Its schedule passes faster
  than its model changes, which cuts its warm-up short. So unless the run is short, it gets a warm-up of our own.
- Moves that do not keep their direction show that the workers' steps are too long for the landscape. This builds up
  *strain*, under which they take shorter steps, and the server's momentum supplies the gain.
- A higher rate also multiplies the noise that a worker gathers within a round. So in long rounds, the server's
  momentum supplies more of the gain.

`docs/decisions/automatic.md` has the reasons for each part.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from ...core.sketch import no_sketch
from ...core.units import NO_STEPS, Steps

BOLDNESS = 0.2
"""The fraction by which the gain exceeds what the agreement allows, as long as that is small."""
FIRST_AGREEMENT = 0.25
"""The agreement until it is measured, which may take a good part of a run with long rounds. It allows a gain of 1.8
for two workers, and of less than 4.6 for any number."""
WARM_UP, WARM_RATE, FULL_ONSET = 180, 0.5, 0.2
"""The factor of the learning rate is at most 1 after `WARM_UP` steps, and in proportion before and after, but not
below `WARM_RATE`. That holds in full if `Feedback.onset` is at least `FULL_ONSET`."""
SHORT_RUN = 1000
"""A run with fewer steps cannot make up for a slow start. Its warm-up shrinks with the square of its length. That
holds for two workers. More cut the script's own warm-up shorter, so the limit falls in proportion, to half for four.
The steps in a checkpoint from which the run has begun count towards the warm-up."""
TOLERATED, RAMP = 0.35, 80
"""The agreement that does not lower the gain grows from 0 to `TOLERATED`, in `RAMP` calm steps of the fastest worker.
Healthy training from scratch has 0.15 to 0.35, and careful fine-tuning almost none."""
SAFE_LR_FACTOR = 2.0
"""The workers' learning rate supplies the gain up to this factor."""
LEAST_MOMENTUM = 0.1
"""A smaller momentum is not worth a copy of the model on the server, so the learning rate supplies its part too."""
SHORT_ROUND = 2.5
"""In rounds with more steps, the factor of the learning rate falls in proportion, and the server's momentum rises."""
STEADY_RATE = 1.5
"""That factor falls to half of the gain or to this number, whichever is less, but not below 1."""
FEW_ROUNDS = 16
"""That momentum holds back half a round's progress, which is more than 3 % of a run with fewer rounds."""
RELIEF, STRAINED_LR_FACTOR = 0.075, 0.7
"""In each round, the strain grows by the agreement, and falls by the persistence and by `RELIEF`. At full strain, the
factor of the learning rate is `STRAINED_LR_FACTOR`."""
LATE = 8
"""Steps taken during an exchange react late to an overshoot. At full strain, a round with `LATE` such steps limits the
server's momentum to 0.5, and more steps limit it further."""
FULL_SHARE = 0.5
"""In a steep direction, a worker with this share of the fastest one's steps goes all the way too. So it counts as a
whole worker in the mean of the moves."""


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
        norm, product = float((new - old).norm()), float((new * old).sum())
        sums = self.products + product, self.lengths + norm, self.squares + norm * norm
        return Changes(self.new + new, self.old + old, *sums)

    def persistence(self) -> float | None:
        """The cosine between this round's move and the one before; None if either is missing."""
        norms = float(self.new.norm() * self.old.norm())
        return float((self.new * self.old).sum()) / norms if norms else None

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
    """G, at most the combined speed of the workers. It is below 1 only in the warm-up or under strain."""
    rate: float = 1.0
    """r, the factor for the workers' learning rate."""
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
    """The steps of the fastest worker in those rounds, since the last jolt: see `server.JUMP`."""
    strain: float = 0.0
    """From 0 to 1: see `RELIEF`."""
    onset: float = FIRST_AGREEMENT
    """The agreement of the first moves."""

    @property
    def lacks_onset(self) -> bool:
        """Whether the next agreement is to be that of the moves themselves, and not of their changes."""
        return not self.compared

    @property
    def steepness(self) -> float:
        """From 0 to 1: how clearly the run has begun on a steep slope."""
        return min(1.0, max(0.0, self.onset / FULL_ONSET) ** 2)

    def after(self, agreement: float, persistence: float | None, steps: float) -> Feedback:
        """The feedback after a round in which the fastest worker has taken ``steps``. See `Changes` for the rest."""
        if self.lacks_onset:  # that agreement is high on a steady slope too, so it can only show that all is well
            return self._replace(agreement=min(agreement, self.agreement), compared=1.0, calm=steps, onset=agreement)
        strain = self.strain if persistence is None else self.strain + agreement - persistence - RELIEF
        if self.compared > 1:
            agreement = (self.agreement + agreement) / 2
        return Feedback(agreement, self.compared + 1, self.calm + steps, min(1.0, max(0.0, strain)), self.onset)

    def gain(self, size: float, whole: float, keeps_momentum: bool = False, late: float = 0.0) -> Gain:
        """The gain for a round in which all workers take ``size`` times the steps of the fastest one. They count as
        ``whole`` workers: see `whole_workers`. ``late`` is the number of steps that they take during their exchanges.

        A worker that ``keeps_momentum`` does not shorten it. The server's momentum on top of that would make the run
        swing slowly, which the agreement does not show. So the gain is then only what the learning rate can supply.
        """
        tolerated = TOLERATED * min(1.0, self.calm / RAMP)
        c = max(0.0, self.agreement - tolerated) / (1 - tolerated)
        total = max(1.0, size * min(1.0, (1 + BOLDNESS * (1 - c)) / (1 + (size - 1) * c)))
        total = min(total, SAFE_LR_FACTOR) if keeps_momentum else total
        rate = min(total, SAFE_LR_FACTOR) ** (1 - self.strain) * max(STRAINED_LR_FACTOR, 1 / size) ** self.strain
        divisor = max(size, whole)
        momentum, limit = 1 - rate / total * (size / divisor), LATE / (LATE + self.strain * late)
        if momentum > limit:  # the gain and the rate meet halfway
            rate = min(SAFE_LR_FACTOR, rate * math.sqrt((1 - limit) / (1 - momentum)))
            total, momentum = rate * (size / divisor) / (1 - limit), limit
        if momentum < LEAST_MOMENTUM:
            rate, momentum = rate / (1 - momentum), 0.0
        return Gain(total, rate, divisor, momentum)

    def warmed(self, gain: Gain, size: float, position: Steps, total: Steps = NO_STEPS) -> Gain:
        """The ``gain`` of workers with the combined speed ``size``, as far as the warm-up allows it after ``position`` of
        ``total`` steps (0: unknown). The server's momentum does not make up for the lower rate, because that does
        the same harm."""
        short = SHORT_RUN * min(1.0, max(0.5, 2 / size))
        warm_up = WARM_UP * min(1.0, (total or math.inf) / short) ** 2
        allowed = max(WARM_RATE, 1 / size, position / warm_up)
        factor = min(1.0, allowed / gain.rate) ** self.steepness
        return gain._replace(total=factor * gain.total, rate=factor * gain.rate)

    def steadied(self, gain: Gain, steps: float, rounds: float = math.inf) -> Gain:
        """The same total ``gain`` with a lower rate, if the fastest worker takes many ``steps`` in each of the run's
        ``rounds``. In the first `RAMP` steps on a steep slope, the delay of a momentum costs more than noise."""
        if rounds < FEW_ROUNDS or self.calm <= self.steepness * RAMP:
            return gain
        reach = gain.rate / (1 - gain.momentum)
        rate = max(1.0, min(reach / 2, STEADY_RATE), min(reach, SAFE_LR_FACTOR) * SHORT_ROUND / steps)
        momentum = (1 - self.strain) * (1 - rate / reach)
        if momentum < max(gain.momentum, LEAST_MOMENTUM):
            return gain
        return gain._replace(rate=reach * (1 - momentum), momentum=momentum)


def whole_workers(work: Sequence[float]) -> float:
    """How many workers a round has for the mean of its moves, if each is expected to take the steps in ``work``."""
    enough = FULL_SHARE * max(work, default=0.0)
    return sum(min(1.0, steps / enough) for steps in work)
