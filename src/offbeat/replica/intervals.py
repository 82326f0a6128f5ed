"""Finds the steps at which the main worker logs, evaluates or saves, for `Replica.every` and `Replica.new_steps`.

With whole steps, the main worker takes only some of the run's steps, so it acts at its first one after each multiple of
the interval. The run keeps its very last minibatch for that worker, whose loop therefore reaches the end, even after a
restart. The others wait before they would leave it too far behind: see `Attendance`.
"""

from ..runtime.protocol.accounts.minibatches import NEAR
from ..runtime.protocol.accounts.notes import INTERVALS
from .data.passes import Passes
from .script_state import KeptObjects


class Intervals:
    """Remembers for each interval of a script up to which step it has acted. The run keeps that across restarts."""

    def __init__(self, passes: Passes, kept: KeptObjects) -> None:
        self.passes = passes
        self.kept = kept
        self._reached: dict[int, int] = {}  # by interval: the run's step at the last call that was due
        self._listed: int | None = None  # the run's step at the last call of `new_steps`
        self._is_early = False  # whether the script asks before its step
        self._answers: dict[int, tuple[object, list[int]]] = {}  # by interval: when the last call was, and its result
        if passes.is_main:  # now, because the script may first ask when the worker has left
            kept.add(INTERVALS, self._reached)
            if self._reached:  # after a restart, before the script's first step
                passes.expect_intervals()

    def new_steps(self) -> range:
        """Return the run's steps since the last call, for `Replica.new_steps`."""
        self.passes.note_step_read()
        last = self.passes.cursor.origin if self._listed is None else self._listed
        self._listed = max(last, self.passes.global_step)
        return range(last + 1, self._listed + 1)

    def take_due(self, interval: int) -> list[int]:
        """Return the multiples of ``interval`` at which the script is to act now, for `Replica.every`."""
        if type(interval) is not int or interval < 1:
            raise ValueError(f"every: steps = {interval!r}: it must be an integer of at least 1")
        passes = self.passes
        step = self.passes.global_step
        passes.expect_intervals()
        passes.keep_last(passes.worker.book.current_pass)
        passes.attendance.expect_interval(interval)
        if not passes.is_main or passes.steps_to_repeat() > NEAR:
            return []
        if passes.is_at_end and passes.cursor.is_before_step:
            # a minibatch that was handed back may follow the last one
            step = max(passes.cursor.position - 1, passes.cursor.reached)
        self._is_early = step < passes.cursor.position
        now = step, passes.guard.steps  # the run's step stands still at a minibatch that is out of order
        if self._answers.get(interval, (None,))[0] != now:  # else two places in the script ask at the same step
            self._answers[interval] = now, self._advance(interval, step)
        return [] if passes.ranks.rank else list(self._answers[interval][1])

    def _advance(self, interval: int, step: int) -> list[int]:
        """The steps up to ``step`` that have become due, except those that the worker has missed."""
        passes = self.passes
        last = self._reached.get(interval, passes.cursor.origin - self._is_early)
        steps = list(range(last + interval - last % interval, step + 1, interval))
        has_just_ended = passes.is_at_end and last < step
        if has_just_ended and step % interval:
            steps.append(step)
        if steps:
            self._reached[interval] = step
            self.kept.hurry()
        if passes.alone:
            return steps
        if missed := [due for due in steps if not passes.attendance.is_near(due, interval, step)]:
            passes.host.report_missed(f"step {missed[0]}" if len(missed) == 1 else f"steps {missed[0]} to {missed[-1]}")
        return steps[len(missed) :]

    def close(self) -> None:
        """Name the run's last step if the script has not had it, as when it was stopped in that step."""
        passes = self.passes
        if passes.alone or not passes.is_at_end or passes.numbering.has_plain_epochs:
            return
        if any(last < passes.global_step - self._is_early for last in self._reached.values()):
            passes.host.report_missed(f"step {passes.global_step}")
