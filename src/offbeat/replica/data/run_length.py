"""`RunLength`: the main worker's script says for how many steps and epochs the run trains, whichever is ready first.

Machines may disagree, as when a program derives its ``max_steps`` from a shuffle without a seed. A script may also
train in phases, so only the first limit that it sets is compared.
"""

from ...runtime.protocol.accounts.note_table import EPOCH_RANGE, MAX_STEPS
from ...runtime.protocol.accounts.note_values import EpochRange
from ...runtime.worker.run_notes import RunNotes
from .host_client import HostClient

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
