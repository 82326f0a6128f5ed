"""Finds a restarted script that has loaded a checkpoint of its own, and does not say at which epoch it continues.

Passes outside of `Replica.epochs` are numbered from 0 in each process. So ``for epoch in range(start, 5)`` would spend its
epochs on passes that are over, and end too early. Its calls are those of a script that begins anew, but its model and
optimizer show that something was loaded into them which the run's first process did not load.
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
    """Describe the script's model and its optimizer, or its list of them, before a replica writes to them."""
    given = optimizers if isinstance(optimizers, list | tuple) else [optimizers]
    states = (state for one in given if isinstance(one, Optimizer) for state in list(one.state.values())[:1])
    steps = (int(state.get("step", bool(state))) for state in states if isinstance(state, dict))
    return LoadMarks(min((p._version for p in parameters), default=0), max(steps, default=0))
