"""How a worker reads and writes the notes of its run: small values on which all workers must agree.

`runtime.protocol.accounts.notes` declares them.
"""

from collections.abc import Callable

from ..protocol.accounts.notes import Note, Writer
from ..protocol.accounts.requests import HostRequest, NoteText, ReadNote, WriteNote


class RunNotes:
    """Reads and writes the *notes* of a run: small named values that the host keeps for all workers.

    ``ask`` sends a request to the host and returns its answer. Only the main worker may write some notes (see
    `Writer`). If another worker writes one of those, nothing happens.
    """

    def __init__(self, ask: Callable[[HostRequest[NoteText]], NoteText], is_main: bool) -> None:
        self._ask = ask
        self._writes_as = {Writer.ANY, Writer.MAIN} if is_main else {Writer.ANY}
        self._texts: dict[str, str] = {}  # that this process has written or read, by key

    def read[T](self, note: Note[T]) -> T | None:
        """Return the run's value of a ``note``; None if it has none."""
        return self._value(note, ReadNote(note.key))

    def write[T](self, note: Note[T], value: T) -> None:
        if note.writer in self._writes_as:
            self._texts[note.key] = note.text(value)
            self._ask(WriteNote(note.key, self._texts[note.key]))

    def agree[T](self, note: Note[T], own: T) -> T | None:
        """Return the run's value of a ``note``.

        If it has none yet, and this worker may write it, it becomes ``own``.
        """
        if note.writer not in self._writes_as:
            return self.read(note)
        return self._value(note, WriteNote(note.key, note.text(own), keeps_earlier=True))

    def remind_host(self) -> None:
        """Send all notes that this process knows again, because the host has gone back to a snapshot."""
        for key, text in self._texts.items():
            self._ask(WriteNote(key, text, keeps_earlier=True))

    def _value[T](self, note: Note[T], request: HostRequest[NoteText]) -> T | None:
        if text := self._ask(request).text:
            self._texts[note.key] = text
        return note.value(text)
