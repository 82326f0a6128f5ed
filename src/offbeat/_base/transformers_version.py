"""Which versions of transformers have a Trainer that offbeat can distribute. A launcher asks without importing it."""

import re

OLDEST = (5, 6)
"""The first version that is tested. In version 4 the loop is a single method, which offbeat would have to copy."""


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def require_supported(version: str) -> None:
    """Raise ``ValueError`` if this ``version`` is too old."""
    if numbers(version) < OLDEST:
        oldest = ".".join(map(str, OLDEST))
        raise ValueError(
            f"transformers {version} is too old, since offbeat needs {oldest} or newer: install the newest version that "
            f"your program allows. pip finds it if you name both, as in pip install unsloth 'transformers>={oldest}'"
        )
