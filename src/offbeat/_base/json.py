"""Writes and reads standard JSON. That has no nan and no infinities, so they are written as null and read as nan."""

import json
import math
from collections.abc import Callable, Mapping
from typing import Any


def dumps(value: Any, indent: int | None = None, compact: bool = False) -> str:
    """``value`` as JSON, with null for nan and the infinities. ``compact``: without spaces."""
    separators = (",", ":") if compact else None
    try:
        return json.dumps(value, indent=indent, separators=separators, allow_nan=False)
    except ValueError:
        return dumps(json.loads(json.dumps(value), parse_constant=lambda _: None), indent, compact)


def dumps_note(value: Any, default: Callable[[Any], Any] | None = None) -> str:
    """``value`` as Python's own JSON, which keeps nan and the infinities. It is for what only offbeat reads."""
    return json.dumps(value, default=default)


def number(read: float | None) -> float:
    """A number that `dumps` has written; nan for null."""
    return math.nan if read is None else read


def numbers(read: Mapping[str, float | None]) -> dict[str, float]:
    """`number` of each value of a mapping."""
    return {name: number(value) for name, value in read.items()}
