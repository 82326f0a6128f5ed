"""Commands that a user pastes into a shell on another machine, whose system is not known."""

import re
import shlex
import subprocess
from collections.abc import Sequence

PLAIN = re.compile(r"(--|(?=\w|[./]))[\w=:,./+-]*|-[\w-]+|-[0-9]+\.[0-9]+", re.ASCII)
"""Words that no shell changes. PowerShell splits a word with one dash at a dot or a colon, and ``@`` is an operator."""


def for_all_shells(words: Sequence[str]) -> str | None:
    """The ``words`` as sh and all versions of PowerShell read them; None if no spelling suits both."""
    quoted = [_for_all_shells(word) for word in words]
    return None if None in quoted else " ".join(filter(None, quoted))


def for_sh(words: Sequence[str]) -> str:
    return for_all_shells(words) or shlex.join(words)


def for_powershell(command: str, words: Sequence[str]) -> str:
    """A line on which all versions of PowerShell pass ``words`` on to ``command`` without reading them."""
    return " ".join(["$PSNativeCommandArgumentPassing = 'Legacy';", command, "--%", *map(_unread, words)])


def _for_all_shells(word: str) -> str | None:
    if PLAIN.fullmatch(word):
        return word
    # PowerShell 5.1 drops empty words and inner double quotes, and a last backslash would escape the quote that it adds
    if not word or word.endswith("\\") or re.search('["\u2018-\u201e]', word):
        return None
    if "'" not in word:
        return f"'{word}'"
    return None if re.search(r"[$`\\!]", word) else f'"{word}"'


def _unread(word: str) -> str:
    """A word as the programs of Windows read their command lines. Outside of quotes, PowerShell would end it at a pipe."""
    text = subprocess.list2cmdline([word + " "])  # with the space it is always quoted
    body = text[:-2]
    return body + "\\" * (len(body) - len(body.rstrip("\\"))) + '"'
