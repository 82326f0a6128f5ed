"""What a host must know about a model, beside its layout, to write its files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class ModelDescription(NamedTuple):
    """The description that a worker sends when it joins."""

    dtypes: Sequence[str] = ()
    """The dtype of each trainable parameter, as a key of `model.STATE_DTYPES`; empty: all have that of the vector."""
