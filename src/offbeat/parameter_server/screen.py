"""`Screen`: keeps the updates of a faulty GPU or memory out of a run's model, and tells them from a run that diverges.

An update is *absurd* if its norm is far above its worker's usual ones, and also above that of the model. Neither sign
is enough alone: a warm-up makes updates jump, but they stay small beside the model, and so do edits such as pruning.

A fault of hardware is one worker's. Whatever comes back after a reload, and at all workers, is the run's.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto

from ..core.clocked import Extent
from ..core.method import Message
from ..core.tree import leaves
from ..kernels.vector import Vector, measure, sample
from ..runtime.protocol.wire.frames import Progress

OVER_USUAL, OVER_MODEL = 100.0, 3.0
"""An absurd update's norm exceeds these multiples of its worker's largest recent one, and of the model's."""
FAR_OVER_MODEL = 1000.0
"""The second multiple for a script that has edited its weights, and where no update is known, as after a resume."""
HUGE = 1e12
"""A norm that is absurd beside any model, even in the first steps of a run."""
KNOWN, KEPT = 3, 20
"""After how many updates a worker's usual norm is known, and how many are remembered."""
DOUBT = 10
"""Accepted updates after which a worker's last bad one no longer counts as recent."""
STRIKES, HOUR = 5, 3600.0
"""A worker is sent away at this number of bad updates within these seconds, between which others have sent good
ones."""
OVER_LOSS = 1000.0
"""A worker has strayed if its loss exceeds this multiple of any earlier one, while its weights are `OVER_MODEL` times
as large as before. Its further steps may have hidden that in its update."""


class Verdict(Enum):
    """Whose fault a bad update is."""

    ONCE = auto()  # its worker's, which may go on
    AGAIN = auto()  # not known yet: it has repeated that before any other worker has sent a good update
    OFTEN = auto()  # its worker's, which is sent away
    SHARED = auto()  # the run's


@dataclass
class _Record:
    """What is remembered of a worker, through all its incarnations."""

    extents: deque[Extent] = field(default_factory=lambda: deque(maxlen=KEPT))
    doubt: int = 0  # accepted updates that are still to come until its last bad one is not recent
    strikes: list[float] = field(default_factory=list)  # in seconds of the run
    witnessed: int = 0  # accepted updates of other workers until its last bad one
    accepted: int = 0


class Screen:
    """Remembers the norms of each worker's updates, says which update is absurd, and whose fault a bad one is."""

    def __init__(self) -> None:
        self._records = defaultdict[int, _Record](_Record)
        self._accepted = 0
        self._loss = self._weights = 0.0  # the largest in any accepted report

    def is_absurd(self, worker: int, extent: Extent, model: Callable[[], float], is_trained: bool) -> bool:
        """Whether an update of this ``extent`` is absurd. ``model`` computes the norm of the model. A model that
        ``is_trained`` has left its first weights behind, which may have been tiny.
        """
        own = self._records[worker].extents
        if own and extent.norm <= OVER_USUAL * own[-1].norm:  # as nearly always
            return False
        known = own if len(own) >= KNOWN else self._of_all()
        usual = max((each.norm * math.sqrt(max(1.0, extent.steps / each.steps)) for each in known), default=0.0)
        if not extent.norm > OVER_USUAL * usual:
            return False
        if extent.norm > HUGE or not (known or is_trained):
            return extent.norm > HUGE
        return extent.norm > (OVER_MODEL if known and not extent.has_edits else FAR_OVER_MODEL) * model() > 0

    def has_strayed(self, report: Progress) -> bool:
        """Whether a worker's ``report`` shows that it has been far from the model: see `OVER_LOSS`."""
        loss, weights = _peaks(report)
        return loss > OVER_LOSS * self._loss > 0 and weights > OVER_MODEL * self._weights > 0

    def accept_report(self, report: Progress) -> None:
        """Remember the largest loss and weights in the report of an accepted update, for `has_strayed`."""
        loss, weights = _peaks(report)
        self._loss, self._weights = max(self._loss, loss), max(self._weights, weights)

    def _of_all(self) -> list[Extent]:
        return [each for record in self._records.values() if len(record.extents) >= KNOWN for each in record.extents]

    def accept(self, worker: int, extent: Extent) -> None:
        """Record an update that the model has taken. One without steps or a norm shows nothing."""
        if extent.steps > 0 and 0 < extent.norm < math.inf:
            record = self._records[worker]
            record.extents.append(extent)
            record.doubt, record.accepted = max(0, record.doubt - 1), record.accepted + 1
            self._accepted += 1

    def is_suspect(self, worker: int, present: Iterable[int]) -> bool:
        """Whether ``worker`` has sent a bad update recently, and another one of those ``present`` has not."""
        return bool(self._records[worker].doubt) and not all(self._records[other].doubt for other in present)

    def strike(self, worker: int, present: Iterable[int], seconds: float) -> Verdict:
        """Record a bad update of ``worker``, at these ``seconds`` of the run."""
        record = self._records[worker]
        if record.doubt and not self.is_suspect(worker, present):
            for each in self._records.values():
                each.strikes.clear()
            return Verdict.SHARED
        witnessed = self._accepted - record.accepted
        if record.doubt and witnessed == record.witnessed:
            record.doubt = DOUBT
            return Verdict.AGAIN
        record.strikes = [moment for moment in record.strikes if moment > seconds - HOUR]
        if witnessed > record.witnessed:
            record.strikes.append(seconds)
        record.doubt, record.witnessed = DOUBT, witnessed
        if len(record.strikes) < STRIKES:
            return Verdict.ONCE
        record.strikes.clear()  # its owner may start it again, with a better card and the old optimizer's state
        return Verdict.OFTEN


def _peaks(report: Progress) -> tuple[float, float]:
    """The largest finite loss in a report, by magnitude, and the largest size of the weights; 0 if it has none."""
    loss = max(map(abs, filter(math.isfinite, report.losses)), default=0.0)
    return loss, max((size for size, _ in report.vitals.values() if math.isfinite(size)), default=0.0)


def norm_of(message: Message) -> float:
    """The largest norm of a vector in a ``message`` without a codec; nan if it is not finite. That of a vector in
    blocks is estimated from a sample and its largest number, which takes no further pass over it.
    """
    norms = [0.0]
    for t in leaves(message):
        if isinstance(t, Vector) and len(t) and t.is_floating_point():
            if t.bounds is None and not measure([t]):
                return math.nan
            part, ends = sample(t, 512), (t.bounds or (math.inf,))[:2]  # numbers that nearly overflow have none
            norms += [float(part.double().norm()) * math.sqrt(len(t) / len(part)), *map(abs, ends)]
        elif t.dim() == 1 and t.is_floating_point():
            norms.append(float(t.norm()))
            if not math.isfinite(norms[-1]) and not t.isfinite().all():
                return math.nan
    return max(norms)
