"""Finds a script that keeps track of its progress by itself, in a way that goes wrong in a run with several workers.

- It may load a checkpoint of its own after a restart, and not say at which epoch it continues: see `loaded_into`.
- It may compute its learning rate from a count of its own steps, which are only some of the run's: see `OwnCount`.
"""

import math
from collections.abc import Iterable

from torch import Tensor
from torch.optim import Optimizer

from ...runtime.protocol.accounts.notes import LoadMarks

UNNAMED_EPOCH = (
    "its script has loaded a checkpoint of its own, but does not say at which epoch it continues, so it would spend its "
    "epochs on passes that are over. Loop over replica.epochs(start, stop), or pass replica.shard(loader, epoch=epoch)"
)


def loaded_into(parameters: Iterable[Tensor], optimizers: object) -> LoadMarks:
    """Signs of what a script has loaded into its model and optimizers. Call it before a replica writes to them.

    Passes outside of `Replica.epochs` are numbered from 0 in each process. So a restarted script with ``for epoch in
    range(start, 5)`` would spend its epochs on passes that are over, and end too early. Its calls are those of a script
    that begins anew. But these signs show that it has loaded something which the run's first process did not load.

    Args:
        optimizers: The script's optimizer, or a list of them.
    """
    given = optimizers if isinstance(optimizers, list | tuple) else [optimizers]
    states = (state for one in given if isinstance(one, Optimizer) for state in list(one.state.values())[:1])
    steps = (int(state.get("step", bool(state))) for state in states if isinstance(state, dict))
    return LoadMarks(min((p._version for p in parameters), default=0), max(steps, default=0))


OWN_COUNT = (
    "its script changes the learning rate with each of its own steps, however many the run has taken in between, so the "
    "schedule would not reach its end. Compute the learning rate, or the scheduler's argument, from replica.global_step"
)
UNEVEN = 1.45
"""Two jumps are uneven from this ratio on."""
VOTES = 3
"""How many more pairs of steps must point to the worker's own count than to the run's."""


class OwnCount:
    """Finds a learning rate that a script computes from a count of its own steps, such as that of ``enumerate``.

    A script that sets a new learning rate in each step, and does not ask for the run's step, can only have such a
    count. One that asks may do so just for its log. But a worker's position in the run advances by uneven jumps. A
    learning rate that follows the run changes in proportion to each jump, and one that follows the worker's own count
    changes by the same amount each time.
    """

    def __init__(self) -> None:
        self._steps: list[tuple[int, float]] = []  # the last ones in a row: position and learning rate
        self._votes = 0

    def forget(self) -> None:
        """Record a step that tells nothing: it begins a pass, is out of order, or has no new learning rate."""
        self._steps.clear()

    def add_step(self, position: int, lr: float, knows_step: bool) -> bool:
        """Record a step, and return whether the learning rates so far follow the worker's own count.

        Args:
            knows_step: Whether the script has got the number of a step from the run.
        """
        self._steps = [*self._steps[-2:], (position, lr)]
        if len(self._steps) == 3:
            (p0, r0), (p1, r1), (p2, r2) = self._steps
            if not knows_step:
                self._votes += p2 - p0 > 2
            elif p0 < p1 < p2 and (r1 - r0) * (r2 - r1) > 0:
                jumps, changes = math.log((p2 - p1) / (p1 - p0)), math.log((r2 - r1) / (r1 - r0))
                if abs(jumps) >= math.log(UNEVEN):  # the ratio of the logarithms is near 0 or near 1
                    self._votes += (abs(changes / jumps) < 0.2) - (changes / jumps > 0.5)
        return self._votes >= VOTES
