"""Updates the buffers of a model, such as running statistics, after each pass over the data."""

from __future__ import annotations

from typing import Literal

from torch import nn

from .._base.log import WORKER
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.frozen import SharedState
from ..runtime.worker.ranks import RankGroup
from .batch_norm import BatchNormStatistics
from .buffers import RULES, Buffers
from .models import callable_modules

Policy = Literal["fresh", "average", "first", "own"]


class BufferPolicy:
    """Applies a `Policy` to the buffers of ``module``."""

    def __init__(
        self, policy: Policy, module: nn.Module, shared: SharedState | None, rendezvous: Rendezvous, ranks: RankGroup
    ) -> None:
        """``shared`` is None in a run of one worker, where "average" and "first" change nothing."""
        if policy in RULES and not ranks.whole:
            raise ValueError(
                f'buffers = {policy!r}: no rank has all buffers of a sharded model: choose "fresh" or "own"'
            )
        self.rendezvous, self.ranks = rendezvous, ranks
        parts = callable_modules(module) if policy == "fresh" else ()
        self.statistics = [BatchNormStatistics(part, WORKER) for part in parts]
        self.exchange = Buffers(shared, policy) if shared is not None and policy in RULES else None

    def apply(self, worker: int, moved: bool) -> None:
        """Update the buffers after a pass, when the model holds the shipped parameters.

        ``moved``: whether they differ from the parameters of the ``worker``.
        """
        for statistics in self.statistics if moved else ():
            statistics.recompute(lambda count: -self.ranks.maximum(-count))
        if self.exchange is not None:
            self.exchange.synchronize(self.rendezvous, worker, self.ranks)

    def close(self) -> None:
        """Stop recording, when the worker has left."""
        for statistics in self.statistics:
            statistics.close()
