"""Steps that a helper's script goes through although the run has no use for them.

A script may wait for all workers inside of a step, by files or sockets of its own. Its main worker then gives out no
job, and without one a helper would never come there. So a helper gets a *rehearsal* of a step at which the main worker
stands for long: it computes one micro-batch, and sends nothing. So does a script that may fail after a pass without any
step.
"""

from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.accounts.minibatches import Lease, Opening
from ...runtime.protocol.accounts.requests import Assignment

STANDSTILL = 10.0
"""Seconds without a step of the run, after which its main worker may be waiting for a helper."""


def rehearsal(opening: Opening, index: int) -> HelperJob:
    """Return a job that rehearses the step with this ``index`` in the pass of ``opening``."""
    return HelperJob(0, Lease(*opening.key, index), opening.first + index + 1, [0])


class Rehearsals:
    """Decides when a helper rehearses a step. The script's thread calls `job` with each answer of the host. No step is
    rehearsed twice.

    Args:
        in_any_step: Whether the script may wait for other workers in any step. Otherwise a helper rehearses only in a
            pass in which it has had no job.
    """

    def __init__(self, in_any_step: bool) -> None:
        self._in_any_step = in_any_step
        self._last: Lease | None = None  # of its last job
        self._watched: Lease | None = None  # the first step that the run lacks
        self._since = 0.0

    def job(self, opening: Opening, answer: Assignment, now: float) -> HelperJob | None:
        """What the helper computes after this ``answer`` of its host, in the pass of ``opening``."""
        job = answer.job or self._rehearsal(opening, answer, now)
        if job is not None:
            self._last = job.lease
        return job

    def _rehearsal(self, opening: Opening, answer: Assignment, now: float) -> HelperJob | None:
        front = answer.bulletin.front
        index = front.minibatch + 1 if front is not None and front.key == opening.key else 0
        step = Lease(*opening.key, index)
        if step != self._watched or not answer.is_led:
            self._watched = step
            self._since = now
        if now < self._since + STANDSTILL:
            return None
        if self._last is not None and self._last.key == opening.key:
            may_repeat = self._in_any_step and opening.length is not None  # a stream would be read again
            if not may_repeat or self._last.minibatch >= index:
                return None
        return rehearsal(opening, index)
