"""Updates the buffers that training changes, such as batch norm's running statistics, after each pass.

`BufferPolicy` applies the ``buffers`` argument of `Replica`. By default, `BatchNormStatistics` recomputes the
statistics for the global model. Otherwise `BufferExchange` averages the buffers of all workers, or takes those of the
first.
"""

from typing import Literal

from torch import nn

from .._base.formats import Corrupt
from .._base.log import WORKER
from ..errors import LinkLost
from ..runtime.protocol.wire import frames as f
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.frozen import FrozenState
from ..runtime.worker.host_link import connected, receive_entries
from ..runtime.worker.ranks import RankGroup
from ..tensors.description import STATE_DTYPES
from ..tensors.tensor_bytes import parts
from .batch_norm import BatchNormStatistics

Policy = Literal["fresh", "average", "first", "own"]
RULES = ("average", "first")
"""The mean over all workers, for buffers of floating point; or the buffers of the worker with the lowest number."""


class BufferPolicy:
    """Applies the ``buffers`` argument of `Replica` to a ``module``, whenever that has got the global model."""

    def __init__(
        self, policy: Policy, module: nn.Module, frozen: FrozenState | None, rendezvous: Rendezvous, ranks: RankGroup
    ) -> None:
        """``frozen`` is None in a run of one worker, where "average" and "first" change nothing."""
        if policy in RULES and not ranks.whole:
            raise ValueError(
                f'buffers = {policy!r}: no rank has all buffers of a sharded model: choose "fresh" or "own"'
            )
        self.frozen, self.rendezvous, self.ranks = frozen, rendezvous, ranks
        self.statistics = [BatchNormStatistics(module, WORKER)] if policy == "fresh" else []
        self.exchange = BufferExchange(frozen, policy) if frozen is not None and policy in RULES else None

    def note_step(self) -> None:
        for statistics in self.statistics:
            statistics.note_step()

    def apply(self, worker: int, moved: bool) -> None:
        """Update the buffers after a pass, when the script's model holds the global model.

        Args:
            worker: The number of this worker.
            moved: Whether the global model differs from the worker's own parameters. If not, its statistics fit
                already.
        """
        for statistics in self.statistics if moved else ():
            statistics.recompute(lambda count: -self.ranks.maximum(-count))
        if self.exchange is not None:
            self.exchange.synchronize(self.rendezvous, worker, self.ranks)

    def close(self) -> None:
        """Stop recording, when the worker has left."""
        for statistics in self.statistics:
            statistics.close()


class BufferExchange:
    """Exchanges one worker's buffers with the host, by one of the `RULES`.

    They go over a separate connection. The host uses what each worker has sent last, so that none waits.
    """

    def __init__(self, frozen: FrozenState, rule: str) -> None:
        self.frozen, self.rule = frozen, rule
        self._changed = set[int]()  # entries that training has changed so far

    def synchronize(self, run: Rendezvous, worker: int, ranks: RankGroup) -> None:
        """Send the buffers that training changes, and replace them by those that the host returns.

        The first of the ``ranks`` does this for all. If the host cannot be reached, the buffers stay as they are, and
        a warning is logged.
        """
        replaced: list[int] = []
        if not ranks.rank:
            try:
                replaced = self._exchange(run, worker)
            except (LinkLost, Corrupt) as lost:
                WORKER.warning(f"worker {worker} keeps its own buffers after this pass: {lost}")
        for k in ranks.broadcast(replaced) if ranks.size > 1 else ():
            self.frozen.put(k, ranks.broadcast(self.frozen.bytes_of(k)))

    def _exchange(self, run: Rendezvous, worker: int) -> list[int]:
        """Exchange buffers with the host. Returns the entries that were replaced."""
        frozen = self.frozen
        for k, entry in enumerate(frozen.entries):
            eligible = entry.buffer and (self.rule == "first" or STATE_DTYPES[entry.dtype].is_floating_point)
            if eligible and k not in self._changed and frozen.has_changed(k):
                self._changed.add(k)
        if not self._changed:
            return []
        changed = sorted(self._changed)
        with connected(run, "the host", run.timeout) as host:
            host.entry_sizes = [entry.bytes for entry in frozen.entries]
            host.send(f.AskBuffers(worker, self.rule, changed))
            for k in changed:
                for offset, part in parts(frozen.bytes_of(k)):
                    host.send(f.StateTensor(k, offset=offset), part)
            replaced = host.receive(f.BufferAnswer, "the buffers of all workers")[0].entries
            receive_entries(host, frozen, replaced, confirm=False)
        return replaced
