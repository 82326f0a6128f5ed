"""Gossiping SGD: peers average their models with random others, by pull or push, in rounds or asynchronously.

pull:  i draws j;      x_i <- (x_i + x_j) / 2
push:  i sends to j;   x_j <- (x_j + x_i) / 2
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass

from torch import Tensor

from ..core.gossip import AveragingGossipMethod, PairGossipMethod, PushGossipMethod
from ..core.method import Descending
from ..core.topology import RandomPeer, RandomPull, Topology


@dataclass(frozen=True)
class PullGossip(PairGossipMethod):
    """Asynchronous pull gossip: at each step a peer fetches a random other's current model, and moves half way to it.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. The equations follow two public programs, which fetch the
    other model while the gradient is computed, and take the step afterwards. Momentum stays at the peer.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only. A
    peer that leaves or crashes takes its own progress with it. A newcomer copies the model of a living peer.
    """

    def offer(self, w: Descending) -> tuple[()]:
        return ()

    def meet(self, w: Descending, msg: tuple[()]) -> tuple[Descending, Tensor]:
        return w, w.x

    def settle(self, w: Descending, reply: Tensor) -> Descending:
        return w._replace(x=0.5 * (w.x + reply))


@dataclass(frozen=True)
class PushGossip(PushGossipMethod):
    """Asynchronous push gossip: after each step a peer sends its model to a random other, which moves half way to it.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Received models are merged before the next gradient, in the
    order of arrival. Momentum stays at the peer.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    def send(self, w: Descending) -> tuple[Descending, Tensor]:
        return w, w.x

    def receive(self, w: Descending, msg: Tensor) -> Descending:
        return w._replace(x=0.5 * (w.x + msg))


@dataclass(frozen=True)
class SyncPullGossip(AveragingGossipMethod):
    """Pull gossip in rounds: all peers take a step, and then each averages its model with that of one random other.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Models are exchanged after the local step.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPull()
    """Which peer receives from which in each round."""


@dataclass(frozen=True)
class SyncPushGossip(AveragingGossipMethod):
    """Push gossip in rounds: all peers take a step, and then each sends its model to one random other.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Models are exchanged after the local step. A peer takes the
    plain mean of its own model and all that it receives.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPeer()
    """Which peer sends to which in each round."""
