"""Finds a script that keeps track of its progress by itself, in a way that goes wrong in a run with several workers.

- It may load a checkpoint of its own after a restart, and not say at which epoch it continues: see `loaded_into`.
- It may compute its learning rate from a count of its own steps, which are only some of the run's: see `OwnCount`.
"""

from collections.abc import Iterable

from torch import Tensor
from torch.optim import Optimizer

from ...runtime.protocol.accounts.note_values import LoadMarks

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
