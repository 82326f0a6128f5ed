"""Reads and checks simple settings: environment variables that are 0 or 1, and choices of auto, always or never."""

import os
from typing import Literal, get_args


def is_on(variable: str, default: bool = False) -> bool:
    """Whether a ``variable`` is 1. Raises ``ValueError`` unless it is 0, 1 or not set."""
    text = os.environ.get(variable, "")
    if text not in ("", "0", "1"):
        raise ValueError(f"{variable} = {text!r}: must be 0 or 1")
    return text == "1" if text else default


Wish = Literal["auto", "always", "never"]
"""A user's choice for a feature, such as ``--share-steps`` or ``--ahead``."""


def checked_wish(name: str, value: object) -> Wish:
    """``value``, which the user has given as ``name``. Raises ``ValueError`` unless it is a `Wish`."""
    wishes: tuple[Wish, ...] = get_args(Wish)
    if value not in wishes:
        raise ValueError(f"{name} = {value!r}: must be auto, always or never")
    return wishes[wishes.index(value)]
