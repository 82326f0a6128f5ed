"""Rounded messages: both directions use half precision, and so half the bytes. States keep their precision."""

from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from ..core.method import Message, ServerMethod
from ..core.values import require
from ..core.wrapper import StatefulWrapper
from .asgd import ASGD


class RoundedState(NamedTuple):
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
