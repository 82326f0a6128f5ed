"""Wrappers that change when or how the messages of any server method travel, and leave its mathematics alone.

SSP:         worker i continues from clock c_i as soon as c_i - min_j c_j <= s
Ringmaster:  on a message from worker i with the lag tau:   if tau < R: serve it;   else: drop it, and send theta to i
Overlap:     with x_k the reply to the gradient g_k:   g_{k+1} is taken at x_{k-1}, while g_k is sent and x_k received
Rounded:     messages in both directions have half precision, and so half the bytes; states keep their precision
"""

import math
from dataclasses import KW_ONLY, dataclass
from typing import Any

from ..core.method import ServerMethod
from ..core.values import require
from ..core.wrapper import MethodWrapper
from .asgd import ASGD


@dataclass(frozen=True)
class SSP(MethodWrapper):
    """A server method with bounded staleness: the reply to a worker waits until the slowest worker has caught up.

    Ho et al. More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server. NIPS 2013.
    We have not checked this against the paper's text.
    Differences from the paper: a worker's clock is the number of its visits. A reply that has waited is made again when
    it is sent, so a worker at clock c reads all updates of clock c - bound - 1 and before, and maybe later ones. Bound
    0 is bulk-synchronous. With an infinite bound it is the inner method itself.
    Weight decay, evaluation and the state kept for each worker are those of the inner method. A worker that has left is
    not waited for. A newcomer starts at the clock of the slowest.
    """

    gated = True
    method: ServerMethod = ASGD()
    """The method whose workers are held back."""
    _: KW_ONLY
    bound: float = 3.0
    """How many visits (clocks) a worker may be ahead of the slowest one (s), at least 0; inf: no bound."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "bound", 0 <= self.bound <= math.inf, "must be at least 0, or inf")

    def ready(self, s: Any, own: Any, clock: int, slowest: int) -> bool:
        return clock - slowest <= self.bound and self.method.ready(s, own, clock, slowest)
