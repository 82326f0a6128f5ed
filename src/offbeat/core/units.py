"""The two units in which a run is measured: the host counts minibatches, and the method counts optimizer steps.

They differ if a script takes one step for several minibatches, or if machines have different batch sizes.
"""

from typing import NamedTuple, NewType

Minibatches = NewType("Minibatches", int)
"""A number of the items that the host leases. With ``shard(accumulate=)``, each item is a list of micro-batches."""
Steps = NewType("Steps", float)
"""Steps of the workers' optimizers."""
NO_STEPS = Steps(0.0)


class Usage(NamedTuple):
    """The minibatches that a run has used, and the steps that it has taken with them."""

    minibatches: Minibatches
    steps: Steps

    def steps_for(self, minibatches: Minibatches | None) -> Steps:
        """Convert ``minibatches`` to steps at the run's ratio so far, or one to one before there is any. None gives
        0."""
        if minibatches is None:
            return NO_STEPS
        if self.minibatches <= 0 or self.steps <= 0:
            return Steps(minibatches)
        return Steps(minibatches * self.steps / self.minibatches)
