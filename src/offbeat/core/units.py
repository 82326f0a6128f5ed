"""The two units in which a run is measured. Its accounts count minibatches, and its method counts steps.

They differ if a script takes one step for several minibatches, or if machines have different batch sizes.
"""

from typing import NamedTuple, NewType

Minibatches = NewType("Minibatches", int)
"""Items that a run leases. With ``shard(accumulate=)``, each is a list of micro-batches."""
Steps = NewType("Steps", float)
"""Steps of the workers' optimizers."""
NO_STEPS = Steps(0.0)


class Usage(NamedTuple):
    """The minibatches that a run has used, and the steps that it has taken with them."""

    minibatches: Minibatches
    steps: Steps

    def steps_for(self, minibatches: Minibatches | None) -> Steps:
        """The steps that these ``minibatches`` will lead to: one each, until the run has shown otherwise. 0 for None."""
        if minibatches is None:
            return NO_STEPS
        if self.minibatches <= 0 or self.steps <= 0:
            return Steps(minibatches)
        return Steps(minibatches * self.steps / self.minibatches)
