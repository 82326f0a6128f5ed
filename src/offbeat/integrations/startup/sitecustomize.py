"""Distributes each ``Trainer`` of a program that was launched with ``--trainer``.

Python imports a module of this name when it starts. That also reaches the processes which a command starts, as
``trl sft`` starts its script. Little else is imported until the program itself imports the Trainer or
accelerate.

It also gives the global random generators the run's seed, as each is imported: see `_base.seeds`. And it
prepares for a script that is not ported: see `offbeat.unchanged` and `offbeat.ddp`.

A launched worker or a simulated run also gets its `overlay` here, because a script may open a file before it imports
offbeat.
"""

import contextlib
import importlib
import os
import random
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

SEED = os.environ.get("OFFBEAT_START_SEED", "")
IS_POOLED = any(word == "--multiprocessing-fork" or "multiprocessing.forkserver" in word for word in sys.orig_argv)
IS_SEEDED = SEED.isdecimal() and not IS_POOLED  # a pool's processes must differ


def hook_into_imports() -> None:
    """Seed and adapt libraries when the program imports them."""
    from wrapt import register_post_import_hook

    if IS_SEEDED:
        register_post_import_hook(lambda torch: torch.manual_seed(int(SEED)), "torch")
        register_post_import_hook(lambda numpy_random: numpy_random.seed(int(SEED)), "numpy.random")
    if "OFFBEAT_SIMULATION" in os.environ:
        importlib.import_module("offbeat.unchanged.hooks").prepare_simulation()
    elif "OFFBEAT_LOCAL_WORKER" in os.environ:
        importlib.import_module("offbeat.unchanged.hooks").prepare_worker()
    elif "OFFBEAT_DDP" in os.environ:
        importlib.import_module("offbeat.ddp.hooks").prepare_rank()
    if not os.environ.get("OFFBEAT_ONLY_SEED"):
        register_post_import_hook(
            lambda _: importlib.import_module("offbeat.integrations.accelerate.state"), "accelerate"
        )
        register_post_import_hook(lambda _: distribute_trainers(), "transformers.trainer")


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
    run_hidden_module()
    with contextlib.suppress(ImportError):  # the script has started a Python that lacks offbeat
        if "OFFBEAT_RUN_FILES" in os.environ:
            importlib.import_module("offbeat.overlay.simulated.start").begin(IS_POOLED)
        hook_into_imports()
        if "OFFBEAT_LOCAL_WORKER" in os.environ:
            importlib.import_module("offbeat.overlay.workers").begin_launched()
