"""`RunNotes`: how a worker reads and writes the notes of its run. `protocol.accounts.note_table` declares them."""

from collections.abc import Callable

from ..protocol.accounts.notes import Note, Writer
from ..protocol.accounts.requests import HostRequest, NoteText, ReadNote, WriteNote


class RunNotes:
    """``ask`` returns the host's answer. What a worker offers for a note of which it is no `Writer` is ignored."""

    def __init__(self, ask: Callable[[HostRequest[NoteText]], NoteText], is_main: bool) -> None:
        self._ask = ask
        self._writes_as = {Writer.ANY, Writer.MAIN} if is_main else {Writer.ANY}
        self._texts: dict[str, str] = {}  # that this process has written or read, by key

    def read[T](self, note: Note[T]) -> T | None:
        """The run's value; None if it has none."""
        return self._value(note, ReadNote(note.key))

    def write[T](self, note: Note[T], value: T) -> None:
        if note.writer in self._writes_as:
            self._texts[note.key] = note.text(value)
            self._ask(WriteNote(note.key, self._texts[note.key]))

    def agree[T](self, note: Note[T], own: T) -> T | None:
        """The run's value, which becomes this worker's ``own`` if it has none."""
        if note.writer not in self._writes_as:
            return self.read(note)
        return self._value(note, WriteNote(note.key, note.text(own), keeps_earlier=True))

    def remind_host(self) -> None:
        """Repeat all that this process knows, for a host that has gone back to a snapshot."""
        for key, text in self._texts.items():
            self._ask(WriteNote(key, text, keeps_earlier=True))

    def _value[T](self, note: Note[T], request: HostRequest[NoteText]) -> T | None:
        if text := self._ask(request).text:
            self._texts[note.key] = text
        return note.value(text)
