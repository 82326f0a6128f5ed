"""Overlap: a worker computes its next gradient while the last one is exchanged, and uses each reply one gradient later.

at the worker, with x_k the reply to its gradient g_k:
    g_{k+1} is taken at x_{k-1}, while g_k is sent and x_k received
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from ..core.method import GradientServer, Message
from ..core.values import require_kind
from ..core.wrapper import MethodWrapper
from .asgd import ASGD


class OverlapWorker(NamedTuple):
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
