"""Finds objects of other libraries that take a worker for the only process, and so would give wrong results.

These are metrics of torchmetrics and a plain ``Fabric``. A script gives them to no replica, so they are searched for.
"""

import weakref
from collections.abc import Iterator
from typing import Any

from .process import USE_REDUCE, WorkerProcess
from .process_group import has_process_group
from .script_objects import instances

FIRST, LAST = 2, 4
"""A metric belongs to the training if it counts on from each of these minibatches of a worker to the next."""
FABRICS = "lightning.fabric.fabric", "lightning_fabric.fabric"
PLAIN_FABRIC = (
    "its script has Lightning's own Fabric, whose is_global_zero is true at every worker, whose barrier and "
    "rank_zero_first do not wait, and whose all_reduce, all_gather and broadcast cover one worker: import Fabric from "
    "offbeat.integrations.fabric"
)

_tended = weakref.WeakValueDictionary[int, Any]()  # by id, because the hash of a metric changes


def take_care_of(metric: Any) -> None:
    """Leave it to the caller to complete a ``metric``, or to refuse it."""
    _tended[id(metric)] = metric


def refuse_plain_fabric(process: WorkerProcess) -> None:
    """Refuse the run if the script has a ``Fabric`` that does not know of the other workers."""
    fabrics = (fabric for module in FABRICS for fabric in instances(module, "Fabric"))
    if any(fabric.world_size == 1 and not hasattr(fabric, "_offbeat") for fabric in fabrics):
        process.refuse("process", PLAIN_FABRIC)


class MetricWatch:
    """Refuses the run if the training loop of a ``process`` updates a metric of torchmetrics."""

    def __init__(self, process: WorkerProcess) -> None:
        self.cure = USE_REDUCE
        self._process = process
        self._minibatches = 0
        self._counts: list[tuple[weakref.ref[Any], int]] = []

    def before_minibatch(self, *_: int) -> None:
        self._minibatches += 1
        metrics = list(self._updated())
        if self._minibatches == FIRST and not has_process_group():  # in which a metric sums by itself
            metrics = list(filter(_wants_all, instances("torchmetrics.metric", "Metric")))
        if self._minibatches == LAST and metrics:
            call = f"compute() of torchmetrics' {type(metrics[0]).__name__}"
            self._process.note_own_minibatches(call, self.cure, "metric")
            metrics = []
        self._counts = [(weakref.ref(one), one._update_count) for one in metrics]

    def _updated(self) -> Iterator[Any]:
        """The watched metrics that the last minibatch has updated."""
        for reference, count in self._counts:
            metric = reference()
            if metric is not None and metric._update_count > count and id(metric) not in _tended:
                yield metric


def _wants_all(metric: Any) -> bool:
    """Whether a metric is meant to cover all processes."""
    is_log = type(metric).__name__ == "_ResultMetric"  # of Lightning
    return getattr(metric, "sync_on_compute", False) and not is_log
