"""Lets Lightning's ``BaseFinetuning`` callbacks unfreeze parameters during a run.

A run's model has the same parameters from its start to its end. So with such a callback it also has the frozen ones,
which stay as they are until the callback gives them to the optimizer.
"""

from typing import Any

from torch import nn

from ...core.method import Method

CURE = "leave out the method, since the automatic mode can, or train in two runs with a checkpoint between them"


def _is_a(callback: Any, name: str) -> bool:
    return any(kind.__name__ == name for kind in type(callback).__mro__)


class Unfreezing:
    """Lets the ``BaseFinetuning`` callbacks of a ``trainer`` unfreeze parameters during a run.

    A run's model has the same parameters from its start to its end. So with such a callback it also has the frozen
    ones, which stay as they are until the callback gives them to the optimizer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._callbacks = [callback for callback in trainer.callbacks if _is_a(callback, "BaseFinetuning")]

    def parameters(self) -> list[nn.Parameter]:
        """Return the frozen parameters that the callbacks may unfreeze."""
        candidates = self._trainer.lightning_module.parameters() if self._callbacks else ()
        return [p for p in candidates if not p.requires_grad and p.is_floating_point() and type(p) is nn.Parameter]

    def obstacle(self, method: Method) -> str:
        """The warning for a ``method`` that cannot train further parameters. Raises ``ValueError`` if these are sure to
        come. Empty without such a callback."""
        text, epochs = "", self._trainer.max_epochs
        for callback in self._callbacks:
            text = (
                f"{method.name} cannot train the frozen parameters that the callback {type(callback).__name__} "
                f"unfreezes: {CURE}"
            )
            if _is_a(callback, "BackboneFinetuning") and not 0 <= epochs <= callback.unfreeze_backbone_at_epoch:
                raise ValueError(text)
        return text

    def begin_epoch(self) -> None:
        """Let the callbacks begin the trainer's present epoch, which the worker skips."""
        for callback in self._callbacks:
            callback.on_train_epoch_start(self._trainer, self._trainer.lightning_module)
