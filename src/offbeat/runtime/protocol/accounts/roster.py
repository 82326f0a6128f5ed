"""`Roster`: what the host knows about each worker of a run.

A worker may leave and join again. Its `Stay` lasts for one such visit, and its `WorkerRecord` as long as the host.
"""

from collections import defaultdict
from collections.abc import Container
from dataclasses import dataclass, field

from .minibatches import Lease, Opening, PassKey


@dataclass
class Stay:
    """What the host knows about a worker from when it joins until it leaves, that is, about one incarnation."""

    held: dict[Lease, None] = field(default_factory=dict)  # its leases, in the order in which it has got them
    current: Opening | None = None  # the pass from which it takes minibatches
    reached: dict[int, int] = field(default_factory=dict)  # by series: the last pass that it has opened
    pace: float | None = None  # its relative speed: the last `LeaseRequest.pace`
    round: int = 0  # how many minibatches its last report has used
    stands_by: bool = False  # whether it takes no share of the minibatches at present
    is_ahead: bool = False  # whether it waits until the run has come to its pass
    has_other_data: bool = False  # whether it only helps with the main worker's steps, and leases nothing
    is_starved: bool = False  # whether it got nothing for its present loop
    completed: Opening | None = None  # the pass that had nothing more for it, until it gets a minibatch again
    messages: int = 0  # those with minibatches since the main worker's last progress: see `LeadLimit`
    was_held: bool = False  # whether it has waited for the main worker since its last message

    @property
    def key(self) -> PassKey | None:
        """The key of the pass from which the worker takes minibatches; None if it has opened none."""
        return None if self.current is None else self.current.key

    @property
    def waits_for_others(self) -> bool:
        """Whether the worker cannot go on until others have, because it got no minibatch or is ahead of the run."""
        return self.is_starved or self.is_ahead

    def holds(self, key: PassKey) -> bool:
        """Whether the worker holds a lease of the pass ``key``."""
        return any(lease.key == key for lease in self.held)

    def is_beyond(self, key: PassKey) -> bool:
        """Whether the worker will take no more minibatches in a loop over the pass ``key``."""
        has_nothing = self.is_starved and self.key == key
        has_gone_on = any(PassKey(*last).is_beyond(key) for last in self.reached.items())
        return has_nothing or has_gone_on or self.is_ahead

    def may_come_to(self, key: PassKey) -> bool:
        """Whether the worker may still ask for a minibatch of the pass ``key``, so that one is worth reserving."""
        takes_no_part = key.is_later_in_epoch and key.series not in self.reached
        if takes_no_part or self.is_ahead or self.has_other_data:
            return False
        last = self.reached.get(key.series, -1)
        if last == key.number:  # if it has found nothing, it may have ended its loop
            return not self.is_starved
        return last < key.number


@dataclass
class WorkerRecord:
    """What the host remembers about a worker, also while that worker is away."""

    stay: Stay | None = None  # None while it is not joined
    came: dict[int, int] = field(default_factory=dict)  # as `Stay.reached`, also of earlier stays
    is_sound: bool | None = None  # whether it has used a minibatch since one last failed there; None: it has had none
    failures: int = 0  # minibatches that have failed there since it last used one
    has_finished: bool = False  # whether its last stay has ended with its training loop
    may_return: bool = False  # whether its script has left the run with epochs left: see `Progress.may_return`


class Roster:
    """The records of all workers, by their numbers. Looking up an unknown worker creates its record."""

    def __init__(self) -> None:
        self._records = defaultdict[int, WorkerRecord](WorkerRecord)

    def __getitem__(self, worker: int) -> WorkerRecord:
        return self._records[worker]

    def stay(self, worker: int) -> Stay:
        """The present `Stay` of a worker. For one that is not joined it is an empty one, whose changes are lost."""
        return self[worker].stay or Stay()

    @property
    def present(self) -> dict[int, Stay]:
        """The stays of the workers that are joined."""
        return {worker: record.stay for worker, record in self._records.items() if record.stay is not None}

    def others(self, worker: int) -> dict[int, Stay]:
        """The stays of all joined workers except ``worker``."""
        stays = self.present
        stays.pop(worker, None)
        return stays

    def held_of(self, key: PassKey) -> list[int]:
        """The indices of the minibatches of the pass ``key`` that workers hold."""
        return [lease.minibatch for stay in self.present.values() for lease in stay.held if lease.key == key]

    @property
    def may_return(self) -> set[int]:
        """The workers whose scripts have left the run although they had epochs left."""
        return {worker for worker, record in self._records.items() if record.may_return}

    @property
    def standing_by(self) -> set[int]:
        """The workers that are joined as idle spares."""
        return {worker for worker, stay in self.present.items() if stay.stands_by}

    def let_stand_by(self, workers: Container[int]) -> None:
        """Record that these ``workers`` stand by, and no others."""
        for worker, stay in self.present.items():
            stay.stands_by = worker in workers

    def inherit(self, old: Roster) -> None:
        """Take over from the ``old`` roster how far each script has come. A rollback of the run does not undo that."""
        for worker, record in old._records.items():
            self[worker].came = record.came
