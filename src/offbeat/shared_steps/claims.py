"""How a job grows while its helper computes, so that each micro-batch is dealt as late as possible.

A job begins with a *portion* of its helper's planned share, and stays *open* if more may follow. When the helper begins
a portion, it sends a *claim*. The dealer plans again, and answers with the next portion, or closes the job. A portion
lasts about as long as such an answer takes: it is one micro-batch on a good link, and the whole share behind a full
queue.

A job only grows. So a helper never waits for an answer: if none has come when it has computed all that it knows of, it
ends the job. Its report names what the gradient has, and the rest is dealt again.
"""

from collections.abc import Sequence

from ..runtime.protocol.accounts.jobs import JobExtent
from .plan import WorkerSpeed

SHORTEST_PORTION = 0.05
"""The least seconds that a portion lasts. With shorter portions, the claims would cost more than they gain."""


def portion(
    share: Sequence[float], speed: WorkerSpeed, answer_time: float, senders: int, needs_notice: bool
) -> tuple[int, bool]:
    """Decide how much of its planned share a helper gets now. The rest waits for its next claim.

    The helper must have the answer to that claim before it runs out of work, and before its gradient has to start
    leaving.

    Args:
        share: The sizes of the micro-batches that the plan gives the helper.
        speed: The helper's speed.
        answer_time: The seconds from a claim to its answer.
        senders: How many helpers send their gradients at the same time.
        needs_notice: Whether the helper must have the answer even before it begins its last micro-batch.

    Returns:
        The number of micro-batches, and whether the job stays open.
    """
    due = max(answer_time, SHORTEST_PORTION)
    lead = speed.computing(speed.held) if needs_notice and speed.held else 0.0
    for count, size in enumerate(share, 1):
        seconds = speed.computing(size)
        sending = min(speed.backward * seconds, senders * speed.up) if count == len(share) else 0.0
        if lead + (0.0 if needs_notice else seconds - sending) >= due:
            return count, True
        lead += seconds
    return len(share), False


class JobCourse:
    """Tracks a growing job at its helper: it says when to send a claim, and where the job ends.

    Args:
        extent: The micro-batches with which the job begins.
        needs_notice: Whether the script is told before each micro-batch if that is its last. A later answer cannot
            change this, so the helper claims one micro-batch sooner.
    """

    def __init__(self, extent: JobExtent, needs_notice: bool = False) -> None:
        self.extent = extent
        self._needs_notice = needs_notice
        self._claims_at: int | None = 0  # a closed job claims too, which times the link

    def extend(self, extent: JobExtent) -> None:
        """Take the dealer's answer to a claim. One that is out of date, or comes after the job was closed, changes
        nothing."""
        known = len(self.extent.indices)
        if self.extent.is_open:
            self.extent = self.extent.merged(extent)
        if self.extent.is_open and len(self.extent.indices) > known:
            self._claims_at = known - 1 if self._needs_notice else known

    def begin(self, place: int) -> bool:
        """Record that the helper begins the micro-batch at this ``place`` in the job. Returns whether to send a claim
        now."""
        if self._needs_notice and not self.has_more(place):
            self.extent = self.extent._replace(is_open=False)
        claims = self._claims_at is not None and place >= self._claims_at
        if claims:
            self._claims_at = None
        return claims

    def has_more(self, place: int) -> bool:
        """Whether another micro-batch is sure to follow the one at this ``place``."""
        return place + 1 < len(self.extent.indices)

    def is_last(self, place: int) -> bool:
        """Whether no micro-batch can follow the one at this ``place``, so that the gradient may be sent."""
        return not (self.extent.is_open or self.has_more(place))
