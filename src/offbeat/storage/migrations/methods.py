"""The text of a method, by which a stored run recognises it."""

from __future__ import annotations

import re

DEFAULTS = {
    "alpha=None": "alpha=0.0",
    "buffering=None": "buffering='reset'",
    "outer_lr=None": "outer_lr=0.4",
    "outer_momentum=None": "outer_momentum=0.6",
    r"ByWorkers\(([\d.]+), [\d.]+\)": r"\1",
}
"""Patterns of defaults in the ``repr`` of a method, and the values that stored runs may have instead."""


def with_earlier_defaults(text: str) -> str:
    """The ``repr`` that a method had in earlier releases, if the same program has made it."""
    for present, earlier in DEFAULTS.items():
        text = re.sub(present, earlier, text)
    return text
