"""Which versions of transformers have a Trainer that offbeat can distribute. A launcher asks without importing it."""

import re

OLDEST_TRANSFORMERS = (5, 6)
"""The oldest tested version. In version 4 the training loop is a single method, which offbeat would have to copy."""


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the first three numbers of a ``version``, such as ``(5, 6, 0)``, for comparisons."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def require_supported(version: str) -> None:
    """Raise ``ValueError`` if this ``version`` of transformers is too old for offbeat."""
    if version_numbers(version) < OLDEST_TRANSFORMERS:
        oldest = ".".join(map(str, OLDEST_TRANSFORMERS))
        raise ValueError(
            f"transformers {version} is too old, since offbeat needs {oldest} or newer: install the newest version that "
            f"your program allows. pip finds it if you name both, as in pip install unsloth 'transformers>={oldest}'"
        )
