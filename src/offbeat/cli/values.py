"""Makes the value of a flag from its words. Values other than numbers and text are written as in Python."""

from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

from ..names import kinds, read
from ..simulator.network import Link
from ..simulator.processors import Machines

PLAIN = {int: "INT", float: "FLOAT", str: "STR", Path: "PATH"}
"""The types that are made from a word directly, and what the help calls them."""


def is_one_word(hint: Any) -> bool:
    """Whether values of a type are written as in Python, as in ``Gamma(cv=0.1)``, and not field by field."""
    return any(isinstance(t, type) and issubclass(t, (*kinds(), Link, Machines)) for t in _members(hint))


def entries_of(hint: Any) -> tuple[Any, ...]:
    """The types of the words of a flag that takes several, ending in ``...`` for any number; empty if it takes one."""
    if get_origin(hint) is tuple:
        return get_args(hint)
    return (get_args(hint)[0], ...) if get_origin(hint) in (list, Sequence) else ()


def value_of_words(hint: Any, words: Sequence[str]) -> Any:
    """The value of a type that the ``words`` of a flag stand for. Raises ``ValueError`` or ``TypeError``."""
    if not (entries := entries_of(hint)):
        return _value_of_word(hint, words[0])
    types = entries[:1] * len(words) if Ellipsis in entries else entries
    values = [_value_of_word(entry, word) for entry, word in zip(types, words, strict=True)]
    return values if get_origin(hint) is list else tuple(values)


def metavar(hint: Any) -> str:
    """What the help shows in place of the words of a flag, such as ``INT...``."""
    if entries := entries_of(hint):
        return f"{metavar(entries[0])}..." if Ellipsis in entries else " ".join(map(metavar, entries))
    if is_one_word(hint):
        return "METHOD" if str in _members(hint) else "VALUE"
    members = [member for member in _members(hint) if member is not NoneType]
    return "|".join(word for member in members for word in _named(member) or [PLAIN.get(member, "VALUE")])


def _value_of_word(hint: Any, word: str) -> Any:
    if is_one_word(hint):
        return word if str in _members(hint) else read(word)  # an entry of `Grid.methods` is read by `Grid`
    for member in _members(hint):
        if named := _named(member):
            if word in named:
                return named[word]
        elif member in PLAIN:
            with suppress(ValueError):
                return member(word)
        else:
            return read(word)
    numbers = {int: "a whole number", float: "a number"}
    expected = [text for member in _members(hint) for text in _named(member) or [numbers[member]]]
    raise ValueError(f"must be {' or '.join(expected)}")


def _members(hint: Any) -> tuple[Any, ...]:
    """The members of a union, with None first; of any other type, that type."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    return tuple(sorted(members, key=lambda member: member is not NoneType))


def _named(hint: Any) -> dict[str, Any]:
    """The values of a type that has only a few, by their words."""
    if isinstance(hint, type) and issubclass(hint, Enum):
        return dict(hint.__members__)
    if get_origin(hint) is Literal:
        return {str(value): value for value in get_args(hint)}
    return {"None": None} if hint is NoneType else {"True": True, "False": False} if hint is bool else {}
