"""`AllReduce` leaves the mean of the gradients to DDP's own reducer.

That takes it during the backward pass, so it overlaps with computing, and the script clips and scales the mean as it
expects. The worker then only records the steps.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

from ..core.method import Message, Method, RuleMethod
from ..core.periodic import PeriodicMethod
from ..methods.all_reduce import AllReduce


def keeps_reducer(method: Method) -> bool:
    """Whether DDP's own reducer goes on averaging the gradients under this ``method``."""
    return type(method) is AllReduce


def for_worker(method: Method) -> Method:
    """Return the method that a rank's worker runs: ``method`` itself, unless DDP's reducer does its work."""
    return _Averaged() if keeps_reducer(method) else method


@dataclass(frozen=True)
class _Averaged(RuleMethod, PeriodicMethod):
    """The method of a worker whose gradients DDP has averaged already. It exchanges nothing."""

    averages_all: ClassVar[bool] = True

    def contribute(self, w: Any) -> None:
        return None

    def absorb(self, w: Any, mean: Message | None) -> Any:
        return w
