"""Decentralised parallel SGD: workers average their models with their neighbours', in rounds or asynchronously.

D-PSGD, in each round:  x_i <- sum_j W_ij (x_j - eta g_j)        W doubly stochastic, g_j taken at x_j

AD-PSGD, at worker i:   g = gradient at x_i
                        meanwhile, at a neighbour j:  d = (x_j - x_i) / 2;   x_j <- x_j - d;   x_i <- x_i + d
                        x_i <- x_i - eta g
"""

from dataclasses import KW_ONLY, dataclass

from ..core.gossip import AveragingGossipMethod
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
