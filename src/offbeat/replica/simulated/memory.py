"""The main memory that the simulated workers of a script need."""

from typing import NamedTuple

import torch

from ..._base.cpus import memory, memory_in_use
from ...auto.choice import Automatic
from ...core.method import Method, ServerMethod
from ...core.rates import local_rule
from ...runtime.protocol.hosting.needs import Needs, amount, worker_copies
from ..optim.optimizer import OptimizerBinding

WORKING_COPIES = 16
"""Vectors beside the states: the first and the best model, the sums for the trace, and the terms of a handler."""


class SimulatedNeeds(NamedTuple):
    """An estimate of the main memory that simulated workers need besides the script's own, in bytes."""

    shared: int
    per_worker: int
    workers: int

    @classmethod
    def of(cls, method: Method, binding: OptimizerBinding, workers: int) -> SimulatedNeeds:
        """An estimate for ``workers`` workers of ``method``, which the ``binding`` has given the script's optimizer."""
        size, dtype = sum(binding.flat.sizes), binding.flat.dtype
        vector = size * dtype.itemsize
        method = method.adding() if isinstance(method, Automatic) and workers > 1 else method
        if binding.rule is not None:
            slots = binding.rule.slot_count()
        else:
            slots = 0 if (rule := local_rule(method)) is None else len(rule.slots(rule.init(torch.zeros(2))))
        is_shared = method.has_one_model and binding.rule is not None  # see `SimulatedRule`
        own = worker_copies(method) + (0 if is_shared else 1 + slots)
        server = Needs.of(method, size, dtype, 0) if isinstance(method, ServerMethod) else Needs(vector, 0, 0, 0)
        return cls(server.shared + WORKING_COPIES * vector, server.per_worker + own * vector, workers)

    @property
    def total(self) -> int:
        return self.shared + self.workers * self.per_worker

    def __str__(self) -> str:
        who = f"{self.workers:,} workers need" if self.workers > 1 else "1 worker needs"
        each = f" ({amount(self.per_worker)} for each)" if self.workers > 1 else ""
        return f"{who} about {amount(self.total)} of main memory{each}, beside that of the script"

    def require(self, gigabytes: float | None) -> None:
        """Raise ``ValueError`` unless they fit into these ``gigabytes``, or for None into the machine or container."""
        limit = memory() if gigabytes is None else 1e9 * gigabytes
        if self.total <= (free := limit - memory_in_use()):
            return
        fitting = int((free - self.shared) // max(1, self.per_worker))
        cure = f"Simulate at most {fitting:,}" if fitting > 0 else "Train fewer parameters"
        raise ValueError(
            f"{self}, and {amount(max(0, free))} of {amount(limit)} are left. {cure}, or set another limit with --memory"
        )
