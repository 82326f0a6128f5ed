"""Text without the secrets that it may have, for files that other people read.

Any argument of a script may be a key or a password, and its name does not tell. So no value of any argument is kept.
"""

import hashlib
import re
from collections.abc import Sequence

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
