"""Reads a command line by a list of `Flag`, with argparse, and prints their help. `flags` makes that list for a command."""

from __future__ import annotations

import argparse
import difflib
import re
import shutil
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, field
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NoReturn, TypeVar, Union, get_args, get_origin

from ..names import kinds, read
from ..simulator.network import Link
from ..simulator.processors import Machines
from .command import UsageError

T = TypeVar("T")
INDENT = 26
"""The column at which the help of a flag begins."""


def arg(**settings: object) -> dict[str, object]:
    """For ``Annotated``: the ``name``, ``metavar``, ``help`` or ``default_help`` of a field's flag."""
    return settings


Positional = Annotated[T, "positional"]
"""A field that is given by its place, without a flag."""


@dataclass(frozen=True)
class Flag:
    """One setting of a command, which is a positional argument unless its names begin with dashes."""

    names: Sequence[str]
    type: Any
    default: Any  # ``MISSING``: it must be given
    help: str = ""
    metavar: str = ""
    default_help: str = ""  # what the help says in place of the default

    @property
    def is_positional(self) -> bool:
        return not self.names[0].startswith("--")

    @property
    def usage(self) -> str:
        """How it is written, as in ``--workers INT``."""
        if self.type is bool:
            return ", ".join(f"{name}, {_opposite(name)}" for name in self.names)
        metavar = self.metavar or _metavar(self.type)
        return metavar if self.is_positional else ", ".join(f"{name} {metavar}" for name in self.names)

    def value(self, given: Any) -> Any:
        """The value of what argparse has found for it. Raises `UsageError`."""
        if self.type is bool:
            return given
        try:
            if (entries := _entries(self.type)) is None:
                return _read(self.type, given)
            types = entries[:1] * len(given) if Ellipsis in entries else entries
            values = [_read(entry, word) for entry, word in zip(types, given, strict=True)]
            return values if get_origin(self.type) is list else tuple(values)
        except (ValueError, TypeError) as error:
            words = given if isinstance(given, str) else " ".join(given)
            raise UsageError(f"{self.usage if self.is_positional else self.names[-1]} {words}: {error}") from error


@dataclass
class Section:
    """The flags under one heading of the help."""

    heading: str
    about: str = ""
    flags: list[Flag] = field(default_factory=list)


def is_one_word(hint: Any) -> bool:
    """Whether values of a type are written as in Python, as in ``Gamma(cv=0.1)``, and not field by field."""
    return any(isinstance(t, type) and issubclass(t, (*kinds(), Link, Machines)) for t in _choices(hint))


def read_flags(command: str, about: str, sections: Sequence[Section], argv: Sequence[str]) -> Callable[[Flag], Any]:
    """A function that returns the value of each flag in ``argv``, or its default. Raises `UsageError`.

    With ``--help``, it prints that and exits.
    """
    if "--help" in argv or "-h" in argv:
        print("\n".join(_help(command, about, sections)))
        raise SystemExit(0)
    flags = [flag for section in sections for flag in section.flags]
    parser = _Parser(prog=command, add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    for flag in flags:
        _add(parser, flag)
    found, rest = parser.parse_known_intermixed_args(_normalized(argv, flags))
    if rest:
        parser.error(_unknown(next((word for word in rest if word.startswith("--")), rest[0]), flags))
    given = {name: words for name, words in vars(found).items() if words is not None}
    for flag in flags:
        if flag.default is MISSING and flag.names[0] not in given:
            lists = [words for words in given.values() if isinstance(words, list) and words and words[-1] == argv[-1]]
            if not (flag.is_positional and lists):
                parser.error(f"{flag.usage} is missing")
            given[flag.names[0]] = lists[0].pop()  # as in: offbeat replay --import mine FOLDER
    return lambda flag: flag.value(given[flag.names[0]]) if flag.names[0] in given else flag.default


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}. {self.prog} --help lists the options")


def _add(parser: _Parser, flag: Flag) -> None:
    name = flag.names[0]
    if flag.is_positional:
        parser.add_argument(name, metavar=flag.usage, default=None, nargs="?")
    elif flag.type is bool:
        parser.add_argument(*flag.names, dest=name, action="store_true")
        parser.add_argument(*map(_opposite, flag.names), dest=name, action="store_false")
    elif (entries := _entries(flag.type)) is not None:
        parser.add_argument(*flag.names, dest=name, nargs="*" if Ellipsis in entries else len(entries))
    else:
        parser.add_argument(*flag.names, dest=name)


def _opposite(switch: str) -> str:
    """``--no-copy`` for ``--copy``, and ``--part.no-copy`` for ``--part.copy``."""
    return re.sub(r"^--(.*\.)?", r"--\1no-", switch)


def _normalized(argv: Sequence[str], flags: Sequence[Flag]) -> list[str]:
    """``argv`` with dashes for the underscores in flags. A negative number is joined to its flag, since argparse would
    take -1e-3 for another one."""
    known = {name for flag in flags for name in (*flag.names, *map(_opposite, flag.names))}
    single = {name for flag in flags if flag.type is not bool and _entries(flag.type) is None for name in flag.names}
    words: list[str] = []
    for word in argv:
        name, equals, value = word.partition("=")
        if word.startswith("--") and name.replace("_", "-") in known:
            words.append(name.replace("_", "-") + equals + value)
        elif re.match(r"-([\d.]|inf$)", word) and words and words[-1] in single:
            words[-1] += f"={word}"
        else:
            words.append(word)
    return words


def _unknown(word: str, flags: Sequence[Flag]) -> str:
    if not word.startswith("--"):
        return f"unexpected argument {word!r}"
    given = word.partition("=")[0]
    by_name = {name: flag for flag in flags for name in flag.names if not flag.is_positional}
    similar = [name for name in by_name if name.endswith(f".{given[2:]}")]
    if not (similar := similar or difflib.get_close_matches(given, list(by_name), n=1, cutoff=0.7)):
        return f"unknown flag {given}"
    flag = by_name[similar[0]]
    *others, last = flag.names
    hint = ", ".join([*others, last if flag.type is bool else f"{last} {flag.metavar or _metavar(flag.type)}"])
    return f"unknown flag {given}. Perhaps you meant: {hint}"


# types


def _choices(hint: Any) -> tuple[Any, ...]:
    """The members of a union, with None first; of any other type, that type."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    return tuple(sorted(members, key=lambda member: member is not NoneType))


def _entries(hint: Any) -> tuple[Any, ...] | None:
    """The types of the words of a flag that takes several, ending in ``...`` for any number; None if it takes one."""
    if get_origin(hint) is tuple:
        return get_args(hint)
    return (get_args(hint)[0], ...) if get_origin(hint) in (list, Sequence) else None


def _named(hint: Any) -> dict[str, Any]:
    """The values of a type that has only a few, by their words."""
    if isinstance(hint, type) and issubclass(hint, Enum):
        return dict(hint.__members__)
    if get_origin(hint) is Literal:
        return {str(value): value for value in get_args(hint)}
    return {"None": None} if hint is NoneType else {"True": True, "False": False} if hint is bool else {}


def _read(hint: Any, word: str) -> Any:
    """The value of a type that a ``word`` stands for. Raises ``ValueError`` or ``TypeError``."""
    if is_one_word(hint):
        return word if str in _choices(hint) else read(word)  # an entry of `Grid.methods` is read by `Grid`
    for member in _choices(hint):
        if named := _named(member):
            if word in named:
                return named[word]
        elif member in (int, float, str, Path):
            with suppress(ValueError):
                return member(word)
        else:
            return read(word)
    kinds = {int: "a whole number", float: "a number"}
    expected = [text for member in _choices(hint) for text in _named(member) or [kinds[member]]]
    raise ValueError(f"must be {' or '.join(expected)}")


def _metavar(hint: Any) -> str:
    if (entries := _entries(hint)) is not None:
        first = _metavar(entries[0])
        return f"[{first} ...]" if Ellipsis in entries else " ".join(map(_metavar, entries))
    if is_one_word(hint):
        return "METHOD" if str in _choices(hint) else "VALUE"
    named = [word for member in _choices(hint) for word in _named(member)]
    plain = {int: "INT", float: "FLOAT", str: "STR", Path: "PATH"}
    others = [plain.get(member, "VALUE") for member in _choices(hint) if not _named(member)]
    return "|".join([f"{{{','.join(named)}}}", *others] if named else others)


# help


def _help(command: str, about: str, sections: Sequence[Section]) -> Iterator[str]:
    width = max(60, min(shutil.get_terminal_size().columns, 120))

    def wrapped(text: str, indent: int) -> list[str]:
        gap = " " * indent
        return textwrap.wrap(text, width, initial_indent=gap, subsequent_indent=gap, break_on_hyphens=False)

    positional = [flag for section in sections for flag in section.flags if flag.is_positional]
    places = [flag.usage if flag.default is MISSING else f"[{flag.usage}]" for flag in positional]
    yield " ".join(["usage:", command, "[OPTIONS]", *places])
    for paragraph in about.split("\n\n"):
        yield from ("", *wrapped(" ".join(paragraph.split()), 0))
    for section in sections:
        if section.flags:
            yield from ("", f"--- {section.heading} ".ljust(width, "-"), *wrapped(section.about, 0))
        for flag in section.flags:
            lines = wrapped(f"{flag.help} {_default_help(flag)}".strip(), INDENT)
            if lines and len(flag.usage) < INDENT - 3:
                yield f"  {flag.usage}".ljust(INDENT) + lines.pop(0).lstrip()
            else:
                yield f"  {flag.usage}"
            yield from lines


def _default_help(flag: Flag) -> str:
    if flag.default_help or flag.default is MISSING:
        return flag.default_help
    values = flag.default if _entries(flag.type) is not None else [flag.default]
    words = [str(value) if isinstance(value, str | Path) else repr(value) for value in values]
    return f"(default: {' '.join(words) or 'none'})"
