"""Steps that a script goes through although the run has no use for them.

Alone, a pass before the last step is never empty. So a script may call ``next`` on a new iterator, or cycle over its
loader, until it looks at ``global_step`` again. In a run, other workers may have taken all that was left. Such a script
then gets a *filler*: the first minibatch of its data, for which no step is taken.
"""

import inspect
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from .cursor import Cursor
from .run_length import MAX_EMPTY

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
