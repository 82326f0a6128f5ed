"""DiLoCo: each worker takes many steps of AdamW, then all take one step of Nesterov SGD with their mean update.

Delta <- theta - mean_i theta_i;   v <- momentum v + Delta;   theta <- theta - outer_lr (Delta + momentum v)
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from ..core.descent import SGD, AdamW, SGDState
from ..core.lr import local_rule
from ..core.method import Local
from ..core.periodic import InnerMethod, OuterMethod
from ..core.schedule import Rate, require_lr
from ..core.values import require


class OuterState(NamedTuple):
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
