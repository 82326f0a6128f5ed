"""What a host must know about a model, beside its layout, to write its files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from .model import STATE_DTYPES, Layout


class ModelDescription(NamedTuple):
    """The description that a worker sends when it joins. It names no file: the host chooses those by ``library``."""

    dtypes: Sequence[str] = ()
    """The dtype of each trainable parameter, as a key of `model.STATE_DTYPES`; empty: all have that of the vector."""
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
