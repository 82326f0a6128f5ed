"""Decentralised parallel SGD: workers average their models with their neighbours', in rounds or asynchronously.

D-PSGD, in each round:  x_i <- sum_j W_ij (x_j - eta g_j)        W doubly stochastic, g_j taken at x_j

AD-PSGD, at worker i:   g = gradient at x_i
                        meanwhile, at a neighbour j:  d = (x_j - x_i) / 2;   x_j <- x_j - d;   x_i <- x_i + d
                        x_i <- x_i - eta g
"""

from dataclasses import KW_ONLY, dataclass

from torch import Tensor

from ..core.gossip import AveragingGossipMethod, PairGossipMethod
from ..core.method import Descending
from ..core.topology import Ring, Topology
from ..core.values import refuse


@dataclass(frozen=True)
class DPSGD(AveragingGossipMethod, name="d-psgd"):
    """Decentralised parallel SGD: each worker takes local steps and averages its model with its neighbours' in rounds.

    Lian et al. Can Decentralized Algorithms Outperform Centralized Algorithms? NIPS 2017. arXiv:1705.09056.
    We have not checked this against the paper's text. We know the method from the code of stochastic gradient push.
    Differences from the paper: the local step comes before the mixing. The paper takes the gradient at x_i and applies
    it to the mixed model; both conserve the mean of the models. Any rule may take the step, and its state stays at the
    worker. On the complete graph the method is large-batch SGD.
    Weight decay is part of the rule. Evaluation uses the mean of all models. Mixing conserves the mean over the running
    workers. When a neighbour crashes in the middle of a round, the weights of the others are scaled up, and the mean of
    that round shifts. A newcomer copies a worker's model.
    """

    _: KW_ONLY
    topology: Topology = Ring()
    """Which workers mix their models in each round. Its weights must be doubly stochastic."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.topology.doubly_stochastic:
            refuse(
                self,
                "topology",
                self.topology,
                "does not conserve the mean: take Ring(), RandomMatching(), ..., or SGP",
            )


@dataclass(frozen=True)
class ADPSGD(PairGossipMethod, name="ad-psgd"):
    """Asynchronous decentralised parallel SGD: workers average their models in pairs, and no worker waits for a round.

    Lian, Zhang, Zhang, Liu. Asynchronous Decentralized Parallel Stochastic Gradient Descent. ICML 2018.
    arXiv:1710.06952.
    We have not checked this against the paper's text. We know the method from the code of stochastic gradient push.
    Differences from the paper: an exchange (a visit) changes both models by the same difference d, so the mean is
    conserved even if one of them has changed before the answer arrives. The graph need not be bipartite, because a
    worker answers visits at any time. As in the paper, visits change a model while its gradient is computed, and the
    gradient is then applied to the changed model. A worker's own visit takes place during that computation too, and
    costs time only if it takes longer. In a real run a worker's first visit follows its first gradient, because the
    script may load weights before then.
    Weight decay is part of the rule. It acts on the parameters to which the gradient is applied; with your own
    optimizer, on those at which the gradient was computed. Evaluation uses the mean of all models. If a worker crashes,
    its own progress is lost, but no visit is left half done. A worker that leaves cleanly visits one more worker first.
    A new worker copies the model of a running one, which changes the mean.
    """

    def offer(self, w: Descending) -> Tensor:
        return w.x

    def meet(self, w: Descending, msg: Tensor) -> tuple[Descending, Tensor]:
        d = 0.5 * (w.x - msg)
        return w._replace(x=w.x - d), d

    def settle(self, w: Descending, reply: Tensor) -> Descending:
        return w._replace(x=w.x + reply)
