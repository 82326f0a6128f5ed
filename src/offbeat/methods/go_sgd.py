"""GoSGD: gossip with weights. A worker sends its model, with half of its weight, to a randomly chosen worker.

on receiving (x_i, w_i):             x_j <- (w_j x_j + w_i x_i) / (w_j + w_i);   w_j <- w_j + w_i
after a step, with probability p:    w_i <- w_i / 2;   send (x_i, w_i) to a random j
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from torch import Tensor

from ..core.descent import count
from ..core.gossip import PushGossipMethod
from ..core.values import require

WeightedModel = tuple[Tensor, Tensor]


class GoSGDState(NamedTuple):
    """A peer's state in GoSGD: its model, and the weight with which that enters a merge."""

    x: Tensor  # model (x_i) [d]
    weight: Tensor  # gossip weight (w_i), 0-dim
    rule: Any  # the rule's own state


def half(weight: Tensor) -> Tensor:
    """Half of ``weight``, but at least 2**-500, so that it is never rounded to 0."""
    return (0.5 * weight).clamp(min=2.0**-500)


@dataclass(frozen=True)
class GoSGD(PushGossipMethod, name="go-sgd"):
    """Gossip SGD with sum-weights: asynchronous push-sum, in which a worker sends with probability p after each step.

    Blot, Picard, Cord, Thome. Gossip training for deep learning. arXiv:1611.09726.
    We have not checked this against the paper's text.
    Differences from the paper: weights start at 1 and not at 1/n, which changes no average. Any rule takes the local
    step. A weight takes no steps while it waits for its receiver, so the models move about 1 / (1 + p / 4) times as
    far as that of all-reduce.
    Weight decay is part of the rule. Evaluation uses the plain mean of all models. Exchanges conserve the weighted sum
    of the models and the sum of the weights, including messages in transit. A message to a crashed worker returns to
    its sender. A worker that leaves cleanly hands its model and weight to another. A newcomer gets a copy of another
    worker's model and half of its weight. If no worker is left, newcomers continue from the last one's model, with a
    half, a quarter, ... of its weight. Only the ratios of weights matter, and local steps do not use them. Halving
    stops at 2**-500, so that weights stay above 0 after any number of crashes.
    """

    _: KW_ONLY
    probability: float = 0.5
    """Probability of a push after a step (p), in (0, 1]."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "probability", 0 < self.probability <= 1, "must be in (0, 1]")

    def exchanges(self, step: int, draw: float) -> bool:
        return super().exchanges(step, draw) and draw < self.probability

    def init(self, start: Tensor) -> GoSGDState:
        return GoSGDState(start, count(start) + 1, self.rule.init(start))

    def send(self, w: GoSGDState) -> tuple[GoSGDState, WeightedModel]:
        w = w._replace(weight=half(w.weight))
        return w, (w.x, w.weight)

    def receive(self, w: GoSGDState, msg: WeightedModel) -> GoSGDState:
        x, weight = msg
        total = w.weight + weight
        return w._replace(x=w.weight / total * w.x + weight / total * x, weight=total)

    def returned(self, w: GoSGDState, msg: WeightedModel) -> GoSGDState:
        return self.receive(w, msg)

    def welcome(self, w: GoSGDState) -> tuple[GoSGDState, GoSGDState]:
        w = w._replace(weight=half(w.weight))
        return w, w._replace(rule=self.rule.restart(w.rule))

    def inherit(self, w: GoSGDState, gone: GoSGDState) -> GoSGDState:
        return self.receive(w, (gone.x, gone.weight))
