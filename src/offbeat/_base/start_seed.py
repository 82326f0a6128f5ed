"""The seed with which a program begins under ``--trainer``, until it sets one itself.

Many programs shuffle or split their data before a Trainer seeds anything. Each run draws one seed, so that all its workers
prepare the same data, also after a restart.
"""

import contextlib
import secrets
from pathlib import Path

from .files import replace_text
from .log import LAUNCH

VARIABLE = "OFFBEAT_START_SEED"
FILE = "start-seed.txt"
"""The file with the seed, in the folder of a run or of a guest's copy."""
SEEDS = 1 << 32
"""How many there are. NumPy takes no larger one."""


def store(folder: Path, seed: int) -> None:
    """Keep the ``seed`` for a resume. A failure is logged."""
    try:
        replace_text(folder / FILE, str(seed))
    except OSError as error:
        LAUNCH.warning(f"{folder / FILE} cannot be written ({error}), so a resumed program needs a seed of its own")


def settle(folder: Path) -> int:
    """The seed of the run in ``folder``. It is drawn and stored if there is none."""
    with contextlib.suppress(OSError, ValueError):
        return int((folder / FILE).read_text("utf-8")) % SEEDS
    store(folder, seed := secrets.randbelow(SEEDS))
    return seed
