"""The model as a host writes it, and the whole model of a run in which each host has a part of it."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ..core.fragments import Fragments
from . import snapshot
from .protocol.admission import Admission
from .protocol.model import Layout, ParameterEntry
from .protocol.model_state import ModelState

MODEL = "model.pt"
"""The name of the file."""


def state_dict(x: Tensor, layout: Layout, state: ModelState) -> dict[str, Tensor]:
    """The module's ``state_dict`` with the parameters ``x`` [d], or ``{"x": x}`` if the parameters have no names."""
    if not layout:
        return {"x": x}
    parts = zip(layout, torch.split(x, [math.prod(shape) for _, shape in layout]), strict=True)
    return state.state_dict({name: part.view(shape).clone() for (name, shape), part in parts})


def file_content(x: Tensor, layout: Layout, state: ModelState, fragments: Fragments | None) -> dict[str, Any]:
    """What a host with the parameters ``x`` writes to `MODEL`: a ``state_dict``, or its part for `unite_parts`.

    ``fragments`` are those of the model of which ``x`` is a share; None: the parts of all hosts follow each other.
    """
    if not layout or sum(math.prod(shape) for _, shape in layout) == len(x):
        model = state_dict(x, layout, state)
        sharded = state.account is not None and not state.account.whole
        return {"rows": model} if sharded else model
    entries, rest = [tuple(entry) for entry in layout], ModelState(state.account, state.data | state.changed).content()
    pieces = fragments and [[tuple(piece) for piece in pieces] for pieces in fragments.pieces]
    return {"part": {"x": x, "fragments": pieces, "layout": entries, "state": rest}}


def model_content(x: Tensor, admission: Admission, state: ModelState) -> dict[str, Any]:
    """The `file_content` of a host with the parameters ``x``."""
    return file_content(x, admission.layout, state, admission.model_fragments() if admission.whole else None)


def write_model(folder: Path, x: Tensor, admission: Admission, state: ModelState, log: logging.Logger) -> None:
    """Write the files of the model with the parameters ``x``, or of this host's part. Raises ``OSError``."""
    snapshot.write_whole(folder / MODEL, model_content(x, admission, state))


def unite_parts(parts: Sequence[dict[str, Any]]) -> dict[str, Tensor]:
    """The ``state_dict`` of the whole model. ``parts`` are the contents of the files of all hosts, in order."""
    rows, first = (parts[0].get(name) for name in ("rows", "part"))
    if isinstance(rows, dict):  # ``fully_shard`` gives each rank some rows of each parameter
        return {name: torch.cat([part["rows"][name] for part in parts]) for name in rows}
    if not isinstance(first, dict):  # each host has the whole model, as for peers of several ranks
        return dict(parts[0])
    shares = [part["part"]["x"] for part in parts]
    layout = [ParameterEntry(name, tuple(shape)) for name, shape in first["layout"]]
    x = Fragments.of(first["fragments"]).join_shares(shares) if first["fragments"] else torch.cat(shares)
    return state_dict(x, layout, ModelState.restored(first["state"]))


def unite_files(folder: Path, hosts: int) -> None:
    """Write the whole model into ``folder``, from the parts that the hosts have written to ``shard-0``, ``shard-1``,
    ..."""
    parts = [torch.load(folder / f"shard-{k}" / MODEL, weights_only=True) for k in range(hosts)]
    snapshot.write_whole(folder / MODEL, unite_parts(parts))
