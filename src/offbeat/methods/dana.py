"""DANA: each worker has its own Nesterov momentum, and is sent a look-ahead over the momenta of all workers.

DANA-Zero, on gradient g from worker i:             DANA-Slim, which sends the same points:
    v_i   <- gamma v_i + g                              worker:  v <- gamma v + g;   send u = g + gamma v
    theta <- theta - eta v_i                            server:  Theta <- Theta - eta u;   send Theta
    send theta - eta gamma sum_j v_j to i
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import Grouped, Rule, axpy
from ..core.master import Correction, Master, MasterState, Number, WorkerState
from ..core.method import GradientServer
from ..core.schedule import Rate, rate
from ..core.tree import unused
from ..core.values import ByWorkers
from .corrections import DelayCompensation

DEFAULT_LR = ByWorkers(0.05, 8)
"""The default learning rate falls beyond 8 workers. The look-ahead cancels the momenta of the other workers, and not
their gradients. So the stable learning rate is that of ASGD, which falls as 1 / lag.
"""


@dataclass(frozen=True)
class DanaZero(Master):
    """DANA-Zero: a worker computes its gradient at the server's future parameters, as predicted from all momenta.

    Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment. arXiv:1907.11612.
    Differences from the paper: we have read only its abstract. The form follows a public program that seems to come
    from the authors' group. The sum of all momenta is updated in O(d) at each visit, and not computed again in O(nd); it
    drifts by rounding only. A change of the learning rate needs no momentum correction, because the momentum buffers do
    not contain the learning rate. The look-ahead uses the current learning rate for all momenta.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. When a worker leaves, its momentum is
    taken out of the sum. A newcomer starts at the current look-ahead, without momentum.
    """

    velocity_per_worker = looks_ahead = True
    lr: Rate = DEFAULT_LR
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    momentum: float = 0.9
    """Nesterov momentum (gamma) of each worker, in [0, 1)."""

    def begin(self, x: Tensor) -> Tensor:
        return torch.zeros_like(x)  # S = sum_j v_j [d]

    def add_worker(self, x: Tensor, shared: Tensor) -> tuple[Tensor, Tensor]:
        return shared, torch.zeros_like(x)  # v_i [d]

    def remove_worker(self, shared: Tensor, mine: Tensor) -> Tensor:
        return shared - mine

    def move(self, x: Tensor, shared: Tensor, mine: Tensor, d: Tensor, lr: Number) -> tuple[Tensor, Tensor, Tensor]:
        v = axpy(self.momentum, mine, d)
        return axpy(-lr, v, x), shared + (v - mine), v

    def sends(self, x: Tensor, shared: Tensor, lr: Number) -> Tensor:
        return axpy(-lr * self.momentum, shared, x)

    def velocity(self, shared: Tensor, mine: Tensor, g: Tensor) -> Tensor:
        return mine


@dataclass(frozen=True)
class DanaDC(DanaZero):
    """DANA-Zero with delay compensation of each gradient before it enters the worker's momentum.

    Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment. arXiv:1907.11612.
    Differences from the paper: those of `DanaZero`. As in that public program, gradients are compensated for
    the distance between theta and the look-ahead that was sent. This is not 0 with one worker either, so the method is
    then not NAG. lambda is constant, and 2 by default, as in that program. The compensation grows with the
    square of the gradient. If it does not converge, a warm-up or a smaller lambda is safer, or
    ``AdaptiveDelayCompensation()``, which divides by the size of the gradient.
    Weight decay acts on the server's parameters theta, outside the squared gradient. Evaluation uses theta.
    """

    correction: Correction = DelayCompensation(2.0)
    """How a stale gradient is corrected before the server applies it."""


class SlimWorker(NamedTuple):
    """The state of a worker of `DanaSlim`, which keeps its own momentum."""

    x: Tensor  # parameters last received (Theta then) [d]
    step: Tensor  # the server's step when they were sent, 0-dim
    v: Tensor  # momentum (v_i) [d]
    last: Tensor  # learning rate of the previous message, 0-dim
    u: Tensor  # the message, until it is answered [d]


@dataclass(frozen=True)
class DanaSlim(Master):
    """DANA-Slim: the workers keep the momentum, and the server is as cheap as that of plain ASGD.

    Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment. arXiv:1907.11612.
    We have read only the abstract, and have derived this form from `DanaZero`.
    Differences from the paper: the message is u = v' + gamma (v' - (eta_last / eta) v), where v' is the new momentum.
    At a constant learning rate this is g + gamma v', and the server sends the points of DANA-Zero. When the learning
    rate changes, it takes back the look-ahead of the old learning rate: DANA-Slim then equals a DANA-Zero whose
    look-ahead uses for each worker the learning rate of that worker's last message. (A learning rate of exactly 0
    leaves the look-ahead uncorrected.) Worker and server both use the learning rate at the time when the worker was
    sent its parameters.
    Weight decay acts on the worker's parameters, inside its gradient. Evaluation uses Theta, which includes the
    look-ahead, because the server's model without it is not known anywhere. A `Correction` acts on the message, because
    the server receives no gradient. When a worker leaves, the look-ahead of its momentum stays in Theta.
    With a script's optimizer it runs as `DanaZero`, because the server then applies that optimizer's settings.
    """

    takes_model = True
    lr: Rate = DEFAULT_LR
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    momentum: float = 0.9
    """Nesterov momentum (gamma) of each worker, in [0, 1)."""

    def for_optimizer(self, rule: Grouped) -> GradientServer:
        super().for_optimizer(rule)
        return DanaZero(correction=self.correction)

    def caveat(self, rule: Rule) -> str:
        return "with a script's optimizer, DANA-Slim runs as DANA-Zero, whose server keeps a momentum for each worker"

    # worker

    def init(self, start: tuple[Tensor, Tensor]) -> SlimWorker:  # type: ignore[override]
        x, step = start
        return SlimWorker(x, step, torch.zeros_like(x), torch.zeros_like(step), x)

    def params(self, w: SlimWorker) -> Tensor:  # type: ignore[override]
        return w.x

    def local(self, w: SlimWorker, g: Tensor) -> SlimWorker:  # type: ignore[override]
        lr = torch.zeros_like(w.last) + rate(self.lr, w.step)
        if self.weight_decay:
            g = axpy(self.weight_decay, w.x, g)
        v = axpy(self.momentum, w.v, g)
        ratio = torch.where(lr > 0, w.last / lr, 1.0)
        return w._replace(v=v, last=lr, u=axpy(self.momentum, v - ratio * w.v, v))

    def push(self, w: SlimWorker) -> Tensor:  # type: ignore[override]
        return w.u

    def pull(self, w: SlimWorker, reply: tuple[Tensor, Tensor]) -> SlimWorker:  # type: ignore[override]
        x, step = reply
        return w._replace(x=x, step=step, u=unused(x))

    # server

    def rate_for(self, s: MasterState, own: WorkerState) -> Number:
        return rate(self.lr, own.at)

    def decay(self, s: MasterState) -> Number:
        return 0.0

    def reply(self, s: MasterState, sent: Tensor) -> tuple[Tensor, Tensor]:
        return sent, s.step

    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Any, Any]:
        return axpy(-lr, d, x), shared, mine
