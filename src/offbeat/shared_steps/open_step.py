"""The dealer's records: of each `Helper` and its `Capacity`, of each `OpenJob`, and of each `OpenStep`.

They say where every micro-batch of an unfinished step is, and which kind of work a helper may get.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from .helpers import OpenJob

First = Literal["free", "wanted", "needed"]
"""Whether the main worker keeps a step's first micro-batch: never, if there are two for each worker, or always."""


class Ends(NamedTuple):
    """Says whether the main worker must compute a step's first or last micro-batch itself. Its script could notice
    otherwise: a library may wait for the last micro-batch before it steps, or watch the first one. No plan gives those
    to a helper."""

    first: First = "free"
    keeps_last: bool = True
    needs_notice: bool = False
    """Whether a helper's script must know before a micro-batch that it is its last: see `JobCourse`."""


class OpenStep:
    """Tracks the micro-batches of an unfinished step, which has this ``number``. Each micro-batch is in exactly one
    place at any time: in the `queue` of those that nobody has yet, in a job that is `awaited`, or `counted` in the
    gradient."""

    def __init__(self, number: int, sizes: Sequence[float], ends: Ends) -> None:
        self.number = number
        self.sizes = sizes
        self.uncut = sizes
        """The sizes of the script's micro-batches. If those are cut, everything else here is about their parts."""
        self.ends = ends
        self.queue = list(range(len(sizes)))
        self.awaited: dict[int, OpenJob] = {}
        """The jobs whose gradients are to count, by helper."""
        self.counted: Counter[int] = Counter()
        """How many micro-batches each worker has contributed."""
        self.shares: dict[int, float] = {}
        """The fraction of the step that each helper has contributed."""
        self.early = 0
        """How many micro-batches were computed at an estimate of the weights."""
        self.gradient_error: float | None = None
        """The error of an early gradient, if a helper has reported one during this step."""
        self.is_audited = False
        """Whether the main worker computes all of it, for an audit."""
        self.reserved: set[int] = set()
        """Further micro-batches that the main worker keeps."""
        self.began, self.ended = 0.0, math.inf
        """When the main worker has begun it, and when it has had the whole gradient."""
        self.own_seconds = 0.0
        """The seconds that the main worker has spent computing, and coding messages."""
        self.own: int | None = None
        """The last micro-batch that the main worker has begun."""
        self.own_began: float | None = None
        """When it began that micro-batch; None once it has finished it."""
        self.seconds = 0.0
        """The step's duration according to the latest plan."""
        self.considered: set[int] = set()
        """The helpers that a deal has taken into account."""
        self.served: set[int] = set()
        """The helpers that have got a job. None gets a second one, whose gradient could be mistaken for that of the
        first."""
        self.dealt: set[int] = set()
        """The helpers that have had a job which was to count. Even one that is taken back changes the order of the
        rest."""
        self.has_planned = False
        """Whether a helper has got a job whose gradient is to count."""
        self.was_planned_ahead = False
        """Whether early jobs for this step have been considered, during the step before it."""

    @property
    def is_cut(self) -> bool:
        return len(self.sizes) > len(self.uncut)

    @property
    def queued(self) -> dict[int, float]:
        """The sizes of the micro-batches in the queue, by index."""
        return {index: self.sizes[index] for index in self.queue}

    @property
    def open_jobs(self) -> dict[int, OpenJob]:
        """Those that may still grow, by helper. Without any, the main worker computes the queue."""
        return {helper: job for helper, job in self.awaited.items() if job.is_open}

    def take(self, indices: Iterable[int]) -> dict[int, float]:
        """Remove micro-batches from the queue. Returns their sizes."""
        taken = {index: self.sizes[index] for index in indices}
        self.queue = [index for index in self.queue if index not in taken]
        return taken

    def kept(self, workers: int) -> set[int]:
        """The micro-batches in the queue that no helper may get, in a run with this many ``workers``."""
        count, (first, keeps_last, _) = len(self.sizes), self.ends
        kept = self.reserved | ({count - 1} if keeps_last else set())
        if first == "needed" or (first == "wanted" and count >= 2 * workers):
            kept.add(0)
        return kept.intersection(self.queue)

    def take_back(self, helper: int) -> None:
        """Put the micro-batches of a helper's job back into the queue, if that is awaited."""
        if (job := self.awaited.pop(helper, None)) is not None:
            self.requeue(job.sizes)

    def requeue(self, indices: Iterable[int]) -> None:
        self.queue = sorted([*self.queue, *indices])
