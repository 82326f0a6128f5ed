"""`ReadAhead`: an iterator whose next item can be seen before it is taken."""

from collections.abc import Iterator


class ReadAhead[T]:
    """An iterator whose next item can be seen before it is taken.

    It reads an item early only for `peek`, and keeps any error of that until the item's turn.
    """

    def __init__(self, items: Iterator[T]) -> None:
        self._items = items
        self._next: list[T] = []
        self._error: Exception | None = None  # also the end

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        error, self._error = self._error, None
        if error is not None:
            raise error
        return self._next.pop() if self._next else next(self._items)

    def peek(self) -> list[T]:
        """A list with just the next item; empty if none follows, or if reading it has failed."""
        if not self._next and self._error is None:
            try:
                self._next.append(next(self._items))
            except Exception as error:  # of the script's own loader
                self._error = error
        return self._next

    def close(self) -> None:
        """Let go of the items, so that the processes of a loader end."""
        self._items, self._next, self._error = iter(()), [], None
