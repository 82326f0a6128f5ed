"""Lets a simulated script for DDP run as its only rank, as if torchrun had started it.

A script that only looks whether it has a rank finds none, and takes its path for one process. So the variables of
torchrun exist for a script that cannot do without them, and for all once it has made its process group.
"""

import functools
import inspect
import os
import tempfile
from annotationlib import Format
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..compat import patches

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
