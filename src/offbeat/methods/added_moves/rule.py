"""The rule: the updates of N workers are added, so that each minibatch changes the model as much as on one machine.

A *move* is a worker's update in one round. Let n be the steps of all workers divided by those of the fastest one.
`gain.py` chooses a gain G of at most n, a factor r, and a divisor m from n to the number of workers:

worker i, for a round:  steps with r times the learning rate and the momentum beta^m;   sends Delta_i = theta - theta_i
server:                 Delta = sum_i Delta_i / m;   mu = 1 - r n / (G m)
                        v <- mu v + Delta;   theta <- theta - Delta - mu v

Moves arrive one by one, so the server collects the change of theta in `Descent.owed` until the round ends.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from ...core.descent import axpy
from .codecs import DENSE, decode, encode, no_bytes


class Descent(NamedTuple):
    """The server's vectors."""

    x: Tensor  # the model that the workers have (theta) [d]
    owed: Tensor  # what is to be subtracted from it, including what compression has dropped from earlier updates [d]
    velocity: Tensor  # v [d]

    @classmethod
    def at(cls, x: Tensor) -> Descent:
        """At rest, with the model ``x`` [d]."""
        zeros = torch.zeros_like(x)
        return cls(x, zeros, zeros)

    def coasted(self, momentum: float) -> Descent:
        """With the part of a round's update that comes from earlier rounds. This precedes the round's moves."""
        if not momentum:
            return self._replace(velocity=torch.zeros_like(self.x))
        velocity = momentum * self.velocity
        return self._replace(owed=axpy(momentum, velocity, self.owed), velocity=velocity)

    def added(self, update: Tensor, weight: float, momentum: float = 0.0) -> Descent:
        """With a worker's ``update`` [d], whose ``weight`` is 1 / m."""
        velocity = axpy(weight, update, self.velocity) if momentum else self.velocity
        return self._replace(owed=axpy(weight * (1 + momentum), update, self.owed), velocity=velocity)

    def published(self, codec: int) -> tuple[Descent, Tensor]:
        """With as much of `owed` in the model as ``codec`` can represent, and the bytes of that update (none if dense)."""
        if codec == DENSE:
            return self._replace(x=self.x - self.owed, owed=torch.zeros_like(self.x)), no_bytes(self.x)
        packed = encode(codec, self.owed)
        update = decode(codec, packed, self.x)
        return self._replace(x=self.x - update, owed=self.owed - update), packed

    def without_debt(self) -> Descent:
        """With nothing `owed`."""
        return self._replace(owed=torch.zeros_like(self.x))
