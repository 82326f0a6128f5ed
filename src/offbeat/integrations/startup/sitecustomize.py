"""Distributes each ``Trainer`` of a program that was launched with ``--trainer``.

Python imports a module of this name when it starts. That also reaches the processes which a command starts, as
``trl sft`` starts its script. Nothing else is imported until the program itself imports the Trainer or
accelerate.

It also gives the global random generators the run's seed, as each is imported: see `_base.start_seed`. For a
script without ``--trainer``, it does only that.

A launched worker also gets its `overlay` here, because a script may open a file before it imports offbeat.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import random
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

SEED = os.environ.get("OFFBEAT_START_SEED", "")
IS_SEEDED = SEED.isdecimal() and "--multiprocessing-fork" not in sys.orig_argv  # a pool's processes must differ
TRAINERS = () if os.environ.get("OFFBEAT_ONLY_SEED") else ("accelerate", "transformers.trainer")


class TrainerFinder:
    """Lets some modules load as usual, and then adapts them."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in (*TRAINERS, *(("torch", "numpy.random") if IS_SEEDED else ())):
            return None
        others = (finder for finder in sys.meta_path if not isinstance(finder, TrainerFinder))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                adapt(name, module)

            loader.exec_module = exec_module
        return spec


def adapt(name: str, module: Any) -> None:
    if name == "torch":
        module.manual_seed(int(SEED))
    elif name == "numpy.random":
        module.seed(int(SEED))
    elif name == "accelerate":
        importlib.import_module("offbeat.integrations.accelerate.state")
    else:
        distribute_trainers()


def distribute_trainers() -> None:
    """Let the constructor of the Trainer distribute each trainer, also those of subclasses."""
    # the import also makes `main_process_first` work, which a program needs before it has a trainer
    integration = importlib.import_module("offbeat.integrations.huggingface.trainer")
    integration.after_constructor(integration.distribute_by_default)


def run_hidden_module() -> None:
    """Run the ``sitecustomize`` that Python would have found without this one."""
    here = os.path.dirname(os.path.abspath(__file__))
    spec = PathFinder.find_spec("sitecustomize", [path for path in sys.path if os.path.abspath(path) != here])
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    if IS_SEEDED:
        random.seed(int(SEED))
    sys.meta_path.insert(0, TrainerFinder())
    run_hidden_module()
    if "OFFBEAT_LOCAL_WORKER" in os.environ:
        with contextlib.suppress(ImportError):  # the script has started a Python that lacks offbeat
            importlib.import_module("offbeat.overlay.workers").begin_launched()
