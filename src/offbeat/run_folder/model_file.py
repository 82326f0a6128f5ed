"""Writes a run's result as ``model.pt``, and joins the parts of a run in which each host has a part of the model.

Neither a host nor the launcher needs memory for a copy of the model. ``torch.save`` needs all tensors at once, so a
large model is read a slice at a time, put together in a temporary file, and mapped from there (see `assemble`). The
system keeps only as many of its pages in memory as it has room for.
"""

import json
import logging
import math
import mmap
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .._base.files import whole_file
from .._base.json import dumps
from .._base.log import LAUNCH
from ..core.fragments import Fragments
from ..kernels.encoding import rounded
from ..model.layout import Layout, ParameterEntry
from ..runtime.protocol.hosting.admission import Admission
from ..storage import snapshot
from ..tensors.description import STATE_DTYPES, ModelDescription
from ..tensors.model_state import ModelState
from ..tensors.tensor_bytes import as_bytes, view
from .export import export

AT_ONCE = 1 << 20
"""Elements that are read and converted at once."""
IN_MEMORY = 16 << 20
"""The most bytes that are put together in memory."""
ALIGNMENT = 64
"""Each tensor in the file begins at a multiple of this number of bytes."""


class Stretch(NamedTuple):
    """The elements of a vector from ``start`` to ``stop``. The vector may compute them only when they are copied."""

    vector: Tensor
    start: int
    stop: int


class Planned(NamedTuple):
    """A tensor that is yet to be put together from the elements of ``stretches``, in order, converted to ``dtype``."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    stretches: Sequence[Stretch]

    @property
    def bytes(self) -> int:
        """The size of its data."""
        return math.prod(self.shape) * self.dtype.itemsize

    def slices(self) -> Iterator[Tensor]:
        """Its elements, at most `AT_ONCE` at a time."""
        for vector, start, stop in self.stretches:
            for a in range(start, stop, AT_ONCE):
                b = min(a + AT_ONCE, stop)
                yield torch.empty(b - a, dtype=vector.dtype).copy_(vector[a:b]).to(self.dtype)


def all_of(vectors: Iterable[Tensor]) -> list[Stretch]:
    """The stretches of whole vectors, one after the other."""
    return [Stretch(vector, 0, len(vector)) for vector in vectors]


def split(stretches: Sequence[Stretch], sizes: Iterable[int]) -> Iterator[list[Stretch]]:
    """As ``torch.split`` of the vector that consists of ``stretches``. No element is read."""
    rest = list(reversed(stretches))
    for size in sizes:
        taken = []
        while size:
            vector, start, stop = rest.pop()
            if stop - start > size:
                rest.append(Stretch(vector, start + size, stop))
                stop = start + size
            taken.append(Stretch(vector, start, stop))
            size -= stop - start
        yield taken


def assemble(plans: Mapping[str, Planned], folder: Path | None) -> dict[str, Tensor]:
    """The planned tensors, each with a storage of its own. Raises ``OSError``.

    Above `IN_MEMORY` bytes they are mapped from a file in ``folder``, which has no name and is gone with the last of
    them. Without a ``folder`` they are always in memory.
    """
    if folder is None or sum(plan.bytes for plan in plans.values()) <= IN_MEMORY:
        return {name: _in_memory(plan) for name, plan in plans.items()}
    offsets = {}
    with tempfile.TemporaryFile(dir=folder) as file:
        for name, plan in plans.items():  # a full disk fails a write, but would kill a process that writes to a mapping
            file.write(bytes(-file.tell() % ALIGNMENT))
            offsets[name] = file.tell()
            for elements in plan.slices():
                file.write(view(as_bytes(elements)))
        file.flush()
        mapping = mmap.mmap(file.fileno(), 0)
    return {name: _mapped(plan, mapping, offsets[name]) for name, plan in plans.items()}


def _in_memory(plan: Planned) -> Tensor:
    tensor, start = torch.empty(plan.shape, dtype=plan.dtype), 0
    for elements in plan.slices():
        tensor.view(-1)[start : start + len(elements)] = elements
        start += len(elements)
    return tensor


def _mapped(plan: Planned, mapping: mmap.mmap, offset: int) -> Tensor:
    if not plan.bytes:
        return _in_memory(plan)
    return torch.frombuffer(mapping, dtype=plan.dtype, count=math.prod(plan.shape), offset=offset).view(plan.shape)


MODEL = "model.pt"
"""The name of the file."""
BEST_MODEL = "best-model.pt"
"""The file, of the same kind, with the model of the best snapshot of a run that has failed."""
AVERAGED_MODEL = "average.pt"
"""The file, of the same kind, with a script's moving average."""
DESCRIPTION = "description.json"
"""The file, beside the part of one of several hosts, with the `ModelDescription` of the whole model."""


def state_dict(
    x: Sequence[Stretch], layout: Layout, state: ModelState, dtypes: Sequence[str] = (), spool: Path | None = None
) -> dict[str, Tensor]:
    """The module's ``state_dict`` with the parameters ``x``, each in its own dtype. ``spool``: see `assemble`."""
    kinds = [STATE_DTYPES[name] for name in dtypes] or [x[0].vector.dtype] * len(layout)
    parts = zip(layout, kinds, split(x, [math.prod(shape) for _, shape in layout]), strict=True)
    return state.module_state_dict(
        assemble({name: Planned(shape, kind, part) for (name, shape), kind, part in parts}, spool)
    )


def file_content(
    x: Tensor,
    layout: Layout,
    state: ModelState,
    fragments: Fragments | None,
    dtypes: Sequence[str] = (),
    spool: Path | None = None,
) -> dict[str, Any]:
    """What a host with the parameters ``x`` writes to `MODEL`: a ``state_dict``, or its part for `unite_parts`. If the
    parameters have no names, it is ``{"x": x}``.

    ``fragments`` are those of the model of which ``x`` is a share; None: the parts of all hosts follow each other.
    """
    if layout and sum(math.prod(shape) for _, shape in layout) == len(x):
        model = state_dict(all_of([x]), layout, state, dtypes, spool)
        sharded = state.account is not None and not state.account.whole
        return {"rows": model} if sharded else model
    vector = assemble({"x": Planned((len(x),), x.dtype, all_of([x]))}, spool)
    if not layout:
        return vector
    entries, rest = (
        [tuple(entry) for entry in layout],
        ModelState(state.account, state.data).state_dict() | state.changes(),
    )
    pieces = fragments and [[tuple(piece) for piece in pieces] for pieces in fragments.pieces]
    return {"part": vector | {"fragments": pieces, "layout": entries, "state": rest, "dtypes": list(dtypes)}}


def model_content(x: Tensor, admission: Admission, state: ModelState, spool: Path | None = None) -> dict[str, Any]:
    """The `file_content` of a host with the parameters ``x``."""
    if admission.is_clocked and admission.optimizer_name and admission.layout:  # as its workers
        sizes = [math.prod(shape) for _, shape in admission.layout]
        x = rounded(x, sizes, [STATE_DTYPES[name] for name in admission.description.dtypes] or [x.dtype] * len(sizes))
    fragments = admission.model_fragments() if admission.whole else None
    return file_content(x, admission.layout, state, fragments, admission.description.dtypes, spool)


def files_of(admission: Admission, state: ModelState) -> ModelDescription:
    """The description of the model's files, with the names of all tensors, so that `export` can tell what is
    missing."""
    description = admission.description
    return description if description.names else description._replace(names=[(key, key) for key in state.keys])


def write_model(folder: Path, x: Tensor, admission: Admission, state: ModelState, log: logging.Logger) -> None:
    """Write the files of the model with the parameters ``x``, or of this host's part. Raises ``OSError``."""
    content, description = model_content(x, admission, state, folder), files_of(admission, state)
    snapshot.write_whole(folder / MODEL, content)
    if averaged := state.averaged():
        snapshot.write_whole(folder / AVERAGED_MODEL, averaged)
    if admission.config.shard[1] == 1 and all(isinstance(value, Tensor) for value in content.values()):
        export(folder, content, description, log)
    else:
        with whole_file(folder / DESCRIPTION) as file:
            file.write(dumps(description.state_dict()).encode())


def unite_parts(parts: Sequence[dict[str, Any]], spool: Path | None = None) -> dict[str, Tensor]:
    """The ``state_dict`` of the whole model. ``parts`` are the contents of the files of all hosts, in order."""
    rows, first = (parts[0].get(name) for name in ("rows", "part"))
    if isinstance(rows, dict):
        return _unite_rows([part["rows"] for part in parts], spool)
    if not isinstance(first, dict):  # each host has the whole model, as for peers of several ranks
        return dict(parts[0])
    shares = [part["part"]["x"] for part in parts]
    layout = [ParameterEntry(name, tuple(shape)) for name, shape in first["layout"]]
    x = _unite_shares(shares, Fragments.of(first["fragments"])) if first["fragments"] else all_of(shares)
    state = ModelState.from_state_dict(first["state"])
    state.restore_changes(first["state"])
    return state_dict(x, layout, state, first["dtypes"], spool)


def unite_files(folder: Path, hosts: int, log: logging.Logger = LAUNCH) -> None:
    """Write the files of the whole model into ``folder``, from the parts that the hosts have written to ``shard-0``,
    ``shard-1``, ... Raises ``OSError``."""
    parts = [torch.load(folder / f"shard-{k}" / MODEL, weights_only=True, mmap=True) for k in range(hosts)]
    model = unite_parts(parts, folder)
    snapshot.write_whole(folder / MODEL, model)
    if (averaged := folder / "shard-0" / AVERAGED_MODEL).exists():
        shutil.copyfile(averaged, folder / AVERAGED_MODEL)
    if (described := folder / "shard-0" / DESCRIPTION).exists():  # a host of the whole model writes none
        export(folder, model, ModelDescription.from_state_dict(json.loads(described.read_bytes())), log)


def export_file(folder: Path, description: ModelDescription, log: logging.Logger) -> None:
    """Write the other files of the model beside the `MODEL` in ``folder``. Raises ``OSError``."""
    export(folder, torch.load(folder / MODEL, weights_only=True, mmap=True), description, log)


def _unite_rows(ranks: Sequence[dict[str, Tensor]], spool: Path | None) -> dict[str, Tensor]:
    """``fully_shard`` gives each rank some rows of each parameter. Tied parameters stay one tensor."""
    names = {id(t): name for name, t in reversed(ranks[0].items())}
    plans = {}
    for name in names.values():
        rows = [rank[name] for rank in ranks]
        shape = (sum(len(t) for t in rows), *rows[0].shape[1:])
        plans[name] = Planned(shape, rows[0].dtype, all_of(t.reshape(-1) for t in rows))
    tensors = assemble(plans, spool)
    return {name: tensors[names[id(t)]] for name, t in ranks[0].items()}


def _unite_shares(shares: Sequence[Tensor], fragments: Fragments) -> list[Stretch]:
    """As `Fragments.join_shares`, without reading an element."""
    slices = [split(all_of([share]), fragments.of_share(i, len(shares)).sizes) for i, share in enumerate(shares)]
    placed: dict[int, list[Stretch]] = {}
    for pieces, *of_hosts in zip(fragments.pieces, *slices, strict=True):
        fragment = [stretch for stretches in of_hosts for stretch in stretches]
        placed |= zip((p.start for p in pieces), split(fragment, (p.size for p in pieces)), strict=True)
    return [stretch for start in sorted(placed) for stretch in placed[start]]
