"""Descriptions of a worker's model. By them a host checks that all workers have the same one, and writes its files."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Literal, NamedTuple

import torch

from ...model.layout import Layout

STATE_DTYPES = {
    str(d): d for d in vars(torch).values() if isinstance(d, torch.dtype) and not str(d).startswith("torch.q")
}
"""The dtypes that frozen parameters and buffers may have, by name: all of torch except the quantized ones."""
SMALL = 4 << 20
"""The most bytes of frozen parameters and buffers that the first worker sends to any host: see `StateAccount.small`."""


class StateEntry(NamedTuple):
    """A frozen parameter or a buffer."""

    name: str
    shape: tuple[int, ...]
    dtype: str  # a key of `STATE_DTYPES`
    buffer: bool  # else it is a frozen parameter

    @property
    def bytes(self) -> int:
        """The size of its data."""
        return math.prod(self.shape) * STATE_DTYPES[self.dtype].itemsize

    @property
    def valid(self) -> bool:
        """Whether dtype and shape are valid. Entries come from other processes, which may send anything."""
        return self.dtype in STATE_DTYPES and min(self.shape, default=0) >= 0

    def __str__(self) -> str:
        kind = "buffer" if self.buffer else "frozen parameter"
        return f"{kind} {self.name[:200]} {list(self.shape)} of {self.dtype.removeprefix('torch.')}"


class StateAccount(NamedTuple):
    """The description of a model's frozen parameters and buffers that a worker sends to its host."""

    entries: Sequence[StateEntry] = ()
    keys: Sequence[tuple[str, str]] = ()
    """Each key of the module's ``state_dict``, with the name of its tensor. Tied parameters have several keys, one
    name."""
    digests: Sequence[int | None] = ()
    """The digest of each entry (`digests.digest`); None for an entry that is not compared."""
    whole: bool = True
    """Whether this is the whole model. False if it is sharded over the ranks of a worker."""
    sums: Sequence[int] = ()
    """The `digests.WordSum` of each entry, for a run that has stored no digests; empty: not known."""
    earlier: Sequence[int] = ()
    """Of a worker that joins again: the digest of each entry, for a host that has lost the run's. Else empty."""

    @property
    def small(self) -> set[int]:
        """The entries that travel even if no worker needs them: the smallest ones, up to `SMALL` bytes in all. A
        sharded model has none."""
        ordered = sorted((entry.bytes, k) for k, entry in enumerate(self.entries) if self.whole)
        totals = accumulate(size for size, _ in ordered)
        return {k for (_, k), total in zip(ordered, totals, strict=True) if total <= SMALL}

    @property
    def valid(self) -> bool:
        """Whether the description is valid, as far as it can be checked."""
        count = len(self.entries)
        complete = len(self.digests) == count and {len(self.sums), len(self.earlier)} <= {0, count}
        return complete and all(entry.valid for entry in self.entries)


class ModelDescription(NamedTuple):
    """What a host needs to write the model's files. It names no file: the host chooses those by ``library``."""

    dtypes: Sequence[str] = ()
    """The dtype of each trainable parameter, as a key of `STATE_DTYPES`; empty: all have that of the vector."""
    library: Literal["torch", "transformers", "peft"] = "torch"
    """The library that is to load the safetensors."""
    names: Sequence[tuple[str, str]] = ()
    """The name of each tensor in the safetensors, and its key in the ``state_dict``. Empty: all, under their keys."""
    config: str = ""
    """The JSON of the model's configuration, or of the adapter's; empty: it has none."""
    generation_config: str = ""
    """The JSON of the model's settings for generating text; empty: it has none."""

    def defect(self, layout: Layout) -> str:
        """Why this cannot describe a model with ``layout``; empty if it can. Other processes may send anything."""
        if len(self.dtypes) not in (0, len(layout)):
            return f"the worker names {len(self.dtypes):,} dtypes for {len(layout):,} parameters"
        for entry, dtype in zip(layout, self.dtypes, strict=False):
            if dtype not in STATE_DTYPES or not STATE_DTYPES[dtype].is_floating_point:
                return f"the worker's parameter {entry} is of {dtype[:50]!r}, which is no floating-point dtype here"
        return ""

    def difference(self, run: ModelDescription, layout: Layout) -> str:
        """The first parameter whose dtype differs from the ``run``'s, for a message; empty if there is none."""
        for entry, ours, theirs in zip(layout, self.dtypes, run.dtypes, strict=False):
            if ours != theirs:
                return f"parameter {entry} is of {ours} in the worker's model and of {theirs} in the run's"
        return ""

    def content(self) -> dict[str, Any]:
        """The fields as plain values, to be saved in a file for `restored`."""
        return self._asdict() | {"dtypes": list(self.dtypes), "names": [list(pair) for pair in self.names]}

    @classmethod
    def restored(cls, content: dict[str, Any]) -> ModelDescription:
        """The description whose `content` this is."""
        return cls(**content)._replace(names=[(name, key) for name, key in content["names"]])


def difference(worker_layout: Sequence[object], run_layout: Sequence[object], what: str = "parameter") -> str:
    """The first difference between a worker's layout and the run's, for a message; empty if there is none. ``what`` is
    the kind of the entries, which the message numbers."""
    for k in range(max(len(worker_layout), len(run_layout))):
        worker, run = (layout[k] if k < len(layout) else "none" for layout in (worker_layout, run_layout))
        if worker != run:
            return f"{what} {k} is {worker} in the worker's model and {run} in the run's"
    return ""
