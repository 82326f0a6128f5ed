"""Hierarchical local SGD: workers average often within their group, and less often over all groups.

after each ``GroupSGD.period`` steps:                        x_i <- mean of x_j over the group of i
after each ``HierarchicalSGD.period`` of these periods:      x_i <- mean of x_j over all workers
"""

from dataclasses import dataclass

from ..core.method import Local
from ..core.periodic import InnerMethod, OuterMethod
from ..core.topology import Members
from ..core.values import require_count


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
