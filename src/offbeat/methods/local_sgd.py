"""Local SGD: every worker takes H steps on its own, and then all continue from the mean of their parameters.

x_i <- x_i - eta g_i;        after each H-th step:  x_i <- mean_j x_j

hierarchical:
    after each ``GroupSGD.period`` steps:                        x_i <- mean of x_j over the group of i
    after each ``HierarchicalSGD.period`` of these periods:      x_i <- mean of x_j over all workers
"""

from dataclasses import dataclass

from ..core.method import Local
from ..core.periodic import InnerMethod, OuterMethod
from ..core.topology import Members
from ..core.values import require_count


@dataclass(frozen=True)
class LocalSGD(OuterMethod):
    """Local SGD: workers average their parameters every ``period`` steps.

    Stich. Local SGD Converges Fast and Communicates Little. ICLR 2019. arXiv:1805.09767. With Adam as the rule it is
    local Adam, and with ``buffering="average"`` double averaging (Yu et al. 2019). With a gossip method as ``inner`` it
    is that method with exact averages in between.
    We have not checked this against the paper's text. We know the method from the code of post-local SGD.
    Differences from the paper: any rule or inner method may be used. Momentum stays at the worker, unless ``buffering``
    is set.
    Weight decay is part of the rule. Evaluation uses the mean of all models. If a worker crashes, its steps since the
    last average are lost. A newcomer starts at an average, with an empty optimizer state.
    """


@dataclass(frozen=True)
class PostLocalSGD(OuterMethod):
    """Post-local SGD: workers average at every step until ``start``, and then every ``period`` steps.

    Lin, Stich, Patel, Jaggi. Don't Use Large Mini-Batches, Use Local SGD. ICLR 2020. arXiv:1808.07217.
    We know the paper from the authors' code, and not from its text.
    Differences from the paper: the switch comes at a certain step of each worker, not at an epoch. That code's example
    switches when the learning rate first decays. As in that code, parameters are averaged in both phases, and
    momentum stays at the worker.
    Weight decay is part of the rule. Evaluation uses the mean of all models. Joining, leaving and crashing are as in
    `LocalSGD`.
    """

    start: int = 100
    """Steps of each worker before it averages only every ``period`` steps, at least 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_count(self, "start", least=0)

    def length(self, done: int) -> int:
        return self.period if done >= self.start else 1

    @property
    def length_constant_from(self) -> float:
        return self.start


@dataclass(frozen=True)
class GroupSGD(OuterMethod):
    """Local SGD within groups of ``size`` workers, for instance the workers of one machine, and never across groups.

    The inner level of Lin, Stich, Patel, Jaggi. Don't Use Large Mini-Batches, Use Local SGD. ICLR 2020.
    arXiv:1808.07217 (hierarchical local SGD). Another periodic method around it connects the groups, as in
    `HierarchicalSGD`. By itself it trains a separate model in each group.
    We have not checked this against the paper's text.
    Differences from the paper: groups are cut from the sorted list of running workers, and are formed again when a
    worker has left.
    Weight decay is part of the rule. Evaluation uses the mean of all models. Joining, leaving and crashing are as in
    `LocalSGD`.
    """

    period: int = 4
    """Steps of ``inner`` between two averages of a group, at least 1."""
    size: int = 4
    """Members of a group, at least 1; the last group may be smaller."""

    def __post_init__(self) -> None:
        super().__post_init__()
        require_count(self, "size")

    def group(self, node: int, members: Members) -> Members:
        first = members.index(node) // self.size * self.size
        return members[first : first + self.size]


@dataclass(frozen=True)
class HierarchicalSGD(OuterMethod):
    """Hierarchical local SGD: ``period`` averages within the groups of a `GroupSGD`, then one over all workers.

    Lin, Stich, Patel, Jaggi. Don't Use Large Mini-Batches, Use Local SGD. ICLR 2020. arXiv:1808.07217 (hierarchical
    local SGD).
    We have not checked this against the paper's text.
    Differences from the paper: any number of levels is possible, by nesting ``GroupSGD(inner=GroupSGD(...))``.
    Weight decay is part of the rule. Evaluation uses the mean of all models. Joining, leaving and crashing are as in
    `LocalSGD`.
    """

    inner: InnerMethod = GroupSGD(Local())
    """The inner level: averages within groups."""
    period: int = 4
    """The number of averages of the inner level between two averages over all workers, at least 1."""
