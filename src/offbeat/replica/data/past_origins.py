"""The `origins` of this user's recent passes, kept on disk for a script that resumes with ``shard(skip=)``.

Such a script tells a new run only an epoch and a count. The order of that epoch cannot be derived from its seed,
because dropout and evaluations may have drawn from the same generator, and many scripts set no seed.
"""

import hashlib
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..._base.files import replace_text, state_folder

FOLDER = "OFFBEAT_ORDERS"
"""The environment variable that names another folder for the files of `PastOrigins`."""
MOST = 2000
"""How many such files are kept. Each has 3 to 10 kB."""
SLACK = 200
"""How many more a process writes before it deletes the oldest."""
DRAWN = 1 << 32
"""Seeds from here on are taken for those that torch draws if a script sets none."""


class Recalled(NamedTuple):
    """The origin that an earlier run has had for a pass, as `PastOrigins` has found it."""

    text: str
    is_certain: bool  # False: several runs match, or the script has set another seed since


class PastOrigins:
    """Keeps the origins of this user's recent passes on disk, for a script that resumes with ``shard(skip=)``.

    Such a script tells a new run only an epoch and a count. The order of that epoch cannot be derived from its seed,
    because dropout and evaluations may have drawn from the same generator, and many scripts set no seed.

    A file's name has four hashes: of the pass, the seeds, the script and the origin. An earlier run matches if it has
    had the same pass, and the same seeds or the same script. No method raises: a file that cannot be written or read
    counts as missing.
    """

    def __init__(self) -> None:
        self._written = 0

    def remember(self, subject: object, seeds: Mapping[str, int], text: str) -> None:
        """Keep the origin ``text``. The ``repr`` of ``subject`` names the pass, and ``seeds`` are those of its
        generators."""
        with suppress(OSError, RuntimeError):  # the latter: this user has no home
            folder = _folder()
            folder.mkdir(parents=True, exist_ok=True)
            replace_text(folder / "-".join(map(_hashed, (subject, seeds, _script(), text))), text)
            if self._written % SLACK == 0:
                for path in _newest_first(folder)[MOST:]:
                    path.unlink()
            self._written += 1

    def recall(self, subject: object, seeds: Mapping[str, int]) -> Recalled | None:
        """The origin of the newest among the runs that match best; None if none matches."""

        def match(path: Path) -> tuple[bool, bool]:
            _, its_seeds, its_script, _ = path.name.split("-")
            return its_seeds == _hashed(seeds), its_script == _hashed(_script())

        with suppress(OSError, RuntimeError, UnicodeError):
            paths = _newest_first(_folder(), _hashed(subject))
            has_seeds, has_script = max(map(match, paths), default=(False, False))
            if has_seeds or has_script:
                texts = [path.read_text("ascii") for path in paths if match(path) == (has_seeds, has_script)]
                is_unseeded = any(seed >= DRAWN for seed in seeds.values())
                return Recalled(texts[0], is_certain=len(set(texts)) == 1 and (has_seeds or is_unseeded))
        return None


def _folder() -> Path:
    if chosen := os.environ.get(FOLDER):
        return Path(chosen).expanduser()
    return state_folder() / "orders"


def _newest_first(folder: Path, subject: str = "") -> list[Path]:
    """Only files that `PastOrigins` has written, since the user may name a folder that has others."""
    part = "[0-9a-f]" * 16
    paths = folder.glob("-".join([subject or part, part, part, part]))
    return sorted(paths, key=lambda path: path.stat().st_mtime_ns, reverse=True)


def _script() -> str:
    return os.path.abspath(sys.argv[0] if sys.argv else "")


def _hashed(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
