"""Gossiping SGD: workers average their models with random partners, by pull or push, in rounds or asynchronously.

pull:  i draws j;      x_i <- (x_i + s_j) / 2,   where s_j is x_j right after the last step of j
push:  i sends to j;   x_j <- (x_j + x_i) / 2,   or with equal weights the mean of x_j and all that have arrived
"""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, fields
from typing import Any, NamedTuple, cast

from torch import Tensor

from ..core.gossip import AveragingGossipMethod, PairGossipMethod, PushGossipMethod
from ..core.method import Descending, Method
from ..core.topology import RandomPeer, RandomPull, Topology
from ..core.values import require


def _repr_without(method: Method, name: str, default: bool) -> str:
    """The ``repr`` of a method, without the field ``name`` if that has its ``default``.

    This is the text of releases without that field, by which a worker recognises its stored optimizer state.
    """
    values = {each.name: getattr(method, each.name) for each in fields(method) if each.repr}
    shown = [f"{key}={value!r}" for key, value in values.items() if key != name or value != default]
    return f"{type(method).__qualname__}({', '.join(shown)})"


class Pulling(NamedTuple):
    """The state of a worker of `PullGossip`."""

    x: Tensor  # parameters (x_i) [d]
    rule: Any  # the rule's own state
    shown: Tensor  # parameters right after the last step, which other workers fetch (s_i) [d]


@dataclass(frozen=True)
class PullGossip(PairGossipMethod):
    """Asynchronous pull gossip: at each step a worker fetches a random worker's model, and averages its own with it.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    We know the paper from its text (algorithm 3 and appendix 6.2), and from its first author's program.
    Differences from the paper: by default the other model is fetched while the gradient is computed. The authors mainly
    used their other form, which waits for it: see ``overlaps``. A worker never draws itself. Any rule may take the step,
    and the momentum of `SGD` does not contain the learning rate.
    As in that program, a worker serves the model of its last step, as it was before its own average. Momentum stays at
    the worker. The mean of all models is not conserved: a fetched model is half a step old on average, so the mean moves
    about 4/5 as far as that of all-reduce.
    Weight decay is part of the rule. Evaluation uses the mean of all models. If a worker leaves or crashes, its own
    progress is lost. A newcomer copies the model of a running worker.
    """

    in_place = passes_gradient = True
    _: KW_ONLY
    overlaps: bool = True  # type: ignore[misc]
    """Whether a worker fetches the other model while it computes its gradient. If False, it waits for that model after
    its step, and computes the next gradient at the average. The paper's experiments mainly do that."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "overlaps", self.overlaps in (True, False), "must be True or False")

    def __repr__(self) -> str:
        return _repr_without(self, "overlaps", True)

    def init(self, start: Tensor) -> Pulling:
        return Pulling(start, self.rule.init(start), start)

    def local(self, w: Pulling, g: Tensor) -> Pulling:
        rule, x = self.rule.step(w.rule, w.x, g)
        return Pulling(x, rule, x)

    def load(self, w: Pulling, x: Tensor) -> Pulling:
        return w._replace(x=x, shown=x)

    def offer(self, w: Pulling) -> tuple[()]:
        return ()

    def meet(self, w: Pulling, msg: tuple[()]) -> tuple[Pulling, Tensor]:
        return w, w.shown

    def settle(self, w: Pulling, reply: Tensor) -> Pulling:
        return w._replace(x=0.5 * (w.x + reply))


@dataclass(frozen=True)
class PushGossip(PushGossipMethod):
    """Asynchronous push gossip: after each step a worker sends its model to a random one, which averages it in.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    We know the paper from its text (algorithm 4).
    Differences from the paper: by default a worker averages with each received model in turn. The paper weights them
    equally: see ``equal_weights``. A worker never draws itself. Any rule may take the step, and the momentum of `SGD`
    does not contain the learning rate.
    Received models are merged before the next gradient. Momentum stays at the worker. The mean of all models is not
    conserved: a model waits for the end of its receiver's step, so with either weights the mean moves about 0.85 times
    as far as that of all-reduce.
    Weight decay is part of the rule. Evaluation uses the mean of all models. If a worker leaves or crashes, the progress
    that it has not sent is lost. A newcomer copies the model of a running worker.
    """

    _: KW_ONLY
    equal_weights: bool = False
    """Whether a worker takes the plain mean of its own model and all that have arrived during its step, as in the
    paper. If False, it averages with one after the other, so that the last one has half of the weight."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "equal_weights", self.equal_weights in (True, False), "must be True or False")

    def __repr__(self) -> str:
        return _repr_without(self, "equal_weights", False)

    def send(self, w: Descending) -> tuple[Descending, Tensor]:
        return w, w.x

    def receive(self, w: Descending, msg: Tensor) -> Descending:
        return w._replace(x=0.5 * (w.x + msg))

    def receive_all(self, w: Descending, msgs: Sequence[Tensor]) -> Descending:
        if not (self.equal_weights and msgs):
            return cast(Descending, super().receive_all(w, msgs))
        return w._replace(x=sum(msgs, w.x) / (1 + len(msgs)))


@dataclass(frozen=True)
class SyncPullGossip(AveragingGossipMethod):
    """Pull gossip in rounds: all workers take a step, and then each averages its model with that of a random worker.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    We know the paper from its text. This is algorithm 3 in the synchronous form of its analysis.
    Differences from the paper: a worker never draws itself, and any rule may take the step.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPull()
    """Which worker receives from which in each round."""


@dataclass(frozen=True)
class SyncPushGossip(AveragingGossipMethod):
    """Push gossip in rounds: all workers take a step, and then each sends its model to one random worker.

    Jin, Yuan, Iandola, Keutzer. How to scale distributed deep learning? arXiv:1611.04581.
    We know the paper from its text. This is algorithm 4, in rounds: a worker takes the plain mean of its own model and
    all that it receives.
    Differences from the paper: a worker never draws itself, and any rule may take the step.
    Weight decay is part of the rule. Evaluation uses the mean of all models, which is conserved in expectation only.
    """

    _: KW_ONLY
    topology: Topology = RandomPeer()
    """Which worker sends to which in each round."""
