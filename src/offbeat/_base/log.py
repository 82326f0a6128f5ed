"""Logging, and the functions that make text safe to log or to store.

The loggers are ``offbeat.server``, ``offbeat.worker``, ``offbeat.launch`` and ``offbeat.simulator``. Lost workers and
errors are warnings. Ordinary events, such as a worker that joins, are information. offbeat's commands configure where
the lines go. In a user's script that is up to the user, and if the script configures nothing, `Unconfigured` writes
them to the standard error.

`printable` escapes what a terminal would obey. `without_secrets` and `without_values` remove secrets from text that
other people may read. Any argument of a script may be a key or a password, and its name does not tell, so the value of
no argument is kept.
"""

import hashlib
import logging
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TextIO

HIDDEN = "..."
INVITATION = re.compile(r"\bob1[a-z2-7]{40,}", re.IGNORECASE)
_CREDENTIALS = re.compile(r"(?<=://)[^\s/]+(?=@)")
_QUERY = re.compile(r"(://[^\s?]*\?)[^\s'\")]+")
_NAMED = re.compile(r"(--[^\W\d][\w.-]*|-[^\W\d]\w*(?==)|[+~]*[^\W\d][\w./-]*(?==[^=]))(=.*)?", re.DOTALL)
"""A flag, or a setting as Hydra takes it, and perhaps its value. Base64 has equals signs only at its end."""
ROUNDS = 200_000
"""The iterations of PBKDF2 in `arguments_digest`. They make it slow to guess a password from the digest."""


def without_secrets(text: str) -> str:
    """``text`` without invitations, and without the user, the password and the query of each address."""
    return INVITATION.sub(HIDDEN, _QUERY.sub(rf"\1{HIDDEN}", _CREDENTIALS.sub(HIDDEN, text)))


def without_values(script: Sequence[str]) -> list[str]:
    """A script, or ``-m`` and a module, with the names of its arguments, and `HIDDEN` for each value."""
    start = _first_argument(script)
    words = list(script[:start])
    for before, word in zip(script[start - 1 :], script[start:], strict=False):
        is_value = before.startswith("-") and "=" not in before and not word.startswith("-")
        if not is_value and (named := _NAMED.fullmatch(word)):
            words.append(named[1] + (f"={HIDDEN}" if named[2] else ""))
        elif letter := re.match(r"-[^\W\d]", word):  # a value may follow it without a space
            words.append(letter[0] + HIDDEN * (len(word) > 2))
        else:
            words.append(HIDDEN)
    return words


def without_values_of(script: Sequence[str], text: str) -> str:
    """``text``, which the ``script`` has printed, without the values of its arguments. Short ones are ordinary words too."""
    arguments = script[_first_argument(script) :]
    values = {word.partition("=")[2] if word.startswith("--") else word for word in arguments}
    for value in sorted((value for value in values if len(value) > 5), key=len, reverse=True):
        text = text.replace(value, HIDDEN)
    return without_secrets(text)


def arguments_digest(script: Sequence[str]) -> str:
    """Return a digest that shows whether two runs of a ``script`` had the same arguments; empty if it has none."""
    start = _first_argument(script)
    salt, text = ("\0".join(words).encode(errors="surrogateescape") for words in (script[:start], script[start:]))
    return hashlib.pbkdf2_hmac("sha256", text, salt, ROUNDS).hex()[:16] if script[start:] else ""


def _first_argument(script: Sequence[str]) -> int:
    return 2 if script and script[0] == "-m" else 1


TREE = logging.getLogger("offbeat")
SERVER = logging.getLogger("offbeat.server")
WORKER = logging.getLogger("offbeat.worker")
LAUNCH = logging.getLogger("offbeat.launch")
SIMULATOR = logging.getLogger("offbeat.simulator")


STAMPED = "%(asctime)s offbeat: %(message)s"
"""The format of the lines of commands for several machines, with the time of day."""
_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def printable(text: str) -> str:
    """``text`` with escapes in place of what a terminal would obey, and of surrogates, which stand for bytes that are
    not UTF-8. Tabs and line feeds stay."""
    try:
        text = text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    except UnicodeEncodeError:  # other surrogates, as JSON may have
        text = text.encode("utf-8", "backslashreplace").decode()
    return _CONTROLS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def _make_printable(record: logging.LogRecord) -> bool:
    """A line may quote another machine or an address, and a script may send it to any handler."""
    record.msg, record.args = printable(without_secrets(record.getMessage())), None
    return True


def _clear_bars(record: logging.LogRecord) -> bool:
    """Erase the script's progress bars, so that a line does not begin in the middle of one. Their next update draws them."""
    bars = getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "_instances", ())
    with suppress(Exception):  # another thread may be making or closing one
        for bar in list(bars):
            bar.clear(nolock=True)
    return True


for _logger in SERVER, WORKER, LAUNCH:
    _logger.addFilter(_make_printable)
WORKER.addFilter(_clear_bars)


class Lines(logging.StreamHandler[TextIO]):
    """A logging handler that writes to the current ``sys.stderr``, and drops lines if that fails, as on a full disk."""

    def __init__(self, form: str = "offbeat: %(message)s") -> None:
        super().__init__(sys.stderr)
        self.setFormatter(logging.Formatter(form, "%H:%M:%S"))

    def emit(self, record: logging.LogRecord) -> None:
        self.stream = sys.stderr
        super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        return without_secrets(super().format(record))  # also in the traceback of a tracker

    def handleError(self, record: logging.LogRecord) -> None:
        if not isinstance(sys.exc_info()[1], OSError | ValueError):  # ValueError: the stream is closed
            super().handleError(record)


class Unconfigured(Lines):
    """The logging handler for a script that has not configured logging. It removes itself as soon as the script has."""

    def emit(self, record: logging.LogRecord) -> None:
        if logging.getLogger().handlers:
            TREE.removeHandler(self)
            TREE.setLevel(logging.NOTSET)
        else:
            super().emit(record)


def show_by_default() -> None:
    """Show the lines of a user's script if it has not configured logging."""
    if not TREE.hasHandlers() and TREE.level == logging.NOTSET:
        TREE.addHandler(Unconfigured())
        TREE.setLevel(logging.INFO)


def announce(text: str) -> None:
    """Write a line for the user of a command from the process of a script, however that has configured logging."""
    record = logging.makeLogRecord({"msg": printable(text)})
    _clear_bars(record)
    Lines().emit(record)


@contextmanager
def lines_to(handler: logging.Handler) -> Iterator[None]:
    """A context in which all lines of this library go to ``handler`` only. For commands; scripts configure logging."""
    handlers, level, propagate = TREE.handlers[:], TREE.level, TREE.propagate
    TREE.handlers[:], TREE.propagate = [handler], False
    TREE.setLevel(logging.INFO)
    try:
        yield
    finally:
        TREE.handlers[:], TREE.propagate = handlers, propagate
        TREE.setLevel(level)
