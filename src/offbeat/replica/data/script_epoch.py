"""Finds the pass at which a restarted script goes on, if it resumes from its own checkpoint and does not say so.

Passes outside of `Replica.epochs` are numbered from 0 in each process. ``for epoch in range(start, 5)`` would thus ask
for passes that are over, and end before the run's. Its calls do not differ from those of a script that begins anew: only
its variable does. So the run keeps a note of how that variable and the numbers of passes go together.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from numbers import Integral

from ..._base.json import dumps

NAMES = ("epoch", "current_epoch", "cur_epoch", "epoch_idx", "ep", "e")
"""The variables that are taken for a script's epoch."""
NOTE = "epochs of the script"


def script_epoch() -> int | None:
    """The value of the nearest variable in the calling functions that has one of the `NAMES`; None if there is none."""
    frame = inspect.currentframe()
    while frame is not None:
        code = frame.f_code
        is_module = code.co_name == "<module>"
        if is_module or not set(NAMES).isdisjoint(code.co_varnames + code.co_cellvars):
            for name in NAMES:
                if isinstance(value := frame.f_locals.get(name), Integral):
                    return int(value)
        frame = None if is_module else frame.f_back
    return None


class ScriptEpochs:
    """The first pass of the script's epoch e has the number ``origin + e * stride``."""

    def __init__(self) -> None:
        self.text = ""  # of the note
        self.first = self.origin = self.stride = 0  # `first` is the epoch with which the run has begun
        self.last: tuple[int, int] | None = None  # the epoch of the last pass, and the number of its first pass

    def number(self, epoch: int, counted: int, note: Callable[[str, str | None], str]) -> int:
        """The number of a pass that begins in the script's ``epoch``, and that this process has ``counted`` up to.

        ``note`` is `Passes.note`.
        """
        if self.last is None:
            self.text = note(NOTE, None)
            self.first, self.origin, self.stride = json.loads(self.text) if self.text else (epoch, 0, 1)
            if epoch != self.first:
                counted = max(counted, self.origin + epoch * self.stride)
            self.last = epoch, counted
        last, began = self.last
        if epoch != last:
            self.stride, self.last = counted - began, (epoch, counted)
        elif epoch == self.first:
            self.stride = max(self.stride, counted - began + 1)
        self.origin = self.last[1] - epoch * self.stride
        if (text := dumps([self.first, self.origin, self.stride])) != self.text:
            self.text = note(NOTE, text)
        return counted
