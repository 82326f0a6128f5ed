"""Asynchronous local SGD: a worker takes H local steps, and the server applies their sum as a pseudo-gradient g.

worker:  H steps of the inner rule, from theta to theta';   g = theta - theta'
server:  plain:               theta <- theta - eps g
         buffered (FedBuff):  at each K-th g:  theta <- theta - eps mean of the last K g
         delayed Nesterov:    Delta <- Delta + g
             at each N-th g:  m <- beta m + Delta / N;   Delta <- 0
                              theta <- theta - eps ((1 - c N + c) beta m + g / N)
             at all others:   theta <- theta - eps (c beta m + g / N)

The gain is how far one pseudo-gradient moves theta in the long run. With n workers of equal speed, each variant is
stable on any quadratic if n * gain <= 1.3, because H steps go at most all the way to the optimum. The default outer
learning rates keep this bound for the workers that are present.
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import SGD, Rule, axpy, count
from ..core.method import ServerMethod
from ..core.schedule import Rate, rate, require_lr
from ..core.values import ByWorkers, require, require_count, require_kind


class LocalWorker(NamedTuple):
    """The state of a worker that takes local steps between its visits to the server."""

    start: Tensor  # parameters last received [d]
    x: Tensor  # local parameters [d]
    rule: Any  # the inner rule's own state
    steps: Tensor  # local steps between two pushes, 0-dim


class AsyncOuterState(NamedTuple):
    """The server's state in asynchronous local SGD: the model and its outer optimizer."""

    x: Tensor  # the server's model (theta) [d]
    step: Tensor  # gradients taken by all workers so far, 0-dim
    visits: Tensor  # pseudo-gradients applied so far (t), 0-dim
    m: Tensor  # outer momentum [d]
    sum: Tensor  # sum of the pseudo-gradients since the last full buffer (Delta) [d]
    lead: Tensor  # gradients that the fastest worker has taken so far, 0-dim


class WorkerPace(NamedTuple):
    """What the server keeps for one worker, to give it as many local steps as suit its speed."""

    steps: Tensor  # local steps that the worker was last asked to take, 0-dim
    lead: Tensor  # `AsyncOuterState.lead` at that time, 0-dim
    taken: Tensor  # gradients of this worker; older visits count a fifth less each, 0-dim
    lead_taken: Tensor  # gradients of the fastest worker in the same time, weighted alike, 0-dim


Reply = tuple[Tensor, Tensor, Tensor]  # parameters, the server's step, local steps to take


@dataclass(frozen=True)
class AsyncLocalSGD(ServerMethod, name="async-local-sgd"):
    """Asynchronous local SGD with plain SGD at the server, which is robust because it has no outer momentum.

    Liu, Chhaparia, Douillard, Kale, Rusu, Shen, Szlam, Ranzato. Asynchronous Local-SGD Training for Language Modeling.
    arXiv:2401.09135.
    We know the paper from its abstract and the authors' toy notebook.
    Differences from the paper: there is no grace period, and workers do not choose data shards. The inner optimizer's
    state is kept from push to push. Inner schedules count the gradients of the whole run: those of the server at the
    last pull, plus the worker's own since then.
    Weight decay is part of the inner rule. Evaluation uses the server's model theta. For each worker the server keeps
    only its speed. If a worker crashes, its steps since the last push are lost.
    """

    additive = in_place = passes_gradient = True
    rule: Rule = SGD(0.05)
    """The descent rule (optimizer) for a worker's local steps."""
    _: KW_ONLY
    period: int = 8  # type: ignore[misc]
    """Local steps between two pushes (H), at least 1."""
    outer_lr: Rate = ByWorkers(0.25, 5.2)
    """Outer learning rate (eps), above 0, or a schedule over the pseudo-gradients applied."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require_count(self, "period")
        require_lr(self, "outer_lr")

    # worker

    def init(self, start: Reply) -> LocalWorker:
        x, step, steps = start
        return LocalWorker(x, x, self.rule.init(x)._replace(step=step), steps)

    def params(self, w: LocalWorker) -> Tensor:
        return w.x

    def length(self, w: LocalWorker) -> int:
        return int(w.steps)

    def local(self, w: LocalWorker, g: Tensor) -> LocalWorker:
        rule, x = self.rule.step(w.rule, w.x, g)
        return w._replace(x=x, rule=rule)

    def moved(self, w: LocalWorker, x: Tensor, begins: bool) -> LocalWorker:
        return w._replace(x=x)  # the next push includes this update, as it includes the worker's steps

    def push(self, w: LocalWorker) -> Tensor:
        return w.start - w.x

    def pull(self, w: LocalWorker, reply: Reply) -> LocalWorker:
        x, step, steps = reply
        return LocalWorker(x, x, w.rule._replace(step=step), steps)

    # server

    def init_server(self, x: Tensor) -> AsyncOuterState:
        return AsyncOuterState(x, count(x), count(x), torch.zeros_like(x), torch.zeros_like(x), count(x))

    def admit(self, s: AsyncOuterState) -> tuple[AsyncOuterState, WorkerPace, Reply]:
        steps = count(s.x) + self.period
        return s, WorkerPace(steps, s.lead, count(s.x), count(s.x)), (self.sends(s), s.step, steps)

    def leave(self, s: AsyncOuterState, own: WorkerPace) -> AsyncOuterState:
        return s

    def serve(self, s: AsyncOuterState, own: WorkerPace, msg: Tensor) -> tuple[AsyncOuterState, WorkerPace, Reply]:
        x, m, total = self.outer(s, msg, rate(self.outer_lr, s.visits))
        step = s.step + own.steps
        lead, own = self.pace(s, own)
        s = AsyncOuterState(x, step, s.visits + 1, m, total, lead)
        return s, own, (self.sends(s), step, own.steps)

    def sends(self, s: AsyncOuterState) -> Tensor:
        """The parameters [d] from which a worker continues."""
        return s.x

    def outer(self, s: AsyncOuterState, g: Tensor, lr: float | Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """The server's model, its momentum and `AsyncOuterState.sum` after the pseudo-gradient ``g``. [d] each"""
        return axpy(-lr, g, s.x), s.m, s.sum

    def pace(self, s: AsyncOuterState, own: WorkerPace) -> tuple[Tensor, WorkerPace]:
        """`AsyncOuterState.lead` after this visit, and the new pace of the visiting worker."""
        return s.lead, own

    def refresh(self, s: AsyncOuterState, own: WorkerPace, reply: Reply) -> tuple[WorkerPace, Reply]:
        return own, (self.sends(s), s.step, own.steps)

    def master(self, s: AsyncOuterState) -> Tensor:
        return s.x


@dataclass(frozen=True)
class DelayedNesterov(AsyncLocalSGD):
    """Asynchronous local SGD with delayed Nesterov momentum, which the server updates at each ``buffer``-th visit.

    Liu et al. Asynchronous Local-SGD Training for Language Modeling. arXiv:2401.09135 (DN).
    Differences from the paper: those of `AsyncLocalSGD`. The equations follow a public implementation that cites the
    paper. With ``buffer=1`` and ``c=0`` each pseudo-gradient is applied with Nesterov momentum. Since g is divided by
    N, the same step needs an outer learning rate N times that of `AsyncLocalSGD`.
    Weight decay is part of the inner rule. Evaluation uses the server's model theta.
    """

    outer_lr: Rate = ByWorkers(0.8, 6.5)
    """Outer learning rate (eps), above 0, or a schedule over the pseudo-gradients applied. It multiplies g / buffer."""
    outer_momentum: float = 0.5
    """Outer momentum (beta), in [0, 1)."""
    buffer: int = 8
    """Visits between two updates of the momentum (N), at least 1; about the number of workers."""
    c: float = 0.0
    """Share of the momentum that is applied at each visit in between (c), in [0, 1 / buffer]."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "outer_momentum", 0 <= self.outer_momentum < 1, "must be in [0, 1)")
        require_count(self, "buffer")
        require(self, "c", 0 <= self.c * self.buffer <= 1, f"must be in [0, 1 / {self.buffer}]")

    def outer(self, s: AsyncOuterState, g: Tensor, lr: float | Tensor) -> tuple[Tensor, Tensor, Tensor]:
        total = s.sum + g
        due = (s.visits + 1) % self.buffer == 0
        m = torch.where(due, self.outer_momentum * s.m + total / self.buffer, s.m)
        applied = self.outer_momentum * (self.c + due.to(s.visits.dtype) * (1 - self.c * self.buffer))
        return axpy(-lr, applied * m + g / self.buffer, s.x), m, torch.where(due, 0.0, total)


@dataclass(frozen=True)
class DyLU(DelayedNesterov, name="dylu"):
    """Delayed Nesterov with dynamic local updates: fast workers take more local steps, and all push equally often.

    Liu et al. Asynchronous Local-SGD Training for Language Modeling. arXiv:2401.09135 (DN + DyLU): H_i = floor(v_i /
    max v * H).
    We know this formula from others' notes on the paper, and from the authors' toy notebook.
    Differences from the paper: a method has no clock, so speeds are relative to the fastest worker. v_i / max v is the
    number of gradients that worker i has taken between its visits, over the number that the fastest worker has taken in
    the same time. Older visits count a fifth less each.
    Weight decay is part of the inner rule. Evaluation uses the server's model theta. When the fastest worker leaves,
    the next one takes its place.
    """

    def pace(self, s: AsyncOuterState, own: WorkerPace) -> tuple[Tensor, WorkerPace]:
        lead = torch.maximum(s.lead, own.lead + own.steps)
        taken, lead_taken = 0.8 * own.taken + own.steps, 0.8 * own.lead_taken + (lead - own.lead)
        steps = (taken / lead_taken * self.period + 1e-9).floor().clamp(min=1.0)
        return lead, WorkerPace(steps, lead, taken, lead_taken)


@dataclass(frozen=True)
class FedBuff(AsyncLocalSGD, name="fedbuff"):
    """Buffered asynchronous averaging: one outer step with the mean of every ``buffer`` pseudo-gradients.

    Nguyen et al. Federated Learning with Buffered Asynchronous Aggregation. AISTATS 2022. arXiv:2106.06639.
    We have not checked this against the paper's text.
    Differences from the paper: there is no secure aggregation, no weighting by staleness and no sampling of clients.
    The step uses the mean of the K pseudo-gradients, so that a learning rate means the same for any K. The authors'
    code uses their sum; its learning rate eta is ``outer_lr = buffer * eta`` here.
    Weight decay is part of the inner rule. Evaluation uses the server's model theta.
    """

    outer_lr: Rate = ByWorkers(1.0, 5.2)
    """Outer learning rate, above 0, or a schedule over the pseudo-gradients received."""
    buffer: int = 4
    """Pseudo-gradients in an outer step (K), at least 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_count(self, "buffer")

    def outer(self, s: AsyncOuterState, g: Tensor, lr: float | Tensor) -> tuple[Tensor, Tensor, Tensor]:
        total = s.sum + g
        due = (s.visits + 1) % self.buffer == 0
        return torch.where(due, axpy(-lr / self.buffer, total, s.x), s.x), s.m, torch.where(due, 0.0, total)
