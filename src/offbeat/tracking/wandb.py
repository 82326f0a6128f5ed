"""The tracker for Weights & Biases."""

import inspect
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import Tracker


class WandB(Tracker):
    """Records a run in Weights & Biases, with its files in ``wandb/`` in the run's folder.

    ``WANDB_MODE`` sets whether it is online. If it is not set, the run is online if there are credentials; otherwise it
    is offline, and ``wandb sync`` uploads it later. ``WANDB_PROJECT`` names the project; the default is "offbeat".
    """

    needs = "wandb"

    def __init__(self, folder: Path, name: str, parameters: Mapping[str, Any]) -> None:
        import wandb

        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", "offbeat"),
            dir=folder,
            name=name,
            config=dict(parameters),
            mode=None if "WANDB_MODE" in os.environ or _has_credentials() else "offline",
            # its metadata would have this command line, with the arguments of a script
            settings=wandb.Settings(silent=True, console="off", x_disable_meta=True),
        )
        self._run.define_metric("*", step_metric="gradients")

    def log(self, figures: Mapping[str, float], gradients: int, seconds: float) -> None:
        self._run.log({"gradients": gradients, "seconds": seconds, **figures})

    def close(self) -> None:
        self._run.finish()


def _has_credentials() -> bool:
    """Whether wandb has an API key or an identity token. This asks neither the user nor a server."""
    import wandb

    if os.environ.get("WANDB_API_KEY") or os.environ.get("WANDB_IDENTITY_TOKEN_FILE"):
        return True
    if "prompt" in inspect.signature(wandb.login).parameters:
        return bool(wandb.login(prompt=False, verify=False))
    return bool(wandb.api.api_key)  # which later versions do not have
