"""Wrappers that change when or how the messages of any server method travel, and leave its mathematics alone.

SSP:         worker i continues from clock c_i as soon as c_i - min_j c_j <= s
Ringmaster:  on a message from worker i with the lag tau:   if tau < R: serve it;   else: drop it, and send theta to i
Overlap:     with x_k the reply to the gradient g_k:   g_{k+1} is taken at x_{k-1}, while g_k is sent and x_k received
Rounded:     messages in both directions have half precision, and so half the bytes; states keep their precision
"""

import math
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from ..core.descent import count
from ..core.method import GradientServer, Message, ServerMethod
from ..core.values import require, require_kind
from ..core.wrapper import MethodWrapper, StatefulWrapper
from .asgd import ASGD


@dataclass(frozen=True)
class SSP(MethodWrapper):
    """A server method with bounded staleness: the reply to a worker waits until the slowest worker has caught up.

    Ho et al. More Effective Distributed ML via a Stale Synchronous Parallel Parameter Server. NIPS 2013.
    We have not checked this against the paper's text.
    Differences from the paper: a worker's clock is the number of its visits. A reply that has waited is made again when
    it is sent, so a worker at clock c reads all updates of clock c - bound - 1 and before, and maybe later ones. Bound
    0 is bulk-synchronous. With an infinite bound it is the inner method itself.
    Weight decay, evaluation and the state kept for each worker are those of the inner method. A worker that has left is
    not waited for. A newcomer starts at the clock of the slowest.
    """

    gated = True
    method: ServerMethod = ASGD()
    """The method whose workers are held back."""
    _: KW_ONLY
    bound: float = 3.0
    """How many visits (clocks) a worker may be ahead of the slowest one (s), at least 0; inf: no bound."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "bound", 0 <= self.bound <= math.inf, "must be at least 0, or inf")

    def ready(self, s: Any, own: Any, clock: int, slowest: int) -> bool:
        return clock - slowest <= self.bound and self.method.ready(s, own, clock, slowest)


LAGS = 4
"""The default bound, in multiples of the number of workers. Workers of equal speed have a lag of about that number."""


class RingState(NamedTuple):
    """The server's state under `Ringmaster`."""

    state: Any  # the inner method's shared state
    accepted: Tensor  # messages applied so far, 0-dim
    workers: Tensor  # workers present, 0-dim


class RingWorkerState(NamedTuple):
    """What the server of `Ringmaster` keeps for one worker, to know the lag of its next message."""

    own: Any  # what the inner method keeps for the worker
    at: Tensor  # `RingState.accepted` when the worker was last sent parameters, 0-dim


@dataclass(frozen=True)
class Ringmaster(MethodWrapper):
    """A server method with a bound on the lag. No worker waits: messages that are too stale are dropped.

    Maranjyan, Tyurin, Richtarik. Ringmaster ASGD. arXiv:2501.16168.
    We have not checked this against the paper's text. We know the method from the code of a follow-up, ringmaster-lmo.
    Differences from the paper: any method whose messages are gradients or updates can be wrapped. A worker is not
    interrupted when its lag reaches the bound. The default bound follows the number of workers present. With an
    infinite bound it is the inner method, and with a bound of 1 it is serial descent on the accepted minibatches.
    Weight decay, evaluation and the state kept for each worker are those of the inner method. The minibatches of a
    dropped message count as used.
    """

    method: ServerMethod = ASGD()
    """The method whose lag is bounded."""
    _: KW_ONLY
    bound: float | None = None
    """A message with at least this lag is dropped (R); at least 1, or inf. None: four times the number of workers."""

    def __post_init__(self) -> None:
        super().__post_init__()
        inner = self.method
        fits = inner.additive and inner.fragments == 1 and not (inner.gated or inner.timed or inner.late)
        require(
            self, "method", fits, "its messages must be gradients or updates that are applied at once, as in ASGD()"
        )
        require(self, "bound", self.bound is None or 1 <= self.bound <= math.inf, "must be at least 1, inf, or None")

    def init_server(self, x: Tensor) -> RingState:
        return RingState(self.method.init_server(x), count(x), count(x))

    def admit(self, s: RingState) -> tuple[RingState, RingWorkerState, Message]:
        state, own, reply = self.method.admit(s.state)
        return RingState(state, s.accepted, s.workers + 1), RingWorkerState(own, s.accepted), reply

    def leave(self, s: RingState, own: RingWorkerState) -> RingState:
        return RingState(self.method.leave(s.state, own.own), s.accepted, s.workers - 1)

    def sums(self, s: RingState, own: RingWorkerState, msg: Message) -> tuple[Tensor, ...]:
        return self.method.sums(s.state, own.own, msg)

    def _drops(self, s: RingState, own: RingWorkerState) -> Tensor:
        return s.accepted - own.at >= (LAGS * s.workers if self.bound is None else self.bound)

    def serve(
        self, s: RingState, own: RingWorkerState, msg: Message, *sums: Tensor
    ) -> tuple[RingState, RingWorkerState, Message]:
        if self._drops(s, own):
            return s, *self.refresh(s, own, self.method.admit(s.state)[2])
        state, inner, reply = self.method.serve(s.state, own.own, msg, *sums)
        s = RingState(state, s.accepted + 1, s.workers)
        return s, RingWorkerState(inner, s.accepted), reply

    def refresh(self, s: RingState, own: RingWorkerState, reply: Message) -> tuple[RingWorkerState, Message]:
        inner, reply = self.method.refresh(s.state, own.own, reply)
        return RingWorkerState(inner, s.accepted), reply

    def master(self, s: RingState) -> Tensor:
        return self.method.master(s.state)

    def measure(self, s: RingState, own: RingWorkerState, msg: Message) -> dict[str, Tensor]:
        """The metrics of the inner method, and ``dropped``: 1 if the message is dropped, else 0."""
        return self.method.measure(s.state, own.own, msg) | {"dropped": self._drops(s, own).double()}


class OverlapWorker(NamedTuple):
    """A worker's state under `Overlap`, which uses each reply one exchange later."""

    state: Any  # the inner method's state, with the point of the next gradient
    reply: Any  # the last reply, which the next pull hands to the inner method


@dataclass(frozen=True)
class Overlap(MethodWrapper):
    """A method whose workers compute during an exchange, at the price of one more exchange of lag.

    Li, Yu, Li, Avestimehr, Kim, Schwing. Pipe-SGD: A Decentralized Pipelined SGD Framework for Distributed Deep Net
    Training. NeurIPS 2018. arXiv:1811.03619.
    We have not checked this against the paper's text.
    Differences from the paper: the paper pipelines an all-reduce, this method a visit to the server. One exchange is
    under way at a time. A worker takes its first two gradients at the point that it gets when it joins. The trace
    counts the lag from the reply that was used. A correction in the inner method, by lag or by gap, counts from the
    last reply that was sent, which is one exchange later.
    Weight decay, evaluation and the state kept for each worker are those of the inner method.
    """

    late = 1
    method: GradientServer = ASGD()
    """The method whose workers compute during an exchange. Its workers must send gradients."""

    def __post_init__(self) -> None:
        require_kind(self, "method", GradientServer, "DanaZero()")

    def init(self, start: Any) -> OverlapWorker:
        return OverlapWorker(self.method.init(start), start)

    def params(self, w: OverlapWorker) -> Tensor:
        return self.method.params(w.state)

    def local(self, w: OverlapWorker, g: Tensor) -> OverlapWorker:
        return w._replace(state=self.method.local(w.state, g))

    def length(self, w: OverlapWorker) -> int:
        return self.method.length(w.state)

    def push(self, w: OverlapWorker) -> Message:
        return self.method.push(w.state)

    def pull(self, w: OverlapWorker, reply: Message) -> OverlapWorker:
        return w._replace(state=self.method.pull(w.state, w.reply))

    def arrived(self, w: OverlapWorker, reply: Message) -> OverlapWorker:
        return w._replace(reply=reply)


class RoundedState(NamedTuple):
    """The server's state under `Rounded`."""

    state: Any  # the inner method's state
    zero: Tensor  # 0 in the model's dtype, 0-dim


@dataclass(frozen=True)
class Rounded(StatefulWrapper):
    """A server method whose messages take half as many bytes. The states of server and workers are not rounded.

    Micikevicius et al. Mixed Precision Training. ICLR 2018. arXiv:1710.03740.
    We have not checked this against the paper's text.
    Differences from the paper: only messages are rounded, to the nearest value, without loss scaling. The relative
    error of each number is at most 2^-8 in bfloat16, which has the range of float32, and 2^-11 in float16 for
    magnitudes from 6e-5 to 65504. Smaller ones lose digits. Larger ones become infinite, and the server refuses them
    like all values that are not finite. A worker's parameters differ by the rounding error from those that the server
    remembers, and a correction that compares the two does not see this difference. Single numbers in a message, such as
    a step, are not rounded.
    Weight decay, evaluation and the state kept for each worker are those of the inner method.
    """

    method: ServerMethod = ASGD()
    """The method whose messages are rounded."""
    _: KW_ONLY
    dtype: Literal["bfloat16", "float16"] = "bfloat16"
    """The type in which vectors are sent: bfloat16 or float16."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "dtype", self.dtype in ("bfloat16", "float16"), "must be 'bfloat16' or 'float16'")

    def init(self, start: tuple[Message, Tensor]) -> RoundedState:
        reply, zero = start
        return RoundedState(self.method.init(_cast(reply, zero.dtype)), zero)

    def push(self, w: RoundedState) -> Message:
        return self._rounded(self.method.push(w.state))

    def pull(self, w: RoundedState, reply: tuple[Message, Tensor] | None) -> RoundedState:
        return w._replace(state=self.method.pull(w.state, None if reply is None else _widened(*reply)))

    def arrived(self, w: RoundedState, reply: tuple[Message, Tensor]) -> RoundedState:
        return w._replace(state=self.method.arrived(w.state, _widened(*reply)))

    def init_server(self, x: Tensor) -> RoundedState:
        return RoundedState(self.method.init_server(x), torch.zeros_like(x[0]))

    def admit(self, s: RoundedState) -> tuple[RoundedState, Any, tuple[Message, Tensor]]:
        state, own, reply = self.method.admit(s.state)
        return s._replace(state=state), own, (self._rounded(reply), s.zero)

    def sums(self, s: RoundedState, own: Any, msg: Message) -> tuple[Tensor, ...]:
        return self.method.sums(s.state, own, _cast(msg, s.zero.dtype))

    def serve(
        self, s: RoundedState, own: Any, msg: Message, *sums: Tensor
    ) -> tuple[RoundedState, Any, tuple[Message, Tensor]]:
        state, own, reply = self.method.serve(s.state, own, _cast(msg, s.zero.dtype), *sums)
        return s._replace(state=state), own, (self._rounded(reply), s.zero)

    def refresh(self, s: RoundedState, own: Any, reply: tuple[Message, Tensor]) -> tuple[Any, Message]:
        own, new = self.method.refresh(s.state, own, _widened(*reply))
        return own, (self._rounded(new), s.zero)

    def measure(self, s: RoundedState, own: Any, msg: Message) -> dict[str, Tensor]:
        return self.method.measure(s.state, own, _cast(msg, s.zero.dtype))

    def _rounded(self, message: Message) -> Message:
        return _cast(message, getattr(torch, self.dtype))


def _cast(message: Message, dtype: torch.dtype) -> Message:
    """``message`` with its vectors in ``dtype``, except those that `Compressed` has encoded as bytes."""
    if isinstance(message, Tensor):
        return message.to(dtype) if message.dim() and message.is_floating_point() else message
    parts = [_cast(part, dtype) for part in message]
    return message._make(parts) if hasattr(message, "_make") else tuple(parts)


def _widened(message: Message, zero: Tensor) -> Message:
    """``message`` with its vectors in the model's dtype, which is that of ``zero``."""
    return _cast(message, zero.dtype)
