"""How a worker's model is described to the host, which checks that all workers have the same one and writes its files.

A `StateAccount` describes the frozen parameters and buffers. A `ModelDescription` describes the files that a library
such as transformers would save.

The tensors in those files may follow from the model's by cutting, permuting and joining. A worker learns these
`Conversion` steps from the library (`runtime.worker.describe`). A host takes them forwards to write a result, and
backwards to read pretrained weights. So it needs neither the library nor the model's class.
"""

import contextlib
import math
import re
from collections.abc import Mapping, Sequence, Set
from functools import lru_cache
from itertools import accumulate
from typing import Any, Literal, NamedTuple

import msgspec
import torch
from torch import Tensor

from ..model.layout import Layout


class StridedView(NamedTuple):
    """Selects elements of the contiguous tensor with the name ``source``, by the arguments of ``Tensor.as_strided``."""

    source: str  # a key of the model's ``state_dict``, or the name of an earlier `Conversion`
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    def fits(self, size: int) -> bool:
        """Whether it lies inside of a source of ``size`` elements."""
        last = self.offset + sum((n - 1) * step for n, step in zip(self.shape, self.stride, strict=True))
        return 0 in self.shape or last < size

    def of(self, source: Tensor) -> Tensor:
        return source.as_strided(self.shape, self.stride, source.storage_offset() + self.offset)


class Conversion(NamedTuple):
    """Says how to make the tensor ``name`` of a library's files: join the ``views`` along ``dim``."""

    name: str
    views: Sequence[StridedView]
    dim: int

    @property
    def shape(self) -> tuple[int, ...]:
        first = self.views[0].shape
        return tuple(sum(view.shape[k] for view in self.views) if k == self.dim else n for k, n in enumerate(first))

    @property
    def valid(self) -> bool:
        """Whether the views can be joined. Other processes may send anything."""
        others = {(len(v.shape), v.shape[: self.dim], v.shape[self.dim + 1 :]) for v in self.views}
        return len(others) == 1 and all(
            0 <= self.dim < len(v.shape) == len(v.stride) and min(*v.shape, *v.stride, v.offset) >= 0
            for v in self.views
        )


class Converted:
    """Reads tensors by name: those of the ``state_dict`` ``model``, and those that the ``conversions`` make of them.

    Converted tensors are computed when they are read, so that they need not be in memory all at once.
    """

    def __init__(self, model: Mapping[str, Tensor], conversions: Sequence[Conversion]) -> None:
        self._model, self._conversions = model, {conversion.name: conversion for conversion in conversions}
        self.outlines = dict(model)
        """For each tensor that can be read, one with its shape and dtype."""
        for name, views, _ in conversions:
            if all(v.source in self.outlines and v.fits(self.outlines[v.source].numel()) for v in views):
                dtype = self.outlines[views[0].source].dtype
                self.outlines[name] = torch.empty(self._conversions[name].shape, dtype=dtype, device="meta")
        self._source = lru_cache(maxsize=4)(self.read)  # many tensors in a row are cut from the same ones

    def read(self, name: str) -> Tensor:
        if name in self._model:
            return self._model[name]
        _, views, dim = self._conversions[name]
        parts = [view.of(self._source(view.source)) for view in views]
        return torch.cat(parts, dim).to(self.outlines[name].dtype).contiguous()


STATE_DTYPES = {
    str(d): d for d in vars(torch).values() if isinstance(d, torch.dtype) and not str(d).startswith("torch.q")
}
"""The dtypes that frozen parameters and buffers may have, by name: all of torch except the quantized ones."""
SMALL = 4 << 20
"""The most bytes of frozen parameters and buffers that the first worker sends to any host: see `StateAccount.small`."""
AVERAGE = "offbeat's average/"
"""What the names of the tensors of `Replica.moving_average` begin with. They travel like those that a script has
added."""
SAME_DTYPE = (
    "load the model with the same dtype everywhere. Only frozen weights may be float16 on one machine and bfloat16 on "
    "another. In the automatic mode, trained ones may be float32 on one and bfloat16 on another"
)
SAME_RANGE = {str(torch.float32), str(torch.bfloat16)}
"""The dtypes that can stand for each other in a trained parameter. float16 would overflow with their gradients."""
ADAPTER_SCALE = "lora_alpha", "alpha", "alpha_pattern", "use_rslora"
"""The entries of PEFT's configurations that scale an adapter, and show in no tensor."""


class StateEntry(NamedTuple):
    """Describes one frozen parameter or buffer."""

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


class TensorChange(NamedTuple):
    """A tensor outside of the model's vector that a script has changed or added, as its worker describes it."""

    entry: StateEntry
    """The tensor as it is now. It may have another shape or dtype than at the start."""
    keys: Sequence[str]
    """Its keys in the module's ``state_dict``."""
    done: bool = False
    """Whether the worker has ended its loop."""
    age: int = 0
    """For a moving average, its updates so far, also in earlier processes."""


class StateAccount(NamedTuple):
    """The description of a model's frozen parameters and buffers that a worker sends to its host."""

    entries: Sequence[StateEntry] = ()
    keys: Sequence[tuple[str, str]] = ()
    """Each key of the module's ``state_dict``, with the name of its tensor. Tied parameters have several keys, one
    name."""
    digests: Sequence[int | None] = ()
    """The digest of each entry (`tensor_bytes.digest`); None for an entry that is not compared."""
    whole: bool = True
    """Whether this is the whole model. False if it is sharded over the ranks of a worker."""
    sums: Sequence[int] = ()
    """The `tensor_bytes.WordSum` of each entry, for a run that has stored no digests; empty: not known."""
    earlier: Sequence[int | None] = ()
    """Of a worker that joins again: the digest of each entry, for a host that has lost the run's. Else empty."""
    sealed: Sequence[int] = ()
    """The entries that the worker can neither send nor overwrite. A quantized one has the digest of its codes, and an
    offloaded one has none."""
    likenesses: Sequence[bytes] = ()
    """The `tensor_bytes.likeness` of each entry, for a run that has it in the other half precision; empty: not known."""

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
        complete = len(self.digests) == count and {len(self.sums), len(self.earlier), len(self.likenesses)} <= {
            0,
            count,
        }
        return complete and all(entry.valid for entry in self.entries) and set(self.sealed) <= set(range(count))


class ModelDescription(NamedTuple):
    """What a host needs to write the model's files.

    The host chooses their names by ``library``, except for ``code``.
    """

    dtypes: Sequence[str] = ()
    """The dtype of each trainable parameter, as a key of `STATE_DTYPES`; empty: all have that of the vector."""
    library: Literal["torch", "transformers", "peft"] = "torch"
    """The library that is to load the safetensors."""
    names: Sequence[tuple[str, str]] = ()
    """The name of each tensor in the safetensors, and its key in the ``state_dict`` or the name of its conversion.
    Empty: all, under their keys."""
    config: str = ""
    """The JSON of the model's configuration, or of the adapter's; empty: it has none."""
    generation_config: str = ""
    """The JSON of the model's settings for generating text; empty: it has none."""
    code: Sequence[tuple[str, str]] = ()
    """The name and the text of each Python file of a model that brings its own code."""
    conversions: Sequence[Conversion] = ()
    """How tensors that only the files have follow from the model's. Each uses only those before it."""
    origins: Sequence[tuple[str, str]] = ()
    """As ``names``, for the files of pretrained models that are this one or parts of it. It has only what they
    rename."""

    def defect(self, layout: Layout) -> str:
        """Why this cannot describe a model with ``layout``; empty if it can. Other processes may send anything."""
        if len(self.dtypes) not in (0, len(layout)):
            return f"the worker names {len(self.dtypes):,} dtypes for {len(layout):,} parameters"
        for entry, dtype in zip(layout, self.dtypes, strict=False):
            if dtype not in STATE_DTYPES or not STATE_DTYPES[dtype].is_floating_point:
                return f"the worker's parameter {entry} is of {dtype[:50]!r}, which is not a floating-point dtype here"
        if names := [name for name, _ in self.code if not re.fullmatch(r"\w[\w.-]{0,200}\.py", name)]:
            return f"the worker's model has its code in {names[0][:200]!r}, which is not the name of a Python file"
        if invalid := [conversion.name for conversion in self.conversions if not conversion.valid]:
            return f"the worker describes the tensor {invalid[0][:200]} of its files by parts that do not fit together"
        return ""

    def difference(self, run: ModelDescription, layout: Layout, alike: Set[str] = frozenset()) -> str:
        """The first parameter whose dtype differs from the ``run``'s, for a message; empty if there is none. Dtypes
        that are ``alike`` do not count."""
        for entry, ours, theirs in zip(layout, self.dtypes, run.dtypes, strict=False):
            if ours != theirs and not {ours, theirs} <= alike:
                return f"parameter {entry} is of {ours} in the worker's model and of {theirs} in the run's"
        return ""

    def scale_difference(self, run: ModelDescription) -> str:
        """The first entry of `ADAPTER_SCALE` that differs from the ``run``'s, for a message; empty if there is none."""
        ours = self._adapter_config()
        theirs = run._adapter_config()
        for key in ADAPTER_SCALE:
            if key in ours and key in theirs and ours[key] != theirs[key]:
                return f"{key} is {ours[key]!s:.200} in the worker's adapter and {theirs[key]!s:.200} in the run's"
        return ""

    def _adapter_config(self) -> dict[str, Any]:
        if self.library == "peft":
            with contextlib.suppress(msgspec.DecodeError, RecursionError):
                return msgspec.json.decode(self.config, type=dict[str, Any])
        return {}

    def state_dict(self) -> dict[str, Any]:
        """The fields as plain values, to be saved in a file for `from_state_dict`."""
        return dict(zip(self._fields, msgspec.to_builtins(self), strict=True))

    @classmethod
    def from_state_dict(cls, saved: dict[str, Any], layout: Layout | None = None) -> ModelDescription:
        """Return the description that `state_dict` has ``saved``.

        A file may come from another machine. If it has a `defect`, the result is empty, so that the next worker's
        description is used. Without a ``layout``, the dtypes are not checked.
        """
        with contextlib.suppress(TypeError, msgspec.ValidationError):
            read = msgspec.convert(list(cls(**saved)), cls)
            return cls() if (read._replace(dtypes=()) if layout is None else read).defect(layout or []) else read
        return cls()


def difference(worker_layout: Sequence[object], run_layout: Sequence[object], what: str = "parameter") -> str:
    """The first difference between a worker's layout and the run's, for a message; empty if there is none. ``what`` is
    the kind of the entries, which the message numbers."""
    for k in range(max(len(worker_layout), len(run_layout))):
        worker, run = (layout[k] if k < len(layout) else "none" for layout in (worker_layout, run_layout))
        if worker != run:
            return f"{what} {k} is {worker} in the worker's model and {run} in the run's"
    return ""
