"""Keeps track of the files that a simulated script writes and reads, so that its runs are independent and comparable.

The script runs in an overlay, which redirects its writes into the run's folder: see `overlay.simulated`. `RunFiles`
sets that up from the parent process, and afterwards delivers the files. `Inputs` records the code and data that the
runs of a comparison have read, to detect when they change.
"""

import contextlib
import getpass
import hashlib
import importlib.util
import itertools
import json
import os
import re
import shutil
import signal
import stat
import sysconfig
import tempfile
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Self

from .._base.files import replace_text, state_folder
from .._base.json import dumps
from ..overlay.layer import shared_places
from ..overlay.simulated import guard
from ..overlay.simulated.guard import SWITCHES
from ..overlay.simulated.view import ELSEWHERE, FILES, LARGE, NOTES, VARIABLE, Fact, Journal, RunSetup

CELLS, DOWNLOADS = "cells", "downloads"
"""In the folder of a comparison: those of its runs, and what the runs share."""
MARK = ".unfinished"
"""Says that the files in a run's folder are those of an attempt without a result."""
COMPILER_CACHES = (
    "TRITON_CACHE_DIR TRITON_HOME TORCH_EXTENSIONS_DIR CUDA_CACHE_PATH NUMBA_CACHE_DIR PYTHONPYCACHEPREFIX"
)
OTHER_CACHES = "MPLCONFIGDIR HF_XET_CACHE HF_MODULES_CACHE SENTENCE_TRANSFORMERS_HOME TIKTOKEN_CACHE_DIR"
"""Variables that name caches, besides `overlay.layer.CACHES`."""
MOST_SURVEYED = 20_000
"""Entries of the working folder, the nearest first, that are compared before and after a run."""
UNSURVEYED = re.compile(r"\.git|\.venv|__pycache__|\.idea|\.DS_Store|.*\.(log|out|err|swp)|.*~")
"""Names of what the user's own tools change all the time."""


class RunFiles:
    """Prepares the overlay for one run of a script. After `close`, it reports on the run's files and can deliver them.

    Args:
        folder: The run's folder, into which its writes are redirected.
        own: Prefixes of the names in ``folder`` that the run may write directly.
        begun: The name of the file that marks the run's first step.
        channels: Files to which the run really appends: see `open_channels`.
        comparison: The folder of the comparison, if the run is one of its cells.

    Raises:
        ValueError: If ``folder`` has other files in the way.
    """

    def __init__(
        self, folder: Path, own: Sequence[str], begun: str, channels: Sequence[str], comparison: Path | None
    ) -> None:
        self.folder = folder = Path(os.path.realpath(folder))
        self._results = Path(os.path.realpath(comparison)) if comparison else folder
        _clear(folder)
        self._journal = Journal(str(folder))
        self._journal.create()
        self.began = os.stat(self._journal.folder).st_mtime
        """By the clock of the file system."""
        self._temporary = os.path.realpath(tempfile.mkdtemp(prefix="offbeat-"))
        self._compiled = os.environ.get("TORCHINDUCTOR_CACHE_DIR") or _compiler_folder()
        hidden = [self._results / name for name in ((CELLS, DOWNLOADS) if comparison else (FILES, ELSEWHERE))]
        shared = [self._temporary, str(folder) if comparison else self._journal.folder, *_library_caches()]
        downloads = self._results / DOWNLOADS
        self.setup = RunSetup(
            str(folder),
            os.path.realpath(os.getcwd()),
            str(downloads) if comparison and downloads.is_dir() else "",
            [*_as_prefixes(shared), *(str(folder / name) for name in own)],
            _caches(self._compiled),
            [os.path.join(path, "") for path in hidden],
            list(channels),
            str(folder / begun),
        )
        self._before = None if guard.landlock_version() else self._survey()
        self.facts = defaultdict[Fact, set[str]](set)
        self.was_signalled = False
        """Whether the script's process has handled SIGTERM or Ctrl-C."""

    @property
    def variables(self) -> dict[str, str]:
        """What the script's process needs in its environment. Its temporary files are its own, and really there."""
        temporary = dict.fromkeys(("TMPDIR", "TEMP", "TMP"), self._temporary)
        return {VARIABLE: str(self.setup), "TORCHINDUCTOR_CACHE_DIR": self._compiled, **temporary, **SWITCHES}

    def close(self, processes: Iterable[int] = ()) -> None:
        """Read and delete the notes of the run, whose script has run in one of these ``processes``."""
        with contextlib.suppress(FileNotFoundError):
            self.facts = self._journal.all()
        for process in processes:
            with contextlib.suppress(FileNotFoundError):
                numbers = Path(self._journal.signals_of(process)).read_bytes()
                self.was_signalled |= signal.SIGTERM in numbers or signal.SIGINT in numbers
        for folder in self._journal.folder, self._temporary:
            shutil.rmtree(folder, ignore_errors=True)

    def keep(self) -> None:
        """Mark the run as having a result, so that a later attempt does not delete its files."""
        (self.folder / MARK).unlink(missing_ok=True)

    def refusal(self) -> str:
        """Why the run must be refused, as when it has changed a file outside of its overlay; else empty."""
        if reasons := self.facts[Fact.REFUSED]:
            return min(reasons)
        if self._before is not None and (changed := self._before.items() ^ self._survey().items()):
            return (
                f"{self._shown(min(changed)[0])} has changed during the run, perhaps by native code or a program that it has "
                "started. Write that file with Python's own functions, and edit nothing in this folder meanwhile"
            )
        return ""

    def explains(self, error: str) -> bool:
        """Whether the text of an ``error`` shows a write that was denied, or names a path that only the run has."""
        own = [self._shown(path) for path, _ in self._new_entries()]
        is_missed = "No such file" in error and any(re.search(rf"['\"/\\]{re.escape(it)}['\"/\\]", error) for it in own)
        return is_missed or "Permission denied" in error

    def warnings(self) -> list[str]:
        """What the user should know about the run's files."""
        texts = [f"nothing was sent to {place}" for place in sorted(self.facts[Fact.WITHHELD])]
        written = {re.sub(r"\d+", "0", path) for path in self.facts[Fact.LATE]}
        if resumed := [path for path in self.facts[Fact.LOADED] if re.sub(r"\d+", "0", path) in written]:
            with contextlib.suppress(ValueError):  # none of them exists
                name = self._shown(min(filter(os.path.exists, resumed)))
                texts += [f"the script has begun from your {name}: move that away to train from the start"]
        return texts

    # what the run has made

    def share_downloads(self) -> None:
        """Move the new files and folders that hold nothing but downloads to where the later runs find them."""
        for path, own in list(self._new_entries()):
            target = self.setup.place(str(self._results / DOWNLOADS), path)
            if self._is_download(path, own) and not os.path.lexists(target):
                os.renames(own, target)

    def deliver(self, is_complete: bool) -> list[str]:
        """Put the run's new files where the script has meant them, unless another run would begin differently for it.

        If the run is not complete, only its downloads go there. Returns the files that stay behind, including those
        that would replace one of the user's, by their paths in the run's folder.
        """
        sought = self.facts[Fact.SOUGHT]
        around = {str(parent) for path in sought for parent in Path(path).parents}
        left = [own for path, own in self._entries() if os.path.lexists(path)]
        for path, own in list(self._new_entries()):
            try:
                if self._is_download(path, own):
                    shutil.move(own, path)
                elif not is_complete or path in sought or path in around or os.path.dirname(path) in sought:
                    left.append(own)
                elif os.path.isdir(own) and not os.path.islink(own):
                    shutil.copytree(own, path, symlinks=True, copy_function=_hand_over)
                else:
                    _hand_over(own, path)
            except OSError:
                left.append(own)
        return sorted(os.path.relpath(own, self.folder) for own in left)

    def _entries(self) -> Iterator[tuple[str, str]]:
        """Yield the topmost files and folders that the run has written, looking inside folders that the user has too.

        Each is a pair: the path that the script has used, and the path in the run's folder.
        """
        queue = deque(
            (path, self.setup.place(str(self.folder), path)) for path in (self.setup.home, *self.setup.anchors)
        )
        while queue:
            path, own = queue.popleft()
            if os.path.isdir(path) and os.path.isdir(own) and not os.path.islink(own):
                queue += [(os.path.join(path, name), os.path.join(own, name)) for name in sorted(os.listdir(own))]
            elif os.path.lexists(own):
                yield path, own

    def _new_entries(self) -> Iterator[tuple[str, str]]:
        return ((path, own) for path, own in self._entries() if not os.path.lexists(path))

    def _is_download(self, path: str, own: str) -> bool:
        """Whether each file at ``path`` was fetched or unpacked before the first step, and so is no checkpoint."""
        inside = [os.path.join(folder, name) for folder, _, names in os.walk(own) for name in names]
        files = {path + file[len(own) :]: file for file in inside or [own] if not os.path.isdir(file)}
        facts = self.facts
        is_late = any(late == path or late.startswith(path + os.sep) for late in facts[Fact.LATE])
        return (bool(files) and not is_late) and all(
            name in facts[Fact.UNPACKED] or str(os.lstat(file).st_size) in facts[Fact.FETCHED]
            for name, file in files.items()
        )

    def _shown(self, path: str) -> str:
        return path.removeprefix(os.path.join(self.setup.home, ""))

    # where the system cannot deny a write

    def _survey(self) -> dict[str, tuple[int, int]]:
        return dict(itertools.islice(self._walk(), MOST_SURVEYED))

    def _walk(self) -> Iterator[tuple[str, tuple[int, int]]]:
        """The size and time of what the run must leave alone in the working folder."""
        setup, outputs = self.setup, [os.fstat(number) for number in (1, 2)]
        skipped = *setup.shared, *setup.caches, *setup.channels, *_as_prefixes([self._results, Path("runs")])
        queue = deque([setup.home])
        while queue:
            with contextlib.suppress(OSError), os.scandir(queue.popleft()) as entries:
                for entry in sorted(entries, key=os.fspath):
                    if UNSURVEYED.fullmatch(entry.name) or os.path.join(entry.path, "").startswith(skipped):
                        continue
                    found = os.lstat(entry)
                    if any(os.path.samestat(found, output) for output in outputs):
                        continue
                    is_folder = entry.is_dir(follow_symlinks=False)
                    queue += [entry.path] if is_folder else []
                    yield entry.path, (0, 0) if is_folder else (found.st_size, found.st_mtime_ns)


def _clear(folder: Path) -> None:
    """Delete what an attempt without a result has left in ``folder``, and mark it for this one."""
    for path in folder / FILES, folder / ELSEWHERE, folder / NOTES:
        if (folder / MARK).exists():
            shutil.rmtree(path, ignore_errors=True)
        if os.path.lexists(path):
            raise ValueError(
                f"{path} is in the way of the files that the script writes: name another folder with --out"
            )
    (folder / MARK).touch()


def _hand_over(own: str, path: str) -> None:
    """Copy a file of the run to the user's ``path``. A large one is moved."""
    if os.lstat(own).st_size > LARGE:
        shutil.move(own, path)
    else:
        shutil.copy2(own, path, follow_symlinks=False)


def _as_prefixes(folders: Iterable[str | Path]) -> list[str]:
    """The beginnings of the paths in these ``folders``, except for one that holds the working folder."""
    home, places = os.path.join(os.path.realpath(os.getcwd()), ""), map(os.path.realpath, folders)
    return [prefix for place in places if not home.startswith(prefix := os.path.join(place, ""))]


def _compiler_folder() -> str:
    """Where ``torch.compile`` keeps its results by default. The run's own temporary files would not last."""
    try:
        user = re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except OSError:
        user = "own"
    return os.path.join(tempfile.gettempdir(), f"torchinductor_{user}")


def _library_caches() -> list[str]:
    """The folders into which libraries download models, whose names are those of checkpoints."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    named = [os.environ.get(name) for name in ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME")]
    return _created([*(os.path.join(cache, name) for name in ("huggingface", "torch")), *filter(None, named)])


def _caches(compiled: str) -> list[str]:
    """The beginnings of the paths of all caches, devices and installed packages."""
    named = [compiled, *filter(None, map(os.environ.get, f"{COMPILER_CACHES} {OTHER_CACHES}".split()))]
    named += [os.path.expanduser("~/.triton")] if importlib.util.find_spec("triton") else []
    with contextlib.suppress(RuntimeError):  # there is no home
        named.append(str(state_folder()))
    known = [os.path.expanduser("~/.nv"), str(Path(__file__).parents[1]), sysconfig.get_path("platlib")]
    known += [sysconfig.get_path("stdlib"), *_created(named)]
    return [
        place for place in (*shared_places(), *_as_prefixes(known)) if place.endswith(os.sep) and os.path.isdir(place)
    ]


def _created(folders: Collection[str]) -> list[str]:
    """Make the ``folders``, since the system can allow a run only those that exist."""
    for folder in folders:
        with contextlib.suppress(OSError):
            os.makedirs(folder, exist_ok=True)
    return list(folders)


def open_channels() -> list[str]:
    """Find the files through which a program reports to its caller, as it does in a CI job through ``GITHUB_OUTPUT``.

    They are those whose full path is the value of an environment variable. A file that is in the working folder and is
    not empty does not count, because it is taken for one of the user's logs.
    """
    files = {
        Path(os.path.realpath(path)) for path in os.environ.values() if os.path.isabs(path) and os.path.isfile(path)
    }
    home = os.path.realpath(os.getcwd())
    return sorted(str(file) for file in files if not (file.is_relative_to(home) and file.stat().st_size))


INPUTS = ".inputs.json"
"""Only the user can read it, since a path may be the value of an argument."""
KINDS = Fact.READ, Fact.IMPORTED, Fact.READ_ALL, Fact.LISTED, Fact.TESTED
SMALL, BUDGET = 1 << 24, 1 << 28
"""The most bytes of a file that gets a digest, and of all such files. Others count as changed if their times are."""


class Input(NamedTuple):
    """The fingerprint of a file or folder that a run has read."""

    stamp: str  # changes with any edit, and is cheap
    digest: str = ""  # of the content; if it is the same, the stamp does not matter


class Inputs:
    """The fingerprints of everything that the runs of a comparison have read, stored in its ``folder``.

    A comparison that an earlier release has written has no such record.
    """

    def __init__(self, folder: Path, entries: dict[tuple[str, str], Input]) -> None:
        self._folder, self._entries = Path(os.path.realpath(folder)), entries

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Raises ``ValueError`` if the record is damaged."""
        try:
            rows = json.loads((folder / INPUTS).read_text("utf-8"))
            return cls(folder, {(kind, path): Input(stamp, digest) for kind, path, stamp, digest in rows})
        except FileNotFoundError:
            return cls(folder, {})
        except (ValueError, TypeError) as error:
            raise ValueError(f"{folder / INPUTS} is damaged ({error}): name another folder with --out") from None

    def changed(self) -> str:
        """The first path at which a run would now find something else; empty if there is none."""
        for (kind, path), known in self._entries.items():
            if self._stamp(kind, path) != known.stamp and not (known.digest and _digest(path) == known.digest):
                return path
        return ""

    def add(self, facts: Mapping[Fact, set[str]], began: float) -> str:
        """Record the ``facts`` of a run that ``began`` at this time of the file system.

        If the run may have read another version of something than is recorded, returns its path, and records nothing.
        """
        new, budget, cells = {}, BUDGET, os.path.join(self._folder, "")
        for kind in KINDS:
            for path in sorted(facts.get(kind, ())):
                name = _relative(path)
                if os.path.join(path, "").startswith(cells) and kind is not Fact.READ:
                    continue
                known = self._entries.get((kind, name))
                is_same = known is not None and known.stamp == self._stamp(kind, name)
                if not is_same and kind is not Fact.TESTED and self._was_edited(kind, path, began):
                    return name
                if known is None:
                    is_small = kind in (Fact.READ, Fact.IMPORTED) and (size := _size(path)) <= min(SMALL, budget)
                    budget -= size if is_small else 0
                    new[str(kind), name] = Input(self._stamp(kind, name), _digest(path) if is_small else "")
        if not (changed := self.changed()):
            self._entries |= new
            rows = [[*key, *entry] for key, entry in self._entries.items()]
            replace_text(self._folder / INPUTS, dumps(rows), private=True)
        return changed

    def _stamp(self, kind: str, path: str) -> str:
        try:
            found = os.stat(path)
            if kind == Fact.LISTED:
                return _hashed(sorted(entry.name for entry in self._listing(path)))
            if kind == Fact.READ_ALL:
                return _hashed(sorted(f"{it.name} {_times(it.stat())}" for it in self._listing(path) if it.is_file()))
            return _times(found) if kind != Fact.TESTED and stat.S_ISREG(found.st_mode) else "exists"
        except OSError, ValueError:
            return "is missing"

    def _was_edited(self, kind: str, path: str, began: float) -> bool:
        with contextlib.suppress(OSError, ValueError):
            files = [entry.path for entry in self._listing(path)] if kind == Fact.READ_ALL else [path]
            found = [os.stat(file) for file in files if os.path.isfile(file)]
            return any(began < moment <= time.time() for each in found for moment in (each.st_mtime, each.st_ctime))
        return False

    def _listing(self, folder: str) -> Iterator[os.DirEntry[str]]:
        """The entries of a ``folder``, without those that running the script or offbeat adds to it."""
        real = Path(os.path.realpath(folder))
        own = self._folder.relative_to(real).parts[:1] if self._folder.is_relative_to(real) else ()
        with os.scandir(folder) as entries:
            yield from (entry for entry in entries if entry.name not in ("__pycache__", *own))


def _relative(path: str) -> str:
    """So that the working folder may be moved."""
    home = os.path.realpath(os.getcwd())
    return os.curdir if path == home else path.removeprefix(os.path.join(home, ""))


def _times(found: os.stat_result) -> str:
    return f"{found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


def _hashed(lines: list[str]) -> str:
    return hashlib.sha256(os.fsencode("\0".join(lines))).hexdigest()[:32]


def _size(path: str) -> int:
    return os.path.getsize(path) if os.path.isfile(path) else 0


def _digest(path: str) -> str:
    if os.path.isfile(path):  # a pipe would block
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:32]
    return ""
