"""The settings in the YAML and JSON files that a program gets as arguments, for comparing them between machines."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

import msgspec

from .._base.log import printable
from ..runtime.protocol.accounts.seats import MAX_SETTINGS

LARGEST = 1 << 16
"""Bytes above which a file is taken for data."""
DEEPEST = 4
"""The most keys in the name of a setting."""


def settings_of(arguments: Sequence[str]) -> dict[str, str]:
    """A digest of each setting, by its name. Values may be secrets, so they stay on their machine."""
    files = (Path(word.rpartition("=")[2]) for word in arguments)
    found: dict[str, str] = {}
    for name, value in islice(chain.from_iterable(map(_read, files)), MAX_SETTINGS):
        label = printable(name)[:60]
        text = found.get(label, "") + ascii(_in_order(value))  # several files may have a name
        found[label] = hashlib.sha256(text.encode()).hexdigest()[:8]
    return found


def _read(file: Path) -> Iterator[tuple[str, object]]:
    """The settings in a ``file``. One that cannot be parsed counts as a single setting."""
    suffix = file.suffix.lower()
    try:
        if suffix not in (".yaml", ".yml", ".json") or not 0 < file.stat().st_size <= LARGEST:
            return
        text = file.read_text("utf-8-sig", "replace")
    except OSError:  # it may be an output
        return
    content: object = text
    with contextlib.suppress(ImportError, ValueError, msgspec.DecodeError):  # PyYAML is optional
        content = msgspec.json.decode(text) if suffix == ".json" else msgspec.yaml.decode(text)
    yield from _flattened((), content if isinstance(content, dict) else {file.name: content})


def _in_order(value: object, outer: tuple[object, ...] = ()) -> object:
    """``value`` with the keys of all its dictionaries sorted. ``outer`` are the values around it: YAML allows cycles."""
    if any(value is each for each in outer):
        return ...
    if isinstance(value, dict):
        return {key: _in_order(value[key], (*outer, value)) for key in sorted(value, key=str)}
    if isinstance(value, list):
        return [_in_order(each, (*outer, value)) for each in value]
    return value


def _flattened(keys: tuple[str, ...], value: object) -> Iterator[tuple[str, object]]:
    if not isinstance(value, dict) or len(keys) == DEEPEST:
        yield ".".join(keys), value
        return
    for key in sorted(value, key=str):
        yield from _flattened((*keys, str(key)), value[key])
