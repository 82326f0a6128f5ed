"""Decentralised SGD on a graph: D-PSGD and AD-PSGD on undirected graphs, and SGP on directed ones.

Decentralised parallel SGD: workers average their models with their neighbours', in rounds or asynchronously.

D-PSGD, in each round:  x_i <- sum_j W_ij (x_j - eta g_j)        W doubly stochastic, g_j taken at x_j

AD-PSGD, at worker i:   g = gradient at x_i
                        meanwhile, at a neighbour j:  d = (x_j - x_i) / 2;   x_j <- x_j - d;   x_i <- x_i + d
                        x_i <- x_i - eta g

SGP: gossip on directed graphs. Workers send shares of their x_i and weight w_i, and their model is the quotient z_i.

x_i <- x_i - eta g_i,   g_i taken at z_i;   send (p_ji x_i, p_ji w_i) to the out-neighbours j
x_i <- sum_j p_ij x_j;   w_i <- sum_j p_ij w_j;   z_i = x_i / w_i
"""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

from torch import Tensor

from ..core.descent import count
from ..core.gossip import AveragingGossipMethod, PairGossipMethod, RoundGossipMethod
from ..core.method import Descending
from ..core.topology import OnePeerExponential, Ring, Topology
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


PushSumMessage = tuple[Tensor, Tensor]


class PushSumState(NamedTuple):
    """A peer's state in push-sum gossip. Its model is ``x / weight``."""

    x: Tensor  # numerator (x_i) [d]
    weight: Tensor  # push-sum weight (w_i), 0-dim
    rule: Any  # the rule's own state


@dataclass(frozen=True)
class SGP(RoundGossipMethod):
    """Stochastic gradient push: push-sum gossip, which averages exactly on any column-stochastic, time-varying graph.

    Assran, Loizou, Ballas, Rabbat. Stochastic Gradient Push for Distributed Deep Learning. ICML 2019. arXiv:1811.10792.
    We know the paper from the authors' code, and not from its text.
    Differences from the paper: any rule takes the local step, at z_i, and x_i moves by the same difference. The rule's
    state stays at the worker. The weight is always sent, even on regular graphs, where it stays 1.
    Weight decay is part of the rule and acts at z_i: a penalty is part of the loss, whose gradient is taken there. (The
    authors' code decays x_i. That is the same if w_i is 1, and weaker if w_i is smaller.) Evaluation uses the mean
    of the z_i.
    Mixing conserves the sums of all x_i and w_i, including messages in transit. A message to a crashed worker returns
    to its sender. A worker that crashes takes its x_i and w_i with it; one that leaves cleanly hands them to another. A
    newcomer starts at the z_i of a running worker with weight 1. This weight is taken from that worker as far as its
    own is above 1, and the rest is new. If weights were only divided, each crash and return would leave less weight to
    the running workers, and so larger steps, because a step moves z_i by 1 / w_i of its length. If no worker is left,
    newcomers continue from the last one's z_i, also with weight 1.
    In a simulated network that loses messages, their weight is lost: steps grow, and training diverges in the end. Real
    connections acknowledge messages and lose none.
    """

    _: KW_ONLY
    topology: Topology = OnePeerExponential()
    """Which worker sends to which in each round."""

    def init(self, start: Tensor) -> PushSumState:
        return PushSumState(start, count(start) + 1, self.rule.init(start))

    def params(self, w: PushSumState) -> Tensor:
        return w.x / w.weight

    passes_gradient = True

    def local(self, w: PushSumState, g: Tensor) -> PushSumState:
        z = self.params(w)
        rule, moved = self.rule.step(w.rule, z, g)
        return w._replace(x=w.x + (moved - z), rule=rule)

    def send(
        self, w: PushSumState, out: Mapping[int, float], keep: float
    ) -> tuple[PushSumState, dict[int, PushSumMessage]]:
        parcels = {share: (share * w.x, share * w.weight) for share in {keep, *out.values()}}  # mostly one
        x, weight = parcels[keep]
        return w._replace(x=x, weight=weight), {peer: parcels[share] for peer, share in out.items()}

    def merge(
        self, w: PushSumState, inbox: Mapping[int, PushSumMessage], into: Mapping[int, float], own: float
    ) -> PushSumState:
        for parcel in inbox.values():
            w = self.returned(w, parcel)
        return w

    def returned(self, w: PushSumState, msg: PushSumMessage) -> PushSumState:
        x, weight = msg
        return w._replace(x=w.x + x, weight=w.weight + weight)

    def welcome(self, w: PushSumState) -> tuple[PushSumState, PushSumState]:
        keep = 1 - (w.weight - 1).clamp(0.0, 1.0) / w.weight
        new = self.restart(self.load(w, self.params(w)))
        return w._replace(x=keep * w.x, weight=keep * w.weight), new

    def inherit(self, w: PushSumState, gone: PushSumState) -> PushSumState:
        return self.returned(w, (gone.x, gone.weight))

    def share(self, w: PushSumState) -> PushSumMessage:
        return w.x, w.weight

    def average(self, mean: PushSumMessage) -> Tensor:
        x, weight = mean
        return x / weight

    def load(self, w: PushSumState, x: Tensor) -> PushSumState:
        return w._replace(x=x, weight=w.weight * 0 + 1)

    def shift(self, w: PushSumState, x: Tensor) -> PushSumState:
        return w._replace(x=w.weight * x)


@dataclass(frozen=True)
class OSGP(SGP):
    """Overlap SGP: a round's messages are used one step late, so that no worker waits for their transfer.

    Assran, Loizou, Ballas, Rabbat. Stochastic Gradient Push for Distributed Deep Learning. ICML 2019. arXiv:1811.10792.
    Differences from the paper: those of `SGP`. Messages are exactly one step late, never more. While half of a worker's
    weight is in transit, w_i is below 1, so its own steps move z_i further; the mean is not affected. Before an exact
    average, as in `SlowMo`, a worker merges the messages that are on their way to it.
    Weight decay acts at z_i, as in `SGP`. The difference to a decay of x_i matters here, because w_i is about 1/2 while
    messages are in transit. Evaluation uses the mean of the z_i.
    """

    overlaps = True
