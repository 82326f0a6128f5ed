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

from typing import NamedTuple

import torch
from torch import Tensor

from ...core.descent import axpy
from .codecs import DENSE, decode, encode, no_bytes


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
