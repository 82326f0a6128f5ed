"""`RunContext`: what an old snapshot lacks, and other files of its run have. It is read before the upgrades run."""

import json
import pickle
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

Parse = Callable[[str], Any]


class RunContext(NamedTuple):
    """What an upgrade needs to know that an old snapshot lacks. It is read beforehand from other files of the run."""

    header: Mapping[str, Any] = {}
    """The header of the run's trace; empty without one, as in a guest's copy."""
    entries: Sequence[Any] = ()
    """The descriptions of the model's frozen parameters and buffers. Only formats up to 3 need them."""
    parse: Parse | None = None
    """Makes a method or a task from its ``repr``. Only formats up to 5 need it, and no guest's copy is that old."""

    @classmethod
    def of(cls, snapshot: Path, number: int, parse: Parse | None) -> RunContext:
        """Read the context of the file ``snapshot``, which has the format ``number``."""
        header, entries = {}, ()
        with suppress(OSError, ValueError), open(snapshot.parent.parent / "trace.jsonl", "rb") as trace:
            header = dict(json.loads(trace.readline()))
        if number <= 3:
            with suppress(OSError, RuntimeError, pickle.UnpicklingError):  # the host reports that
                entries = torch.load(snapshot.with_name("shared-state.pt"), "meta", weights_only=True)["account"][0]
        return cls(header, entries, parse)

    def value(self, text: str) -> Any:
        """The method or the task with this ``repr``."""
        assert self.parse is not None
        return self.parse(text)
