"""Environment variables that turn something on or off."""

import os


def is_on(variable: str, default: bool = False) -> bool:
    """Whether a ``variable`` is 1. Raises ``ValueError`` unless it is 0, 1 or not set."""
    text = os.environ.get(variable, "")
    if text not in ("", "0", "1"):
        raise ValueError(f"{variable} = {text!r}: must be 0 or 1")
    return text == "1" if text else default
