"""ASGD and its baselines: the server applies each message when it arrives, and sends the worker new parameters.

on gradient g from worker i:
    ASGD:        v   <- momentum v + g;   theta <- theta - eta v;     send theta
    NAG-ASGD:    v   <- gamma v + g;      theta <- theta - eta v;     send theta - eta gamma v
    Multi-ASGD:  v_i <- gamma v_i + g;    theta <- theta - eta v_i;   send theta
    LWP:         v   <- gamma v + g;      theta <- theta - eta v;     send theta - T eta v,   T = expected lag
    Adam:        m <- beta1 m + (1 - beta1) g;   n <- beta2 n + (1 - beta2) g^2
                 theta <- theta - eta m_hat / (sqrt(n_hat) + eps);    send theta

Downpour:
    worker:  period times  a <- a - eta (g + wd x),  x <- x - eta (g + wd x);   send a;   a <- 0
    server:  theta <- theta + a;   send theta
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..core.descent import Adam, AdamState, Grouped, axpy, count
from ..core.master import Master, Number
from ..core.method import ServerMethod
from ..core.schedule import Rate, rate, require_lr
from ..core.values import require, require_count, require_nonnegative


@dataclass(frozen=True)
class ASGD(Master):
    """Asynchronous SGD with a parameter server: each gradient is applied when it arrives, however stale it is.

    Dean et al. Large Scale Distributed Deep Networks. NIPS 2012.
    We have not checked this against the paper's text.
    Differences from the paper: there is no Adagrad at the server, and a worker sends one gradient per visit (`Downpour`
    has longer periods). An optional heavy-ball momentum is shared by all workers; `GapAware` builds on it.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. The server keeps no per-worker state,
    so they can join and leave without effect.
    """

    momentum: float = 0.0
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""

    def begin(self, x: Tensor) -> Any:
        return torch.zeros_like(x) if torch.as_tensor(self.momentum).any() else ()  # v [d]

    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Any, Any]:
        if not len(shared):
            return axpy(-lr, d, x), (), mine
        v = axpy(self.momentum, shared, d)
        return axpy(-lr, v, x), v, mine

    def velocity(self, shared: Any, mine: Any, g: Tensor) -> Tensor:
        return shared if len(shared) else g

    def for_optimizer(self, rule: Grouped) -> Master:
        return self


@dataclass(frozen=True)
class NAGASGD(Master, name="nag-asgd"):
    """ASGD with one Nesterov momentum for all workers: the simplest way to add momentum, which fails with many workers.

    The baseline of Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment.
    arXiv:1907.11612. We know that from others' notes on the paper.
    Differences from the paper: none known; its text was not available, and the equations are the standard ones. With
    one worker, a constant learning rate and no weight decay it is ``torch.optim.SGD(nesterov=True)``, whose parameters
    are the ones sent to the worker here.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. The server keeps no per-worker state.
    """

    looks_ahead = True
    momentum: float = 0.9
    """Nesterov momentum (gamma), in [0, 1)."""

    def begin(self, x: Tensor) -> Tensor:
        return torch.zeros_like(x)  # v [d]

    def move(self, x: Tensor, shared: Tensor, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Tensor, Any]:
        v = axpy(self.momentum, shared, d)
        return axpy(-lr, v, x), v, mine

    def sends(self, x: Tensor, shared: Tensor, lr: Number) -> Tensor:
        return axpy(-lr * self.momentum, shared, x)

    def velocity(self, shared: Tensor, mine: Any, g: Tensor) -> Tensor:
        return shared

    def for_optimizer(self, rule: Grouped) -> Master:
        if not getattr(rule.groups[0], "nesterov", False):
            raise ValueError("NAGASGD is Nesterov momentum: give SGD nesterov=True, or take ASGD or DanaZero")
        return self


@dataclass(frozen=True)
class MultiASGD(Master):
    """ASGD with a momentum for each worker. Compared with DANA, it shows the effect of the look-ahead.

    The baseline of Hakimi, Barkai, Gabel, Schuster. Taming Momentum in a Distributed Asynchronous Environment.
    arXiv:1907.11612. We know that from others' notes on the paper.
    Differences from the paper: none known; its text was not available. With one worker it is heavy-ball SGD.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. When a worker leaves, its momentum is
    dropped. A newcomer starts without momentum.
    """

    velocity_per_worker = True
    momentum: float = 0.9
    """Heavy-ball momentum (gamma) of each worker, in [0, 1)."""

    def add_worker(self, x: Tensor, shared: Any) -> tuple[Any, Tensor]:
        return shared, torch.zeros_like(x)  # v_i [d]

    def move(self, x: Tensor, shared: Any, mine: Tensor, d: Tensor, lr: Number) -> tuple[Tensor, Any, Tensor]:
        v = axpy(self.momentum, mine, d)
        return axpy(-lr, v, x), shared, v

    def velocity(self, shared: Any, mine: Tensor, g: Tensor) -> Tensor:
        return mine


class LWPState(NamedTuple):
    """The server's state for linear weight prediction, beside the model."""

    v: Tensor  # momentum [d]
    workers: Tensor  # workers present, 0-dim


@dataclass(frozen=True)
class LWP(Master):
    """Linear weight prediction as an asynchronous baseline: it extrapolates over the whole lag, without damping.

    Kosson, Chiley, Venigalla, Hestness, Koster. Pipelined Backpropagation at Scale. arXiv:2003.11666 (LWP-v).
    We have not checked this against the paper's text.
    Differences from the paper: a parameter server replaces the pipeline, so the lag is an expectation. By default it is
    the number of workers present. There is no spike compensation.
    Weight decay acts on the server's parameters theta. Evaluation uses theta. A worker that joins or leaves only
    changes the default T.
    """

    momentum: float = 0.9
    """Heavy-ball momentum (gamma) at the server, in [0, 1)."""
    delay: float | None = None
    """Expected lag (T) in updates, at least 0; None: the number of workers present."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "delay", self.delay is None or self.delay >= 0, "must be at least 0, or None")

    def begin(self, x: Tensor) -> LWPState:
        return LWPState(torch.zeros_like(x), torch.zeros((), dtype=torch.float64, device=x.device))

    def add_worker(self, x: Tensor, shared: LWPState) -> tuple[LWPState, tuple[()]]:
        return shared._replace(workers=shared.workers + 1), ()

    def remove_worker(self, shared: LWPState, mine: tuple[()]) -> LWPState:
        return shared._replace(workers=shared.workers - 1)

    def move(
        self, x: Tensor, shared: LWPState, mine: tuple[()], d: Tensor, lr: Number
    ) -> tuple[Tensor, LWPState, tuple[()]]:
        v = axpy(self.momentum, shared.v, d)
        return axpy(-lr, v, x), shared._replace(v=v), mine

    def sends(self, x: Tensor, shared: LWPState, lr: Number) -> Tensor:
        delay = shared.workers if self.delay is None else self.delay
        return axpy(-lr * delay, shared.v, x)

    def velocity(self, shared: LWPState, mine: tuple[()], g: Tensor) -> Tensor:
        return shared.v


@dataclass(frozen=True)
class AsyncAdam(Master):
    """Adam at the parameter server, with one pair of moments for all workers.

    Kingma, Ba. Adam: A Method for Stochastic Optimization. ICLR 2015. arXiv:1412.6980.
    We have not checked this against the paper's text. We know the method from PyTorch's code.
    Differences from the paper: gradients are stale, and a `Correction` may be applied to them first. With one worker it
    is ``torch.optim.Adam``.
    Weight decay is an L2 penalty on the server's parameters theta. Evaluation uses theta. The server keeps no
    per-worker state.
    """

    lr: Rate = 0.001
    """Learning rate (alpha), above 0, or a schedule over the gradients applied by all workers together."""
    betas: tuple[float, float] = (0.9, 0.999)
    """Decay rates of the first and second moment, each in [0, 1)."""
    eps: float = 1e-8
    """Added to the denominator, above 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(
            self, "betas", len(self.betas) == 2 and all(0 <= b < 1 for b in self.betas), "must be two numbers in [0, 1)"
        )
        require(self, "eps", self.eps > 0, "must be above 0")

    @property
    def square_decay(self) -> float:
        return self.betas[1]

    def _adam(self) -> Adam:
        return Adam(self.lr, betas=self.betas, eps=self.eps)

    def begin(self, x: Tensor) -> AdamState:
        return self._adam().init(x)

    def move(self, x: Tensor, shared: AdamState, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, AdamState, Any]:
        adam = self._adam()
        shared = adam.moments(shared, d)
        return axpy(-lr, adam.direction(shared), x), shared, mine

    def velocity(self, shared: AdamState, mine: Any, g: Tensor) -> Tensor:
        return self._adam().direction(shared)

    def for_optimizer(self, rule: Grouped) -> Master:
        if not rule.adaptive:
            raise ValueError(f"{self.name} is Adam, and the optimizer is SGD: take ASGD, GapAware or DanaGA")
        return ASGD(correction=self.correction)  # `ServerOptimizer` has the second moment


class DownpourWorker(NamedTuple):
    """A Downpour worker's own model, and the steps that it has yet to send."""

    x: Tensor  # local parameters [d]
    a: Tensor  # sum of the steps since the last exchange [d]
    step: Tensor  # step of the whole run: the server's at the last exchange plus own steps since, 0-dim


class DownpourState(NamedTuple):
    """The state of Downpour's server."""

    x: Tensor  # the server's model (theta) [d]
    step: Tensor  # gradients applied so far, 0-dim


@dataclass(frozen=True)
class Downpour(ServerMethod):
    """Downpour SGD: workers add up their local steps and exchange every ``period`` gradients. Period 1 is plain ASGD.

    Dean et al. Large Scale Distributed Deep Networks. NIPS 2012.
    We have not checked this against the paper's text. We know the method from mpiT, the code of EASGD's author.
    Differences from the paper: the server has plain SGD instead of Adagrad. Pushing and fetching share one period and
    one visit. The first exchange comes after ``period`` gradients, not after one. Schedules count the gradients of the
    whole run: those of the server at the last exchange, plus the worker's own since then.
    Weight decay acts on the worker's parameters. Evaluation uses the server's parameters theta. The server keeps no
    per-worker state. If a worker crashes, its steps since the last exchange are lost.
    """

    additive = True
    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule over the gradients taken by all workers together."""
    _: KW_ONLY
    period: int = 1  # type: ignore[misc]
    """Local gradients between two exchanges, at least 1."""
    weight_decay: float = 0.0
    """L2 penalty, at least 0."""

    def __post_init__(self) -> None:
        require_lr(self, "lr")
        require_count(self, "period")
        require_nonnegative(self, "weight_decay")

    def init(self, start: tuple[Tensor, Tensor]) -> DownpourWorker:
        x, step = start
        return DownpourWorker(x, torch.zeros_like(x), step)

    def params(self, w: DownpourWorker) -> Tensor:
        return w.x

    def local(self, w: DownpourWorker, g: Tensor) -> DownpourWorker:
        if self.weight_decay:
            g = axpy(self.weight_decay, w.x, g)
        d = rate(self.lr, w.step) * g
        return DownpourWorker(w.x - d, w.a - d, w.step + 1)

    def push(self, w: DownpourWorker) -> Tensor:
        return w.a

    def pull(self, w: DownpourWorker, reply: tuple[Tensor, Tensor]) -> DownpourWorker:
        return self.init(reply)

    def init_server(self, x: Tensor) -> DownpourState:
        return DownpourState(x, count(x))

    def admit(self, s: DownpourState) -> tuple[DownpourState, tuple[()], tuple[Tensor, Tensor]]:
        return s, (), (s.x, s.step)

    def leave(self, s: DownpourState, own: tuple[()]) -> DownpourState:
        return s

    def serve(
        self, s: DownpourState, own: tuple[()], msg: Tensor
    ) -> tuple[DownpourState, tuple[()], tuple[Tensor, Tensor]]:
        s = DownpourState(s.x + msg, s.step + self.period)
        return s, own, (s.x, s.step)

    def refresh(
        self, s: DownpourState, own: tuple[()], reply: tuple[Tensor, Tensor]
    ) -> tuple[tuple[()], tuple[Tensor, Tensor]]:
        return own, (s.x, s.step)

    def master(self, s: DownpourState) -> Tensor:
        return s.x
