"""The two random seeds that a launcher chooses for a run, passes to each worker's process, and stores for a resume.

- The *hash seed* is the run's ``PYTHONHASHSEED``. With the same one, all workers iterate over a set of strings in the
  same order. Python reads the variable when a process starts, so whatever starts a worker has to set it.
- The *start seed* seeds the global random generators of a program under ``--trainer``, until the program sets a seed
  itself. Many programs shuffle or split their data before the Trainer seeds anything. Each run draws one start seed, so
  that all its workers prepare the same data, also after a restart.
"""

import contextlib
import os
import re
import secrets
from pathlib import Path

from .files import replace_text
from .log import LAUNCH

HASH_VARIABLE = "PYTHONHASHSEED"
DEFAULT_SEED = "0"
"""The default hash seed. It is the same in all runs, so that workers agree even if no launcher connects them."""
HASH_FILE = "hash-seed.txt"
"""The file with the hash seed, in the folder of a run or of a guest's copy."""
SEED_PATTERN = r"\A(random|[0-9]{1,10})\Z"


def users_seed() -> str:
    """Return the hash seed in this process's environment; empty if there is none, or if it is ``random``."""
    seed = os.environ.get(HASH_VARIABLE, "").strip()
    return "" if seed in ("", "random") else str(int(seed))


def stored_seed(folder: Path) -> str:
    """Return the hash seed of the run in ``folder``; empty if it has none, like the runs of offbeat up to 0.9.0."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        seed = (folder / HASH_FILE).read_text("utf-8").strip()
        if re.match(SEED_PATTERN, seed):
            return seed
    return ""


def store_seed(folder: Path, seed: str) -> None:
    """Store the hash ``seed`` in ``folder`` for a resume. A failure is only logged."""
    if seed == stored_seed(folder):
        return
    try:
        replace_text(folder / HASH_FILE, seed)
    except OSError as error:
        LAUNCH.warning(
            f"{folder / HASH_FILE} cannot be written ({error}): set {HASH_VARIABLE}={seed} when you resume the run"
        )


def choose_seed(runs_seed: str) -> str:
    """Return the hash seed for this machine's workers: the user's, else ``runs_seed``, else the default.

    Raises:
        ValueError: The user's seed differs from the one with which the run has begun.
    """
    own, runs_seed = users_seed(), runs_seed.removeprefix("random")  # which earlier releases have stored
    if own and runs_seed and own != runs_seed:
        raise ValueError(
            f"{HASH_VARIABLE} is {own}, and the run has begun with {runs_seed}, so a set of labels would have "
            "another order: unset the variable to use the run's"
        )
    return own or runs_seed or DEFAULT_SEED


def settle_seed(folder: Path, is_resumed: bool) -> str:
    """Choose and store the hash seed of the run that this machine hosts in ``folder``. Raises as `choose_seed`."""
    seed = choose_seed(stored_seed(folder) if is_resumed else "")
    store_seed(folder, seed)
    return seed


START_VARIABLE = "OFFBEAT_START_SEED"
START_FILE = "start-seed.txt"
"""The file with the start seed, in the folder of a run or of a guest's copy."""
START_SEEDS = 1 << 32
"""The number of possible start seeds. NumPy accepts no larger seed."""


def store_start_seed(folder: Path, seed: int) -> None:
    """Store the start ``seed`` in ``folder`` for a resume. A failure is only logged."""
    try:
        replace_text(folder / START_FILE, str(seed))
    except OSError as error:
        LAUNCH.warning(
            f"{folder / START_FILE} cannot be written ({error}), so a resumed program needs a seed of its own"
        )


def settle_start_seed(folder: Path) -> int:
    """Return the start seed of the run in ``folder``. If it has none yet, draw one and store it."""
    with contextlib.suppress(OSError, ValueError):
        return int((folder / START_FILE).read_text("utf-8")) % START_SEEDS
    store_start_seed(folder, seed := secrets.randbelow(START_SEEDS))
    return seed
