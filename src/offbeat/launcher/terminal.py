"""Turns the raw output of a worker's script into finished lines and progress bars, which the launcher can show.

`VirtualTerminal` works out what a terminal would display, and `Echoes` drops warnings that were already shown. This
module does no I/O.
"""

import codecs
import re
from collections import deque
from dataclasses import dataclass
from typing import Literal

HOLD = 0.5
"""Seconds for which the cursor may still come back to a bar that it has left, as it does after it has drawn an inner one."""
MOST_ROWS = 16
"""The most rows that the cursor may come back to."""
LONGEST = 1 << 20
"""Characters that are kept of one row, the newest."""
COLOUR = re.compile(r"\x1b\[[\d;:]*m")
_CODE = re.compile(r"([\r\n\b]|\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\))")
_PART_OF_CODE = re.compile(r"\x1b(\[[0-?]{0,40}|\][^\x07\x1b\n]{0,400}\x1b?)?\Z")


def plain(text: str) -> str:
    """``text`` without its colours."""
    return COLOUR.sub("", text)


@dataclass
class _Row:
    """One row of the virtual screen, which a progress bar may overwrite many times."""

    written: str = ""  # up to the cursor, with colours
    earlier: str = ""  # what the row showed when the cursor last went back; `written` covers its beginning
    is_bar: bool = False  # whether text was written after the cursor had gone back
    has_returned: bool = False  # whether the cursor has just gone back to the row's beginning
    is_passed: bool = False  # whether a bar was drawn again below it
    left_at: float = 0.0

    @property
    def text(self) -> str:
        if not self.is_bar:
            return self.written
        return (self.written + self.earlier[len(plain(self.written)) :]).rstrip()

    def write(self, text: str) -> None:
        if self.has_returned:
            self.earlier = plain(self.text)
            self.written = ""
            self.has_returned = False
            self.is_bar = True
        self.written = (self.written + text)[-LONGEST:]

    def step_back(self) -> None:
        self.write("")
        self.earlier = plain(self.text)
        self.written = plain(self.written)[:-1]
        self.is_bar = True

    def erase(self, is_whole: bool) -> None:
        self.earlier = ""
        if is_whole or self.has_returned:
            self.written = ""


class VirtualTerminal:
    """Follows the cursor of one process, as tqdm and rich move it. Its texts keep their colours, and no other code.

    Each row is returned once by `take_lines`, when the process is done with it. Until then it is among the `rows`.
    """

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        self._rest = ""  # the beginning of a code
        self._rows = [_Row()]
        self._cursor = 0
        self._is_hidden = False  # the cursor: rich hides it for as long as it may come back to any of its rows
        self._has_risen = False  # whether the cursor has gone up, and neither written nor gone down since

    @property
    def rows(self) -> list[str]:
        """The rows that may still change."""
        texts = [row.text for row in self._rows]
        while texts and not plain(texts[-1]).strip():
            texts.pop()
        return texts

    @property
    def bars(self) -> list[str]:
        """Those of the `rows` that are progress bars at or below the cursor."""
        return [row.text for row in self._rows[self._cursor :] if row.is_bar and plain(row.text).strip()]

    def add(self, data: bytes, now: float) -> None:
        """Show what the process has written at the time ``now``."""
        text = self._rest + self._decoder.decode(data)
        end = _PART_OF_CODE.search(text, max(0, len(text) - 500))
        self._rest = end[0] if end else ""
        for k, part in enumerate(_CODE.split(text.removesuffix(self._rest))):
            if k % 2 and not COLOUR.fullmatch(part):
                self._obey(part, now)
            elif part:
                self._write(part)

    def take_lines(self, now: float, has_ended: bool = False) -> list[str]:
        """The rows that have become final since the last call: all of them if the output ``has_ended``."""
        if has_ended:
            self._rest = ""
            self._write(self._decoder.decode(b"", final=True))
            lines = [row.text for row in self._rows[: self._cursor]]
            lines += self.rows[self._cursor :]
            self._rows = [_Row()]
            self._cursor = 0
            self._is_hidden = False
            return lines
        count = max(0, self._cursor - MOST_ROWS)
        while count < self._cursor and self._is_final(self._rows[count], now):
            count += 1
        lines = [row.text for row in self._rows[:count]]
        del self._rows[:count]
        self._cursor -= count
        return lines

    def _is_final(self, row: _Row, now: float) -> bool:
        if self._is_hidden:
            return row.is_passed
        return now - row.left_at >= HOLD or bool(row.written and not row.is_bar)

    def _write(self, text: str) -> None:
        if not text:
            return
        if self._has_risen:
            for row in self._rows[: self._cursor]:
                row.is_passed = True
            self._has_risen = False
        self._rows[self._cursor].write(text)

    def _obey(self, code: str, now: float) -> None:
        row = self._rows[self._cursor]
        number, kind = (code[2:-1], code[-1]) if code.startswith("\x1b[") else ("", code)
        count = min(int(number), MOST_ROWS) if number.isdecimal() and len(number) < 6 else 1
        if kind == "\n":
            self._go_down(now)
        elif kind == "\r" or (kind == "G" and count <= 1):
            row.has_returned = True
        elif kind == "\b":
            row.step_back()
        elif kind in ("A", "F"):
            for _ in range(count):
                self._go_up()
            self._rows[self._cursor].has_returned = True
        elif kind in ("B", "E"):
            for _ in range(count):
                self._go_down(now)
        elif kind in ("K", "J"):
            row.erase(is_whole=number == "2")
            if kind == "J":
                del self._rows[self._cursor + 1 :]
        elif number == "?25":
            self._is_hidden = kind == "l"

    def _go_down(self, now: float) -> None:
        self._rows[self._cursor].left_at = now
        self._has_risen = False
        self._cursor += 1
        if self._cursor == len(self._rows):
            self._rows.append(_Row())
        else:
            self._rows[self._cursor].has_returned = True

    def _go_up(self) -> None:
        self._has_risen = True
        if self._cursor:
            self._cursor -= 1
        elif len(self._rows) <= MOST_ROWS:  # that row was returned as a line, so it is drawn anew
            self._rows.insert(0, _Row())


KEPT = 200
"""The most warnings that `Echoes` remembers."""
WARNING = re.compile(r"worker (\d+)\)?: (.+)")
"""Matches a worker's warning. A host may put the worker's number in brackets, after the name of its machine."""
Source = Literal["worker", "host"]


class Echoes:
    """Keeps the terminal from showing a worker's warning twice.

    A warning arrives both in the worker's output and as a notice of the host, in either order. This class remembers
    the warnings that were shown from one source, until their *echo* comes from the other.
    """

    def __init__(self) -> None:
        self._shown: deque[tuple[str, ...]] = deque(maxlen=KEPT)

    def note_shown(self, line: str, source: Source) -> None:
        if found := WARNING.search(line):
            self._shown.append((source, *found.groups()))

    def take(self, line: str, of: Source) -> bool:
        """Whether ``line`` is the first echo ``of`` what that source has said."""
        found = WARNING.search(line)
        if found is None or (warning := (of, *found.groups())) not in self._shown:
            return False
        self._shown.remove(warning)
        return True
