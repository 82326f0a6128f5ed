"""What a `Replica` says to a script that gives it objects which accelerate has prepared."""

from collections.abc import Iterable
from typing import Any

from torch import nn

CURE = "import Accelerator from offbeat.integrations.accelerate, which needs no Replica: see docs/recipes/accelerate.md"
EACH_IS_MAIN = (
    "its model comes from accelerate's own Accelerator, whose is_main_process is true at every worker, so all of them "
    f"would call save_state and open trackers, and whose gathers cover one worker: {CURE}"
)


def is_prepared(model: nn.Module) -> bool:
    """Whether accelerate has prepared ``model``, or one of its parts."""
    return any(vars(part).get("_is_accelerate_prepared", False) for part in (model, *model.children()))


def require_step(optimizers: Iterable[Any]) -> None:
    """Raise ``RuntimeError`` if a prepared optimizer would not take the step that the replica is about to count."""
    for optimizer in optimizers:
        if (state := getattr(optimizer, "gradient_state", None)) is None:
            continue
        if not state.sync_gradients:
            raise RuntimeError(
                "replica.step() was called while accelerate accumulates gradients. Its optimizer would take no step, and "
                f"the minibatch would be lost: step only if accelerator.sync_gradients, or {CURE}"
            )
        if getattr(optimizer, "scaler", None) is not None:
            raise RuntimeError(f"the replica cannot step with accelerate's optimizer in float16: {CURE}")
