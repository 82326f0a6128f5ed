"""SlowMo: after each period of local or gossip steps and an exact average, all workers take a step of slow momentum.

x_tau <- mean_i x_i                                   after tau steps from x_0 at the learning rate gamma
u     <- beta u + (x_0 - x_tau) / gamma
x_0   <- x_0 - alpha gamma u;   all workers continue from x_0

The last line is computed as x_0 - alpha (gamma beta u + x_0 - x_tau), with the old u. So the update of a period is not
divided by gamma and multiplied with it again, and gamma may be 0.
"""

import math
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from ..core.descent import axpy
from ..core.lr import local_rule
from ..core.method import Message
from ..core.periodic import Nested, OuterMethod
from ..core.values import require


class SlowState(NamedTuple):
    """The slow state of `SlowMo`, which changes only at the end of a period."""

    x: Tensor  # where the period began (x_0) [d]
    u: Tensor  # slow momentum, in units of a gradient [d]
    steps: Tensor  # inner steps taken by then, 0-dim
    rates: Tensor  # sum of their learning rates, 0-dim


@dataclass(frozen=True)
class SlowMo(OuterMethod, name="slowmo"):
    """Slow momentum over a base method: Local (SGD, Adam), SGP, OSGP, D-PSGD, all-reduce, or another periodic method.

    Wang, Tantia, Ballas, Rabbat. SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum. ICLR
    2020. arXiv:1910.00643 (alg. 1). With alpha = 1 and beta = 0 it is the base with exact averages. With one worker,
    beta = 0 and alpha < 1 it is Lookahead (arXiv:1907.08610). With base SGD at a constant learning rate it is `BMUF`.
    The last two keep the inner momentum at the end of a period, which is ``buffering="maintain"`` here.
    We have read the paper's main text as it was submitted, without its appendices, and the code in FairScale.
    Differences from the paper: gamma is the mean of the inner learning rates in the period, which is the paper's gamma
    if the learning rate is constant. The learning rate may therefore change within a period, and a warm-up may start
    near 0. (With the learning rate of the first step, u would be the period's update divided by almost 0, and the next
    period at a normal learning rate would throw all workers far off.) A period whose learning rates are all 0 changes
    no model and adds nothing to u.
    Weight decay is that of the base. Evaluation uses the mean of all models. u and x_0 are the same at all workers. A
    newcomer gets them, with an empty inner optimizer state. If a worker crashes, its steps since the last average are
    lost.
    """

    combines = "mean"

    alpha: float = 1.0
    """Slow learning rate, above 0."""
    beta: float = 0.6
    """Slow momentum, in [0, 1). The paper's best values are mostly 0.4 to 0.8. FairScale advises more for more
    nodes."""
    buffering: Literal["maintain", "reset", "average"] | None = None
    """What an average does to the inner optimizer's state (momentum): keep it, reset it, or average it too. None: as in
    the paper, reset that of SGD, and keep that of an adaptive optimizer such as Adam."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "alpha", 0 < self.alpha < math.inf, "must be a finite number above 0")
        require(self, "beta", 0 <= self.beta < 1, "must be in [0, 1)")

    @property
    def resets_slots(self) -> bool:
        if self.buffering is not None:
            return super().resets_slots
        rule = local_rule(self)
        return rule is None or not rule.adaptive

    def ddp_defaults(self, ranks: int) -> dict[str, Any]:
        """Return the defaults of the authors' code in FairScale, which has less slow momentum for fewer ranks.

        Slow momentum scales the step by 1 / (1 - beta). A learning rate that is tuned for the mean of few ranks has no
        room for that.
        """
        beta = 0.0 if ranks < 4 else 0.2 if ranks < 8 else 0.5 if ranks < 16 else 0.6
        return {"beta": beta, "buffering": "maintain"}

    def begin(self, x: Tensor, inner: Any) -> SlowState:
        return SlowState(x, torch.zeros_like(x), *self.inner.pace(inner))

    def outer(self, slow: SlowState, inner: Any, x: Tensor) -> tuple[SlowState, Tensor]:
        steps, rates = self.inner.pace(inner)
        gamma, moved = (rates - slow.rates) / (steps - slow.steps).clamp(min=1.0), slow.x - x
        x = axpy(-self.alpha, axpy(gamma * self.beta, slow.u, moved), slow.x)
        u = axpy(torch.where(gamma > 0, 1 / gamma, 0.0), moved, self.beta * slow.u)
        return SlowState(x, u, steps, rates), x

    def rebase(self, slow: SlowState, x: Tensor) -> SlowState:
        return slow._replace(x=x)


@dataclass(frozen=True)
class SlowMoNoAverage(SlowMo, name="slowmo-no-average"):
    """SlowMo without the exact average: each worker takes slow steps on its own, and only the base mixes models.

    Wang, Tantia, Ballas, Rabbat. SlowMo. ICLR 2020. arXiv:1910.00643 (SGP-SlowMo-noaverage: alg. 1 without line 6). It
    is meant for a gossip base; over `Local`, workers never exchange anything.
    Differences from the paper: those of `SlowMo`. u and x_0 differ from worker to worker. If the messages of the base
    overlap with its steps, a worker merges those on their way to it before the slow step. Over push-sum (SGP, OSGP)
    x_tau is z_i. The slow step changes z_i and leaves the weight w_i as it is. (An exact average resets all weights to
    1; without one, this would create weight out of nothing.) So with alpha = 1 and beta = 0 this is the base itself,
    also on graphs that are not doubly stochastic, except for the reset of the optimizer's state and for messages that
    are merged early. In a period with a learning rate of 0 the base still mixes models.
    Weight decay is that of the base. Evaluation uses the mean of all models. A newcomer starts as in the base, with the
    u and x_0 of another worker. A worker that leaves takes its model and weight with it.
    """

    def contribute(self, w: Nested) -> Message | None:
        return None

    def welcome(self, w: Nested) -> tuple[Nested, Nested]:
        mine, theirs = self.inner.welcome(w.inner)
        return w._replace(inner=mine), w._replace(inner=self.inner.restart(theirs))
