"""Runs a method whose server takes the steps, such as DANA, with the settings of torch's SGD, Adam or AdamW.

Adam is momentum SGD with a learning rate for each parameter, and so are parameter groups. On gradient g:

    n <- beta2 n + (1 - beta2) g^2                                     one for all workers, of uncorrected gradients
    eta = lr / ((1 - beta1^k) (sqrt(n / (1 - beta2^k)) + eps))         [d]
    the method corrects (1 - beta1) g, and updates with momentum beta1 and learning rates eta

So every method keeps its own idea: DANA has a first moment for each worker and looks ahead over them, and Gap-Aware
measures the gap in steps of Adam.
"""

import math
from collections.abc import Sequence
from copy import copy
from dataclasses import KW_ONLY, dataclass, fields, replace
from itertools import pairwise
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from .descent import SGD, Adam, AdamW, Grouped, Rule, Settings, axpy, grouped
from .master import Master, MasterState, Number, Stale, WorkerState
from .method import Combining, GradientServer, Message, Method, only_sends_gradients
from .schedule import rate
from .values import require, require_count, require_kind

Numbers = float | Tensor
"""A float for all parameters, or a vector [d] with one for each."""
Spans = Sequence[tuple[int, int]]
"""Ranges of parameters, each from its first one to before its last, in rising order."""


class OptimizerState(NamedTuple):
    """The shared state of a `ServerOptimizer`."""

    state: Any  # the method's shared state, with the fields ``x`` and ``step``
    square: Any  # Adam's second moment (n) [d]; () for SGD


class _Step(NamedTuple):
    """The optimizer's hyper-parameters for one step. Where parameter groups differ, a value is a vector [d]."""

    method: Any  # the method with the learning rate `lr` and the optimizer's momentum, and without weight decay
    lr: float  # the largest learning rate of any group
    share: Numbers  # the learning rate of each parameter's group, divided by `lr`
    momentum: Numbers
    beta2: Numbers
    eps: Numbers
    weight_decay: Numbers


@dataclass(frozen=True)
class ServerOptimizer(GradientServer):
    """Runs ``method`` with the learning rate, momentum, second moment and weight decay of ``rule`` instead of its own.

    `Replica` and `simulate` create it for you when you pass an optimizer. Use it directly to set a ``gain``.

    With one worker it equals the PyTorch optimizer for ASGD, Multi-ASGD, Gap-Aware, Staleness-Aware and DC-ASGD. The
    same holds for DANA-Zero, DANA-GA and DANA-DC without Nesterov momentum: DANA then looks ahead over the momenta of
    the other workers only. With Nesterov momentum, DANA keeps its own equations. GEM gets Adam's scaled gradient, and
    does not equal the optimizer. Decoupled weight decay is corrected like the gradient, so a penalty does not change
    the balance between the two.
    A parameter of a script that has no gradient stays as it is, and so do its moments. The bias correction counts all
    gradients, so its first steps are longer than PyTorch's if it gets its first gradient late.

    Examples:
        >>> method = ob.ServerOptimizer(ob.DanaZero(), ob.SGD(0.05, momentum=0.5))
        >>> run = ob.simulate(method, ob.tasks.Quadratic(), ob.Cluster(workers=4), gradients=200)
        >>> run.figures["loss"] < run.trace[0].loss
        True
    """

    method: GradientServer
    """A method whose workers only send gradients, such as DanaGA(), GapAware() or GEM()."""
    rule: Rule = SGD(0.05, momentum=0.9)
    """The settings: SGD, Adam, AdamW, or Grouped. Schedules count the gradients of all workers."""
    _: KW_ONLY
    gain: float = 1.0
    """A factor for all learning rates, above 0. ``ByWorkers(1.0, 8)`` makes it fall with the number of workers from 8
    on."""
    warmup: int = 0
    """The number of gradients over which the gain rises from 0, at least 0. A warm-up helps because all workers compute
    their first gradients at the same parameters, and the corrections do not know the typical step size yet."""

    def __post_init__(self) -> None:
        require_kind(self, "method", GradientServer, "DanaGA()")
        require_kind(self, "rule", Rule, "AdamW(0.001)")
        require(self, "gain", 0 < self.gain < math.inf, "must be a finite number above 0")
        require_count(self, "warmup", least=0)
        self.method.for_optimizer(grouped(self.rule))

    _absent = cast(Spans, ())  # see `without_gradients`

    def without_gradients(self, spans: Spans) -> ServerOptimizer:
        """The method for a message whose parameters in these ``spans`` have no gradient, and are sent as 0."""
        method = copy(self)
        object.__setattr__(method, "_absent", spans)
        return method

    @property
    def combines(self) -> Combining | None:  # type: ignore[override]
        return self.method.combines

    @property
    def _first(self) -> SGD | Adam:
        return grouped(self.rule).groups[0]

    def _step(self, x: Tensor, step: Tensor) -> _Step:
        rule = grouped(self.rule)
        lrs, *others = zip(*(Settings.of(group, step) for group in rule.groups), strict=True)
        largest = max(lrs)
        share, momentum, *rest = (rule.spread(row, x) for row in ([lr / (largest or 1.0) for lr in lrs], *others))
        lr = largest * self.gain * float(rate(rule.lr, step)) * min(1.0, (float(step) + 1) / max(1, self.warmup))
        method = copy(self.method.for_optimizer(rule))
        vars(method).update(lr=lr, momentum=momentum, weight_decay=0.0)  # unchecked: the momentum may be a vector
        return _Step(method, lr, share, momentum, *rest)

    def _resting(self, g: Tensor) -> Tensor:
        """Return a mask [d] that is 1 for the parameters without a gradient, and 0 for all others.

        An absent parameter counts only where ``g`` [d] is 0, since a wrapper may have added other workers' gradients to
        it.
        """
        edges = [0, *(edge for span in self._absent for edge in span), len(g)]
        parts = g.split([stop - start for start, stop in pairwise(edges)])  # type: ignore[no-untyped-call]
        return torch.cat([1 - part.abs().sign() if k % 2 else torch.zeros_like(part) for k, part in enumerate(parts)])

    def _scale(self, step: _Step, square: Any, count: Tensor) -> Numbers:
        """The learning rate of each parameter divided by ``step.lr``, after ``count`` gradients in ``square``."""
        if not isinstance(self._first, Adam):
            return step.share
        k = max(1.0, float(count))
        return step.share / (1 - step.momentum**k) / ((square / (1 - step.beta2**k)).sqrt() + step.eps)  # type: ignore[no-any-return]

    def _prepared(self, s: OptimizerState, g: Tensor) -> tuple[_Step, Number, Any, Numbers]:
        """For the gradient ``g`` [d]: the settings, the L2 penalty to add, the new second moment, and the `_scale`."""
        x, count = s.state.x, s.state.step
        step, square = self._step(x, count), s.square
        kept = step.beta2
        if self._absent:  # no learning rate, no weight decay, and moments that do not decay
            rests, momentum = self._resting(g), step.momentum
            decay = 0.0 if _is_zero(step.weight_decay) else step.weight_decay * (1 - rests)
            step, kept = step._replace(share=step.share * (1 - rests), weight_decay=decay), kept + rests * (1 - kept)
            vars(step.method).update(momentum=0.0 if _is_zero(momentum) else momentum + rests * (1 - momentum))
        penalty = 0.0 if isinstance(self._first, AdamW) or _is_zero(step.weight_decay) else step.weight_decay * x
        if isinstance(self._first, Adam):
            total = _plus(g, penalty)
            square = kept * square + (1 - step.beta2) * (total * total)
        return step, penalty, square, self._scale(step, square, count + 1)

    def _inflow(self, step: _Step, d: Tensor) -> Tensor:
        """What the direction ``d`` [d] adds to the momentum."""
        return (1 - step.momentum) * d if isinstance(self._first, Adam) else d

    def _decays(self, step: _Step) -> bool:
        return isinstance(self._first, AdamW) and not _is_zero(step.weight_decay)

    def init_server(self, x: Tensor) -> OptimizerState:
        method = self._step(x, torch.zeros((), dtype=torch.float64)).method
        return OptimizerState(method.init_server(x), torch.zeros_like(x) if isinstance(self._first, Adam) else ())

    def admit(self, s: OptimizerState) -> tuple[OptimizerState, Any, Message]:
        state, own, reply = self._step(s.state.x, s.state.step).method.admit(s.state)
        s = s._replace(state=state)
        return s, *self.refresh(s, own, reply)

    def leave(self, s: OptimizerState, own: Any) -> OptimizerState:
        return s._replace(state=self._step(s.state.x, s.state.step).method.leave(s.state, own))

    def master(self, s: OptimizerState) -> Tensor:
        return s.state.x  # type: ignore[no-any-return]

    def refresh(self, s: OptimizerState, own: Any, reply: Message) -> tuple[Any, Message]:
        step = self._step(s.state.x, s.state.step)
        if not isinstance(step.method, Master):
            return step.method.refresh(s.state, own, reply)  # type: ignore[no-any-return]
        return self._reply(step, s.state, own, step.lr * self._scale(step, s.square, s.state.step))

    @property
    def has_sums(self) -> bool:
        return self.method.for_optimizer(grouped(self.rule)).has_sums

    def sums(self, s: OptimizerState, own: Any, msg: Tensor) -> tuple[Tensor, ...]:
        step, penalty, _, scale = self._prepared(s, msg)
        if not isinstance(step.method, Master):
            return ()
        stale = _stale(step.method, s.state, own, msg, penalty, scale)
        return step.method.correction.sums(s.state.memory, own.memory, stale)

    def serve(self, s: OptimizerState, own: Any, msg: Tensor, *sums: Tensor) -> tuple[OptimizerState, Any, Message]:
        step, penalty, square, scale = self._prepared(s, msg)
        if isinstance(step.method, Master):
            stale = _stale(step.method, s.state, own, msg, penalty, scale)
            state, own, reply = self._move(step, s.state, own, stale._replace(sums=sums), step.lr * scale)
        else:
            state = s.state
            if self._decays(step):
                state = state._replace(x=axpy(-step.lr * step.share * step.weight_decay, state.x, state.x))
            state, own, reply = step.method.serve(state, own, scale * self._inflow(step, _plus(msg, penalty)))
        return OptimizerState(state, square), own, reply

    def _move(
        self, step: _Step, s: MasterState, own: WorkerState, stale: Stale, lrs: Numbers
    ) -> tuple[MasterState, WorkerState, Message]:
        """`Master.serve` with a separate learning rate for each parameter."""
        master, x = step.method, s.x
        stale = stale._replace(sums=stale.sums or master.correction.sums(s.memory, own.memory, stale))
        d, memory, own_memory = master.correction.correct(s.memory, own.memory, stale)
        if self._decays(step):
            alone = stale._replace(g=torch.zeros_like(x), decay=step.weight_decay * x)
            x = axpy(-step.lr * step.share, master.correction.correct(s.memory, own.memory, alone)[0], x)
        x, shared, mine = master.move(x, s.mover, own.mover, self._inflow(step, d), lrs)
        if getattr(self._first, "nesterov", False) and not master.looks_ahead:
            change = master.velocity(shared, mine, d) - master.velocity(s.mover, own.mover, d)
            x = axpy(-lrs * step.momentum, change, x)
        s = MasterState(x, s.step + 1, shared, memory)
        return s, *self._reply(step, s, own._replace(mover=mine, memory=own_memory), lrs)

    def _reply(self, step: _Step, s: MasterState, own: WorkerState, lrs: Numbers) -> tuple[WorkerState, Message]:
        master = step.method
        if master.looks_ahead and not getattr(self._first, "nesterov", False):
            sent = master.sends(s.x, master.remove_worker(s.mover, own.mover), lrs)
        else:
            sent = master.sends(s.x, s.mover, lrs)
        return own._replace(at=s.step, sent=sent if master.correction.compares else ()), master.reply(s, sent)


def _stale(master: Master, s: MasterState, own: WorkerState, g: Tensor, penalty: Number, scale: Numbers) -> Stale:
    """The gradient as it is passed to a correction. The velocity includes the ``scale`` of the learning rates."""
    stale = master.stale(s, own, g)
    if isinstance(scale, float) and scale == 1:
        return stale._replace(decay=penalty)
    return stale._replace(decay=penalty, velocity=lambda: scale * stale.velocity())


def _is_zero(numbers: Numbers) -> bool:
    return not isinstance(numbers, Tensor) and numbers == 0


def _plus(g: Tensor, penalty: Number) -> Tensor:
    return g + penalty if isinstance(penalty, Tensor) else g


def server_rule(method: Method) -> Rule | None:
    """The rule that the server of ``method`` steps with; None if it has no server, or its own update equations."""
    parts = [getattr(method, f.name) for f in fields(method)]
    if isinstance(method, GradientServer):
        return next((part for part in parts if isinstance(part, Rule)), None)
    return next((server_rule(part) for part in parts if isinstance(part, Method)), None)


def with_server_rule[M: Method](method: M, rule: Rule) -> M:
    """``method`` with ``rule`` as its `server_rule`, for which it is put into a `ServerOptimizer` if necessary.

    Raises ``ValueError`` if the method cannot use ``rule``; the message names one that can.
    """
    for f in fields(method):
        part = getattr(method, f.name)
        if isinstance(part, Rule) and isinstance(method, GradientServer):
            return replace(method, **{f.name: rule})
        if isinstance(part, Method) and not isinstance(method, GradientServer):
            return replace(method, **{f.name: with_server_rule(part, rule)})
    runs: Method = method
    if isinstance(method, Master) and "for_optimizer" in vars(type(method)):  # a subclass may have other equations
        runs = method.for_optimizer(grouped(rule))
    if not only_sends_gradients(runs):
        raise ValueError(
            f"{type(method).__name__} has its own update rule at the workers and takes no optimizer: take "
            "DanaGA or GapAware, whose servers use its settings, or LocalSGD, whose workers step with it. EASGD "
            "does too, unless it is given a learning rate, momentum or weight decay"
        )
    assert isinstance(method, GradientServer)
    wrapped = ServerOptimizer(method, rule)
    _require_unset(method, grouped(rule))
    return wrapped  # type: ignore[return-value]


def _require_unset(method: GradientServer, rule: Grouped) -> None:
    """Raise ``ValueError`` if ``method`` was given a setting that the optimizer has with another value."""
    first = rule.groups[0]
    theirs = Settings.of(first, torch.zeros((), dtype=torch.float64))._asdict() | {"betas": getattr(first, "betas", ())}
    for f in fields(method):
        own = getattr(method, f.name)
        is_theirs = f.name in theirs and (f.name != "eps" or hasattr(method, "betas"))
        if is_theirs and own not in (f.default, theirs[f.name]):
            raise ValueError(
                f"{type(method).__name__} has {f.name} = {own!r}, and {type(first).__name__} has {theirs[f.name]!r}: "
                "remove the method's setting, so that it uses the optimizer's, or make them equal"
            )


def served_with[M: Method](method: M, rule: Rule | None) -> M:
    """`with_server_rule` if there is a ``rule`` and it fits; else ``method`` as it is. Workers report a mismatch."""
    try:
        return method if rule is None else with_server_rule(method, rule)
    except ValueError:
        return method
