"""`StepTotals`: what a script has recorded in the steps of one pass that its worker has taken."""

from collections import defaultdict
from typing import Any

from torch import Tensor

from ...runtime.protocol.accounts.minibatches import PassKey
from ...shared_steps.script.part import StepPart

UNREAD = 256
"""How many numbers of one name may wait on their device. Reading one waits for that device."""


class StepTotals:
    """Adds up the numbers that a script has recorded in the steps that its worker has taken in the pass ``key``.

    A shared step counts at the main worker, with the records of the helpers whose gradients it has. So the totals of
    all workers have each micro-batch once, however often it was computed.
    """

    def __init__(self, key: PassKey) -> None:
        self.key = key
        self.steps = 0
        self._numbers = defaultdict[str, list[Tensor | float]](list)

    def add(self, part: StepPart, with_records: bool = True) -> None:
        """Add a step that the script is done with."""
        if part.takes_step:
            self.steps += 1
            for name in part.records.keys() | part.received.keys() if with_records else ():
                self._numbers[name] += [*part.records.get(name, ()), *part.received.get(name, ())]
                if len(self._numbers[name]) > UNREAD:
                    self._numbers[name] = [self.total(name)]

    def total(self, name: str) -> float:
        return sum(map(float, self._numbers.get(name, ())), 0.0)

    def state_dict(self) -> dict[str, Any]:
        """The totals as a checkpoint stores them."""
        return {
            "pass": tuple(self.key),
            "steps": self.steps,
            "totals": {name: self.total(name) for name in self._numbers},
        }

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> StepTotals:
        totals = cls(PassKey(*state["pass"]))
        totals.steps = state["steps"]
        totals._numbers.update({name: [total] for name, total in state["totals"].items()})
        return totals
