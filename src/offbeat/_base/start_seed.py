"""The seed with which a program begins under ``--trainer``, until it sets one itself.

Many programs shuffle or split their data before a Trainer seeds anything. Each run draws one seed, so that all its workers
prepare the same data, also after a restart.
"""

import contextlib
import secrets
from pathlib import Path

from .files import replace_text
from .log import LAUNCH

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
