"""Steps that a script goes through although the run has no use for them.

Alone, a pass before the last step is never empty. So a script may call ``next`` on a new iterator, or cycle over its
loader, until it looks at ``global_step`` again. In a run, other workers may have taken all that was left. Such a script then
gets a *filler*: the first minibatch of its data, for which no step is taken.

A script may also wait for all workers inside of a step, by files or sockets of its own. With shared steps, its main worker
then gives out no job, and without one a helper would never come there. So a helper gets a *rehearsal* of a step at which
the main worker stands for long: it computes one micro-batch, and sends nothing.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, TypeVar

from ...runtime.protocol.accounts.jobs import HelperJob
from ...runtime.protocol.accounts.minibatches import Lease, Opening
from ...runtime.protocol.accounts.requests import Assignment
from .cursor import Cursor
from .run_length import MAX_EMPTY

T = TypeVar("T")

CYCLING = 100
"""The number of empty passes in a row after which a script that cycles over its loader gets a filler."""
STANDSTILL = 10.0
"""Seconds without a step of the run, after which its main worker may be waiting for a helper."""


class Fillers:
    """The fillers of the worker with this ``cursor``."""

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

    def hand_out(self, items: Iterable[T]) -> Iterator[T]:
        self._is_in_use = True
        try:
            yield from items
        finally:
            self._is_in_use = False

    def replaces_step(self) -> bool:
        """Whether the step that the script asks for has only fillers. It then stands for the other workers' steps."""
        cursor = self._cursor
        if not self._is_in_use or cursor.is_before_step:
            return False
        cursor.skip_to(cursor.steps)
        return True


def rehearsal(opening: Opening, index: int) -> HelperJob:
    """Of the step with this ``index`` in a pass."""
    return HelperJob(0, Lease(*opening.key, index), opening.first + index + 1, [0])


class Rehearsals:
    """Those of one helper: ``in_any_step``, or else only in a pass in which it has had no job."""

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
