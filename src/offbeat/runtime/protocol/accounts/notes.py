"""Notes: small values that the host keeps for the workers, such as the best checkpoint so far.

A worker that joins late or is restarted reads from them what it must know about the training. They travel and are
stored as texts. `Notes` is the host's store.

The last part of this file declares every `Note`: its key, type, writer and lifetime. Without a lifetime, a note lasts
as long as the run. Snapshots have the keys, the spellings, the names of a dataclass's fields and the order of a tuple's
fields, so none of these may change. A test lists them.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, is_dataclass, replace
from enum import Enum, auto
from types import UnionType
from typing import Any, cast

import msgspec

from ...._base.json import dumps_note

MAX_NOTES = 64
"""How many notes a run keeps."""
MAX_NOTE = 1 << 18
"""The most characters in the key and the text of one."""


class Writer(Enum):
    """Who may set a note: the host, the main worker, or any worker."""

    HOST = auto()
    MAIN = auto()  # worker 0
    ANY = auto()  # worker


class Lifetime(Enum):
    """How long a note lasts."""

    RUN = auto()  # through resumes and takeovers; it goes back with the run to a checkpoint
    FOLDER = auto()  # likewise, but it never goes back
    LAUNCH = auto()  # until all scripts are started again, perhaps with other settings


class Spelling(Enum):
    """How the value of a note is written as a text."""

    JSON = auto()
    PLAIN = auto()  # a text or a number as it is
    WORDS = auto()  # the fields of a tuple, with spaces between them


@dataclass(frozen=True)
class Note[T]:
    """Declares a note, and converts its value to and from a text. A ``key`` with ``{}`` is a family: see `of`."""

    key: str
    kind: type[T] | UnionType
    writer: Writer
    lifetime: Lifetime = Lifetime.RUN
    spelling: Spelling = Spelling.JSON

    def of(self, member: int | str) -> Note[T]:
        """One note of this family."""
        return replace(self, key=self.key.format(member))

    def text(self, value: T) -> str:
        if self.spelling is Spelling.JSON:
            return dumps_note(value, _plain)
        if self.spelling is Spelling.WORDS:
            return " ".join(map(str, cast(Iterable[object], value)))
        return str(value)

    def value(self, text: str) -> T | None:
        """The reverse of `text`; None if that is empty.

        Raises ``ValueError``: another machine may have written anything.
        """
        try:
            return cast(T, msgspec.convert(self._parsed(text), self.kind)) if text else None
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            problem = f"{self.key}: {str(error)[:200]}"
            raise ValueError(
                f"the run has a note that offbeat has not written ({problem}): start another run"
            ) from None

    def _parsed(self, text: str) -> object:
        if self.spelling is Spelling.JSON:
            return json.loads(text)
        if self.spelling is Spelling.WORDS:
            return [int(word) for word in text.split()]
        is_number = self.kind is not str and text.isdecimal()
        return int(text) if is_number else text


def _plain(value: Any) -> object:
    """What JSON has in the place of a dataclass, or of a number of numpy or torch."""
    return asdict(cast(Any, value)) if is_dataclass(value) else float(value)


class Notes:
    """The host's store of a run's notes, as texts by their keys. Snapshots include it."""

    def __init__(self, table: Iterable[Note[Any]]) -> None:
        self.texts: dict[str, str] = {}  # by key
        self._table = {note.key: note for note in table}

    def read(self, key: str) -> str:
        """The text of a note; empty if there is none."""
        return self.texts.get(key, "")

    def write(self, key: str, text: str, keeps_earlier: bool = False) -> str:
        """Set a note for a worker, unless it has a text and ``keeps_earlier``. Returns a warning if it is not kept."""
        if key in self._table and self._table[key].writer is Writer.HOST:
            return f"the note {key!r} is not kept: only the host sets it"
        if keeps_earlier and key in self.texts:
            return ""
        if len(key) + len(text) > MAX_NOTE or len(self.texts.keys() | {key}) > MAX_NOTES:
            most = f"a run keeps {MAX_NOTES} notes of {MAX_NOTE:,} characters"
            return f"the note {key[:100]!r} is not kept for restarted workers: {most}"
        self.texts[key] = text
        return ""

    def value[T](self, note: Note[T]) -> T | None:
        return note.value(self.read(note.key))

    def set[T](self, note: Note[T], value: T) -> None:
        """Set one of the host's own notes."""
        self.texts[note.key] = note.text(value)

    def end_launch(self) -> None:
        """Drop the notes with `Lifetime.LAUNCH`."""
        for key, note in self._table.items():
            if note.lifetime is Lifetime.LAUNCH:
                self.texts.pop(key, None)
