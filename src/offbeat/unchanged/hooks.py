"""Prepares the process of a simulated or a launched script, with hooks that run as it imports its libraries.

A simulated script for DDP runs as its only rank, as if torchrun had started it. One that only looks whether it has a
rank finds none, and takes its path for one process. So torchrun's variables exist for a script that cannot do without
them, and for all scripts once they have created their process group.
"""

import functools
import importlib
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from wrapt import register_post_import_hook

from .._base import porting
from .._base.porting import is_ported
from ..compat import patches
from .only_rank import provide_group, provide_variables

UNPORTED = (
    "the script steps its optimizer, and has made no Replica, so each worker would train a model of its own. Port it as "
    "docs/recipes/index.md shows, or add --trainer if it has a Hugging Face Trainer. offbeat simulate and offbeat compare "
    "take it as it is"
)


def prepare_simulation() -> None:
    """Let the script train on simulated workers, unless it is ported and sees to that itself."""
    provide_variables()
    register_post_import_hook(lambda _: _intercept(), "torch")
    if "OFFBEAT_ONLY_SEED" in os.environ:  # else the user has said --trainer
        register_post_import_hook(lambda _: _distribute_trainers(), "transformers.trainer")
    for patch in patches.LIGHTNING:
        register_post_import_hook(partial(_replace, patch), patch.target.partition(":")[0])


def _intercept() -> None:
    from .interception import Interception

    provide_group()
    Interception()


def _distribute_trainers() -> None:
    integration = importlib.import_module("offbeat.integrations.huggingface.trainer")
    integration.after_constructor(lambda trainer: is_ported() or integration.distribute_by_default(trainer))


def _replace(patch: patches.Patch, _module: object) -> None:
    patches.replace(patch, _with_strategy)


def _with_strategy(_: str, own: Callable[..., None]) -> Callable[..., None]:
    """The constructor of Lightning's Trainer, with offbeat's strategy in place of its default or of DDP."""

    @functools.wraps(own)
    def construct(trainer: Any, *args: Any, **options: Any) -> None:
        strategy = options.get("strategy", "auto")
        name = strategy if isinstance(strategy, str) else type(strategy).__name__.lower()
        if (name == "auto" or name.startswith("ddp")) and not is_ported():
            strategy = importlib.import_module("offbeat.integrations.lightning").OffbeatStrategy()
            options |= {"strategy": strategy, "devices": 1, "num_nodes": 1}
        own(trainer, *args, **options)

    return construct


def prepare_worker() -> None:
    """Refuse a launched script at its first step, unless it is ported."""
    register_post_import_hook(lambda _: _watch_steps(), "torch")


def _watch_steps() -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    is_allowed = False

    def refuse(*_: object) -> None:
        nonlocal is_allowed
        has_trainer = "transformers.trainer" in sys.modules and "OFFBEAT_ONLY_SEED" not in os.environ
        if not (is_allowed or has_trainer or is_ported()):
            from ..errors import RunRefused

            raise RunRefused(UNPORTED)
        is_allowed = True

    porting.before_replica.append(register_optimizer_step_pre_hook(refuse).remove)
