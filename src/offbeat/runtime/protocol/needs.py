"""`Needs`: the main memory that a host needs for a model and a method, known before the model has arrived."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from ...core.method import Method, ServerMethod
from ...core.tree import leaves

MIN_STAGING = 1 << 26
"""Bytes of large payloads that may always be under way at once."""
PROCESS = 250_000_000
"""Bytes that Python, torch and offbeat take without a model."""


class Needs(NamedTuple):
    """The memory of a host, in bytes."""

    model: int
    """One vector of the model, or of the host's part of it."""
    shared: int
    """The state that does not depend on the number of workers."""
    per_worker: int
    staging: int
    """Payloads that are under way, and packed messages that the method keeps."""

    @classmethod
    def of(cls, method: Method, parameters: int, dtype: torch.dtype, staging: int) -> Needs:
        """The needs of ``method`` for a vector of so many ``parameters``. A coordinator keeps one model."""
        model, staging = parameters * dtype.itemsize, max(MIN_STAGING, staging)
        if not isinstance(method, ServerMethod):
            return cls(model, model, 0, staging)
        size = 64 * method.fragments
        small, large = _state_bytes(method, size, dtype), _state_bytes(method, 2 * size, dtype)
        # the difference leaves out what does not grow with the model, such as counters
        shared, per_worker = ((b - a) * parameters // size for a, b in zip(small, large, strict=True))
        kept = sum(t.dtype is torch.uint8 for t in leaves(method.for_probe(size).init_server(torch.zeros(size))))
        return cls(model, shared, per_worker, staging + kept * method.packed(parameters))

    def total(self, workers: int) -> int:
        """All that the host needs for so many ``workers``."""
        return self.shared + workers * self.per_worker + self.staging + PROCESS

    def describe(self, workers: int) -> str:
        """The total and its parts, for the log."""
        each = f"{amount(self.per_worker)} for each worker, " if self.per_worker else ""
        return (
            f"this host needs {amount(self.total(workers))} of memory for a model of {amount(self.model)} and "
            f"{workers:,} worker{'s' * (workers != 1)} ({amount(self.shared)} of state, {each}"
            f"{amount(self.staging)} for messages, {amount(PROCESS)} for the process)"
        )

    def shortage(self, workers: int, limit: float) -> str:
        """A message with the cures if ``limit`` bytes are too few for so many ``workers``; else an empty text."""
        if self.total(workers) <= limit:
            return ""
        cures = ["give it more memory"]
        if self.per_worker and (fitting := int((limit - self.total(0)) // self.per_worker)) > 0:
            cures.append(f"take at most {fitting:,} worker{'s' * (fitting != 1)}")
        if (room := limit - PROCESS - MIN_STAGING) > 0:
            if self.shared + self.per_worker > self.model:
                shards = math.ceil((self.total(workers) - PROCESS) / (limit - PROCESS))
                cures.append(f"divide the model among {shards:,} or more such machines (offbeat server --shard)")
                if 2 * self.model <= room:
                    cures.append("take a method without a server, such as DiLoCo")
            cures.append("train fewer parameters, as with LoRA")
        return (
            f"{self.describe(workers)}, and has {amount(limit)}: {', or '.join(cures)}; "
            "--memory sets another limit than that of the machine or container"
        )


def _state_bytes(method: ServerMethod, size: int, dtype: torch.dtype) -> tuple[int, int]:
    """The bytes of the shared state, and of that for one worker, for a model of ``size`` parameters. Packed
    numbers do not count, because their size is not proportional to that of a small model."""
    method = method.for_probe(size)
    shared, own, _ = method.admit(method.init_server(torch.zeros(size, dtype=dtype)))
    first, second = (sum(t.nbytes for t in leaves(state) if t.dtype is not torch.uint8) for state in (shared, own))
    return first, second


def amount(count: float) -> str:
    """``count`` bytes in the unit that suits them."""
    if count >= 1e9:
        return f"{count / 1e9:,.1f} GB"
    return f"{count / 1e6:.0f} MB" if count >= 1e7 else f"{count / 1e3:,.0f} kB" if count >= 1e3 else f"{count:.0f} B"
