"""Ringmaster: the server ignores a message whose lag has reached a bound, and sends its worker the present model.

on a message from worker i with the lag tau:   if tau < R: serve it;   else: drop it, and send theta to i
"""

import math
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from torch import Tensor

from ..core.descent import count
from ..core.method import Message, ServerMethod
from ..core.values import require
from ..core.wrapper import MethodWrapper
from .asgd import ASGD

LAGS = 4
"""The default bound, in multiples of the number of workers. Workers of equal speed have a lag of about that number."""


class RingState(NamedTuple):
    state: Any  # the inner method's shared state
    accepted: Tensor  # messages applied so far, 0-dim
    workers: Tensor  # workers present, 0-dim


class RingWorkerState(NamedTuple):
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
