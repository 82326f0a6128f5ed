"""Makes the buffers that training changes, such as running statistics, equal at all workers after a pass over the data.

A worker sends its buffers to the host over a separate connection. The host returns the mean over all workers, or the
buffers of the first worker. It uses what each worker has sent last, so that no worker waits for another.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.log import WORKER
from ..errors import LinkLost
from ..runtime.protocol import frames as f
from ..runtime.protocol.digests import parts
from ..runtime.protocol.model import STATE_DTYPES
from ..runtime.rendezvous import Rendezvous
from ..runtime.worker.frozen import SharedState
from ..runtime.worker.joining import connected
from ..runtime.worker.state_sending import receive_entries

if TYPE_CHECKING:
    from ..runtime.worker.ranks import RankGroup

RULES = ("average", "first")
"""The mean over all workers, for buffers of floating point; or the buffers of the worker with the lowest number."""


class Buffers:
    """Exchanges the buffers of one worker's model by a rule of `RULES`."""

    def __init__(self, shared: SharedState, rule: str) -> None:
        self.shared, self.rule = shared, rule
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
            except (LinkLost, f.Corrupt) as lost:
                WORKER.warning(f"worker {worker} keeps its own buffers after this pass: {lost}")
        for k in ranks.broadcast(replaced) if ranks.size > 1 else ():
            self.shared.put(k, ranks.broadcast(self.shared.bytes_of(k)))

    def _exchange(self, run: Rendezvous, worker: int) -> list[int]:
        """Exchange buffers with the host. Returns the entries that were replaced."""
        shared = self.shared
        for k, entry in enumerate(shared.entries):
            eligible = entry.buffer and (self.rule == "first" or STATE_DTYPES[entry.dtype].is_floating_point)
            if eligible and k not in self._changed and shared.has_changed(k):
                self._changed.add(k)
        if not self._changed:
            return []
        changed = sorted(self._changed)
        with connected(run, "the host", run.timeout) as host:
            host.entry_sizes = [entry.bytes for entry in shared.entries]
            host.send(f.AskBuffers(worker, self.rule, changed))
            for k in changed:
                for offset, part in parts(shared.bytes_of(k)):
                    host.send(f.StateTensor(k, offset=offset), part)
            replaced = host.receive(f.BufferAnswer, "the buffers of all workers")[0].entries
            receive_entries(host, shared, replaced, confirm=False)
        return replaced
