"""Asynchronous SGD as two independent choices: how to correct a stale gradient, and how to update the model with it.

The papers call the parameter server the *master*. Some of them correct the gradients that reach it (Staleness-Aware,
Gap-Aware, delay compensation): each of these is a `Correction`. Others define how the server updates its model and
which parameters it sends to workers (ASGD, NAG-ASGD, LWP, DANA, Adam): each of these is a subclass of `Master`. Every
correction works with every `Master`. The combinations that appear in papers have the papers' names.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Any, ClassVar, NamedTuple

from torch import Tensor, zeros_like

from .descent import Grouped, count, has_momentum
from .method import Combining, GradientServer, Message
from .schedule import Rate, rate, require_lr
from .values import require, require_nonnegative

Number = float | Tensor
"""A float, or a 0-dim tensor."""


class Stale(NamedTuple):
    """A gradient that has arrived at the server, with everything that a correction may use."""

    g: Tensor  # the gradient, computed at `sent` [d]
    decay: Number  # weight_decay * x, for the server's parameters [d]; 0.0 if there is none
    x: Tensor  # the server's current parameters (theta) [d]
    sent: Any  # the parameters that the worker was sent (w_i) [d]; () unless the correction `compares`
    step: Tensor  # updates of the server's model so far, 0-dim
    at: Tensor  # updates of the server's model before `sent` was sent, 0-dim
    lr: Number  # the current learning rate (eta)
    velocity: Callable[[], Tensor]  # returns `Master.velocity` for this worker (v_i) [d]
    sums: tuple[Tensor, ...] = ()  # the correction's `sums` over the whole model, 0-dim each
    velocity_per_worker: bool = False  # `Master.velocity_per_worker`
    square_decay: float = 0.999  # `Master.square_decay`

    @property
    def decayed(self) -> Tensor:
        """The gradient plus weight decay. [d]"""
        return self.g + self.decay if isinstance(self.decay, Tensor) or self.decay else self.g

    @property
    def lag(self) -> Tensor:
        """The number of updates of the server's model since `sent` was sent (tau), 0-dim."""
        return self.step - self.at


@dataclass(frozen=True)
class Correction(ABC):
    """How a stale gradient is corrected before the server applies it.

    A correction may keep one state for all workers together (``memory``) and one for each worker (``mine``). Its
    handlers must be elementwise, except for `sums`.
    """

    compares: ClassVar[bool] = False
    """Whether `correct` needs ``stale.sent``. The server then keeps a copy of these parameters [d] for each worker."""
    damps: ClassVar[bool] = False
    """Whether `correct` scales a stale gradient down. ``--adapt`` then raises the learning rate."""

    def begin(self, x: Tensor) -> Any:
        """The initial ``memory``, for a run that starts from the parameters ``x`` [d]."""
        return ()

    def begin_worker(self, memory: Any, x: Tensor) -> Any:
        """The initial ``mine`` of a worker that joins when the server has the parameters ``x`` [d]."""
        return ()

    def sums(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, ...]:
        """Sums over all parameters that `correct` needs and gets in ``stale.sums``; 0-dim each, float64 if possible."""
        return ()

    @abstractmethod
    def correct(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, Any, Any]:
        """Return the direction [d] that replaces ``stale.decayed``, the new ``memory`` and the new ``mine``."""


@dataclass(frozen=True)
class Uncorrected(Correction):
    """No correction: the gradient plus weight decay.

    Examples:
        >>> ob.ASGD().correction
        Uncorrected()
    """

    def correct(self, memory: Any, mine: Any, stale: Stale) -> tuple[Tensor, Any, Any]:
        return stale.decayed, memory, mine


class MasterState(NamedTuple):
    """The state that a `Master` shares among all workers."""

    x: Tensor  # the server's parameters (theta) [d]
    step: Tensor  # gradients applied so far, 0-dim
    mover: Any  # what the subclass of `Master` keeps for all workers (`Master.begin`)
    memory: Any  # what the correction keeps for all workers


class WorkerState(NamedTuple):
    """The state that a `Master` keeps at the server for one worker."""

    at: Tensor  # `MasterState.step` when the worker was last sent parameters, 0-dim
    sent: Any  # those parameters (w_i) [d]; () unless the correction `compares`
    mover: Any  # what the subclass of `Master` keeps for this worker (`Master.add_worker`)
    memory: Any  # what the correction keeps for this worker


@dataclass(frozen=True)
class Master(GradientServer):
    """Base class for asynchronous methods in which the server (the "master") applies each gradient as it arrives.

    A subclass defines `move`, the parameter update. If it keeps a state such as momentum, it also defines `begin` for
    the part that all workers share (``shared``), and `add_worker` and `remove_worker` for the part of each worker
    (``mine``).

    Weight decay is ``weight_decay * x``, where ``x`` are the server's parameters. It is added to the gradient before
    momentum, and a correction that scales the gradient scales it too. Evaluation uses the server's parameters, never a
    look-ahead.
    """

    lr: Rate = 0.05
    """Learning rate (eta), above 0, or a schedule of the gradients applied by all workers together."""
    _: KW_ONLY
    weight_decay: float = 0.0
    """L2 penalty (wd), at least 0."""
    correction: Correction = Uncorrected()
    """How a stale gradient is corrected before the server applies it."""

    def __post_init__(self) -> None:
        require_lr(self, "lr")
        require_nonnegative(self, "weight_decay")
        require(
            self, "correction", isinstance(self.correction, Correction), "must be a Correction such as GapPenalty()"
        )
        if hasattr(self, "momentum"):
            require(self, "momentum", 0 <= self.momentum < 1, "must be in [0, 1)")

    velocity_per_worker: ClassVar[bool] = False
    """Whether each worker has its own `velocity`, which is then 0 until the worker's first gradient."""

    looks_ahead: ClassVar[bool] = False
    """Whether `sends` returns the look-ahead of Nesterov momentum. `remove_worker` removes a worker's part of it."""

    @property
    def combines(self) -> Combining:  # type: ignore[override]
        return "damped" if self.correction.damps else "sum"

    # what a subclass defines

    def begin(self, x: Tensor) -> Any:
        """The ``shared`` state at the start of a run at ``x`` [d]."""
        return ()

    def add_worker(self, x: Tensor, shared: Any) -> tuple[Any, Any]:
        """Add a worker while the parameters are ``x`` [d]. Return the new ``shared`` and the worker's ``mine``."""
        return shared, ()

    def remove_worker(self, shared: Any, mine: Any) -> Any:
        """Remove a worker. Return ``shared`` without what ``mine`` has contributed to it."""
        return shared

    @abstractmethod
    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Any, Any]:
        """Update the parameters ``x`` [d] with the corrected gradient ``d`` [d] and the learning rate ``lr``.

        Return the new parameters, ``shared`` and ``mine``.
        """

    def sends(self, x: Tensor, shared: Any, lr: Number) -> Tensor:
        """The parameters [d] to send to a worker: the server's own, ``x`` [d], or a look-ahead."""
        return x

    def velocity(self, shared: Any, mine: Any, g: Tensor) -> Tensor:
        """The direction [d] of the server's last update for this worker, not multiplied by the learning rate.

        If the subclass does not keep it, the gradient ``g`` [d] takes its place.
        """
        return g

    @property
    def square_decay(self) -> float:
        """The decay of the running mean of squared directions (beta2 of Adam); 0.999 if there is no such mean."""
        return 0.999

    def for_optimizer(self, rule: Grouped) -> GradientServer:
        name = type(self).__name__
        if hasattr(self, "momentum") and not has_momentum(rule):
            raise ValueError(f"{name} acts on momentum, and SGD has none: give it momentum=0.9, or take GapAware")
        if has_momentum(rule) and not hasattr(self, "momentum"):
            return _WithMomentum(self.lr, correction=self.correction, inner=self)
        return self

    # the server's handlers

    def reply(self, s: MasterState, sent: Tensor) -> Message:
        """The message that contains the parameters ``sent`` [d] for a worker. An override may add further tensors."""
        return sent

    def rate_for(self, s: MasterState, own: WorkerState) -> Number:
        """The learning rate for this worker's gradient. By default it is that of the current step."""
        return rate(self.lr, s.step)

    def decay(self, s: MasterState) -> Number:
        """The weight decay [d] to add to the gradient at the server; 0.0 if there is none, or if the workers add it."""
        return self.weight_decay * s.x if self.weight_decay else 0.0

    def init_server(self, x: Tensor) -> MasterState:
        return MasterState(x, count(x), self.begin(x), self.correction.begin(x))

    def admit(self, s: MasterState) -> tuple[MasterState, WorkerState, Message]:
        shared, mine = self.add_worker(s.x, s.mover)
        s = s._replace(mover=shared)
        sent = self.sends(s.x, shared, rate(self.lr, s.step))
        memory = self.correction.begin_worker(s.memory, s.x)
        return s, WorkerState(s.step, sent if self.correction.compares else (), mine, memory), self.reply(s, sent)

    def leave(self, s: MasterState, own: WorkerState) -> MasterState:
        return s._replace(mover=self.remove_worker(s.mover, own.mover))

    def stale(self, s: MasterState, own: WorkerState, msg: Tensor) -> Stale:
        """The gradient ``msg`` [d] with its context, as it is passed to a correction."""
        lr = self.rate_for(s, own)
        velocity = partial(self.velocity, s.mover, own.mover, msg)
        return Stale(
            msg,
            self.decay(s),
            s.x,
            own.sent,
            s.step,
            own.at,
            lr,
            velocity,
            velocity_per_worker=self.velocity_per_worker,
            square_decay=self.square_decay,
        )

    @property
    def has_sums(self) -> bool:
        return type(self).sums is not Master.sums or type(self.correction).sums is not Correction.sums

    def sums(self, s: MasterState, own: WorkerState, msg: Tensor) -> tuple[Tensor, ...]:
        return self.correction.sums(s.memory, own.memory, self.stale(s, own, msg))

    def serve(
        self, s: MasterState, own: WorkerState, msg: Tensor, *sums: Tensor
    ) -> tuple[MasterState, WorkerState, Message]:
        """Correct the gradient ``msg`` [d], update the model with it, and reply with the worker's next parameters."""
        stale = self.stale(s, own, msg)
        if sums := sums or self.correction.sums(s.memory, own.memory, stale):
            stale = stale._replace(sums=sums)
        lr = stale.lr
        d, memory, own_memory = self.correction.correct(s.memory, own.memory, stale)
        x, shared, mine = self.move(s.x, s.mover, own.mover, d, lr)
        s = MasterState(x, s.step + 1, shared, memory)
        sent = self.sends(x, shared, lr)
        return s, WorkerState(s.step, sent if self.correction.compares else (), mine, own_memory), self.reply(s, sent)

    def refresh(self, s: MasterState, own: WorkerState, reply: Message) -> tuple[WorkerState, Message]:
        sent = self.sends(s.x, s.mover, rate(self.lr, s.step))
        return own._replace(at=s.step, sent=sent if self.correction.compares else ()), self.reply(s, sent)

    def master(self, s: MasterState) -> Tensor:
        return s.x


@dataclass(frozen=True, kw_only=True)
class _WithMomentum(Master):
    """Adds momentum to a method that has none, so that it can run with the settings of an optimizer that has one.

    The server keeps one momentum buffer for all workers, and passes it to the `move` of ``inner`` in place of the
    gradient.
    """

    inner: Master
    momentum: float = 0.0

    def begin(self, x: Tensor) -> tuple[Tensor, Any]:
        return zeros_like(x), self.inner.begin(x)

    def add_worker(self, x: Tensor, shared: Any) -> tuple[Any, Any]:
        rest, mine = self.inner.add_worker(x, shared[1])
        return (shared[0], rest), mine

    def remove_worker(self, shared: Any, mine: Any) -> Any:
        return shared[0], self.inner.remove_worker(shared[1], mine)

    def move(self, x: Tensor, shared: Any, mine: Any, d: Tensor, lr: Number) -> tuple[Tensor, Any, Any]:
        v = self.momentum * shared[0] + d
        x, rest, mine = self.inner.move(x, shared[1], mine, v, lr)
        return x, (v, rest), mine

    def sends(self, x: Tensor, shared: Any, lr: Number) -> Tensor:
        return self.inner.sends(x, shared[1], lr)

    def velocity(self, shared: Any, mine: Any, g: Tensor) -> Tensor:
        v: Tensor = shared[0]
        return v
