"""Finds the weights that a script has set after its last step, for the run's result: see `protocol.tensors.values`.

No step is known to be the last one. So the edits since each step are collected wherever none may follow: at the end of
a pass, when the script asks for the run's model, and when it leaves. They are exact where the model has a copy to
compare with. A model in blocks has none in the middle of a pass, and there a changed tensor counts as set in all its
elements.
"""

import math

import torch
from torch import Tensor

from ..model.layout import local
from ..model.parameters import Parameters
from ..tensors.values import Values
from .weights_state import WeightsState

WATCHED = 8
"""For how many steps after an edit the script is expected to make another one."""


class LastValues:
    """Collects the weights that a script has set since its last step, so that the run's result can have them.

    No step is known to be the last one. So the edits since each step are collected wherever none may follow: at the end
    of a pass, when the script asks for the global model, and when it leaves. They are exact if the worker has a copy of
    the model to compare with. A large model has none in the middle of a pass, and there a changed tensor counts as set
    in all elements.
    """

    def __init__(self, flat: Parameters, weights_state: WeightsState) -> None:
        self.flat, self._weights_state = flat, weights_state
        self.is_constrained = False
        """Whether the script has been seen to edit its weights between two steps."""
        self.resized = ""
        """The name of a parameter that the script has given another size, so that the result cannot have it."""
        self._expected = 0  # steps after which an edit is still expected
        self._parts: dict[int, Tensor] = {}  # by parameter, on the CPU; NaN where it has set nothing
        self._is_load = False
        self._versions: list[int] = []

    def mark(self) -> None:
        """Record that the worker has just written or read the parameters, so that only later changes are edits."""
        self._versions = [p._version for p in self.flat.tensors]

    def before_step(self, compares: bool) -> None:
        """Find out whether the script has edited its weights since the last step.

        Version counters miss writes to ``.data``. Those are seen only if this ``compares`` the values, which takes
        longer.
        """
        self._expected -= 1
        is_written = self._versions != [p._version for p in self.flat.tensors]
        if is_written or (compares and self.flat.touched()):
            self.note_edit()

    def note_edit(self) -> None:
        """Record that the script has edited its weights between two steps."""
        self.is_constrained = True
        self._expected = WATCHED

    @property
    def expects_edit(self) -> bool:
        """Whether the script has edited its weights lately, so that it is worth reading them all after a step."""
        return self._expected > 0

    def forget(self) -> None:
        """Drop the collected edits, because a step has followed them."""
        self._parts, self._is_load = {}, False

    def collect(self, is_after_pass: bool) -> None:
        """Add the edits since the last `mark`. Call it before the worker reads or writes the parameters.

        An edit that ``is_after_pass`` counts as weights that the script has loaded, even if it also constrains each
        step.
        """
        flat = self.flat
        if not (changed := self._changed()):
            return
        befores = torch.split(flat.held, flat.sizes) if flat.has_copy else None
        for k in changed:
            part = local(flat.tensors[k].detach()).cpu().reshape(-1)
            if len(part) != flat.sizes[k]:
                self.resized = flat.names[k]
                continue
            values = part.to(flat.dtype, copy=True)
            if befores is not None:
                is_same = part == torch.empty_like(part).copy_(befores[k])
                if is_same.all():
                    continue
                values = torch.where(is_same, self._parts.get(k, math.nan), values)
            self._parts[k] = values
            self._is_load |= is_after_pass or not self.is_constrained

    def _changed(self) -> list[int]:
        """Return the indices of the parameters that may have changed since the last `mark`."""
        flat = self.flat
        written = [k for k, p in enumerate(flat.tensors) if p._version != self._versions[k]]
        if not flat.is_watched:  # the script may have loaded other weights, and then its own again
            return [] if written and self._weights_state.is_unchanged() else written
        try:
            names = set(flat.touched())
        except RuntimeError:  # the script has moved or cast its model
            return list(range(len(flat.tensors))) if flat.has_copy else written
        return [k for k, name in enumerate(flat.names) if name in names]

    def take(self) -> Values | None:
        """Return and forget all collected edits. Returns None if the script has set nothing."""
        if not self._parts:
            return None
        unset = torch.full((), math.nan, dtype=self.flat.dtype)
        parts = [self._parts.get(k, unset.expand(size)) for k, size in enumerate(self.flat.sizes)]
        values = Values(self.flat.joined(parts), self._is_load)
        self.forget()
        return values
