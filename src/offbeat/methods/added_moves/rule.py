"""The mathematics of `AddedMoves`: how the workers' updates change the server's model, and how the gain is chosen.

**The rule.** The updates of N workers are added, so that each minibatch changes the model as much as on one machine.
The *gain* G says how much further than the mean of the updates a round moves the model. Let n be the steps of all
workers divided by those of the fastest one. `Feedback.gain` chooses G, which is at most n, a factor r for the learning
rate, and a divisor m between n and the number of workers:

worker i, for a round:  steps with r times the learning rate and the momentum beta^m;   sends Delta_i = theta - theta_i
server:                 Delta = sum_i Delta_i / m;   mu = 1 - r n / (G m)
                        v <- mu v + Delta;   theta <- theta - Delta - mu v

Updates arrive one by one, so the server collects the change of theta in `Descent.owed` until the round ends.

**The gain.** The starting point is the plain sum, G = n. The sign of trouble is the *agreement* c: take how each
worker's update has changed since the last round, and average the cosines between these changes. Noise and a steady
slope give 0. It rises to 1 if all workers correct the same overshoot.

- Agreement lowers the gain. A run that stays calm tolerates more and more of it, because a healthy run also corrects
  its steep directions.
- A run whose very first updates agree is on a steep slope, where all workers learn the same. Its schedule advances
  faster than its model changes, which cuts its warm-up short. So unless the run is short, it gets an additional
  warm-up.
- Updates that do not keep their direction show that the workers' steps are too large for the loss landscape. This
  builds up *strain*, under which the workers lower their learning rate, and the server's momentum supplies the gain.
- A higher learning rate also multiplies the noise that a worker gathers within a round. So in long rounds, the server's
  momentum supplies more of the gain.

`docs/decisions/automatic.md` has the reasons for each part.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ...core.compression import no_sketch
from ...core.descent import axpy
from ...core.units import NO_STEPS, Steps
from .messages import DENSE, decode, encode, no_bytes


class Descent(NamedTuple):
    """The server's model and its outer optimizer, SGD with Nesterov momentum. Each method returns a new state."""

    x: Tensor  # the model that the workers have (theta) [d]
    owed: Tensor  # the pending update, yet to be subtracted from `x`, with what compression has dropped before [d]
    velocity: Tensor  # the momentum buffer (v) [d]

    @classmethod
    def at(cls, x: Tensor) -> Descent:
        """Return the state with the model ``x`` [d], no momentum and no pending update."""
        zeros = torch.zeros_like(x)
        return cls(x, zeros, zeros)

    def coasted(self, momentum: float) -> Descent:
        """Decay the velocity by ``momentum``, and add its contribution to `owed`. Call it once a round, before
        `added`."""
        if not momentum:
            return self._replace(velocity=torch.zeros_like(self.x))
        velocity = momentum * self.velocity
        return self._replace(owed=axpy(momentum, velocity, self.owed), velocity=velocity)

    def added(self, update: Tensor, weight: float, momentum: float = 0.0) -> Descent:
        """Add a worker's ``update`` [d], multiplied by ``weight`` (1 / m), to `owed` and to the velocity.

        With a ``momentum`` of 0 the update bypasses the velocity.
        """
        velocity = axpy(weight, update, self.velocity) if momentum else self.velocity
        return self._replace(owed=axpy(weight * (1 + momentum), update, self.owed), velocity=velocity)

    def published(self, codec: int) -> tuple[Descent, Tensor]:
        """Apply the pending update to the model, as far as ``codec`` can represent it. The rest stays in `owed`.

        Returns:
            The new state, and the encoded update for the workers, which is empty for `DENSE`.
        """
        if codec == DENSE:
            return self._replace(x=self.x - self.owed, owed=torch.zeros_like(self.x)), no_bytes(self.x)
        packed = encode(codec, self.owed)
        update = decode(codec, packed, self.x)
        return self._replace(x=self.x - update, owed=self.owed - update), packed

    def without_debt(self) -> Descent:
        """Return the state with `owed` set to 0, without applying it to the model."""
        return self._replace(owed=torch.zeros_like(self.x))


BOLDNESS = 0.2
"""While the agreement is small, the gain exceeds what it allows by this fraction."""
FIRST_AGREEMENT = 0.25
"""The agreement that is assumed until it is measured, which may take a good part of a run with long rounds. It allows a
gain of 1.8 for two workers, and of less than 4.6 for any number.
"""
WARM_UP, WARM_LR_FACTOR, FULL_ONSET = 180, 0.5, 0.2
"""The factor of the learning rate is at most 1 after `WARM_UP` steps, and in proportion before and after, but not
below `WARM_LR_FACTOR`. That holds in full if `Feedback.onset` is at least `FULL_ONSET`."""
SHORT_RUN = 1000
"""A run with fewer steps than this cannot make up for a slow start, so its warm-up shrinks with the square of its
length. That holds for two workers. More workers cut the script's own warm-up shorter, so the limit falls in proportion,
to half for four. The steps in a checkpoint from which the run has begun count towards the warm-up.
"""
TOLERATED, RAMP = 0.35, 80
"""The agreement that does not lower the gain grows from 0 to `TOLERATED`, in `RAMP` calm steps of the fastest worker.
Healthy training from scratch has 0.15 to 0.35, and careful fine-tuning almost none."""
SAFE_LR_FACTOR = 2.0
"""Up to this factor, the gain comes from a higher learning rate at the workers. The server's momentum supplies the
rest."""
LEAST_MOMENTUM = 0.1
"""A smaller momentum is not worth a copy of the model on the server, so the learning rate supplies its part too."""
SHORT_ROUND = 2.5
"""If the fastest worker takes more steps than this in a round, the factor of the learning rate falls in proportion, and
the server's momentum rises.
"""
STEADY_LR_FACTOR = 1.5
"""In long rounds, the factor of the learning rate falls to half of the gain or to this number, whichever is less, but
not below 1.
"""
FEW_ROUNDS = 16
"""A run with fewer rounds than this does not trade learning rate for momentum. The momentum holds back half a round's
progress, which would be more than 3 % of the run.
"""
RELIEF, STRAINED_LR_FACTOR = 0.075, 0.7
"""In each round, the strain grows by the agreement, and falls by the persistence and by `RELIEF`. At full strain, the
factor of the learning rate is `STRAINED_LR_FACTOR`."""
LATE = 8
"""Steps taken during an exchange react late to an overshoot. At full strain, a round with `LATE` such steps limits the
server's momentum to 0.5, and more steps limit it further."""
FULL_SHARE = 0.5
"""A worker with this share of the fastest one's steps counts as a whole worker in the mean of the updates, because in a
steep direction it reaches the minimum too.
"""


class Changes(NamedTuple):
    """Running sums from which the server computes a round's `agreement` and `persistence`, without keeping any update.

    They are taken over sketches: of each update in this round, and of the same worker's previous update.
    """

    new: Tensor  # sum of the sketches of this round's updates [1, SKETCH]
    old: Tensor  # sum of the sketches of the same workers' previous updates [1, SKETCH]
    products: float = 0.0  # sum of the dot products of each worker's new and old sketch
    lengths: float = 0.0  # sum of the norms of each worker's change, new - old
    squares: float = 0.0  # sum of the squares of these norms

    @classmethod
    def none(cls, x: Tensor) -> Changes:
        """Return the sums of a round without updates, on the device of ``x``."""
        return cls(no_sketch(x), no_sketch(x))

    def add(self, new: Tensor, old: Tensor) -> Changes:
        """Return the sums with one more worker, given the sketches of its ``new`` and its previous, ``old``, update."""
        norm, product = float((new - old).norm()), float((new * old).sum())
        sums = self.products + product, self.lengths + norm, self.squares + norm * norm
        return Changes(self.new + new, self.old + old, *sums)

    def persistence(self) -> float | None:
        """Return the cosine between this round's total update and the previous one; None if either is missing."""
        norms = float(self.new.norm() * self.old.norm())
        return float((self.new * self.old).sum()) / norms if norms else None

    def agreement(self) -> float | None:
        """Return the agreement c of this round; None unless the updates of two workers have changed.

        Small changes on top of a large, steady update count little.
        """
        squares, pairs = self.squares, self.lengths * self.lengths - self.squares
        if not pairs > 1e-9 * squares:
            return None
        steady = max(0.0, float((self.new * self.old).sum()) - self.products)
        return max(-1.0, (float((self.new - self.old).square().sum()) - squares) / (pairs + steady))


class Gain(NamedTuple):
    """The gain of a round, and how it is divided between the workers' learning rate and the server's momentum."""

    total: float = 1.0
    """The gain G, at most the combined speed of the workers. It is below 1 only in the warm-up or under strain."""
    rate: float = 1.0
    """The factor r for the workers' learning rate."""
    divisor: float = 1.0
    """The number m by which the server divides the sum of the updates."""
    momentum: float = 0.0
    """The server's momentum mu, which supplies the rest of the gain."""


class Feedback(NamedTuple):
    """What the server has measured of the run's stability so far. It chooses each round's `Gain` from this."""

    agreement: float = FIRST_AGREEMENT
    """The agreement c, smoothed over the last rounds."""
    compared: float = 0.0
    """The number of rounds in which the agreement was measured."""
    calm: float = 0.0
    """The steps of the fastest worker in those rounds, since the last unusually large update: see `server.JUMP`."""
    strain: float = 0.0
    """How clearly the workers' steps are too large, from 0 to 1. `RELIEF` says how it changes."""
    onset: float = FIRST_AGREEMENT
    """The agreement of the run's first updates themselves, which have no earlier ones to be compared with."""

    @property
    def lacks_onset(self) -> bool:
        """Whether `onset` is yet to be measured. The next agreement is then that of the updates, not of their
        changes."""
        return not self.compared

    @property
    def steepness(self) -> float:
        """How clearly the run has begun on a steep slope, from 0 to 1. It is the weight of the additional warm-up."""
        return min(1.0, max(0.0, self.onset / FULL_ONSET) ** 2)

    def after(self, agreement: float, persistence: float | None, steps: float) -> Feedback:
        """Return the feedback after a round, given its `Changes.agreement` and `Changes.persistence`, and the ``steps``
        of the fastest worker in it.
        """
        if self.lacks_onset:  # that agreement is high on a steady slope too, so it can only show that all is well
            return self._replace(agreement=min(agreement, self.agreement), compared=1.0, calm=steps, onset=agreement)
        strain = self.strain if persistence is None else self.strain + agreement - persistence - RELIEF
        if self.compared > 1:
            agreement = (self.agreement + agreement) / 2
        return Feedback(agreement, self.compared + 1, self.calm + steps, min(1.0, max(0.0, strain)), self.onset)

    def gain(self, size: float, whole: float, keeps_momentum: bool = False, late: float = 0.0) -> Gain:
        """Choose the gain of the next round. `warmed` and `steadied` then adjust it.

        Args:
            size: The steps of all workers divided by those of the fastest one (n).
            whole: The number of workers for the mean of their updates: see `whole_workers`.
            keeps_momentum: Whether the workers' optimizers keep their full momentum. The server's momentum on top of
                that would make the run swing slowly, which the agreement does not show. So the gain is then only what
                the learning rate can supply.
            late: The number of steps that the workers take during their exchanges.
        """
        tolerated = TOLERATED * min(1.0, self.calm / RAMP)
        c = max(0.0, self.agreement - tolerated) / (1 - tolerated)
        total = max(1.0, size * min(1.0, (1 + BOLDNESS * (1 - c)) / (1 + (size - 1) * c)))
        total = min(total, SAFE_LR_FACTOR) if keeps_momentum else total
        lr_factor = min(total, SAFE_LR_FACTOR) ** (1 - self.strain) * max(STRAINED_LR_FACTOR, 1 / size) ** self.strain
        divisor = max(size, whole)
        momentum, limit = 1 - lr_factor / total * (size / divisor), LATE / (LATE + self.strain * late)
        if momentum > limit:  # the gain and the learning rate meet halfway
            lr_factor = min(SAFE_LR_FACTOR, lr_factor * math.sqrt((1 - limit) / (1 - momentum)))
            total, momentum = lr_factor * (size / divisor) / (1 - limit), limit
        if momentum < LEAST_MOMENTUM:
            lr_factor, momentum = lr_factor / (1 - momentum), 0.0
        return Gain(total, lr_factor, divisor, momentum)

    def warmed(self, gain: Gain, size: float, position: Steps, total: Steps = NO_STEPS) -> Gain:
        """Lower the learning rate and the total of ``gain`` to what the warm-up allows.

        The server's momentum does not make up for the lower learning rate, because that would do the same harm.

        Args:
            gain: The gain without a warm-up.
            size: The steps of all workers divided by those of the fastest one.
            position: The steps that the run has taken.
            total: The steps of the whole run; 0 if that is unknown.
        """
        short = SHORT_RUN * min(1.0, max(0.5, 2 / size))
        warm_up = WARM_UP * min(1.0, (total or math.inf) / short) ** 2
        allowed = max(WARM_LR_FACTOR, 1 / size, position / warm_up)
        factor = min(1.0, allowed / gain.rate) ** self.steepness
        return gain._replace(total=factor * gain.total, rate=factor * gain.rate)

    def steadied(self, gain: Gain, steps: float, rounds: float = math.inf) -> Gain:
        """In long rounds, shift a part of ``gain`` from the learning rate to the server's momentum. The total stays.

        ``steps`` are those of the fastest worker in a round, and ``rounds`` those of the whole run. Nothing is shifted
        in the first `RAMP` steps on a steep slope, where the delay of a momentum costs more than noise.
        """
        if rounds < FEW_ROUNDS or self.calm <= self.steepness * RAMP:
            return gain
        reach = gain.rate / (1 - gain.momentum)
        lr_factor = max(1.0, min(reach / 2, STEADY_LR_FACTOR), min(reach, SAFE_LR_FACTOR) * SHORT_ROUND / steps)
        momentum = (1 - self.strain) * (1 - lr_factor / reach)
        if momentum < max(gain.momentum, LEAST_MOMENTUM):
            return gain
        return gain._replace(rate=reach * (1 - momentum), momentum=momentum)


def whole_workers(work: Sequence[float]) -> float:
    """Count the workers for the mean of their updates, given the steps that each is expected to take (``work``).

    A worker with few steps counts as a fraction: see `FULL_SHARE`.
    """
    enough = FULL_SHARE * max(work, default=0.0)
    return sum(min(1.0, steps / enough) for steps in work)
