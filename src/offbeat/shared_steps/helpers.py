"""What the main worker knows of a helper, and the one state that decides which work it gets."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from .audits import PROOFS, AuditVerdict
from .backoff import Backoff
from .codings import Coding

FIRST_REST, LONGEST_REST = 4, 256
"""The steps between two trials of a helper that gets no other jobs."""
FAULTS = 3
"""Jobs in a row without a usable gradient, after which a helper gets only trials."""


class HelperState(Enum):
    """Which jobs a helper gets, and whether its gradients count. A *trial* is a job of one small micro-batch, which the
    main worker does not rely on."""

    WORKING = auto()  # it gets a share wherever that pays
    RESTING = auto()  # after `FAULTS`: it gets only trials, until one gives a good gradient
    DOUBTED = auto()  # each job has an audit, and no gradient counts
    SUSPENDED = auto()  # it gets only trials with audits, until it passes one
    UNFIT = auto()  # it gets no job: its parts could give the right gradient by chance


@dataclass
class OpenJob:
    """Some micro-batches that a ``helper`` has, and when their gradient is expected. Only the `Dealer` changes it. It is open
    until the helper reports, even if it is overdue by then, and a complete gradient still counts after the helper has left."""

    helper: Helper
    sizes: dict[int, float]  # by index
    coding: Coding
    followers: int  # helpers that have got its move
    senders: int  # and jobs with it
    began: float
    expected: float  # when its gradient is; for a trial, when it began
    has_arrived: bool = False
    audited: dict[int, float] = field(default_factory=dict)  # the size of its `Audit.micro_batch`
    audits: int = 0  # how often it computes that
    is_early: bool = False  # whether it was given out during the step before its own
    is_shadow: bool = False  # whether it repeats a micro-batch of the main worker, so that nobody awaits it
    computing: float = 0.0  # the seconds that the helper is expected to need for its micro-batches
    sending: float = 0.0  # and after them, until its gradient is there
    transfer: float = 0.0  # for which its whole gradient is on the link
    earliest: float = 0.0  # when the helper has the weights for an early job

    @property
    def computed(self) -> float:
        """When the helper is expected to be free for another job."""
        return self.expected - self.sending

    def note_start(self, free: float) -> None:
        """Correct the expectation of an early job, now that it is known when the helper was done with the one before."""
        expected = max(free, self.earliest) + self.computing + self.sending
        self.expected = max(self.expected, expected) if self.audits else expected


class Helper:
    """One stay of a helper, from the main worker's ``step`` on. Only the methods of this class change its `state`.

    ``is_near``: it is on the host's machine, and the main worker too. It computes each micro-batch in this many
    ``parts``. With several, it is doubted until it has passed `PROOFS` audits in a row.
    """

    def __init__(self, is_near: bool, parts: int = 1, step: int = 0) -> None:
        self.is_near = is_near
        self.parts = parts
        self.state = HelperState.WORKING if parts == 1 else HelperState.DOUBTED
        self.jobs: dict[int, OpenJob] = {}
        """By their steps: at most two, each until it reports, even if that is no longer awaited."""
        self.last_step = step
        """In which it has got a job."""
        self.faults = 0
        """Its last jobs that have brought no usable gradient."""
        self.rest = Backoff(FIRST_REST, LONGEST_REST)
        self.is_reader = False
        """Whether its script reads the weights after a step."""
        self.has_other_data = False
        """Whether its own data differ from the main worker's."""
        self._proofs = 0 if parts == 1 else PROOFS  # audits that it has yet to pass

    @property
    def is_planned(self) -> bool:
        """Whether the plan of a step may give it a share."""
        return self.state in (HelperState.WORKING, HelperState.DOUBTED)

    @property
    def counts(self) -> bool:
        """Whether a good gradient of it is used. Otherwise each of its jobs has an audit."""
        return self.state in (HelperState.WORKING, HelperState.RESTING)

    @property
    def may_retry(self) -> bool:
        """Whether it gets its next trial at once. One that loads slowly drops a job that it has not expected, to be ready
        for the next step."""
        return self.faults % FAULTS > 0

    def note_fault(self, is_grave: bool = False) -> None:
        """Record a job without a usable gradient. If that ``is_grave``, it counts as the last one of `FAULTS`."""
        self.faults += (FAULTS - self.faults % FAULTS) if is_grave else 1
        if self.faults >= FAULTS and self.is_planned:
            self.state = HelperState.RESTING if self.counts else HelperState.SUSPENDED

    def note_success(self) -> None:
        """Record a job whose gradient has nothing wrong with it, apart from what audits say."""
        self.faults = 0
        if self.state is HelperState.RESTING:
            self.state = HelperState.WORKING

    def note_audit(self, verdict: AuditVerdict) -> None:
        if verdict is AuditVerdict.DIFFERS:
            self.state = HelperState.SUSPENDED if self.parts == 1 else HelperState.UNFIT
        elif verdict is AuditVerdict.DOUBTFUL:
            self._proofs = 0 if self.parts == 1 else PROOFS
            if self.counts:
                self.state = HelperState.DOUBTED
        elif not self.counts:
            self._proofs = max(0, self._proofs - 1)
            self.state = HelperState.DOUBTED if self._proofs else HelperState.WORKING
