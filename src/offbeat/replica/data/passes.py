"""The progress of the run and of this worker over epochs and passes.

Passes are numbered in the order in which a script begins them, so that all workers name the same one by the same `PassKey`.
"""

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, NoReturn

import torch

from ...errors import LinkLost, RunRefused
from ...runtime.protocol.accounts.done import Done
from ...runtime.protocol.accounts.minibatches import COUNTED, Lease, Opening, PassKey
from ...runtime.protocol.accounts.note_table import LOADED, MAIN_EPOCH
from ...runtime.protocol.accounts.note_values import LoadMarks
from ...runtime.protocol.accounts.requests import AddPart, AskEpoch, HostRequest, KeepLast, RefuseRun, Response, Tell
from ...runtime.rendezvous import Rendezvous
from ...runtime.worker.driver import Driver, raise_refusal
from ...runtime.worker.lease_book import Share
from ...runtime.worker.ranks import RankGroup
from ...runtime.worker.run_notes import RunNotes
from ...shared_steps.script.packing import KnownClasses
from ..exit import ExitGuard
from ..guesses.own_checkpoint import UNNAMED_EPOCH
from ..guesses.skips import Skips
from ..model_sync import ModelSync
from ..per_worker import Kind, is_meant, with_way_out
from .attendance import Attendance
from .comparison import DataComparison
from .cursor import Cursor, tolerance
from .dummy_steps import Fillers
from .origins import RunOrigins
from .run_length import RunLength
from .sources import Clones
from .totals import StepTotals

ACCUMULATES = (
    "its script takes one step for {0} minibatches. global_step, every and max_steps count these minibatches, and a worker "
    "cannot tell which is its last one of a pass. To count steps, loop over replica.shard(loader, accumulate={0}): see "
    "docs/recipes/gradients.md"
)


class PassPlan(NamedTuple):
    """What a Trainer or `Replica.steps` knows about a pass, and a plain loop does not say.
    Positions count the steps of all passes."""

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
    """Whether those have several micro-batches, which the workers could divide."""

    def limit(self, first: int) -> int | None:
        """How many steps may follow the position ``first``; None: any number."""
        return None if self.stop is None else max(0, self.stop - first)


class Passes:
    """The passes of one replica. Only its methods change its fields."""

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
        """``alone``: the run has no host, and ends with this process. ``loaded`` is from before the replica was made."""
        self.worker = worker
        self.ranks = ranks
        self.guard = guard
        self.model = model
        self.alone = alone
        self.skips = skips
        self.may_differ = rendezvous.may_differ
        self.shares_settings = not (alone or rendezvous.is_rank)
        """Whether learning rates and other settings pass between workers. The ranks of a script for DDP set the same."""
        self.is_main = worker.terms.worker == 0
        self.notes = RunNotes(self.request, self.is_main)
        self.origins = RunOrigins(worker, ranks, self.request, self.warn_host)
        self.comparison = DataComparison(worker, ranks, self.request, self.warn_host, rendezvous)
        self.cursor = Cursor(max_steps)
        self.fillers = Fillers(self.cursor)
        self.attendance = Attendance(worker, self.cursor, self.request)
        self.length = RunLength(
            self.notes, self.is_main, self.run_epoch, self.warn_host, self.refuse_partial, self.refuse_difference
        )
        self.clones: Clones = weakref.WeakKeyDictionary()
        self.own_classes = KnownClasses()
        """Those that a job may carry to this worker."""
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
        """How much a step with the last minibatch counts, at most 1: see `resized_pass`."""
        self.number = 0
        """The number of the last pass that the script has begun: its epoch, if it has one."""
        self.share: Share | None = None
        """Of the last pass that has ended."""
        self.barriers = 0
        """How many the script has come to since."""
        self.has_sums = False
        """Whether the script has called `Replica.reduce`."""
        self.knows_step = False
        """Whether the script has got the number of a step from the run."""
        self.has_other_number = False
        """Whether the script's last item was a number, as of `Replica.steps`, and the run's position was another."""
        self.has_plain_epochs = False
        """Whether the script cannot loop over `epochs`, because an integration numbers its passes."""
        self.ahead_at: int | None = None
        """The step of a checkpoint that the script has loaded, if the run has not come to it."""
        self.before_pass: list[Callable[[int], None]] = []
        """Called with the number of a pass that begins."""
        self.before_minibatch: list[Callable[[int, int], None]] = []
        """Called before each minibatch, with the passes and the minibatches that precede it in the run."""
        self.ask_at_end: Callable[[Any], Any] | None = None
        """Takes the place of the worker's connection while that has left, and has the run's result: see `Result.ask`."""
        self.totals: StepTotals | None = None
        """Those of the last pass for training that has begun, or of a checkpoint."""
        self.lapse = ""
        """Why shared steps can no longer give the result of the script alone, to follow "since"; empty if they can."""
        self._keeps_last = False  # see `expect_intervals`
        self._keeps_objects = False  # see `expect_objects`
        self._resumed: Done | None = None  # see `resume`
        self._is_outrun = False  # whether the run has left the pass of that checkpoint far behind
        self._loaded: LoadMarks | None = loaded  # until it is compared, or the script has said where it continues
        self._entered_with = 0  # the `minibatches` before the last pass
        self._counted = 0  # passes that have begun outside of any epoch
        self._current: int | None = None  # the epoch of the loop over `epochs`
        self._main_epoch: int | None = None  # see `reach_epoch`
        self._announced: Opening | None = None  # see `keep_last`
        self._joins = worker.joins  # see `remind_host`
        self._first_epoch: int | None = None  # that the script has named
        self._epoch = -1  # the epoch of the last pass
        self._in_epoch = 0  # how many of its passes have begun
        self._logged = set[str]()

    def epochs(self, epochs: range, on_epoch: Callable[[int], None] | None = None) -> Iterator[int]:
        """See `Replica.epochs`. ``on_epoch`` is called with each epoch, before it begins."""
        if epochs.step != 1 or epochs.start < 0:
            raise ValueError(f"epochs: {epochs} must go up by one, from 0 or more")
        self.model.offer_initial()
        epochs = self.length.epochs(epochs)
        resumed = self._resumed
        first = max(self.run_epoch(len(epochs) if resumed is None else epochs.stop), epochs.start)
        self._first_epoch = epochs.start if self._first_epoch is None else self._first_epoch
        if resumed is not None and self._may_continue(resumed, first, epochs.stop):
            first = max(resumed.number, epochs.start)  # other workers may have been in the epoch before or after
        elif first > epochs.start:
            text = f"the run is at epoch {first}, and this worker begins there"
            if not self._keeps_objects:
                text += "; the script's variables begin anew, unless it calls replica.register_for_checkpointing"
            self.warn_once("epoch", text)
            if first >= epochs.stop:  # its work is done without a step, and the run need not wait for it
                self.guard.unfinished = False
        self.reach_epoch(min(first, epochs.stop))
        try:
            for self._current in range(first, epochs.stop):
                self.guard.epochs_left = epochs.stop - 1 - self._current
                if on_epoch is not None:
                    on_epoch(self._current)
                yield self._current
                self.reach_epoch(self._current + 1)
                if self.is_at_limit or self.is_complete():
                    self.guard.epochs_left = 0
                    return
        finally:
            self._current = None

    def _may_continue(self, resumed: Done, run_epoch: int, stop: int) -> bool:
        """Whether a script whose epochs end before ``stop`` can continue in that of its checkpoint."""
        is_left_behind = self._is_outrun or run_epoch > resumed.passes
        return resumed.number < stop and not is_left_behind

    @property
    def has_host(self) -> bool:
        """Whether the worker is in a launched run, and has not left it."""
        return not (self.alone or self.worker.left)

    def reach_epoch(self, epoch: int) -> None:
        """Record that the script has come to an ``epoch``. The terminal names those that the main worker has missed."""
        last = self._main_epoch
        self._main_epoch = epoch
        if last == epoch or not (self.is_main and self.has_host):
            return
        first = self.notes.read(MAIN_EPOCH) if last is None else last + 1
        has_all_numbers = last is None or self.has_plain_epochs  # a script's own loop may leave some out
        if has_all_numbers and first is not None and first < epoch:
            missed = f"epoch {first}" if first + 1 == epoch else f"epochs {first} to {epoch - 1}"
            self.report_missed(f"the end of {missed}", is_lacking=False)
        self.notes.write(MAIN_EPOCH, epoch)

    def resume(self, done: Done, run: Done, first: int, step: int, start: int) -> None:
        """Continue at the ``step`` of a checkpoint, in a pass that follows the position ``first``. The checkpoint has
        ``done`` these minibatches, and all up to the position ``start``. The ``run`` may have done more. If it has
        done less, it keeps its own place."""
        self.ahead_at = step if done.extent > run.extent else None
        if self.ahead_at is not None:
            self.warn_host("ahead", f"its checkpoint, of step {step}, is ahead of the run, which keeps its own place")
            return
        beyond = run.minibatches - max(done.minibatches, (done.number + 1) * run.length)
        self._is_outrun = run.oldest > max(done.oldest, done.number + 1) or beyond > tolerance(run.length)
        self._resumed = done
        key = PassKey(done.series, done.number)
        self.cursor.resume(key, first, step, start)
        if key.is_counted:
            self._counted = key.number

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
        if self.guard.unfinished is None and self._resumed is None:  # the script has no passes
            return self.worker.gradients * self.worker.terms.workers
        return self.cursor.steps

    @property
    def is_leading(self) -> bool:
        """Whether this is the main worker of shared steps, which takes all steps of the run."""
        return self.worker.owns_run

    @property
    def takes_whole_steps(self) -> bool:
        return self.worker.adds_to_model and not self.is_leading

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
        """Record that a pass for training begins, with ``length`` minibatches after the position ``first``, of which it
        will ``skip`` some. ``is_whole_run``: outside of epochs, no other pass is expected."""
        if self.share is None and not self.minibatches and self._resumed is None:
            epoch = 0
            if key.is_in_epoch:
                epoch = key.number if self._first_epoch is None else self._first_epoch
            self.cursor.count_from(first + skip - (key.number - epoch) * (length or 0))
        is_last = self.guard.epochs_left == 0 if self._current is not None else is_whole_run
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
            self.model.show_shipped(ends_pass=not self.running, has_trained=has_trained)
            self.ended = True
        if has_trained and self._counted and self.has_host:
            self._has_own_checkpoint()  # tells the run what was loaded, before the script can save an epoch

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
        self.has_other_number = has_other_number

    def note_step_read(self) -> None:
        self.knows_step = True

    def expect_plain_epochs(self) -> None:
        self.has_plain_epochs = self.knows_step = True
        self.attendance.expect_epochs()

    def count_barrier(self) -> int:
        """The number of a barrier that the script has come to, since its last pass."""
        self.barriers += 1
        return self.barriers

    @contextmanager
    def asking_at_end(self, ask: Callable[[Any], Any] | None) -> Iterator[None]:
        """A block with this `ask_at_end`."""
        self.ask_at_end = ask
        try:
            yield
        finally:
            self.ask_at_end = None

    def note_sum(self) -> None:
        self.has_sums = True

    def note_lapse(self, cause: str) -> None:
        """Set the `lapse`, unless there is one."""
        self.lapse = self.lapse or cause

    def keep_totals(self, keep: Callable[[str, Callable[[], Any]], Any]) -> None:
        """Let checkpoints have the `totals`, and continue those of the last one. ``keep`` is `keep_counters`."""
        saved = keep("totals", lambda: {} if self.totals is None else self.totals.state())
        self.totals = StepTotals.restored(saved) if saved else None

    def expect_objects(self) -> None:
        """Record that the script has registered objects, which the run restores."""
        self._keeps_objects = True

    def expect_intervals(self) -> None:
        """Record that the script needs the run's last minibatch at the main worker: see `Replica.every`."""
        self._keeps_last = True

    def keep_last(self, opening: Opening | None) -> None:
        """If the script has intervals, and ``opening`` is the run's last pass, tell the host so, once."""
        is_last_pass = self.running == 1 and self.cursor.end is not None
        if not (self._keeps_last and is_last_pass and self.has_host):
            return
        if opening is not None and self._announced != opening:
            self._announced = opening
            self.request(KeepLast(opening))

    @property
    def hint_to_catch_up(self) -> str:
        """The end of a warning about a pass that this worker has missed; empty if its script loops over `epochs`."""
        is_needed = self._current is None and not self.has_plain_epochs
        return "; `for epoch in replica.epochs(n)` begins where the run is" if is_needed else ""

    def run_epoch(self, count: int = 0) -> int:
        """The epoch that the run is in. ``count`` is how many there will be, 0 if unknown."""
        return self.request(AskEpoch(count)).epoch

    def stopped(self) -> bool:
        """Whether a worker has ended the run for all workers."""
        return not self.worker.left and self.request(AskEpoch()).stopped

    def is_complete(self) -> bool:
        """Whether no minibatch is left for another epoch, because a worker has ended the run or its total is leased.

        Otherwise the loops of all later epochs would be empty, and a resumed run would begin after them.
        """
        if self.worker.left:
            return False
        run = self.request(AskEpoch())
        return run.stopped or run.complete

    def next_key(self, given: int | None, least: int = 0) -> PassKey:
        """The series and number of a pass that begins now: in the ``given`` epoch, or else in that of the loop over
        `epochs`. Outside of epochs, its number is at ``least`` this one."""
        index = self._current if given is None else given
        if index is None:
            if least or self._resumed is not None or not (self.is_main and self.has_host):
                self._loaded = None
            elif self._loaded is not None and not self._counted and self.model.flat.touched():
                self._loaded = self._loaded._replace(writes=self._loaded.writes + 1)
            number = max(self._counted, least)
            self._counted = number + 1
            return PassKey(COUNTED, number)
        if index != self._epoch:
            self._epoch = index
            self._in_epoch = 0
        self._in_epoch += 1
        return PassKey(self._in_epoch - 1, index)

    def _has_own_checkpoint(self) -> bool:
        """Whether the main worker's script has loaded more than when the run began. Only the first call can say so."""
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            return False
        first = self.notes.agree(LOADED, loaded) or loaded
        return loaded.writes > first.writes or loaded.optimizer_steps > first.optimizer_steps

    def note_missed_pass(self, key: PassKey) -> None:
        """Record that a pass was over when the script came to it. Raises `RunRefused` if the script has meant a later one."""
        is_first = key.is_counted and not self.minibatches and torch.is_grad_enabled()
        if is_first and self.cursor.max_steps is None and self._has_own_checkpoint():
            self.refuse(UNNAMED_EPOCH)

    def repeat_epoch(self) -> None:
        """Let the next pass of the present epoch be its first one again. The last one has had no step."""
        self._epoch = -1
        self.minibatches = self._entered_with  # else a scheduler would count them for its first step

    def first(self, plan: PassPlan) -> int:
        """The position before a pass that begins now, as far as this worker knows."""
        return self.cursor.reached if plan.first is None else plan.first

    def count(self, lease: Lease, position: int, committed: int | None = None) -> None:
        """Count a minibatch that this worker begins at ``position``. ``committed`` is the position of the run's model."""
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
            self.warn_host("accumulates", ACCUMULATES.format(self.skips.per_step))

    def request[A: Response](self, request: HostRequest[A]) -> A:
        """The host's answer to a request. Raises ``ValueError`` if it refuses."""
        answer: A
        if self.ask_at_end is not None and isinstance(request, Tell | AddPart):
            answer = self.ask_at_end(request)
        else:
            with self.guard.driving():
                answer = self.worker.patiently(lambda: self.worker.ask(request))
        raise_refusal(answer.bulletin.refused)
        if warning := answer.bulletin.warning:
            self.warn_once(warning, warning)
        return answer

    def refuse(self, text: str) -> NoReturn:
        """End the run at all workers, and raise `RunRefused`. ``text`` calls this worker "it", and says what to change."""
        refusal = RunRefused(f"worker {self.worker.terms.worker}: {text}")
        self.worker.refusal = str(refusal)
        if self.has_host:
            with suppress(LinkLost):
                self.request(RefuseRun(text[:2000]))
        raise refusal

    def refuse_partial(self, kind: Kind, text: str) -> None:
        """`refuse` a value that covers only this worker, unless there is no other, or the script means it."""
        if self.worker.terms.has_several and not is_meant(kind):
            self.refuse(with_way_out(kind, text))

    def warn_host(self, kind: str, text: str) -> None:
        """`warn_once` about this worker, which ``text`` calls "it", also on the host's terminal."""
        if kind not in self._logged and not self.alone:
            self.worker.report.warnings.append(text[:2000])
        self.warn_once(kind, f"worker {self.worker.terms.worker}: {text}")

    def report_missed(self, what: str, is_lacking: bool = True) -> None:
        """Tell the terminals at once that the main worker has not been there for ``what``. ``is_lacking``: its script is
        known to act there."""
        text = f"it has missed {what}, and with it what its script does there, such as saving"
        self.tell(text, is_lacking)

    def tell(self, text: str, is_lacking: bool) -> None:
        """Put ``text`` about this worker on the terminals at once. ``is_lacking``: it says what the run's result lacks,
        and the run ends as incomplete."""
        if text not in self._logged:
            self.warn_once(text, f"worker {self.worker.terms.worker}: {text}")
            if self.has_host or self.ask_at_end is not None:
                self.request(Tell(text[:2000], is_lacking))

    def report_refusal(self, reason: str) -> None:
        """Tell the host's terminal why this worker, which ``reason`` calls "it", is about to raise an error."""
        self.worker.report.warnings.append(f"it is refused, because {reason}")

    def refuse_difference(self, name: str, text: str) -> None:
        """Raise ``ValueError`` for the way in which ``text`` says that this worker differs from the main one, unless the
        user has allowed that by its ``name``."""
        if name not in self.may_differ:
            self.report_refusal(text)
            raise ValueError(
                f"worker {self.worker.terms.worker}: {text}. Give all machines the same settings, or join with "
                f"--may-differ {name} (OFFBEAT_MAY_DIFFER={name}) if it is meant to differ"
            )

    def warn_once(self, kind: str, text: str) -> None:
        """Log ``text``, unless a warning of this ``kind`` was logged before."""
        if kind not in self._logged:
            self._logged.add(kind)
            self.worker.log.warning(text)
