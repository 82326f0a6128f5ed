"""Compares the data from which a script draws its own minibatches: see `Replica.steps`."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from ...runtime.protocol.accounts.note_table import DRAWN_DATA
from ...runtime.worker.fingerprints import fields_of, fingerprint_of
from .passes import Passes

FIELDS = 16
"""How many entries of the data are compared separately."""


def require_same(data: Any, passes: Passes) -> None:
    """Check the ``data`` from which a script draws its own minibatches: see `Replica.steps`.

    Raises:
        ValueError: They differ from those of the first worker that has passed any, or cannot be compared.
    """
    terms = passes.worker.terms
    if data is None:
        if terms.has_invitation and terms.worker >= terms.workers:
            passes.host.warn_host(
                "data", "the data that it draws itself are not compared: pass them to replica.steps(count, data=)"
            )
        return
    _check_types(data)
    if passes.alone:
        return
    own = [fingerprint_of(field) for field in fields_of(data, FIELDS)]
    run = passes.notes.agree(DRAWN_DATA, own) or own
    if len(own) != len(run) or not all(ours.matches(theirs) for ours, theirs in zip(own, run, strict=True)):
        passes.host.report_refusal("its data differ from the run's")
        raise ValueError(
            "steps: the data differ from those of the run's first worker: copy the same files to all machines"
        )


def _check_types(data: Any) -> None:
    """Refuse an object such as a loader, whose attributes are not its examples."""
    if isinstance(data, Mapping | list | tuple):
        for item in data.values() if isinstance(data, Mapping) else data:
            _check_types(item)
    elif not (isinstance(data, Tensor | str | bytes | int | float) or hasattr(data, "__array_interface__")):
        raise ValueError(f"steps: data has a {type(data).__name__}: pass tensors, arrays, texts or numbers")
