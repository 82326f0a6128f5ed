"""Serves a worker's message at a parameter server whose vectors are in blocks, without a second copy of the state."""

from collections.abc import Callable
from typing import Any

from torch import Tensor

from ..core import server as core
from ..core.method import Message, ServerMethod
from ..core.server import Handler, NotFinite, made
from ..core.tree import finite, leaves
from .vector import Vector, evaluate, measure, vectors


def transaction(method: ServerMethod) -> Handler:
    """Like `core.server.transaction`, for states and messages that may be in blocks.

    The new states are not stored here, so a refused message has changed nothing. Their `Vector.bounds` usually show
    that they are finite; otherwise each block is computed, checked and dropped. The caller then evaluates them in the
    memory of the old ones.
    """

    whole = core.transaction(method)

    def serve(s: Any, own: Any, msg: Message, *sums: Tensor) -> tuple[Any, Any, Message]:
        if not any(isinstance(t, Vector) for t in leaves((s, msg))):
            return whole(s, own, msg, *sums)
        if not measure([v for v in vectors(msg) if v.bounds is None]):
            raise NotFinite.of(msg)
        measure([v for v in vectors((s, own)) if v.bounds is None])
        new = method.serve(s, own, msg, *sums)
        results = made(new, (s, own, msg))
        ordinary = [t for t in (*leaves(msg), *results) if not isinstance(t, Vector)]
        if not (finite(ordinary) and measure([v for v in vectors(results) if v.bounds is None])):
            raise NotFinite.of(msg)
        return new

    return serve


def unpacker(unpack: Callable[[Message], Message]) -> Callable[[Message], Message]:
    """Wrap ``unpack`` so that it also measures the bounds of its result, which is then served in place of the message.

    The function changes no state of the server, so it may run in any thread while the message arrives.
    """

    def unpacked(msg: Message) -> Message:
        result = unpack(msg)
        measure([v for v in vectors(result) if v.bounds is None])
        evaluate(msg)  # its blocks take over the chunks
        return result

    return unpacked
