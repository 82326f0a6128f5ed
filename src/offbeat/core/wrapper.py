"""Base classes for server methods that wrap another one. They delegate all handlers that a subclass does not define."""

from dataclasses import dataclass, replace
from typing import Any, Self

from torch import Tensor

from .fragments import Fragmentation, Fragments
from .method import Combining, Message, ServerMethod
from .server import KeepsShare, StopsWaiting, for_share, sends_shares, stop_waiting
from .values import require, require_kind


@dataclass(frozen=True)
class MethodWrapper(KeepsShare, StopsWaiting):
    """A server method that delegates every handler and flag to ``method``. A subclass overrides those that it
    changes."""

    method: ServerMethod
    """The wrapped method."""

    def __post_init__(self) -> None:
        require_kind(self, "method", ServerMethod, "ASGD()")
        require(
            self, "method", not self.method.differences, "must not reply with differences: use it without a wrapper"
        )

    @property
    def period(self) -> int:  # type: ignore[override]
        return self.method.period

    @property
    def combines(self) -> Combining | None:  # type: ignore[override]
        return self.method.combines

    @property
    def additive(self) -> bool:  # type: ignore[override]
        return self.method.additive

    @property
    def in_place(self) -> bool:  # type: ignore[override]
        return self.method.in_place

    @property
    def passes_gradient(self) -> bool | None:  # type: ignore[override]
        return self.method.passes_gradient

    @property
    def fragments(self) -> int:  # type: ignore[override]
        return self.method.fragments

    @property
    def fragmentation(self) -> Fragmentation:  # type: ignore[override]
        return self.method.fragmentation

    def with_fragments(self, fragments: Fragments) -> Self:
        method = self.method.with_fragments(fragments)
        return self if method is self.method else replace(self, method=method)

    @property
    def _sends_shares(self) -> bool:
        return sends_shares(self.method) and self.packed(1001) == self.method.packed(1001)

    def for_share(self, index: int, count: int) -> Self:
        wrapper = super().for_share(index, count)
        object.__setattr__(wrapper, "method", for_share(self.method, index, count))
        return wrapper

    def fragment(self, msg: Message) -> int:
        return self.method.fragment(msg)

    def packed(self, size: int) -> int:
        return self.method.packed(size)

    @property
    def divisible(self) -> bool:
        return super().divisible and self.method.divisible

    @property
    def late(self) -> int:  # type: ignore[override]
        return self.method.late

    @property
    def overtime(self) -> int:  # type: ignore[override]
        return self.method.overtime

    def arrived(self, w: Any, reply: Message) -> Any:
        return self.method.arrived(w, reply)

    @property
    def hands_in(self) -> bool:  # type: ignore[override]
        return self.method.hands_in

    def parting(self, w: Any) -> Any:
        return self.method.parting(w)

    @property
    def gated(self) -> bool:  # type: ignore[override]
        return self.method.gated

    def check(self, n: int) -> None:
        self.method.check(n)

    def horizon(self, gradients: int, workers: int) -> int:
        return self.method.horizon(gradients, workers)

    def init(self, start: Any) -> Any:
        return self.method.init(start)

    def params(self, w: Any) -> Tensor:
        return self.method.params(w)

    def local(self, w: Any, g: Tensor) -> Any:
        return self.method.local(w, g)

    def moved(self, w: Any, x: Tensor, begins: bool) -> Any | None:
        return self.method.moved(w, x, begins)

    def length(self, w: Any) -> int:
        return self.method.length(w)

    def counted(self, w: Any, tokens: float) -> Any | None:
        return self.method.counted(w, tokens)

    def push(self, w: Any) -> Message:
        return self.method.push(w)

    def pull(self, w: Any, reply: Message) -> Any:
        return self.method.pull(w, reply)

    def init_server(self, x: Tensor) -> Any:
        return self.method.init_server(x)

    def admit(self, s: Any) -> tuple[Any, Any, Message]:
        return self.method.admit(s)

    def leave(self, s: Any, own: Any) -> Any:
        return self.method.leave(s, own)

    @property
    def has_sums(self) -> bool:
        return self.method.has_sums

    def sums(self, s: Any, own: Any, msg: Message) -> tuple[Tensor, ...]:
        return self.method.sums(s, own, msg)

    def serve(self, s: Any, own: Any, msg: Message, *sums: Tensor) -> tuple[Any, Any, Message]:
        return self.method.serve(s, own, msg, *sums)

    def ready(self, s: Any, own: Any, clock: int, slowest: int) -> bool:
        return self.method.ready(s, own, clock, slowest)

    def stop_waiting(self, s: Any, own: Any) -> Any:
        return stop_waiting(self.method, s, own)

    def refresh(self, s: Any, own: Any, reply: Message) -> tuple[Any, Message]:
        return self.method.refresh(s, own, reply)

    @property
    def timed(self) -> bool:  # type: ignore[override]
        return self.method.timed

    def due(self, s: Any) -> float:
        return self.method.due(s)

    def elapse(self, s: Any, seconds: float) -> Any:
        return self.method.elapse(s, seconds)

    def master(self, s: Any) -> Tensor:
        return self.method.master(s)

    def measure(self, s: Any, own: Any, msg: Message) -> dict[str, Tensor]:
        return self.method.measure(s, own, msg)


@dataclass(frozen=True)
class StatefulWrapper(MethodWrapper):
    """A wrapper that adds something to the state of a worker and to the server's shared state.

    Both are NamedTuples with the wrapped method's state in the field ``state``. The server's state for each worker,
    ``own``, is that of the wrapped method.
    """

    @property
    def in_place(self) -> bool:  # type: ignore[override]
        return self.method.in_place

    @property
    def passes_gradient(self) -> bool | None:  # type: ignore[override]
        return self.method.passes_gradient

    def params(self, w: Any) -> Tensor:
        return self.method.params(w.state)

    def local(self, w: Any, g: Tensor) -> Any:
        return w._replace(state=self.method.local(w.state, g))

    def moved(self, w: Any, x: Tensor, begins: bool) -> Any | None:
        state = self.method.moved(w.state, x, begins)
        return None if state is None else w._replace(state=state)

    def counted(self, w: Any, tokens: float) -> Any | None:
        state = self.method.counted(w.state, tokens)
        return None if state is None else w._replace(state=state)

    def parting(self, w: Any) -> Any:
        return w._replace(state=self.method.parting(w.state))

    def length(self, w: Any) -> int:
        return self.method.length(w.state)

    def leave(self, s: Any, own: Any) -> Any:
        return s._replace(state=self.method.leave(s.state, own))

    def ready(self, s: Any, own: Any, clock: int, slowest: int) -> bool:
        return self.method.ready(s.state, own, clock, slowest)

    def stop_waiting(self, s: Any, own: Any) -> Any:
        return s._replace(state=stop_waiting(self.method, s.state, own))

    def due(self, s: Any) -> float:
        return self.method.due(s.state)

    def elapse(self, s: Any, seconds: float) -> Any:
        return s._replace(state=self.method.elapse(s.state, seconds))

    def master(self, s: Any) -> Tensor:
        return self.method.master(s.state)
