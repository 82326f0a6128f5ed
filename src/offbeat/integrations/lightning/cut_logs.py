"""Gives ``self.log`` in ``training_step`` the values of whole micro-batches, although the run has cut them.

What a part logs becomes a record of its step. At the step's end, the main worker logs what those add up to, in the
order of the micro-batches.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...shared_steps.script.micro_batches import MicroBatches
from ...shared_steps.script.slicing import Examples

VALUE, SIZE = "logged ", "batch size of "
"""The beginnings of the names of those records."""


class CutLogs:
    """Gives ``self.log`` in ``training_step`` the values of whole micro-batches, even if the run has cut them.

    It replaces the ``log`` method of the training's ``results`` until `close`. What a part logs becomes a record of its
    step. At the step's end, the main worker logs what those add up to, in the order of the micro-batches.
    """

    def __init__(self, results: Any) -> None:
        self.present: tuple[MicroBatches[Any], int] | None = None
        """The step and the index of the micro-batch that the module has."""
        self._results = results
        self._log: Callable[..., None] = results.log
        self._known: dict[str, tuple[Tensor, dict[str, Any]]] = {}  # by name: a value, and the other arguments
        self._deferred: list[tuple[int, Callable[[], None]]] = []  # of the step's whole micro-batches
        results.log = self._on_log

    def _on_log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        if self.present is None or hook != "training_step" or not isinstance(value, Tensor):
            self._log(hook, name, value, **options)
            return
        step, index = self.present
        self._known[name] = value.detach(), options
        if step.part.is_part:
            step.part.record(VALUE + name, value.detach())
            if options.get("batch_size") is not None:
                step.part.record(SIZE + name, float(options["batch_size"]))
        elif step.part.is_cut and step.part.takes_step:
            self._defer(step, index, name, value.detach(), options)
        else:
            self._log(hook, name, value, **options)

    def _defer(self, step: MicroBatches[Any], index: int, name: str, value: Tensor, options: dict[str, Any]) -> None:
        size = options.get("batch_size") or Examples(step.all[index]).count or None
        self._deferred.append(
            (index, partial(self._log, "training_step", name, value, **options | {"batch_size": size}))
        )

    def end_step(self, step: MicroBatches[Any]) -> None:
        """Log the values of a ``step`` whose gradient is complete."""
        for index, records in step.part.whole.items():
            for name, (like, options) in self._known.items():
                sizes = records.get(SIZE + name, [])
                for k, number in enumerate(records.get(VALUE + name, ())):
                    size = round(sizes[k]) if k < len(sizes) else None
                    self._defer(step, index, name, torch.full_like(like, number), options | {"batch_size": size})
        deferred, self._deferred = self._deferred, []
        for _, log in sorted(deferred, key=lambda each: each[0]):
            log()

    def close(self) -> None:
        vars(self._results).pop("log", None)
