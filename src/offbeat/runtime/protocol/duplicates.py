"""Detects workers that compute the same gradients.

This happens if a script sets one seed in all processes and then draws its minibatches itself.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable

from torch import Tensor

IN_A_ROW = 5
"""Consecutive steps at which two workers must be equal before they count as duplicates."""
KEPT = 1000
"""Steps that are remembered. Duplicates are found if they are at most this many steps apart."""


def sample(t: Tensor) -> Hashable:
    """Up to 63 elements, spread evenly over ``t``, that distinguish it from other tensors."""
    flat = t if t.dim() == 1 else t.flatten()
    return tuple(flat[:: max(1, t.numel() // 32)].tolist())


class DuplicateDetector:
    """Compares a mark of each step, such as its loss, between workers. Equal marks come from equal minibatches."""

    def __init__(self) -> None:
        # by step and mark: the first worker that had this mark
        self._workers: OrderedDict[int, dict[Hashable, int]] = OrderedDict()
        # by pair of workers: the last step at which they were equal, the number of such steps in a row, and its mark
        self._matches: dict[tuple[int, int], tuple[int, int, Hashable]] = {}
        self._reported: set[tuple[int, int]] = set()

    def compare(self, worker: int, step: int, mark: Hashable) -> tuple[int, int] | None:
        """Record the ``mark`` of a worker's ``step``. Returns a pair of workers, once, when they have had equal marks
        at `IN_A_ROW` consecutive steps.

        A mark that equals the one of the step before does not count, because a loss may stay at 0.
        """
        marks = self._workers.setdefault(step, {})
        other = marks.setdefault(mark, worker)
        while len(self._workers) > KEPT:
            self._workers.popitem(last=False)
        pair = min(worker, other), max(worker, other)
        if other == worker or pair in self._reported:
            return None
        last, count, before = self._matches.get(pair, (-1, 0, None))
        count = count + 1 if last == step - 1 and before != mark else 1
        self._matches[pair] = step, count, mark
        if count < IN_A_ROW:
            return None
        self._reported.add(pair)
        return pair
