"""Gossiping SGD: workers average their models with random partners, by pull or push, in rounds or asynchronously.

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
    """Asynchronous pull gossip: at each step a worker fetches a random worker's model, and averages its own with it.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. The equations follow two public implementations, which fetch
    the other model while the gradient is computed, and take the step afterwards. Momentum stays at the worker.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only. If
    a worker leaves or crashes, its own progress is lost. A newcomer copies the model of a running worker.
    """

    def offer(self, w: Descending) -> tuple[()]:
        return ()

    def meet(self, w: Descending, msg: tuple[()]) -> tuple[Descending, Tensor]:
        return w, w.x

    def settle(self, w: Descending, reply: Tensor) -> Descending:
        return w._replace(x=0.5 * (w.x + reply))


@dataclass(frozen=True)
class PushGossip(PushGossipMethod):
    """Asynchronous push gossip: after each step a worker sends its model to a random one, which averages the two.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Received models are merged before the next gradient, in the
    order of arrival. Momentum stays at the worker.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    def send(self, w: Descending) -> tuple[Descending, Tensor]:
        return w, w.x

    def receive(self, w: Descending, msg: Tensor) -> Descending:
        return w._replace(x=0.5 * (w.x + msg))


@dataclass(frozen=True)
class SyncPullGossip(AveragingGossipMethod):
    """Pull gossip in rounds: all workers take a step, and then each averages its model with that of a random worker.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Models are exchanged after the local step.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPull()
    """Which worker receives from which in each round."""


@dataclass(frozen=True)
class SyncPushGossip(AveragingGossipMethod):
    """Push gossip in rounds: all workers take a step, and then each sends its model to one random worker.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    Differences from the paper: its text was not available. Models are exchanged after the local step. A worker takes
    the plain mean of its own model and all that it receives.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPeer()
    """Which worker sends to which in each round."""
