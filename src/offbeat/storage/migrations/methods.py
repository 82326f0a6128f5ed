"""The text of a method, by which a stored run recognises it."""

import re

DEFAULTS = (
    {"buffering=None": "buffering='reset'"},  # up to 0.7.0
    {
        "alpha=None": "alpha=0.0",
        "outer_lr=None": "outer_lr=0.4",
        "outer_momentum=None": "outer_momentum=0.6",
        r"ByWorkers\(([\d.]+), [\d.]+\)": r"\1",
    },  # up to 0.2.0
    {r"AppliedGapPenalty\(decay=None": "AppliedGapPenalty(decay=0.999"},  # in 0.1.0
)
"""Patterns of defaults in the ``repr`` of a method, with the values that stored runs have instead; the newest first."""


def texts_of(text: str) -> list[str]:
    """The ``repr`` of a method, and those that it had in earlier releases if the same program has made it."""
    texts = [text]
    for defaults in DEFAULTS:
        for present, earlier in defaults.items():
            text = re.sub(present, earlier, text)
        texts.append(text)
    return texts
