"""Where a worker stands in its run: in which pass, at which step, and where the steps end.

**Passes.** `PassNumbering` gives each pass of a script the number by which all workers know it, and runs its loop over
epochs. Within an epoch that the script has named, the first pass is in the series `EPOCHS`, the second in series 1, and
so on. Other passes are in the series `COUNTED`, and are numbered in the order in which the script begins them. A script
that joins late, or resumes from a checkpoint of its own, must not begin at 0, so its first number is decided here too.

**Steps.** A *position* counts the minibatches of all passes and all workers, from 1 on. With gradient accumulation, it
counts steps. A worker takes only some of them, so its own position advances in jumps. The `Cursor` has that position,
and the other classes deal with what follows from the jumps:

- `Attendance`: the main worker may jump over a step at which its script would save.
- `RunLength`: the scripts of the workers may disagree about the last step.
- `Fillers`: a script may ask for a minibatch after other workers have taken the last ones.
"""

import inspect
import math
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from ...runtime.protocol.accounts.minibatches import COUNTED, EPOCHS, NEAR, Done, PassKey
from ...runtime.protocol.accounts.notes import EPOCH_RANGE, LOADED, MAIN_EPOCH, MAX_STEPS, EpochRange, LoadMarks
from ...runtime.protocol.accounts.requests import StayNear
from ...runtime.worker.driver import Driver
from ...runtime.worker.run_notes import RunNotes
from ..exit import ExitGuard
from ..model_sync import ModelSync
from .host_client import HostClient


def tolerance(interval: int) -> int:
    """The steps by which a model may be late for a file that is written once in an ``interval``."""
    return max(interval // 2, NEAR)


class Cursor:
    """The position of one worker in its run, and the positions at which it began and will end.

    Only its own methods change its fields.
    """

    def __init__(self, max_steps: int | None) -> None:
        self.position = 0
        """The position of the furthest minibatch that this worker has begun."""
        self.stepped = 0
        """The `position` at the last step."""
        self.reached = 0
        """The position at which the last complete pass has ended."""
        self.origin = 0
        """The position at which the script would begin if it were alone."""
        self.start = 0
        """The position up to which all steps were taken before the run, according to a checkpoint."""
        self.max_steps = max_steps
        """The position at which the training ends, if the script has set one."""
        self.own_limit = max_steps
        """The `max_steps` with which the script has created its replica. That of the main worker may be another."""
        self.end: int | None = None
        """The position of the run's last step, once the worker has begun the pass that has it."""
        self.next_training: tuple[PassKey, int] = PassKey(EPOCHS, 0), 0
        """The pass for training that the script is in, or that it will begin next, and the position before it."""
        self.has_stepped = False
        """Whether this process has taken a step."""
        self.is_before_step = False
        """Whether it has begun a minibatch since its last step."""
        self._latest = 0  # the position of the last minibatch itself
        self._lost_at = 0  # the `position` at the last rejoin
        self._lead = 0  # steps before `position` that are with other workers, and so not in this one's model

    # the ordinary course

    def begin_pass(self, key: PassKey, first: int, length: int | None, is_last: bool) -> None:
        """Begin a pass for training, with ``length`` minibatches after the position ``first``."""
        self.next_training = key, first
        end = None if length is None else first + length
        if self.max_steps is not None and (end is None or self.max_steps <= end):
            self.end = self.max_steps
        else:
            self.end = end if is_last else None

    def begin(self, position: int, trained: int | None = None) -> None:
        """Begin the minibatch at ``position``. The worker's model has ``trained`` steps, if that is known."""
        self.is_before_step = True
        self.position = max(self.position, position)
        self._latest = position
        self._lead = 0 if trained is None else max(0, self.position - trained)

    def step(self) -> None:
        """Take the step for the last minibatch."""
        self.has_stepped = True
        self.is_before_step = False
        self.stepped = self.position

    def end_pass(self, end: int, following: PassKey | None = None) -> None:
        """Complete a pass at the position ``end``. The training goes on with the ``following`` one, if there is one."""
        self.reached = end if self.own_limit is None else min(end, self.own_limit)  # later passes are empty
        if following is not None:
            self.next_training = following, end

    # jumps

    def skip_to(self, position: int) -> None:
        """Count the steps up to ``position``, which other workers have taken."""
        self.position = max(self.position, position)
        self.stepped = self.position

    def resume(self, key: PassKey, first: int, step: int, start: int) -> None:
        """Continue at the ``step`` of a checkpoint, in a pass that follows the position ``first``. See `start`."""
        self.origin = step
        self.position = step
        self.stepped = step
        self.start = start
        self.end_pass(first, key)

    def rejoin(self) -> None:
        """Record that the worker has joined again. The run may have gone back meanwhile."""
        self._lost_at = self.position

    def count_from(self, origin: int) -> None:
        self.origin = origin

    def stop_at(self, max_steps: int | None) -> None:
        self.max_steps = max_steps

    # questions

    @property
    def steps(self) -> int:
        """The steps that the run has taken, as far as this worker knows."""
        return max(self.stepped, self.position - 1, self.reached)

    @property
    def is_at_end(self) -> bool:
        return self.end is not None and max(self.position, self.reached) >= self.end

    @property
    def setback(self) -> int:
        """How far the last minibatch lies before the position of the last `rejoin`."""
        return max(0, self._lost_at - self._latest)

    def is_near(self, due: int, interval: int, step: int) -> bool:
        """Whether the model at ``step`` may stand for that of the step ``due``, which is a multiple of ``interval``."""
        return step - self._lead - due <= tolerance(interval)


class Attendance:
    """Knows whether the main worker's model is close enough to a step of the run to be saved under that step's name.

    A script that acts at intervals asks its host to keep the other workers near: see `LeadLimit`. While that holds, its
    model is as close to each step as the rounds allow, so it misses none. ``ask`` sends a request to the host.
    """

    def __init__(self, worker: Driver, cursor: Cursor, ask: Callable[[StayNear], object]) -> None:
        self._worker = worker
        self._cursor = cursor
        self._ask = ask
        self._request: StayNear | None = None
        self._since = math.inf  # the position from which on nothing has disturbed the run
        self._seen: tuple[int, int] | None = None  # the `_disturbances` until then

    def expect_epochs(self) -> None:
        """Record that the script may act at the end of each epoch, and would skip those that the run has left behind."""
        if self._request is None:
            self._request = StayNear()
            self.tell_host()

    def expect_interval(self, steps: int) -> None:
        """Record that the script acts every ``steps`` steps."""
        known = None if self._request is None else self._request.slack
        if known is None or tolerance(steps) < known:
            self._request = StayNear(tolerance(steps))
            self.tell_host()

    def tell_host(self) -> None:
        """Ask the host to keep the other workers near, if the script needs that."""
        if self._request is not None and not self._worker.left:
            self._ask(self._request)

    @property
    def _disturbances(self) -> tuple[int, int]:
        return self._worker.joins, self._worker.status.slips

    def note_position(self) -> None:
        """Record that the worker has begun a minibatch."""
        if self._seen != self._disturbances:
            self._seen = self._disturbances
            self._since = self._cursor.position

    def is_near(self, due: int, interval: int, step: int) -> bool:
        """Whether the model at ``step`` may stand for that of the step ``due``, which is a multiple of ``interval``."""
        was_there = self._seen == self._disturbances and due >= self._since
        return was_there or self._cursor.is_near(due, interval, step)


MAX_EMPTY = 1000
"""How many passes a script may begin after the run's last step, in order to come to its own."""
ENDLESS = (
    "its script keeps asking for minibatches after the run's last step: end the loop when replica.global_step reaches "
    "max_steps. A counter of the script has only this worker's steps"
)


class RunLength:
    """Makes the main worker's script decide for how many steps and epochs the run trains, whichever is ready first.

    Machines may disagree, as when a program derives its ``max_steps`` from a shuffle without a seed. A script may also
    train in phases, so only the first limit that it sets is compared.
    """

    def __init__(self, host: HostClient, notes: RunNotes, is_main: bool) -> None:
        self._host = host
        self._notes = notes
        self._is_main = is_main
        self._stops: dict[int | None, int | None] = {}  # the script's first limit, and what stands for it
        self._has_epochs = False
        self._empty = 0  # see `MAX_EMPTY`

    def stop(self, own: int | None, may_grow: bool = False) -> int | None:
        """The step at which this worker ends its training; None: it has no limit.

        Args:
            own: The limit that its script has set.
            may_grow: Whether the worker may train beyond that, because the script has made no schedule for it.
        """
        if not self._stops:
            self._stops[own] = self._first_stop(own, may_grow)
        return self._stops.get(own, own)

    def _first_stop(self, own: int | None, may_grow: bool) -> int | None:
        if self._is_main:
            if own is not None:
                self._notes.write(MAX_STEPS, int(own))
            return own
        self._host.run_epoch()  # which waits until the main worker has begun
        main = self._notes.read(MAX_STEPS)
        if main is None or main == own:
            return own
        stop = main if own is None or may_grow else min(own, main)
        self._report("max_steps", own, main, stop, has_schedule=not may_grow)
        return stop

    def epochs(self, own: range) -> range:
        """Those of its script's ``own`` epochs that this worker goes through."""
        if self._has_epochs:
            return own
        self._has_epochs = True
        if self._is_main:
            self._notes.write(EPOCH_RANGE, EpochRange(own.start, own.stop))
            return own
        self._host.run_epoch()  # which waits until the main worker has begun
        main = self._notes.read(EPOCH_RANGE)
        if main is None or main.stop == own.stop:
            return own
        stop = min(own.stop, main.stop)
        if stop <= max(own.start, main.start):  # they are different phases
            return own
        self._report("number of epochs", own.stop, main.stop, stop, has_schedule=True)
        return range(own.start, stop)

    def _report(self, what: str, own: int | None, main: int, stop: int, has_schedule: bool) -> None:
        """Warn of another limit than the main worker's. If the script has made a schedule for its own, refuse that.

        Such a schedule keeps its length, so the worker would step at other learning rates than the others.
        """
        text = f"its {what} is {own}, and that of worker 0 is {main}"
        if has_schedule:
            self._host.refuse_difference("length", text)
        self._host.warn_host(what, f"{text}, which counts: it ends after {stop}")

    def note_pass_after_end(self) -> None:
        """Raise ``ValueError`` if the script keeps waiting for steps that the run will not take.

        A lone one is warned.
        """
        self._empty += 1
        if self._empty <= MAX_EMPTY:
            return
        for own, stop in self._stops.items():
            if own != stop:
                raise ValueError(
                    f"max_steps = {own}: the run has ended at step {stop}, as worker 0 has set it, and this script does "
                    "not leave its loop: give all machines the same settings"
                )
        self._host.refuse_partial("counter", ENDLESS)
        self._host.warn_host("endless", ENDLESS)


CYCLING = 100
"""The number of empty passes in a row after which a script that cycles over its loader gets a filler."""


class Fillers:
    """Gives a script a dummy minibatch, a *filler*, where an empty pass would break its loop.

    Alone, a pass before the last step is never empty. So a script may call ``next`` on a new iterator, or cycle over
    its loader, until it looks at ``global_step`` again. In a run, other workers may have taken all that was left. Such
    a script then gets the first minibatch of its data, for which no step is taken.
    """

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor
        self._iterator: Callable[[], Generator[Any] | None] = lambda: None
        self._is_remade = False
        self._is_in_use = False
        self._empty = 0

    def note_iterator(self, iterator: Generator[Any]) -> None:
        """Record a new ``iterator``. A script that uses ``next`` still holds the last one, which ``for`` would drop."""
        last = self._iterator()
        self._is_remade = last is not None and inspect.getgeneratorstate(last) == inspect.GEN_CLOSED
        self._iterator = weakref.ref(iterator)
        self._is_in_use = False

    def note_pass(self, is_empty: bool) -> None:
        self._empty = self._empty + 1 if is_empty else 0

    @property
    def is_due(self) -> bool:
        """Whether the pass that has just ended needs a filler."""
        cursor = self._cursor
        knows_of_end = cursor.own_limit is not None and cursor.stepped >= cursor.own_limit
        if knows_of_end or not 0 < self._empty <= MAX_EMPTY:
            return False
        return self._is_remade or self._empty >= CYCLING

    def hand_out[T](self, items: Iterable[T]) -> Iterator[T]:
        self._is_in_use = True
        try:
            yield from items
        finally:
            self._is_in_use = False

    def try_replace_step(self) -> bool:
        """If the script asks for a step that has only fillers, count the other workers' steps in its place.

        Returns:
            Whether that was the case, so that the caller must not take the step.
        """
        cursor = self._cursor
        if not self._is_in_use or cursor.is_before_step:
            return False
        cursor.skip_to(cursor.steps)
        return True


class PassNumbering:
    """Decides which epoch and which pass a script is in.

    Args:
        length: Limits the script's epochs to those of the main worker.
        loaded: Signs of what the script had loaded into its model and optimizer before the replica was made.
        is_at_limit: Returns whether the run has taken the script's ``max_steps``.
    """

    def __init__(
        self,
        host: HostClient,
        notes: RunNotes,
        cursor: Cursor,
        length: RunLength,
        model: ModelSync,
        guard: ExitGuard,
        is_main: bool,
        loaded: LoadMarks,
        is_at_limit: Callable[[], bool],
    ) -> None:
        self._host = host
        self._notes = notes
        self._cursor = cursor
        self._length = length
        self._model = model
        self._guard = guard
        self._is_main = is_main
        self._is_at_limit = is_at_limit
        self.epoch: int | None = None
        """The epoch of the script's loop over `epochs`; None outside of such a loop."""
        self.first_epoch: int | None = None
        """The epoch with which the script has asked its first such loop to begin."""
        self.counted = 0
        """The number of the next pass outside of any epoch."""
        self.resumed: Done | None = None
        """The minibatches that are done according to the checkpoint from which the script continues, if any."""
        self.ahead_at: int | None = None
        """The step of a checkpoint that the script has loaded, if the run has not come to it."""
        self.has_plain_epochs = False
        """Whether the script cannot loop over `epochs`, because an integration numbers its passes."""
        self._keeps_objects = False  # see `expect_objects`
        self._is_outrun = False  # whether the run has left the pass of the `resumed` checkpoint far behind
        self._loaded: LoadMarks | None = loaded  # until it is compared, or the script has said where it continues
        self._main_epoch: int | None = None  # see `reach_epoch`
        self._last_epoch = -1  # the epoch of the last pass
        self._in_epoch = 0  # how many of its passes have begun

    def epochs(self, epochs: range, on_epoch: Callable[[int], None] | None = None) -> Iterator[int]:
        """Yield those of the ``epochs`` that the run has not left behind: see `Replica.epochs`.

        Args:
            on_epoch: Is called with each epoch, before it begins.
        """
        if epochs.step != 1 or epochs.start < 0:
            raise ValueError(f"epochs: {epochs} must go up by one, from 0 or more")
        self._model.offer_initial()
        epochs = self._length.epochs(epochs)
        resumed = self.resumed
        first = max(self._host.run_epoch(len(epochs) if resumed is None else epochs.stop), epochs.start)
        self.first_epoch = epochs.start if self.first_epoch is None else self.first_epoch
        if resumed is not None and self._may_continue(resumed, first, epochs.stop):
            first = max(resumed.number, epochs.start)  # other workers may have been in the epoch before or after
        elif first > epochs.start:
            text = f"the run is at epoch {first}, and this worker begins there"
            if not self._keeps_objects:
                text += "; the script's variables begin anew, unless it calls replica.register_for_checkpointing"
            self._host.warn_once("epoch", text)
            if first >= epochs.stop:  # its work is done without a step, and the run need not wait for it
                self._guard.unfinished = False
        self.reach_epoch(min(first, epochs.stop))
        try:
            for self.epoch in range(first, epochs.stop):
                self._guard.epochs_left = epochs.stop - 1 - self.epoch
                if on_epoch is not None:
                    on_epoch(self.epoch)
                yield self.epoch
                self.reach_epoch(self.epoch + 1)
                if self._is_at_limit() or self._host.is_complete():
                    self._guard.epochs_left = 0
                    return
        finally:
            self.epoch = None

    def _may_continue(self, resumed: Done, run_epoch: int, stop: int) -> bool:
        """Whether a script whose epochs end before ``stop`` can continue in that of its checkpoint."""
        is_left_behind = self._is_outrun or run_epoch > resumed.passes
        return resumed.number < stop and not is_left_behind

    def reach_epoch(self, epoch: int) -> None:
        """Record that the script has come to an ``epoch``. The terminal names those that the main worker has missed."""
        last = self._main_epoch
        self._main_epoch = epoch
        if last == epoch or not (self._is_main and self._host.is_joined):
            return
        first = self._notes.read(MAIN_EPOCH) if last is None else last + 1
        has_all_numbers = last is None or self.has_plain_epochs  # a script's own loop may leave some out
        if has_all_numbers and first is not None and first < epoch:
            missed = f"epoch {first}" if first + 1 == epoch else f"epochs {first} to {epoch - 1}"
            self._host.report_missed(f"the end of {missed}", is_lacking=False)
        self._notes.write(MAIN_EPOCH, epoch)

    def resume(self, done: Done, run: Done, first: int, step: int, start: int) -> None:
        """Continue from a script's own checkpoint. If that is ahead of the run, the run keeps its own place.

        Args:
            done: The minibatches that are in the checkpoint's model.
            run: Those that are in the run's model, which may be more.
            first: The position before the pass in which the script continues.
            step: The step of the checkpoint.
            start: The position up to which all steps were taken before the run.
        """
        self.ahead_at = step if done.extent > run.extent else None
        if self.ahead_at is not None:
            self._host.warn_host(
                "ahead", f"its checkpoint, of step {step}, is ahead of the run, which keeps its own place"
            )
            return
        beyond = run.minibatches - max(done.minibatches, (done.number + 1) * run.length)
        self._is_outrun = run.oldest > max(done.oldest, done.number + 1) or beyond > tolerance(run.length)
        self.resumed = done
        key = PassKey(done.series, done.number)
        self._cursor.resume(key, first, step, start)
        if key.is_counted:
            self.counted = key.number

    def expect_objects(self) -> None:
        """Record that the script has registered objects, which the run restores."""
        self._keeps_objects = True

    @property
    def hint_to_catch_up(self) -> str:
        """The end of a warning about a pass that this worker has missed; empty if its script loops over `epochs`."""
        is_needed = self.epoch is None and not self.has_plain_epochs
        return "; `for epoch in replica.epochs(n)` begins where the run is" if is_needed else ""

    def next_key(self, given: int | None, least: int = 0) -> PassKey:
        """Number a pass that begins now, and return its key.

        Args:
            given: The epoch that the script has named for it. None: that of the loop over `epochs`, if any.
            least: The lowest number that the pass may get outside of epochs.
        """
        index = self.epoch if given is None else given
        if index is None:
            if least or self.resumed is not None or not (self._is_main and self._host.is_joined):
                self._loaded = None
            elif self._loaded is not None and not self.counted and self._model.flat.touched():
                self._loaded = self._loaded._replace(writes=self._loaded.writes + 1)
            number = max(self.counted, least)
            self.counted = number + 1
            return PassKey(COUNTED, number)
        if index != self._last_epoch:
            self._last_epoch = index
            self._in_epoch = 0
        self._in_epoch += 1
        return PassKey(self._in_epoch - 1, index)

    def detect_own_checkpoint(self) -> bool:
        """Return whether the main worker's script has loaded more than its first process had when the run began.

        Only the first call can find that. In the first process, it tells the run what was loaded.
        """
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            return False
        first = self._notes.agree(LOADED, loaded) or loaded
        return loaded.writes > first.writes or loaded.optimizer_steps > first.optimizer_steps

    def restart_epoch(self) -> None:
        """Let the next pass of the present epoch count as its first one again."""
        self._last_epoch = -1
