"""The ``PYTHONHASHSEED`` of a run. With one seed, all workers go through a set of strings in the same order.

Python reads the variable when a process starts, so whatever starts a worker has to set it.
"""

import contextlib
import os
import re
from pathlib import Path

from .files import replace_text
from .log import LAUNCH

VARIABLE = "PYTHONHASHSEED"
DEFAULT_SEED = "0"
"""It is the same in all runs, so that workers agree even if no launcher connects them."""
FILE = "hash-seed.txt"
"""The file with the seed, in the folder of a run or of a guest's copy."""
SEED_PATTERN = r"\A(random|[0-9]{1,10})\Z"


def users_seed() -> str:
    """The seed in this process's environment; empty if there is none, or if each process would draw its own."""
    seed = os.environ.get(VARIABLE, "").strip()
    return "" if seed in ("", "random") else str(int(seed))


def stored_seed(folder: Path) -> str:
    """The seed of the run in ``folder``; empty if it has none, as up to 0.9.0."""
    with contextlib.suppress(OSError, UnicodeDecodeError):
        seed = (folder / FILE).read_text("utf-8").strip()
        if re.match(SEED_PATTERN, seed):
            return seed
    return ""


def store_seed(folder: Path, seed: str) -> None:
    """Keep the ``seed`` for a resume. A failure is logged."""
    if seed == stored_seed(folder):
        return
    try:
        replace_text(folder / FILE, seed)
    except OSError as error:
        LAUNCH.warning(f"{folder / FILE} cannot be written ({error}): set {VARIABLE}={seed} when you resume the run")


def choose_seed(runs_seed: str) -> str:
    """The seed for this machine's workers: the user's, or else the run's if it has one. Raises ``ValueError`` if these differ."""
    own, runs_seed = users_seed(), runs_seed.removeprefix("random")  # which earlier releases have stored
    if own and runs_seed and own != runs_seed:
        raise ValueError(
            f"{VARIABLE} is {own}, and the run has begun with {runs_seed}, so a set of labels would have another order: "
            "unset the variable to use the run's"
        )
    return own or runs_seed or DEFAULT_SEED


def settle_seed(folder: Path, is_resumed: bool) -> str:
    """Choose and store the seed of the run that this machine hosts in ``folder``. Raises as `choose_seed`."""
    seed = choose_seed(stored_seed(folder) if is_resumed else "")
    store_seed(folder, seed)
    return seed
