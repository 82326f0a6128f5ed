"""Synchronous SGD, with all gradients of a step or only with the first ones.

All-reduce: synchronous SGD, the baseline of all other methods.

every step:  g <- mean_i g_i by all-reduce;   every worker takes the same step of the rule with g

Backup workers: each synchronous step uses the first gradients that arrive, and ignores late ones.

each round:  N + b workers take gradients at theta;   theta <- theta - eta mean of the first N;   the last b are dropped
"""

from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from ..core.descent import SGD, Rule, count
from ..core.method import GradientServer, Message, RuleMethod
from ..core.periodic import PeriodicMethod
from ..core.tree import unused
from ..core.values import require, require_count, require_kind


class AllReduceState(NamedTuple):
    """A worker's state in synchronous SGD by all-reduce."""

    x: Tensor  # parameters, the same at all workers [d]
    rule: Any  # the rule's own state, the same at all workers
    g: Tensor  # this worker's own gradient, until it is averaged [d]


@dataclass(frozen=True)
class AllReduce(RuleMethod, PeriodicMethod):
    """Synchronous data parallelism: all workers take one step of any rule with the mean of their gradients.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    We know the paper from its text (algorithm 1).
    Differences from the paper: any rule may take the step. The paper's is Nesterov's, with a momentum that contains the
    learning rate. That of `SGD` does not, which matters only when the rate changes. n workers are equal to one worker
    with n times the batch, except for batch normalisation, which uses the minibatch of each worker by itself.
    Weight decay is part of the rule. Evaluation uses the model, which is the same at all workers. A worker that crashes
    is left out of all later means, and nothing else is lost. A newcomer gets the whole state of a worker at the next
    step, including the optimizer's.
    """

    in_place = has_one_model = averages_all = True
    passes_gradient = False

    def init(self, start: Tensor) -> AllReduceState:
        return AllReduceState(start, self.rule.init(start), unused(start))

    def local(self, w: AllReduceState, g: Tensor) -> AllReduceState:
        return w._replace(g=g)

    def moved(self, w: AllReduceState, x: Tensor, begins: bool) -> None:
        return None  # the workers would stay apart, because only gradients are averaged

    def contribute(self, w: AllReduceState) -> Tensor:
        return w.g

    def absorb(self, w: AllReduceState, mean: Message | None) -> AllReduceState:
        rule, x = self.rule.step(w.rule, w.x, cast(Tensor, mean))
        return AllReduceState(x, rule, unused(x))


class SynchronousState(NamedTuple):
    """The state of a server that waits for enough gradients before it takes a step."""

    x: Tensor  # parameters [d]
    rule: Any  # the rule's own state; its step is the number of the round
    sum: Tensor  # sum of the gradients of this round [d]
    received: Tensor  # number of these gradients, 0-dim
    waiting: Tensor  # present workers that have sent one of them, and wait for the end of the round, 0-dim
    workers: Tensor  # workers present, 0-dim


class SynchronousWorkerState(NamedTuple):
    """What the server of `BackupWorkers` keeps for one worker, to recognize a late gradient."""

    sent: Tensor  # the round whose parameters the worker was last sent, 0-dim
    until: Tensor  # the round that must end before it gets new ones, 0-dim


@dataclass(frozen=True)
class BackupWorkers(GradientServer):
    """Synchronous SGD at a server whose steps do not wait for the last ``backups`` workers.

    Chen, Pan, Monga, Bengio, Jozefowicz. Revisiting Distributed Synchronous SGD. ICLR 2016 workshop. arXiv:1604.00981.
    We have not checked this against the paper's text.
    Differences from the paper: any rule takes the step. A late gradient is recognised by the number of its round and
    ignored, and its worker gets the new parameters at once. Schedules count rounds.
    Weight decay is part of the rule and acts on the server's model, which is also evaluated.
    A round ends when all present workers except ``backups``, but at least one, have sent a gradient. Its step uses the
    mean of all gradients received. If a worker crashes while it waits for the end of the round, its gradient stays in
    the mean as an additional one, and the round still waits for as many of the others. A worker that leaves before it
    has sent a gradient is no longer waited for. A newcomer takes part in the current round, at the parameters of that
    round. If all workers leave, the round continues with the next ones that join.
    """

    gated = True
    combines = "mean"
    rule: Rule = SGD(0.05, momentum=0.9, nesterov=True)
    """The descent rule (optimizer) that applies the mean gradient of a round."""
    _: KW_ONLY
    backups: int = 0
    """The number of workers that a round does not wait for (b), at least 0; 0 is plain synchronous SGD."""

    def __post_init__(self) -> None:
        require_kind(self, "rule", Rule, "SGD(0.05)")
        require_count(self, "backups", least=0)

    def check(self, n: int) -> None:
        require(self, "backups", self.backups < n, f"must be below the number of workers, {n}")

    def horizon(self, gradients: int, workers: int) -> int:
        return max(1, gradients // workers)

    def init_server(self, x: Tensor) -> SynchronousState:
        return SynchronousState(x, self.rule.init(x), torch.zeros_like(x), count(x), count(x), count(x))

    def admit(self, s: SynchronousState) -> tuple[SynchronousState, SynchronousWorkerState, Tensor]:
        return s._replace(workers=s.workers + 1), SynchronousWorkerState(s.rule.step, s.rule.step - 1), s.x

    def leave(self, s: SynchronousState, own: SynchronousWorkerState) -> SynchronousState:
        waiting = torch.where(own.until == s.rule.step, s.waiting - 1, s.waiting)  # it was one of them
        return self.close(s._replace(waiting=waiting, workers=s.workers - 1))

    def serve(
        self, s: SynchronousState, own: SynchronousWorkerState, msg: Tensor
    ) -> tuple[SynchronousState, SynchronousWorkerState, Tensor]:
        in_time = own.sent == s.rule.step
        until = torch.where(in_time, s.rule.step, s.rule.step - 1)
        total = torch.where(in_time, s.sum + msg, s.sum)
        s = self.close(s._replace(sum=total, received=s.received + in_time, waiting=s.waiting + in_time))
        return s, SynchronousWorkerState(s.rule.step, until), s.x

    def close(self, s: SynchronousState) -> SynchronousState:
        """The state after the step of the current round if that is complete, else the state as it is.

        A worker waits only after it has sent its gradient, so the round is complete at the latest when all present
        workers wait. When a waiting worker leaves, both sides of the comparison fall by one, so this does not end the
        round.
        """
        complete = s.waiting >= (s.workers - self.backups).clamp(min=1.0)
        rule, x = self.rule.step(s.rule, s.x, s.sum / s.received.clamp(min=1.0))
        x, total = torch.where(complete, x, s.x), torch.where(complete, 0.0, s.sum)
        kept = rule._make(torch.where(complete, new, old) for new, old in zip(rule, s.rule, strict=True))
        received, waiting = torch.where(complete, 0.0, s.received), torch.where(complete, 0.0, s.waiting)
        return SynchronousState(x, kept, total, received, waiting, s.workers)

    def ready(self, s: SynchronousState, own: SynchronousWorkerState, clock: int, slowest: int) -> bool:
        return bool(own.until < s.rule.step)

    def refresh(
        self, s: SynchronousState, own: SynchronousWorkerState, reply: Tensor
    ) -> tuple[SynchronousWorkerState, Tensor]:
        return own._replace(sent=s.rule.step), s.x

    def master(self, s: SynchronousState) -> Tensor:
        return s.x
