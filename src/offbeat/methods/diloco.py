"""DiLoCo, and its decoupled form.

DiLoCo: each worker takes many steps of AdamW, then all take one step of Nesterov SGD with their mean update.

Delta <- theta - mean_i theta_i;   v <- momentum v + Delta;   theta <- theta - outer_lr (Delta + momentum v)

Decoupled DiLoCo: workers do not wait for each other, and the server merges the updates that have arrived.

server:  after the K-th update Delta_m of fragment p, wait for a part of the time until the next exchange, and merge all
merge:   Delta = (sum w |Delta_m| / sum w) phi(sum w phi(Delta_m) / sum w),   phi(x) = x / |x|
weight:  w = tokens^2 / steps of worker m since its last update of p; its steps, if tokens are not counted
late:    the last outer step of p is taken again, with the late update among the others
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import SGD, AdamW, SGDState, axpy, count
from ..core.fragments import Merge, Offers
from ..core.lr import local_rule
from ..core.method import Local
from ..core.periodic import InnerMethod, OuterMethod
from ..core.schedule import Rate, require_lr
from ..core.values import require, require_count
from .streaming_diloco import Fragment, LearnerState, StreamingDiLoCo, Synchronizer


class OuterState(NamedTuple):
    """The outer state of DiLoCo, which is the same at all workers."""

    x: Tensor  # where the period began (theta) [d]
    sgd: SGDState  # the outer optimizer's state


@dataclass(frozen=True)
class DiLoCo(OuterMethod, name="diloco"):
    """Distributed low-communication training: inner AdamW, outer Nesterov momentum on the mean pseudo-gradient.

    Douillard et al. DiLoCo: Distributed Low-Communication Training of Language Models. arXiv:2311.08105.
    We know the paper from its abstract, and from the code of OpenDiLoCo and MaxText.
    Differences from the paper: any inner rule or method may be used. The published outer learning rate of 0.7 with
    momentum 0.9 suits periods of hundreds of small steps. The defaults depend on the inner rule, even if that is a
    script's optimizer. An adaptive rule such as AdamW gets 0.7 and 0.8. Any other gets 0.4 and 0.6, with which the
    model moves as far in the long run as the workers do. The reason is that a few large steps of SGD already reach the
    minimum in steep directions, where a larger gain diverges. An outer learning rate of 1 without momentum is LocalSGD.
    Weight decay is part of the inner rule. Evaluation uses the mean of all models. The inner optimizer's state is kept
    at an average, as in the paper. The outer state is the same at all workers. A new worker gets it, and starts with an
    empty inner optimizer state.
    """

    inner: InnerMethod = Local(AdamW(0.001))
    """The method that each worker runs between two averages."""
    outer_lr: Rate | None = None
    """Outer learning rate, above 0, or a schedule over the averages; None: 0.7 with an adaptive rule, else 0.4."""
    outer_momentum: float | None = None
    """Outer Nesterov momentum, in [0, 1); None: 0.8 with an adaptive rule, else 0.6."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.outer_lr is not None:
            require_lr(self, "outer_lr")
        momentum = self.outer_momentum
        require(self, "outer_momentum", momentum is None or 0 <= momentum < 1, "must be in [0, 1), or None")

    def sgd(self) -> SGD:
        """The outer optimizer."""
        rule = local_rule(self)
        lr, momentum = (0.7, 0.8) if rule is not None and rule.adaptive else (0.4, 0.6)
        momentum = momentum if self.outer_momentum is None else self.outer_momentum
        return SGD(lr if self.outer_lr is None else self.outer_lr, momentum=momentum, nesterov=momentum > 0)

    def begin(self, x: Tensor, inner: Any) -> OuterState:
        return OuterState(x, self.sgd().init(x))

    def outer(self, slow: OuterState, inner: Any, x: Tensor) -> tuple[OuterState, Tensor]:
        sgd, x = self.sgd().step(slow.sgd, slow.x, slow.x - x)
        return OuterState(x, sgd), x

    def rebase(self, slow: OuterState, x: Tensor) -> OuterState:
        return slow._replace(x=x)


@dataclass(frozen=True)
class Radial(Merge):
    """Radial-directional averaging: a tensor's merged update has the mean direction and mean norm of all updates.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. arXiv:2604.21428.
    The updates of different workers are nearly orthogonal, so a plain mean of M updates is shorter by a factor of
    1/sqrt(M). With this merge an outer learning rate means the same for any M. If the directions cancel, the merged
    update is 0.
    """

    def begin(self, x: Tensor, sizes: Tensor) -> Offers:
        return super().begin(x, sizes)._replace(length=sizes.to(x.dtype) * 0)

    def add(self, offers: Offers, delta: Tensor, weight: Tensor) -> Offers:
        norms = _lengths(delta, offers)
        weights = _spread(torch.where(norms > 0, weight / norms, 0.0), offers)
        return offers._replace(
            sum=axpy(weights, delta, offers.sum),
            weight=offers.weight + weight,
            length=offers.length + weight.to(norms.dtype) * norms,
        )

    def mean(self, offers: Offers) -> Tensor:
        norms, mean_norms = _lengths(offers.sum, offers), offers.length / offers.weight
        rounding = 8 * torch.finfo(norms.dtype).eps * offers.weight  # what remains of directions that cancel
        return offers.sum * _spread(torch.where(norms > rounding, mean_norms / norms, 0.0), offers)


def _lengths(x: Tensor, offers: Offers) -> Tensor:
    """The norm of each tensor in the fragment ``x`` [d / P], which has the tensors of ``offers``. [T]"""
    return torch.stack([torch.linalg.vector_norm(part) for part in torch.split(x, offers.sizes.long().tolist())])


def _spread(values: Tensor, offers: Offers) -> Tensor:
    """One value for each tensor [T], repeated for each of its numbers. [d / P]"""
    parts = torch.split(offers.sum, offers.sizes.long().tolist())
    return torch.cat([torch.full_like(part, value) for part, value in zip(parts, values.tolist(), strict=True)])


class RevisableFragment(NamedTuple):
    """The server's state for one fragment, with enough history to repeat its last outer step with a late update."""

    x: Tensor  # parameters after the last outer step [d / P]
    sgd: SGDState  # the outer optimizer's state after it
    before: Fragment  # the state before the last outer step, or before the next one, with that step's updates
    is_merged: Tensor  # 1 if ``before`` belongs to the last step, 0 if to the next, 0-dim


@dataclass(frozen=True)
class DecoupledDiLoCo(StreamingDiLoCo, name="decoupled-diloco"):
    """DiLoCo without lockstep: a merge needs only a quorum of workers, so slow ones do not delay the others.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. arXiv:2604.21428. We have read only its
    abstract, which calls a worker a learner. The equations, and all else that is said here of the paper, come from
    others' notes on it and from two public implementations that cite it.
    Differences from the paper: a worker receives a fragment only in reply to its own update of that fragment, and not
    each time that the others' updates are merged. A slow worker therefore sends its update since it last received the
    fragment. Workers count their own steps and drift apart, and many updates arrive after their merge. The paper drops
    such an update. Here the server repeats its last outer step with it, and keeps the state before that step for this
    purpose. The paper also discards the changes that the steps of an ``overlap`` make to their fragment, as ``alpha`` =
    0 does. By default they are kept. If a reply is overdue, its worker keeps training and postpones its next exchange,
    so a slow link lengthens the period. If all workers wait at different fragments, the fragments with the most updates
    are merged without their quorum. Embeddings are merged like all other tensors. A tensor that spans two fragments or
    servers is merged as two.
    The server keeps five vectors: the model and its momentum before and after the last step, and the updates. To hold
    late updates for the next merge instead gives a higher loss. ``overtime`` bounds the work that is lost if
    the server dies. With it, even the result of a single worker depends on timing, which the trace records for replays.
    Weight decay is part of the inner rule. Evaluation uses the server's model. A newcomer gets the whole model from the
    server. A worker whose script has ended sends all fragments; if it leaves otherwise, its steps since its last
    exchanges are lost.
    """

    _: KW_ONLY
    period: int = 24  # type: ignore[misc]
    """Steps between two exchanges of the same fragment (H), at least 1: a multiple of ``fragments``."""
    fragments: int = 12  # type: ignore[misc]
    """Parts of the model that are exchanged in turn (P), at least 1; the paper has 24."""
    overlap: int = 2
    """Steps that a worker takes during an exchange (tau), at least 0 (it waits), at most until its next exchange."""
    overtime: int = 8  # type: ignore[misc]
    """Maximum extra steps that a worker takes while a reply is overdue, at least 0. Needs an ``overlap`` above 0."""
    alpha: float | None = None
    """Fraction of its own parameters that a worker keeps when a fragment arrives, in [0, 1]; None: it adds the changes
    that it made during the exchange to the fragment. The paper uses 0."""
    merge: Merge = Radial()
    """How the workers' updates are merged into one."""
    quorum: int = 1
    """The number of workers whose updates a merge needs (K), at least 1. With more than 1, a worker may have to
    wait."""
    grace: float = 0.5
    """How long a merge waits for more updates once it has its quorum, as a fraction of the fastest worker's time
    between exchanges, in [0, 1)."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_count(self, "quorum")
        require_count(self, "overtime", 0)
        require(self, "grace", 0 <= self.grace < 1, "must be in [0, 1)")

    @property
    def divisible(self) -> bool:
        return self.quorum == 1  # with a larger quorum see `StreamingDiLoCo.divisible`

    def begun(self, x: Tensor, sizes: Tensor) -> RevisableFragment:
        first = super().begun(x, sizes)
        return RevisableFragment(x, first.sgd, first, count(x))

    def offered(self, part: RevisableFragment, delta: Tensor, weight: Tensor, late: bool) -> RevisableFragment:
        if part.is_merged and not late:  # the first update for the next step makes the last one final
            before = Fragment(part.x, part.sgd, self.merge.clear(part.before.offers))
            part = part._replace(before=before, is_merged=count(delta))
        part = part._replace(before=super().offered(part.before, delta, weight, late))
        return self.merged(part) if part.is_merged else part

    def merged(self, part: RevisableFragment) -> RevisableFragment:
        x, sgd, _ = super().merged(part.before)
        return RevisableFragment(x, sgd, part.before, count(x) + 1)

    def merge_time(self, s: Synchronizer, own: LearnerState, k: int) -> Tensor:
        enough = s.offers[k] >= torch.clamp(s.workers, max=float(self.quorum))
        # a part of the time until the worker's next exchange, so that the fastest worker need not wait
        earliest = torch.minimum(s.merge_times[k], s.now + self.grace * (s.now - own.seen))
        return torch.where(enough, earliest, s.merge_times[k])
