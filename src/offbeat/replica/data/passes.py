"""`Passes`: what a replica knows about its loops over the data, and about its progress through the run.

A *pass* is one loop over `Replica.shard`. The *position* of a minibatch counts the training minibatches of all passes
and all workers up to it, from 1 on.
"""

import math
import weakref
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...runtime.protocol.accounts.minibatches import Lease, Opening, PassKey
from ...runtime.protocol.accounts.notes import LoadMarks
from ...runtime.protocol.accounts.requests import KeepLast
from ...runtime.rendezvous import Rendezvous
from ...runtime.worker.driver import Driver
from ...runtime.worker.lease_book import Share
from ...runtime.worker.ranks import RankGroup
from ...runtime.worker.run_notes import RunNotes
from ...shared_steps.script.micro_batches import StepPart
from ...shared_steps.script.packing import KnownClasses
from ..exit import ExitGuard
from ..model_sync import ModelSync
from .comparison import DataComparison
from .guesses import UNNAMED_EPOCH, Skips
from .host_client import HostClient
from .orders import RunOrigins
from .position import Attendance, Cursor, Fillers, PassNumbering, RunLength
from .sources import Clones

UNREAD = 256
"""How many numbers of one name may wait on their device. Reading one waits for that device."""


class StepTotals:
    """Adds up the numbers that a script has recorded in the steps that its worker has taken in the pass ``key``.

    A shared step counts at the main worker, with the records of the helpers whose gradients it has. So the totals of
    all workers have each micro-batch once, however often it was computed.
    """

    def __init__(self, key: PassKey) -> None:
        self.key = key
        self.steps = 0
        self._numbers = defaultdict[str, list[Tensor | float]](list)

    def add(self, part: StepPart, with_records: bool = True) -> None:
        """Add a step that the script is done with."""
        if part.takes_step:
            self.steps += 1
            for name in part.records.keys() | part.received.keys() if with_records else ():
                self._numbers[name] += [*part.records.get(name, ()), *part.received.get(name, ())]
                if len(self._numbers[name]) > UNREAD:
                    self._numbers[name] = [self.total(name)]

    def total(self, name: str) -> float:
        return sum(map(float, self._numbers.get(name, ())), 0.0)

    def state_dict(self) -> dict[str, Any]:
        """The totals as a checkpoint stores them."""
        return {
            "pass": tuple(self.key),
            "steps": self.steps,
            "totals": {name: self.total(name) for name in self._numbers},
        }

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> StepTotals:
        totals = cls(PassKey(*state["pass"]))
        totals.steps = state["steps"]
        totals._numbers.update({name: [total] for name, total in state["totals"].items()})
        return totals


ACCUMULATES = (
    "its script takes one step for {0} minibatches. global_step, every and max_steps count these minibatches, and a worker "
    "cannot tell which is its last one of a pass. To count steps, loop over replica.shard(loader, accumulate={0}): see "
    "docs/recipes/gradients.md"
)


class PassPlan(NamedTuple):
    """What a Trainer or `Replica.steps` knows about a pass in advance, and a plain loop does not say."""

    first: int | None = None
    """The position before the pass, if the passes before it have other lengths."""
    start: int = 0
    """The position up to which the steps were taken before the run."""
    stop: int | None = None
    """The position at which the training ends."""
    minibatches: int | None = None
    """How many minibatches of the data a pass has at most."""
    set_epoch: Callable[[int], None] = lambda epoch: None
    """Gives samplers and data the order of an epoch."""
    short_step: bool = True
    """Whether a stream's last minibatches make a step if they are fewer than those of the other steps."""
    is_whole_run: bool = False
    """Whether no other pass is expected, unless this one is part of an epoch."""
    needs_step: bool = False
    """Whether the loop is a script's own, which may fail after a pass without any step."""
    may_be_last: bool = False
    """Whether the script may save its result after the pass, without saying that its training is over."""
    is_training: bool = False
    """Whether the pass may have steps. `Shard` sets this field and the next."""
    may_share: bool = False
    """Whether its steps have several micro-batches, which the workers could divide among them."""

    def limit(self, first: int) -> int | None:
        """How many steps may follow the position ``first``; None: any number."""
        return None if self.stop is None else max(0, self.stop - first)


class Passes:
    """The state that lasts from one pass of a replica to the next. Only its own methods change its fields.

    `Shard` reports to it when a pass or a minibatch begins and ends. Schedulers, checkpoints and integrations read the
    run's progress from it. It also holds the parts that all passes need, such as the `host` for requests and warnings,
    the `numbering` of passes and epochs, and the `cursor`.
    """

    def __init__(
        self,
        worker: Driver,
        ranks: RankGroup,
        guard: ExitGuard,
        model: ModelSync,
        skips: Skips,
        alone: bool,
        max_steps: int | None,
        rendezvous: Rendezvous,
        loaded: LoadMarks,
    ) -> None:
        """Most arguments are the parts of the replica that passes need.

        Args:
            alone: Whether the run has no host, and ends with this process.
            max_steps: The step of the run at which the script ends the training, if it has set one.
            loaded: Signs of what the script had loaded into its model and optimizer before the replica was made.
        """
        self.worker = worker
        self.ranks = ranks
        self.guard = guard
        self.model = model
        self.alone = alone
        self.skips = skips
        self.may_differ = rendezvous.may_differ
        self.shares_settings = not (alone or rendezvous.is_rank)
        """Whether learning rates and other settings pass between workers.

        The ranks of a script for DDP set the same.
        """
        self.is_main = worker.terms.worker == 0
        self.host = host = HostClient(worker, guard, alone, rendezvous.may_differ)
        self.notes = RunNotes(host.request, self.is_main)
        self.origins = RunOrigins(worker, ranks, host.request, host.warn_host)
        self.comparison = DataComparison(worker, ranks, host.request, host.warn_host, rendezvous)
        self.cursor = Cursor(max_steps)
        self.fillers = Fillers(self.cursor)
        self.attendance = Attendance(worker, self.cursor, host.request)
        self.length = RunLength(host, self.notes, self.is_main)
        self.numbering = PassNumbering(
            host, self.notes, self.cursor, self.length, model, guard, self.is_main, loaded, lambda: self.is_at_limit
        )
        self.clones: Clones = weakref.WeakKeyDictionary()
        self.own_classes = KnownClasses()
        """The classes of the objects that a job's micro-batches may carry to this worker."""
        self.leased: dict[object, int] = {}
        """Passes over leased data that have not ended, with their numbers; the innermost last."""
        self.running = 0
        """Number of passes, over any data, that have not ended."""
        self.has_fixed_data = False
        """Whether the last pass was over a data set, and not over numbers or a stream that may depend on the model."""
        self.ended = False
        """Whether a pass has ended since the last step."""
        self.completed = 0
        """Number of epochs that have ended, or of passes outside of epochs."""
        self.minibatches = 0
        """Number of minibatches that this worker has begun."""
        self.weight = 1.0
        """How much a step with the last minibatch counts, at most 1: see `sized_pass`."""
        self.number = 0
        """The number of the last pass that the script has begun: its epoch, if it has one."""
        self.share: Share | None = None
        """What this worker has had of the last pass that has ended."""
        self.barriers = 0
        """Number of barriers that the script has come to since that pass."""
        self.has_sums = False
        """Whether the script has called `Replica.reduce`."""
        self.knows_step = False
        """Whether the script has got the number of a step from the run."""
        self.has_other_number = False
        """Whether the script's last item was a number, as of `Replica.steps`, and the run's position was another."""
        self.before_pass: list[Callable[[int], None]] = []
        """Called with the number of a pass that begins."""
        self.before_minibatch: list[Callable[[int, int], None]] = []
        """Called before each minibatch, with the passes and the minibatches that precede it in the run."""
        self.totals: StepTotals | None = None
        """What the script has recorded in the last pass for training that has begun, or what a checkpoint has."""
        self.lapse = ""
        """Why shared steps can no longer give the result of the script alone, to follow "since"; empty if they can."""
        self._keeps_last = False  # see `expect_intervals`
        self._entered_with = 0  # the `minibatches` before the last pass
        self._announced: Opening | None = None  # see `keep_last`
        self._joins = worker.joins  # see `remind_host`

    @property
    def position(self) -> int:
        """The position of this worker's last minibatch among those of all passes in the run, from 1 on.

        It is for scripts: one that asks may compute its learning rate from it. offbeat reads the `cursor`.
        """
        self.note_step_read()
        return self.cursor.position

    @property
    def global_step(self) -> int:
        """See `Replica.global_step`."""
        if self.guard.unfinished is None and self.numbering.resumed is None:  # the script has no passes
            return self.worker.gradients * self.worker.terms.workers
        return self.cursor.steps

    @property
    def is_leading(self) -> bool:
        """Whether this is the main worker of shared steps, which takes all steps of the run."""
        return self.worker.status.owns_run

    @property
    def takes_whole_steps(self) -> bool:
        """Whether this worker takes steps of its own, which the host adds to the model as in local SGD."""
        return self.worker.status.adds_to_model and not self.is_leading

    @property
    def has_missed_steps(self) -> bool:
        """Whether this is the main worker, and a count of its own minibatches would be below the run's."""
        return self.is_main and not self.is_leading and self.minibatches < self.cursor.position - 1 - self.cursor.origin

    @property
    def is_at_limit(self) -> bool:
        """Whether the run has taken `Cursor.max_steps`."""
        return self.cursor.max_steps is not None and self.global_step >= self.cursor.max_steps

    @property
    def is_at_end(self) -> bool:
        """Whether this worker has come to the run's last step."""
        return self.is_at_limit or self.cursor.is_at_end

    def enter(self, key: PassKey, has_fixed_data: bool) -> None:
        """Record that the loop over a pass begins."""
        self.running += 1
        self._entered_with = self.minibatches
        self.number = key.number
        self.has_fixed_data = has_fixed_data

    def note_beginning(self, key: PassKey, first: int, length: int | None, skip: int, is_whole_run: bool) -> None:
        """Record that a pass for training begins.

        Args:
            first: The position before the pass.
            length: Its number of minibatches, if that is known.
            skip: How many of its first minibatches are left out.
            is_whole_run: Outside of epochs, whether no other pass is expected.
        """
        if self.share is None and not self.minibatches and self.numbering.resumed is None:
            epoch = 0
            if key.is_in_epoch:
                epoch = key.number if self.numbering.first_epoch is None else self.numbering.first_epoch
            self.cursor.count_from(first + skip - (key.number - epoch) * (length or 0))
        is_last = self.guard.epochs_left == 0 if self.numbering.epoch is not None else is_whole_run
        self.cursor.begin_pass(key, first, length, is_last)
        if self.totals is None or self.totals.key != key or self.minibatches:
            self.totals = StepTotals(key)

    def leave(self, key: PassKey, share: Share) -> None:
        """Record that the loop over a pass is left, at its end or before, and that this worker has had ``share`` of it."""
        self.running -= 1
        self.share, self.barriers = share, 0
        if key.has_positions:
            self.completed = max(self.completed, key.number + 1)

    def show_end(self, has_trained: bool) -> None:
        """After a complete pass, load the run's current model."""
        with self.guard.driving():
            self.model.show_global_model(ends_pass=not self.running, has_trained=has_trained)
            self.ended = True
        if has_trained and self.numbering.counted and self.host.is_joined:
            self.numbering.detect_own_checkpoint()  # tells the run what was loaded, before the script can save an epoch

    def take_ended(self) -> bool:
        """After a step, return `ended` and clear it."""
        ended = self.ended
        self.ended = False
        return ended

    def begin_leasing(self, current: object, number: int) -> None:
        self.leased[current] = number

    def end_leasing(self, current: object) -> None:
        del self.leased[current]

    def weigh(self, weight: float) -> None:
        """Set the `weight` of the minibatch that begins."""
        if self.running == 1:  # a pass inside of another one is an evaluation
            self.weight = weight

    def note_item(self, has_other_number: bool) -> None:
        """Set `has_other_number` for the item that the script gets next."""
        self.has_other_number = has_other_number

    def note_step_read(self) -> None:
        """Record that the script has got the number of a step from the run, and may compute its schedule from it."""
        self.knows_step = True

    def expect_plain_epochs(self) -> None:
        """Record that an integration numbers the passes and steps, so that the script has no loop over `epochs`."""
        self.numbering.has_plain_epochs = self.knows_step = True
        self.attendance.expect_epochs()

    def count_barrier(self) -> int:
        """Count a barrier that the script has come to, and return its number among those since the last pass."""
        self.barriers += 1
        return self.barriers

    def note_sum(self) -> None:
        self.has_sums = True

    def note_lapse(self, cause: str) -> None:
        """Record why shared steps can no longer give the result of the script alone. The first ``cause`` stays."""
        self.lapse = self.lapse or cause

    def keep_totals(self, keep: Callable[[str, Callable[[], Any]], Any]) -> None:
        """Make checkpoints include the `totals`, and take those of the last one. ``keep`` is `keep_counters`."""
        saved = keep("totals", lambda: {} if self.totals is None else self.totals.state_dict())
        self.totals = StepTotals.from_state_dict(saved) if saved else None

    def expect_intervals(self) -> None:
        """Record that the script needs the run's last minibatch at the main worker: see `Replica.every`."""
        self._keeps_last = True

    def keep_last(self, opening: Opening | None) -> None:
        """If the script has intervals, and ``opening`` is the run's last pass, tell the host so, once."""
        is_last_pass = self.running == 1 and self.cursor.end is not None
        if not (self._keeps_last and is_last_pass and self.host.is_joined):
            return
        if opening is not None and self._announced != opening:
            self._announced = opening
            self.host.request(KeepLast(opening))

    def note_missed_pass(self, key: PassKey) -> None:
        """Record that a pass was over when the script came to it.

        Raises `RunRefused` if the script has meant a later one.
        """
        is_first = key.is_counted and not self.minibatches and torch.is_grad_enabled()
        if is_first and self.cursor.max_steps is None and self.numbering.detect_own_checkpoint():
            self.host.refuse(UNNAMED_EPOCH)

    def repeat_epoch(self) -> None:
        """Let the next pass of the present epoch be its first one again. The last one has had no step."""
        self.numbering.restart_epoch()
        self.minibatches = self._entered_with  # else a scheduler would count them for its first step

    def first(self, plan: PassPlan) -> int:
        """The position before a pass that begins now, as far as this worker knows."""
        return self.cursor.reached if plan.first is None else plan.first

    def count(self, lease: Lease, position: int, committed: int | None = None) -> None:
        """Count a minibatch that this worker begins, and call the `before_minibatch` hooks.

        Args:
            position: The position at which the minibatch counts.
            committed: The position that the run's model has reached, if that is known.
        """
        if not lease.key.has_positions:
            return
        for prepare in self.before_minibatch:
            prepare(lease.number, position - 1)
        self.minibatches += 1
        self.cursor.begin(position, None if committed is None else committed + self.worker.book.uncommitted)
        self.attendance.note_position()

    def steps_to_repeat(self) -> float:
        """How far the run may be behind `position`, because it went back while this worker was cut off."""
        if not self.running or self.worker.left:
            return 0
        return math.inf if self._joins != self.worker.joins else self.cursor.setback

    def remind_host(self) -> None:
        """After the worker has joined again, repeat what a host that has gone back to a snapshot may not know."""
        if self._joins != self.worker.joins:
            self._joins = self.worker.joins
            self._announced = None
            self.cursor.rejoin()
            self.notes.remind_host()
            self.attendance.tell_host()

    def note_step(self) -> None:
        """Record that the worker has taken a step."""
        self.guard.stepped()
        self.cursor.step()
        counts_steps = self.cursor.max_steps is not None or self._keeps_last
        if self.skips.per_step > 1 and (counts_steps or self.worker.terms.has_several):
            self.host.warn_host("accumulates", ACCUMULATES.format(self.skips.per_step))
