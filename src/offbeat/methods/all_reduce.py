"""All-reduce: synchronous SGD, the baseline of all other methods.

every step:  g <- mean_i g_i by all-reduce;   every worker takes the same step of the rule with g
"""

from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from torch import Tensor

from ..core.method import Message, RuleMethod
from ..core.periodic import PeriodicMethod
from ..core.tree import unused


class AllReduceState(NamedTuple):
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
