"""EASGD: workers train on their own, and every tau gradients an elastic force pulls them and a centre x~ together.

exchange:                d = alpha (x_i - x~);   x_i <- x_i - d;   x~ <- x~ + d
local step of EASGD:     x_i <- x_i - eta (g(x_i) + wd x_i)
local step of EAMSGD:    z = x_i + delta v_i;   v_i <- delta v_i - eta (g(z) + wd z);   x_i <- x_i + v_i
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import SGD, Rule, axpy, count
from ..core.method import Descending, ServerMethod
from ..core.schedule import Rate, rate, require_lr
from ..core.values import require, require_count, require_kind, require_nonnegative


class ElasticWorker(NamedTuple):
    """A worker's state in elastic averaging."""

    x: Tensor  # parameters (x_i) [d]
    v: Tensor  # velocity, including the learning rate (v_i) [d]
    before: Tensor  # parameters before the last local step [d]
    step: Tensor  # step of the whole run: the server's at the last exchange plus own steps since, 0-dim


class CentreState(NamedTuple):
    """The server's state in elastic averaging: the centre towards which all workers are pulled."""

    x: Tensor  # centre (x~) [d]
    step: Tensor  # gradients taken by all workers so far, 0-dim
    workers: Tensor  # workers present (p), 0-dim


class _Centre(ServerMethod):
    """The server of elastic averaging."""

    combines = "mean"
    beta: float
    """Moving rate of all workers together. Each subclass has it as a field."""

    def __post_init__(self) -> None:
        require(self, "beta", 0 <= self.beta <= 1, "must be in [0, 1]: above 1 the centre overshoots")
        require_count(self, "period")

    def init_server(self, x: Tensor) -> CentreState:
        return CentreState(x, count(x), count(x))

    def admit(self, s: CentreState) -> tuple[CentreState, tuple[()], tuple[Tensor, Tensor]]:
        return s._replace(workers=s.workers + 1), (), (s.x, s.step)

    def leave(self, s: CentreState, own: tuple[()]) -> CentreState:
        return s._replace(workers=s.workers - 1)

    def serve(
        self, s: CentreState, own: tuple[()], msg: Tensor
    ) -> tuple[CentreState, tuple[()], tuple[Tensor, Tensor]]:
        d = self.beta / s.workers * (msg - s.x)
        step = s.step + self.period
        return s._replace(x=s.x + d, step=step), own, (d, step)

    def master(self, s: CentreState) -> Tensor:
        return s.x


@dataclass(frozen=True)
class EASGD(_Centre):
    """Asynchronous elastic averaging SGD. With p workers, the moving rate of an exchange is alpha = beta / p.

    Zhang, Choromanska, LeCun. Deep learning with Elastic Averaging SGD. NIPS 2015. arXiv:1412.6651.
    We know the paper from its first author's code, mpiT, and not from its text.
    Differences from the paper: an exchange is atomic. Its difference d is measured from the current centre, and x_i +
    x~ is conserved exactly. As in the author's code, d is computed from the parameters before the last local step, and
    subtracted after that step. The first exchange comes after ``period`` gradients, not after one. Schedules count the
    gradients of the whole run: those of the server at the last exchange, plus the worker's own since then.
    Weight decay acts at the point of the gradient. Evaluation uses the centre. When a worker leaves, the centre keeps
    what it has received, and the rest of the worker's progress is lost. A newcomer starts at the centre. alpha adapts
    to the number of workers.
    With a script's optimizer it runs as `ElasticAveraging`, unless it was given settings for its own steps.
    """

    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule over the gradients taken by all workers together."""
    _: KW_ONLY
    beta: float = 0.9
    """Moving rate of all workers together (beta = alpha p), in [0, 1]."""
    period: int = 4  # type: ignore[misc]
    """Local gradients between two exchanges (tau), at least 1."""
    weight_decay: float = 0.0
    """L2 penalty, at least 0."""

    def __post_init__(self) -> None:
        require_lr(self, "lr")
        super().__post_init__()
        require_nonnegative(self, "weight_decay")

    def init(self, start: tuple[Tensor, Tensor]) -> ElasticWorker:
        x, step = start
        return ElasticWorker(x, torch.zeros_like(x), x, step)

    def params(self, w: ElasticWorker) -> Tensor:
        return w.x

    def local(self, w: ElasticWorker, g: Tensor) -> ElasticWorker:
        if self.weight_decay:
            g = axpy(self.weight_decay, w.x, g)
        return ElasticWorker(axpy(-rate(self.lr, w.step), g, w.x), w.v, w.x, w.step + 1)

    def moved(self, w: ElasticWorker, x: Tensor, begins: bool) -> ElasticWorker:
        return w._replace(x=x)

    def push(self, w: ElasticWorker) -> Tensor:
        return w.before

    def pull(self, w: ElasticWorker, reply: tuple[Tensor, Tensor]) -> ElasticWorker:
        d, step = reply
        return w._replace(x=w.x - d, step=step)

    def for_rule(self, rule: Rule) -> ElasticAveraging | None:
        exchange: dict[str, Any] = {"beta": self.beta, "period": self.period}
        has_own_steps = self not in (EASGD(**exchange), EAMSGD(**exchange))
        return None if has_own_steps else ElasticAveraging(rule, **exchange)


@dataclass(frozen=True)
class EAMSGD(EASGD):
    """EASGD with Nesterov momentum at each worker, where it stays and is never averaged.

    Zhang, Choromanska, LeCun. Deep learning with Elastic Averaging SGD. NIPS 2015. arXiv:1412.6651.
    Differences from the paper: those of `EASGD`. The velocity contains the learning rate, and is not rescaled when that
    changes.
    Weight decay acts at the look-ahead z, where the gradient is taken. Evaluation uses the centre.
    Jin et al. (arXiv:1611.04581) train with it at beta = 0.8, and the periods 1 and 10. Their beta is our alpha.
    """

    momentum: float = 0.9
    """Nesterov momentum (delta) of each worker, in [0, 1)."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "momentum", 0 <= self.momentum < 1, "must be in [0, 1)")

    def params(self, w: ElasticWorker) -> Tensor:
        return axpy(self.momentum, w.v, w.x)

    def local(self, w: ElasticWorker, g: Tensor) -> ElasticWorker:
        if self.weight_decay:
            g = axpy(self.weight_decay, self.params(w), g)
        v = axpy(-rate(self.lr, w.step), g, self.momentum * w.v)
        return ElasticWorker(w.x + v, v, w.x, w.step + 1)

    def moved(self, w: ElasticWorker, x: Tensor, begins: bool) -> ElasticWorker:
        return w._replace(x=axpy(-self.momentum, w.v, x))


@dataclass(frozen=True)
class ElasticAveraging(_Centre):
    """EASGD whose workers step by any rule, such as a script's optimizer.

    Zhang, Choromanska, LeCun. Deep learning with Elastic Averaging SGD. NIPS 2015. arXiv:1412.6651.
    Differences from the paper: those of `EASGD`, except that d is computed from the parameters after the last local
    step. So a worker needs no second copy of them. Algorithm 2 of Jin et al. (arXiv:1611.04581) has this order.
    Weight decay is part of the rule, whose state stays at the worker. Evaluation uses the centre. A newcomer starts
    there, with an empty state.
    """

    in_place = passes_gradient = True
    rule: Rule = SGD(0.05, momentum=0.9, nesterov=True)
    """The descent rule of the local steps. Its schedules count the gradients of all workers together."""
    _: KW_ONLY
    beta: float = 0.9
    """Moving rate of all workers together (beta = alpha p), in [0, 1]."""
    period: int = 4  # type: ignore[misc]
    """Local gradients between two exchanges (tau), at least 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_kind(self, "rule", Rule, "SGD(0.05)")

    def init(self, start: tuple[Tensor, Tensor]) -> Descending:
        x, step = start
        return Descending(x, self.rule.init(x)._replace(step=step))

    def params(self, w: Descending) -> Tensor:
        return w.x

    def local(self, w: Descending, g: Tensor) -> Descending:
        rule, x = self.rule.step(w.rule, w.x, g)
        return Descending(x, rule)

    def moved(self, w: Descending, x: Tensor, begins: bool) -> Descending:
        return w._replace(x=x)

    def push(self, w: Descending) -> Tensor:
        return w.x

    def pull(self, w: Descending, reply: tuple[Tensor, Tensor]) -> Descending:
        d, step = reply
        return Descending(w.x - d, w.rule._replace(step=step))
