"""AD-PSGD: a peer averages its model with a neighbour's while it computes a gradient.

peer i:  g = gradient at x_i
         meanwhile, at a neighbour j:  d = (x_j - x_i) / 2;   x_j <- x_j - d;   x_i <- x_i + d
         x_i <- x_i - eta g
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from ..core.gossip import PairGossipMethod
from ..core.method import Descending


@dataclass(frozen=True)
class ADPSGD(PairGossipMethod, name="ad-psgd"):
    """Asynchronous decentralised parallel SGD: peers average their models in pairs, and no peer waits for a round.

    Lian, Zhang, Zhang, Liu. Asynchronous Decentralized Parallel Stochastic Gradient Descent. ICML 2018.
    arXiv:1710.06952.
    Differences from the paper: a visit moves both models by the same difference d, so the mean is conserved even if
    one of them has moved before the answer arrives. The graph need not be bipartite, because a peer answers visits at
    any time. As in the paper, visits move a model while its gradient is computed, and the gradient is then applied to
    the moved model. A peer's own visit takes place during that computation too, and costs time only if it takes longer.
    In a real run the first visit of a peer follows its first gradient, because the script may load weights before.
    Weight decay is part of the rule. It acts at the point to which the gradient is applied; with a user's own
    optimizer, at the point where the gradient was taken. Evaluation uses the mean of all models. A peer that crashes
    takes its own progress with it, but leaves no visit half done. A peer that leaves in good order visits one more peer
    first. A newcomer copies the model of a living peer, which changes the mean.
    """

    def offer(self, w: Descending) -> Tensor:
        return w.x

    def meet(self, w: Descending, msg: Tensor) -> tuple[Descending, Tensor]:
        d = 0.5 * (w.x - msg)
        return w._replace(x=w.x - d), d

    def settle(self, w: Descending, reply: Tensor) -> Descending:
        return w._replace(x=w.x + reply)
