"""The main memory that a host and a worker need for a model and a method, known before the model has arrived."""

import math
from collections.abc import Iterable
from typing import NamedTuple

import torch

from ....core.descent import SGD, Adam, Grouped, Rule
from ....core.gossip import GossipMethod
from ....core.lr import local_rule
from ....core.membership import common_part
from ....core.method import Method, ServerMethod
from ....core.periodic import PeriodicMethod
from ....core.tree import is_unused, leaves

MIN_STAGING = 1 << 26
"""Bytes of large payloads that may always be under way at once."""
PROCESS = 250_000_000
"""Bytes that Python, torch and offbeat take without a model."""
MANY_COPIES = 8
"""More copies of the model than a worker keeps. One with room for these need not run the method to count its own."""


class Needs(NamedTuple):
    """The main memory that a host needs for a model and a method, in bytes and by purpose."""

    model: int
    """One vector of the model, or of the host's part of it."""
    shared: int
    """The state that does not depend on the number of workers."""
    per_worker: int
    staging: int
    """Payloads that are under way, and packed messages that the method keeps."""
    is_server: bool = True

    @classmethod
    def of(cls, method: Method, parameters: int, dtype: torch.dtype, staging: int) -> Needs:
        """The needs of ``method`` for a vector of ``parameters`` elements. A coordinator keeps one model, and the
        vectors that its peers have in common."""
        model, staging = parameters * dtype.itemsize, max(MIN_STAGING, staging)
        if not isinstance(method, ServerMethod):
            common = common_part(method, method.for_model(64, {}).init(torch.zeros(64)))
            more = model * (_stored(t for t in common.values() if t.dim()) // 64)
            return cls(model, model + more, 0, staging + more, is_server=False)  # new ones arrive beside the old
        size = 64 * method.fragments
        small, large = _state_bytes(method, size, dtype), _state_bytes(method, 2 * size, dtype)
        # the difference leaves out what does not grow with the model, such as counters
        shared, per_worker = ((b - a) * parameters // size for a, b in zip(small, large, strict=True))
        kept = sum(t.dtype is torch.uint8 for t in leaves(method.for_probe(size).init_server(torch.zeros(size))))
        return cls(model, shared, per_worker, staging + kept * method.packed(parameters))

    def total(self, workers: int) -> int:
        """All that the host needs for ``workers`` workers."""
        return self.shared + workers * self.per_worker + self.staging + PROCESS

    def describe(self, workers: int) -> str:
        """The total and its parts, for the log."""
        each = f"{amount(self.per_worker)} for each worker, " if self.per_worker else ""
        return (
            f"this host needs {amount(self.total(workers))} of memory for a model of {amount(self.model)} and "
            f"{workers:,} worker{'' if workers == 1 else 's'} ({amount(self.shared)} of state, {each}"
            f"{amount(self.staging)} for messages, {amount(PROCESS)} for the process)"
        )

    def shortage(self, workers: int, limit: float, may_shard: bool = True) -> str:
        """A message with the cures if ``limit`` bytes are too few for ``workers`` workers; else an empty text.
        ``may_shard``: whether the run could have several servers."""
        if self.total(workers) <= limit:
            return ""
        cures = ["give it more memory"]
        if self.per_worker and (fitting := int((limit - self.total(0)) // self.per_worker)) > 0:
            cures.append(f"use at most {fitting:,} worker{'' if fitting == 1 else 's'}")
        if (room := limit - PROCESS - MIN_STAGING) > 0:
            if self.shared + self.per_worker > self.model:
                shards = math.ceil((self.total(workers) - PROCESS) / (limit - PROCESS))
                if may_shard and self.is_server:
                    cures.append(f"divide the model among {shards:,} or more such machines (offbeat server --shard)")
                if 2 * self.model <= room:
                    cures.append("use a method whose host keeps only the model, such as LocalSGD")
            cures.append("train fewer parameters, as with LoRA, which changes the model")
        return (
            f"{self.describe(workers)}, and has {amount(limit)}: {', or '.join(cures)}; "
            "--memory-limit overrides the limit of the machine or container"
        )


def _state_bytes(method: ServerMethod, size: int, dtype: torch.dtype) -> tuple[int, int]:
    """The bytes of the shared state, and of that for one worker, for a model of ``size`` parameters. Packed
    numbers do not count, because their size is not proportional to that of a small model."""
    method = method.for_probe(size)
    shared = method.admit(method.init_server(torch.zeros(size, dtype=dtype)))[0]
    own = method.admit(shared)[1]  # that of a lone worker may refer to the shared state
    first, second = (
        sum(t.nbytes for t in leaves(state) if t.dtype is not torch.uint8 and not is_unused(t))
        for state in (shared, own)
    )
    return first, second


def worker_copies(method: Method) -> int:
    """How many vectors of the model's size a worker of ``method`` keeps in main memory at least, beyond a plain loop.

    They are those of its state, without the parameters and the slots of its rule, and those for its peers' messages.
    """
    size = 64 * (method.fragments if isinstance(method, ServerMethod) else 1)

    def numbers(size: int) -> int:
        x, rule = torch.zeros(size), local_rule(method)
        if isinstance(method, ServerMethod):
            probe = method.for_probe(size)
            state = probe.init(probe.admit(probe.init_server(x))[2])
        else:
            state = method.for_model(size, {}).init(x)
        slots = () if rule is None else leaves(rule.init(x))
        return _stored(leaves(state)) - _stored(slots) - size

    messages = 2 if isinstance(method, GossipMethod) else 1 if isinstance(method, PeriodicMethod) else 0
    return max(0, (numbers(2 * size) - numbers(size)) // size) + messages


def training_copies(method: Method, optimizer: Rule | None) -> int:
    """How many vectors like the parameters a worker has on its device at least, once it trains: these, their gradients,
    and the state of its ``optimizer``, unless the server of ``method`` takes the steps. None: its state is unknown."""
    rule = optimizer.groups[0] if isinstance(optimizer, Grouped) else optimizer
    slots = 2 if isinstance(rule, Adam) else 1 if isinstance(rule, SGD) and rule.momentum else 0
    return 2 if local_rule(method) is None else 2 + slots


def _stored(tensors: Iterable[torch.Tensor]) -> int:
    """How many floating-point numbers the ``tensors`` take memory for. One that is `core.tree.unused` takes none."""
    return sum(t.numel() for t in tensors if t.is_floating_point() and all(t.stride()))


def worker_shortage(method: Method, model: int, in_use: int, limit: float) -> str:
    """A message with the cures if ``limit`` bytes are too few for a worker; else an empty text.

    One vector has ``model`` bytes, and the script needs ``in_use`` bytes without the method.
    """
    copies = worker_copies(method) if in_use + MANY_COPIES * model > limit else 0
    if in_use + copies * model <= limit or not copies:
        return ""
    cures = [
        "give it more memory (in WSL: memory= in .wslconfig)",
        "train fewer parameters, as with LoRA, which changes the model",
    ]
    if in_use < limit:
        cures.append(f"use a method with fewer copies, such as {'LocalSGD' if in_use + model <= limit else 'DanaZero'}")
    return (
        f"this worker needs at least {amount(in_use + copies * model)} of main memory ({amount(in_use)} for the "
        f"script, and {amount(copies * model)} for the copies of the model that {method.name} keeps), and has "
        f"{amount(limit)}: {', or '.join(cures)}; OFFBEAT_MEMORY=GB overrides the limit of the machine or "
        "container"
    )


def amount(count: float) -> str:
    """``count`` bytes in the unit that suits them."""
    if count >= 1e9:
        return f"{count / 1e9:,.1f} GB"
    return f"{count / 1e6:.0f} MB" if count >= 1e7 else f"{count / 1e3:,.0f} kB" if count >= 1e3 else f"{count:.0f} B"
