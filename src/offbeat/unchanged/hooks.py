"""Prepares the process of a simulated or a launched script, with hooks that run as it imports its libraries.

A simulated script for DDP runs as its only rank, as if torchrun had started it. One that only looks whether it has a
rank finds none, and takes its path for one process. So torchrun's variables exist for a script that cannot do without
them, and for all scripts once they have created their process group.
"""

import functools
import importlib
import inspect
import os
import sys
import tempfile
from annotationlib import Format
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from wrapt import register_post_import_hook

from .. import patches
from .._base import porting
from .._base.porting import is_ported

VARIABLES = {"RANK": "0", "LOCAL_RANK": "0", "GROUP_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
VARIABLES |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
SEVERAL = (
    "it starts a process group of {} ranks, and a simulation takes the steps of all workers in one process: set the "
    "script's own world size to 1"
)


class _WithRank(os._Environ[str]):
    """An environment in which ``os.environ[name]`` finds torchrun's `VARIABLES`, but ``get`` and ``in`` do not."""

    def __getitem__(self, name: str) -> str:
        return VARIABLES[name] if name in VARIABLES and name not in self else super().__getitem__(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self.encodekey(name) in vars(self)["_data"]

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name) if name in self else default

    def setdefault(self, name: str, value: str) -> str:
        if name not in self:
            self[name] = value
        return self[name]

    def pop(self, name: str, *default: Any) -> Any:
        return default[0] if default and name not in self else super().pop(name)


def provide_variables() -> None:
    """Let a script that requires torchrun's variables find those of a single rank."""
    os.environ.__class__ = _WithRank


def _join_alone(_: str, own: Callable[..., None]) -> Callable[..., None]:
    """``init_process_group`` for a group that needs no port, so that several simulations can run at once."""

    @functools.wraps(own)
    def init_process_group(*args: Any, **options: Any) -> None:
        given = inspect.signature(own, annotation_format=Format.FORWARDREF).bind(*args, **options).arguments
        if (size := max(given.get("world_size", 1), int(os.environ["WORLD_SIZE"]))) > 1:
            raise ValueError(SEVERAL.format(size))
        for name, value in VARIABLES.items():
            os.environ.setdefault(name, value)
        meeting = Path(tempfile.mkdtemp(), "group").as_uri()  # the run's temporary files are deleted at its end
        own(**given | {"init_method": meeting, "store": None, "rank": 0, "world_size": 1})

    return init_process_group


def provide_group() -> None:
    """Let the script's ``init_process_group`` create a group with only this process."""
    patches.replace(patches.ONLY_RANK, _join_alone)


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
