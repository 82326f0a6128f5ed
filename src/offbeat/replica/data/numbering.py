"""`PassNumbering`: gives each pass of a script the number by which all workers know it, and runs its loop over epochs.

Within an epoch that the script has named, the first pass is in the series `EPOCHS`, the second in series 1, and so on.
Other passes are in the series `COUNTED`, and are numbered in the order in which the script begins them. A script that
joins late, or resumes from a checkpoint of its own, must not begin at 0, so its first number is decided here too.
"""

from collections.abc import Callable, Iterator

from ...runtime.protocol.accounts.minibatches import COUNTED, Done, PassKey
from ...runtime.protocol.accounts.notes import LOADED, MAIN_EPOCH, LoadMarks
from ...runtime.worker.run_notes import RunNotes
from ..exit import ExitGuard
from ..model_sync import ModelSync
from .host_client import HostClient
from .position import Cursor, RunLength, tolerance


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
