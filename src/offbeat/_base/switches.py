"""Environment variables that turn something on or off."""

import os
from typing import Literal, get_args


def is_on(variable: str, default: bool = False) -> bool:
    """Whether a ``variable`` is 1. Raises ``ValueError`` unless it is 0, 1 or not set."""
    text = os.environ.get(variable, "")
    if text not in ("", "0", "1"):
        raise ValueError(f"{variable} = {text!r}: must be 0 or 1")
    return text == "1" if text else default


Wish = Literal["auto", "always", "never"]
"""Whether a user wants steps to be shared."""


def checked_wish(name: str, value: object) -> Wish:
    """``value``, which the user has given as ``name``. Raises ``ValueError`` unless it is a `Wish`."""
    wishes: tuple[Wish, ...] = get_args(Wish)
    if value not in wishes:
        raise ValueError(f"{name} = {value!r}: must be auto, always or never")
    return wishes[wishes.index(value)]
