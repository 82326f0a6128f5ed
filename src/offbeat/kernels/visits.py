"""Visits to a server whose vectors are in blocks."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from ..core import server as core
from ..core.method import Message, ServerMethod
from ..core.server import Handler, NotFinite, made
from ..core.tree import finite, leaves
from .vector import Vector, peeked, vectors


def transaction(method: ServerMethod) -> Handler:
    """Like `core.server.transaction`, for states and messages that may be in blocks.

    The new states are computed twice. Here each block is checked and dropped, so that a refused message has changed
    nothing. The caller then settles them in the memory of the old ones, which can no longer be refused.
    """

    whole = core.transaction(method)

    def serve(s: Any, own: Any, msg: Message, *sums: Tensor) -> tuple[Any, Any, Message]:
        if not any(isinstance(t, Vector) for t in leaves((s, msg))):
            return whole(s, own, msg, *sums)
        new = method.serve(s, own, msg, *sums)
        results = [*leaves(msg), *made(new, (s, own, msg))]
        ordinary = [t for t in results if not isinstance(t, Vector)]
        if not (finite(ordinary) and all(map(finite, peeked(*vectors(results))))):
            raise NotFinite.of(msg)
        return new

    return serve
