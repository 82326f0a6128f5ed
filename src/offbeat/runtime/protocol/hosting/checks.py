"""What a host checks of its run: all minibatches are used, peers have one model, and no worker misses a part of the
result.

The other checks are made at once, where they apply: `samples` compares the workers' data, and `model_state` follows the
tensors that are not trained.
"""

import math
from collections import OrderedDict
from typing import NamedTuple

from ..accounts.lifecycle import RunLifecycle
from ..accounts.note_table import LACKING
from ..accounts.notes import Notes
from ..wire.frames import Progress

UNUSED = 0.01
"""A run has failed if more than this share of its minibatches were never used."""
APART = 0.1
"""Models differ if their distance exceeds this fraction of how far they have moved. Processors of different kinds round
differently, so equal steps need not give equal bits."""
KEPT_MARKS = 16
"""Marks that wait for those of other peers."""


class Shortfall(NamedTuple):
    """A final check that a run has not passed, with the message for the user."""

    text: str
    is_failure: bool  # else the model is sound, and the result lacks something


class Checks:
    """Collects what is wrong with a run while it trains, and lists its `shortfalls` at the end."""

    def __init__(self, lifecycle: RunLifecycle, notes: Notes) -> None:
        self.notes = notes
        self.lifecycle = lifecycle
        self.leases = lifecycle.leases
        self.findings: list[str] = []
        """What other checks have found incomplete."""
        self._marks: OrderedDict[int, tuple[int, list[float]]] = OrderedDict()  # by round: the first peer, and its mark
        self._origin: list[float] | None = None  # the first mark
        self._parted = ""

    def observe(self, worker: int, report: Progress) -> str:
        """Compare the marks of the model in a peer's report with those of other peers. Returns a warning the first time
        that they differ, and otherwise an empty text.
        """
        for round, mark in report.marks if not self._parted else ():
            other, theirs = self._marks.setdefault(round, (worker, mark))
            self._origin = self._origin or mark
            if len(self._marks) > KEPT_MARKS:
                self._marks.popitem(last=False)
            if other != worker and _differ(mark, theirs, self._origin):
                self._parted = (
                    f"workers {min(worker, other)} and {max(worker, other)} have different models in round {round}, "
                    "because their optimizers take different steps with the same gradients; the result is a mean of "
                    "these models. Give all workers the same optimizer, settings and state, or name no method"
                )
                return self._parted
        return ""

    def shortfalls(self) -> list[Shortfall]:
        """The checks that do not hold for a run that ends now."""
        leases = self.leases
        if leases.refusal:
            return [Shortfall(leases.refusal, True)]
        found = [Shortfall(self._parted, True)] if self._parted else []
        found += [Shortfall(text, False) for text in (*self.findings, *(self.notes.value(LACKING) or ()))]
        found += [Shortfall(text, True) for text in leases.other_lengths[:1]]
        if unused := leases.unused:
            text = (
                f"minibatches that were never used: {unused}. They were assigned to workers that were lost or left, "
                "and the others had ended their loops. Resume the run to use them"
            )
            found.append(Shortfall(text, unused > max(1, UNUSED * leases.used)))
        if passes := [key.number for key in leases.unopened]:
            text = f"no worker has trained on passes {passes[0]} to {passes[-1]}: the scripts have resumed behind them"
            found.append(Shortfall(text, any(key.is_first_of_epoch for key in leases.unopened)))
        if self.lifecycle.lacks_main:
            text = "the script of worker 0 has not come to its end, so it has not saved its result. Resume the run for that"
            found.append(Shortfall(text, False))
        return found

    @property
    def skipped(self) -> str:
        """Says how many minibatches the scripts of all workers have skipped, as they would alone; empty if none."""
        stepless = self.leases.stepless
        text = f"{stepless:,} of {self.leases.used + stepless:,} minibatches have led to no step, because the script has skipped them"
        return text if stepless else ""


def _differ(mark: list[float], other: list[float], origin: list[float]) -> bool:
    if not len(mark) == len(other) == len(origin):
        return True
    return math.dist(mark, other) > APART * math.dist(mark, origin) + 1e-5 * math.hypot(*mark)
