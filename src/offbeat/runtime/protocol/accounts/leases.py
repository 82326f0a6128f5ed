"""`Leases`: the host's record of which worker holds which minibatch, and of how many have been used. It does no I/O.

A *pass* is one iteration over a loader's data, named by a `PassKey`. A *lease* assigns one minibatch, an index into a
pass, to one worker. The items of a stream are leased by their numbers too, and its length is known once a worker has
read its end. `allocation` decides who gets which lease. A lease ends in one of four ways:

- The minibatch is *used*: its gradient or step is in the run's model.
- It is *returned*, for example because its worker has left, and is leased again.
- It has *failed*: its gradient was not finite. The second attempt is left to a worker whose last step was fine, if one
  can be expected. A minibatch that fails twice is set aside.
- The script has *skipped* it, so that it has led to no step. It is offered to the other workers, and is given up when
  all have skipped it.

The last rule holds in passes for training: those with the series and length of a pass in which a worker has taken a
step. Other passes are evaluations, whose minibatches count as used. The last `KEPT` of these are opened again if that
turns out to be wrong, because a worker that skips everything is faster than the first step of another.

The record needs a few numbers for each unfinished pass, one for each pass that is over before an earlier one, and an
entry for each lease and offer.

Its `Roster` has what the host knows about each worker. A worker may leave and join again. Its `Stay` lasts for one such
visit, and its `WorkerRecord` as long as the host.
"""

import heapq
import math
from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

from ....core.units import Minibatches
from .minibatches import COUNTED, MAIN, TASK, Done, Lease, Opening, PassKey, Rest
from .pass_table import Numbered, Pass, PassTable
from .requests import Handback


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


MAX_FAILURES = 2
"""If more minibatches fail in a row at a guest, they are kept for the main worker, even if that takes a resume."""


class Leases:
    """The passes of a run, its workers, and the minibatches that each worker holds.

    Args:
        total: The most minibatches that the run may use, over all passes; None: no limit.
        workers: The number of workers that were launched.
    """

    def __init__(self, total: int | None = None, workers: int = 1) -> None:
        self.passes = PassTable()
        self.roster = Roster()
        self.workers = workers  # how many were launched
        self.helpers: Set[int] = frozenset()  # the helpers of shared steps: a view of `JobBroker.helpers`
        self.shares_steps = False  # whether worker 0 is to get all minibatches for training, in their order
        self.stopped = False  # whether a worker has ended the run for all: then nothing is leased
        self.refusal = ""  # see `RefuseRun`. No snapshot has it, so that the mended script can resume.

        self.total = total
        self.used = 0  # minibatches that workers have used
        self.leased = 0  # minibatches that workers hold now
        self.skipped = 0  # minibatches that were used before the run
        self.numbered: Numbered | None = None  # only in a run that has begun with snapshots of format 1

        self.epochs: int | None = None  # how many epochs the scripts train for, if a worker has reported it
        self.limit: int | None = None  # the position at which the scripts end the training, if that is known
        self.lengths: dict[int, int] = {}  # by series: minibatches in the last pass that was opened, for epochs only
        self.unopened: list[PassKey] = []  # passes that are owed, and that no loop over another pass can make up for
        self.other_lengths: list[str] = []  # messages about workers that came with another length of an epoch

    # workers

    def join(self, worker: int) -> None:
        """Add a worker. If it was joined already, the leases of its previous incarnation are returned."""
        self.leave(worker)
        record = self.roster[worker]
        record.stay = Stay()
        record.has_finished = False
        record.may_return = False

    def leave(self, worker: int) -> int:
        """Remove a worker. Returns how many minibatches it held, which other workers can lease now."""
        leases = self.held_by(worker)
        self.give_back(worker, leases)
        self.roster[worker].stay = None
        for pass_ in self.passes.values():
            pass_.served.discard(worker)
        return len(leases)

    def finish(self, worker: int) -> None:
        """Record that a worker's training loop has ended, so that nothing is kept for it any longer."""
        self.roster[worker].has_finished = True
        if worker == MAIN:
            for pass_ in self.passes.values():
                pass_.keeps_last = False

    def held_by(self, worker: int) -> list[Lease]:
        """The leases that a worker holds, in the order in which it has got them."""
        return list(self.roster.stay(worker).held)

    @property
    def size(self) -> int:
        """How many workers the run has, once all that were launched have joined."""
        return max(self.workers, len(self.roster.present))

    # the state of the run

    @property
    def has_begun(self) -> bool:
        """Whether the run's starting point is fixed, because a minibatch was leased, here or before the snapshot."""
        return bool(self.used or self.leased) or any(pass_.returned for pass_ in self.passes.values())

    @property
    def is_closed(self) -> bool:
        """Whether the run grants no leases at present, because it was stopped or its ``total`` is used or leased."""
        return self.stopped or self.left <= 0

    def is_shared(self, key: PassKey) -> bool:
        """Whether worker 0 takes all steps of the unfinished pass ``key``. Helpers still get batches to evaluate."""
        return self.shares_steps and (key.is_first_of_epoch or self.passes[key].is_training)

    # beginning and ending leases

    def assign(self, worker: int, leases: Sequence[Lease]) -> None:
        """Record that a worker now holds these ``leases``, which the `LeaseGranter` has drawn from their pass."""
        self.roster.stay(worker).held.update(dict.fromkeys(leases))
        self.leased += len(leases)

    def use(self, worker: int, leases: Sequence[Lease]) -> None:
        """Record that a worker has used these minibatches. Those that it no longer holds are ignored."""
        if leases:
            self.roster.stay(worker).round = len(leases)
        for _, _, key in self._end_leases(worker, leases):
            self.used += 1
            self.roster[worker].is_sound = True
            self.roster[worker].failures = 0
            self.passes.close(key)

    def take_back(self, worker: int, handback: Handback) -> None:
        """End the leases that a worker has returned or skipped. The caller passes its failed ones to `fail`."""
        self.give_back(worker, handback.returned)
        self.offer(worker, handback.skipped, handback.trained)

    def give_back(self, worker: int, leases: Iterable[Lease]) -> None:
        """Return minibatches that a worker will not use, so that they can be leased again."""
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            if index in pass_.failed:
                pass_.retries.append(index)
            elif index < pass_.end:
                heapq.heappush(pass_.returned, index)
            self.passes.close(key)

    def fail(self, worker: int, leases: Iterable[Lease]) -> list[Lease]:
        """Record that the gradients of these minibatches were not finite, so that they are tried again.

        Returns:
            The minibatches that have now failed twice, and are set aside.
        """
        record = self.roster[worker]
        aside = []
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            is_believed = record.is_sound or not self.has_witness(worker)
            if key == TASK.key:
                heapq.heappush(pass_.returned, index)
            elif index in pass_.failed and is_believed:
                pass_.failed.discard(index)
                aside.append(Lease(*key, index))
                self.passes.close(key)
            else:
                record.failures += index not in pass_.failed
                pass_.failed.add(index)
                pass_.retries.append(index)
                record.is_sound = False
        return aside

    def has_witness(self, worker: int) -> bool:
        """Whether another worker, whose GPU may be sound, will retry the minibatches that fail at ``worker``."""
        if self.shares_steps:
            return False
        others = {MAIN, *self.roster.present} - {worker}
        sound = [other for other in others if self.roster[other].is_sound is not False]
        if MAIN in sound and self.roster[worker].failures > MAX_FAILURES:
            return True
        return any(map(self._will_ask, sound))

    def _will_ask(self, worker: int) -> bool:
        """Whether a worker will ask for minibatches again. The only absent worker that is awaited is the main one."""
        record = self.roster[worker]
        if record.stay is None:
            return worker == MAIN and not (record.has_finished or record.may_return)
        return record.stay.completed is None or not self._is_last(record.stay.completed)

    def _is_last(self, opening: Opening) -> bool:
        """Whether ``opening`` is the last pass that a script trains on, as far as it has said."""
        if opening.limit is not None and opening.limit <= (opening.length or 0):
            return True
        return opening.number + 1 == self.epochs if opening.key.is_in_epoch else opening.is_whole_run

    def offer(self, worker: int, leases: Sequence[Lease], trained: Iterable[Opening] = ()) -> None:
        """Record that a worker's script has skipped the minibatches ``leases``, and offer them to the other workers.

        Args:
            trained: Passes in which that script has taken a step, which shows that they are not evaluations.
        """
        for opening in trained:
            self.used -= self.passes.note_step(opening)
        for pass_, index, key in self._end_leases(worker, leases):
            if pass_ is None:
                continue
            self.used += not pass_.is_training
            skippers = pass_.skippers.pop(index, frozenset()) | {worker}
            if len(skippers) < self.size and not self.is_shared(key):
                pass_.offers.setdefault(skippers, deque()).append(index)
            else:
                pass_.given_up += 1
            self.passes.close(key)

    def _end_leases(self, worker: int, leases: Iterable[Lease]) -> Iterator[tuple[Pass | None, int, PassKey]]:
        """End those of the ``leases`` that a worker holds.

        Yields:
            For each, its pass or None if that is over, the index of its minibatch, and the key of the pass.
        """
        held = self.roster.stay(worker).held
        for lease in leases:
            if lease not in held:
                continue
            del held[lease]
            self.leased -= 1
            key = lease.key
            pass_ = self.passes.get(key)
            if pass_ is not None:
                pass_.leased -= 1
            yield pass_, lease.minibatch, key

    # where the workers are

    def not_beyond(self, key: PassKey) -> Iterator[int]:
        """The joined workers that have not left the pass ``key`` behind, and may still finish a loop over it."""
        for worker, stay in self.roster.present.items():
            if not stay.is_beyond(key) or stay.holds(key):
                yield worker

    def is_left_to(self, others: Iterable[int], worker: int) -> bool:
        """Whether any of the ``others`` still works on the pass that ``worker`` is in, or has yet to come to it."""
        key = self.roster.stay(worker).key
        if key is None or key not in self.passes or self.stopped:
            return False
        has_more = self.left > 0 and self.passes[key].waiting
        coming = set(self.not_beyond(key)) if has_more else ()
        return any(other in coming or self.roster.stay(other).holds(key) for other in others)

    # totals

    def expect_epochs(self, epochs: int) -> None:
        """Record for how many ``epochs`` a script trains. 0 means that it does not know."""
        if epochs > 0:  # the most count: a script that resumes from its own checkpoint reports fewer
            self.epochs = max(epochs, self.epochs or 0)

    @property
    def dealt(self) -> int:
        """The number of minibatches that are used or leased, or that have come back to a pass that a worker completed.

        The last kind counts because another worker may have returned its leases with a message, and get them again
        with the reply.
        """
        return self.used + self.leased + sum(len(pass_.returned) for pass_ in self.passes.values() if pass_.drained)

    @property
    def left(self) -> float:
        """How many more minibatches the run can lease now."""
        return math.inf if self.total is None else self.total - self.used - self.leased

    @property
    def unused(self) -> int:
        """How many minibatches the run has left out: of a task's total, or of passes that a worker has completed.

        It is 0 if a worker has stopped the run.
        """
        if self.stopped:
            return 0
        if TASK.key in self.passes and self.total is not None:
            return max(0, int(self.left))
        completed = [pass_ for pass_ in self.passes.values() if pass_.drained and pass_.end < math.inf]
        return max(0, int(min(self.left, sum(pass_.waiting for pass_ in completed))))

    @property
    def is_exhausted(self) -> bool:
        """Whether the passes that were opened have no minibatch left, and no worker holds a lease."""
        return not self.leased and all(pass_.is_exhausted for pass_ in self.passes.values())

    @property
    def is_trained(self) -> bool:
        """Whether the run `is_exhausted`, apart from a last minibatch that is kept for worker 0, who may never come."""
        if self.leased:
            return False
        rests = (pass_ for pass_ in self.passes.values() if not pass_.is_exhausted)
        return all(pass_.has_only_last and not pass_.retries for pass_ in rests)

    @property
    def expected(self) -> Minibatches | None:
        """How many minibatches the whole run will use, by ``total`` or the number of epochs; None: unknown."""
        bounds = [] if self.total is None else [self.total]
        if self.epochs is not None and self.lengths:
            bounds.append(self.epochs * sum(self.lengths.values()) - self.skipped)
            if self.limit is not None:
                bounds.append(self.limit - self.skipped)
        return Minibatches(min(bounds)) if bounds else None

    @property
    def foreseen(self) -> Minibatches | None:
        """An estimate of the run's minibatches: `expected`, or else those of a first pass that seems the only one.

        That is good enough for plans and forecasts, but not to end the run. None: there is no estimate.
        """
        if (expected := self.expected) is not None:
            return expected
        first = self.passes.get(PassKey(COUNTED, 0))
        if first is None or first.length is None:
            return None
        is_only_one = first.is_whole_run and PassKey(COUNTED, 1) not in self.passes
        return Minibatches(int(min(first.length, first.limit)) - self.skipped) if is_only_one else None

    @property
    def pass_length(self) -> Minibatches:
        """The number of minibatches in the longest unfinished pass; 0: unknown."""
        return Minibatches(max((pass_.length or 0 for pass_ in self.passes.values()), default=0))

    # a script's own checkpoints

    def done(self, series: int) -> Done:
        """The minibatches of a series that are in the model: all that are neither leased nor waiting for a worker."""
        rests = []
        for key in self.passes.of_series(series):
            pass_ = self.passes[key]
            state = pass_.state_dict(self.roster.held_of(key))
            left = sorted(state["returned"] + state["retries"])
            rests.append(Rest(key.number, pass_.length, pass_.order, pass_.first, pass_.next, left))
        return Done(series, self.passes.newest(series) + 1, self.lengths.get(series, 0), rests)

    def continue_from(self, done: Done) -> None:
        """Start the run after the minibatches that a script's own checkpoint has ``done``, unless it has begun."""
        has_place = self.skipped or self.passes.first.get(done.series, 0)
        if has_place or self.has_begun:
            return
        self.passes.first[done.series] = done.passes
        for key in self.passes.of_series(done.series):
            if key.number < done.passes:
                del self.passes[key]
        skipped = done.passes * done.length
        for rest in done.rests:
            left = sorted({index for index in rest.left if index < rest.next})
            pass_ = Pass(rest.length, rest.order, next=rest.next, returned=left, first=rest.first, is_restored=True)
            pass_.drained = rest.number < max(done.number, done.passes - 1)
            self.passes[PassKey(done.series, rest.number)] = pass_
            skipped += rest.next - len(left) - done.length
        self.skipped = max(0, skipped)

    # snapshots

    def state_dict(self) -> dict[str, Any]:
        """The accounts as a snapshot stores them. Minibatches that are leased or on offer count as returned."""
        passes = self.passes
        return {
            "done": self.used,
            "passes": [
                {"key": list(key), **pass_.state_dict(self.roster.held_of(key))} for key, pass_ in passes.items()
            ],
            "first": dict(passes.first),
            "over": {series: sorted(numbers) for series, numbers in passes.over.items()},
            "skipped": self.skipped,
            "stopped": self.stopped,
            "numbered": self.numbered and tuple(self.numbered),
            "stepless": passes.stepless(with_offers=False),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict`. No worker is joined afterwards."""
        self.used = state["done"]
        self.skipped = state["skipped"]
        self.stopped = state["stopped"]
        self.numbered = Numbered(*state["numbered"]) if state["numbered"] else None
        self.passes.first = dict(state["first"])
        self.passes.over = {series: set(numbers) for series, numbers in state["over"].items()}
        self.passes.past_stepless = state["stepless"]
        self.passes.update({PassKey(*saved["key"]): Pass.from_state_dict(saved) for saved in state["passes"]})
