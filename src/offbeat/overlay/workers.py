"""The overlays of a real run, whose workers all run the same script. The user ends up with the main worker's files.

Nobody knows in advance which files the main worker will write. So another worker may create a file that does not exist,
but it only *borrows* the name, and leaves a record of that `FileLoan`. If the main worker writes to that name too, it
first moves the file into the borrower's overlay. A file that exists and is not on loan to a worker stays as it is, and
that worker gets a version of its own. So files with a name for each worker, and files through which workers
communicate, are where the script expects them.

The records are in the user's home folder, which the machines of a cluster share. They outlast the run, so that the next
run can replace the files of each worker.
"""

import atexit
import contextlib
import hashlib
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from .._base.files import private_temporary_folder, state_folder
from .._base.json import dumps
from .._base.log import WORKER
from .calls import RedirectedCalls
from .layer import Overlay, move

PATIENCE = 120.0
"""Seconds for which a worker waits while another one writes a file of the same name."""
MOST_LOANS = 2000
"""How many names a process borrows at once, and how many records of earlier runs are kept."""
TABLES = ".csv", ".tsv"
"""Files to which scripts write a header only if they do not exist."""


class FileLoan(NamedTuple):
    """Records that a worker other than the main one has created a real file, which the main worker may take back."""

    run: str
    worker: int
    version: str  # the borrower's place for the file


class Loans:
    """Reads and writes the `FileLoan` records of all this user's runs, on behalf of one ``worker`` of a ``run``."""

    def __init__(self, run: str, worker: int) -> None:
        self.run, self.worker = run, worker
        try:
            (folder := state_folder() / "loans").mkdir(0o700, parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
        except OSError, RuntimeError:  # this user has no home to write to
            folder = private_temporary_folder("loans")
        self._folder = folder

    @contextlib.contextmanager
    def locked(self, path: str) -> Iterator[None]:
        """A block in which no other worker creates or moves the file ``path``, unless it has hung for long."""
        with contextlib.ExitStack() as held:
            # after a time-out, on a disk that is full or has no locks, and while Python exits
            with contextlib.suppress(OSError, NotImplementedError, ImportError):
                from filelock import FileLock  # it takes long to import

                # paths share their locks, and a rename has two paths, so a thread may get one twice
                held.enter_context(
                    FileLock(self._folder / f"{self._record(path).name[:2]}.lock", PATIENCE, is_singleton=True)
                )
            yield

    def read(self, path: str) -> FileLoan | None:
        with contextlib.suppress(OSError, ValueError, TypeError):
            return FileLoan(*json.loads(self._record(path).read_bytes()))
        return None

    def write(self, path: str, version: str) -> None:
        with contextlib.suppress(OSError):  # the disk is full
            self._record(path).write_text(dumps(FileLoan(self.run, self.worker, version)), "utf-8")

    def end(self, path: str) -> None:
        with contextlib.suppress(OSError):
            self._record(path).unlink()

    def drop_oldest(self) -> None:
        with contextlib.suppress(OSError):  # another run is doing so
            records = list(self._folder.glob("*.json"))
            for record in sorted(records, key=os.path.getmtime)[:-MOST_LOANS] if len(records) > MOST_LOANS else ():
                record.unlink()

    def _record(self, path: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(os.path.normcase(path))).hexdigest()[:32]}.json"


class _WorkerOverlay(Overlay):
    """What the overlays of all workers have in common: the rules for log files to which several workers append."""

    def __init__(self, folder: Path, loans: Loans) -> None:
        super().__init__(folder)
        self._loans, home = loans, Path.cwd().resolve()
        named = (Path(os.path.realpath(word.rpartition("=")[2])) for word in sys.orig_argv[1:] if len(word) < 1000)
        self._results = [home, *(place for place in named if not home.is_relative_to(place))]
        self.has_own_data = False
        """Whether the script works on a minibatch that no other worker has. What it appends then, nobody else does."""

    @contextlib.contextmanager
    def writing(self, path: str, mode: str) -> Iterator[str]:
        if mode == "a" and self.has_own_data and not self._is_alone_in(path):
            self._versions.pop(path, None)
            self._loans.end(path)  # so that the main worker does not take the file away with everybody's lines
            yield path
            return
        with super().writing(path, mode) as target:
            yield target

    def _is_alone_in(self, path: str) -> bool:
        """Whether no other worker has written to the real file, which may be a log of this worker alone."""
        if path in self._versions or not os.path.lexists(path):
            return path not in self._versions
        return (loan := self._loans.read(path)) is not None and loan.worker == self._loans.worker

    def _is_common_log(self, path: str, mode: str) -> bool:
        """Whether all workers append to the real file. They do unless it is a table, or lies where the user expects results."""
        return mode == "a" and not path.endswith(TABLES) and not any(map(Path(path).is_relative_to, self._results))


class MainOverlay(_WorkerOverlay):
    """The overlay of the main worker. It changes the real files, and first moves a borrowed one to its borrower."""

    def __init__(self, folder: Path, loans: Loans) -> None:
        super().__init__(folder, loans)
        self._seen: set[str] = set()  # the `TABLES` that the script has found to exist
        loans.drop_oldest()

    def may_change(self, path: str) -> bool:
        return path.endswith(TABLES)

    def visible(self, path: str) -> str:
        if os.path.exists(path):
            self._seen.add(path)
        return path

    def try_release(self, path: str) -> bool:
        self.temporary.discard(path)
        return True

    def rename(self, source: str, target: str, really: Callable[[], None]) -> None:
        self.temporary.discard(source)
        if os.path.isdir(source) and not self._is_shared(target):
            self._clear_way(source, target)
        with self.writing(target, "w"):
            really()

    def _clear_way(self, source: str, target: str) -> None:
        """Take back all that is on loan in the folder ``target``, which ``source`` is to replace."""
        paths = [os.path.join(target, os.path.relpath(path, source)) for path in _files_in(source)]
        borrowed = [path for path in {*paths, *_files_in(target)} if self._loans.read(path) is not None]
        for path in borrowed:
            with self._loans.locked(path):
                self._take_back(path, "w")
        with contextlib.suppress(OSError):  # it has other files too
            for folder, _, _ in os.walk(target, topdown=False) if borrowed else ():
                os.rmdir(folder)

    @contextlib.contextmanager
    def _permit(self, path: str, mode: str) -> Iterator[bool]:
        with self._loans.locked(path):
            if not self._is_common_log(path, mode):
                self._take_back(path, mode)
            yield True

    def _take_back(self, path: str, mode: str) -> None:
        """Move a file that is on loan to its borrower, and leave what opening it in ``mode`` needs."""
        if (loan := self._loans.read(path)) is None:
            return
        self._loans.end(path)
        if loan.run != self._loans.run or not os.path.lexists(path):
            return
        try:
            os.makedirs(os.path.dirname(loan.version), 0o700, exist_ok=True)
            move(path, loan.version)
        except OSError:  # the borrower's folder is on another machine
            if mode != "r":
                os.remove(path)
            return
        if mode == "r":
            shutil.copyfile(loan.version, path)
        elif mode == "a" and path in self._seen:
            with open(loan.version, "rb") as theirs, open(path, "wb") as ours:
                ours.write(theirs.readline())


class OtherOverlay(_WorkerOverlay):
    """The overlay of any worker but the main one. Of the real files, it changes only those that are on loan to it."""

    def __init__(self, folder: Path, loans: Loans) -> None:
        super().__init__(folder, loans)
        self._borrowed: dict[str, None] = {}  # the oldest first

    def visible(self, path: str) -> str:
        if path in self._borrowed and not self._is_on_loan(path):
            with self._loans.locked(path):  # the main worker may still be moving it
                self._give_up(path)
        return super().visible(path)

    @contextlib.contextmanager
    def _permit(self, path: str, mode: str) -> Iterator[bool]:
        if path not in self._borrowed and not self._is_free(path):  # no need to wait for the main worker
            yield self._is_common_log(path, mode)
            return
        with self._loans.locked(path):
            if not self._is_free(path) or (path in self._borrowed and self._was_taken(path)):
                self._give_up(path)
                yield path not in self._versions and self._is_common_log(path, mode)
                return
            if mode == "d":
                self._borrowed.pop(path, None)
                self._loans.end(path)
            elif not self._is_on_loan(path) or path not in self._borrowed:
                self._borrow(path)
            yield True

    def _is_free(self, path: str) -> bool:
        """Whether the file is new, or this worker's, or that of a borrower in an earlier run."""
        if not os.path.lexists(path):
            return True
        loan = self._loans.read(path)
        return loan is not None and (loan.run != self._loans.run or loan.worker == self._loans.worker)

    def _is_on_loan(self, path: str) -> bool:
        return self._loans.read(path) == FileLoan(self._loans.run, self._loans.worker, self._version_of(path))

    def _was_taken(self, path: str) -> bool:
        return not self._is_on_loan(path) and os.path.lexists(self._version_of(path))

    def _borrow(self, path: str) -> None:
        with contextlib.suppress(OSError):
            os.remove(self._version_of(path))  # of an earlier process
        self._loans.write(path, self._version_of(path))
        self._borrowed[path] = None
        self._names.add(os.path.basename(path))
        if len(self._borrowed) > MOST_LOANS:
            del self._borrowed[oldest := next(iter(self._borrowed))]
            self._loans.end(oldest)

    def _give_up(self, path: str) -> None:
        """Stop using the real file. If the main worker has moved it here, that is this worker's version."""
        if path in self._borrowed:
            del self._borrowed[path]
            if self._was_taken(path):
                self._versions[path] = self._version_of(path)

    def _add_version(self, path: str) -> str:
        if not self._versions:
            WORKER.info(
                f"{path} is the main worker's to change: this worker has its versions of such files in {self.folder}"
            )
        return super()._add_version(path)


_calls: RedirectedCalls | None = None
_identity: tuple[int, str] | None = None


def begin(worker: int, token: str, folder: str = "") -> None:
    """Give this process the overlay of a ``worker`` in the run with this ``token``, unless it has that.

    ``folder`` is the worker's own in the run's folder, in which offbeat's files lie. Without one, its versions of files are
    temporary.
    """
    global _calls, _identity
    if _identity == (worker, token):
        return
    end()
    if folder:
        versions = Path(os.path.realpath(folder), "files")
    else:
        versions = Path(os.path.realpath(tempfile.mkdtemp(prefix="offbeat-files-")))
        atexit.register(_remove_versions, versions, os.getpid())
    loans = Loans(hashlib.sha256(f"the loans of {token}".encode(errors="replace")).hexdigest()[:16], worker)
    overlay = (OtherOverlay if worker else MainOverlay)(versions, loans)
    own = [versions.parent if folder else versions]
    own += [Path(copy) for copy in [os.environ.get("OFFBEAT_COPY_TO")] if copy]
    overlay.shared += [os.path.join(place, "") for place in own]
    _calls, _identity = RedirectedCalls(overlay), (worker, token)


def begin_launched() -> None:
    """`begin` in a process that ``offbeat launch`` or ``offbeat join`` has started as a worker."""
    if folder := os.environ.get("OFFBEAT_WORKER_FOLDER"):
        begin(int(os.environ.get("OFFBEAT_WORKER") or 0), os.environ.get("OFFBEAT_TOKEN", ""), folder)


def end() -> None:
    """Let this process use the real files again."""
    global _calls, _identity
    if _calls is not None:
        _calls.undo()
    _calls = _identity = None


def in_place() -> contextlib.AbstractContextManager[None]:
    """See `Overlay.in_place`."""
    return contextlib.nullcontext() if _calls is None else _calls.overlay.in_place()


@contextlib.contextmanager
def own_data() -> Iterator[None]:
    """A block in which this worker `has_own_data`."""
    if _calls is None or not isinstance(overlay := _calls.overlay, _WorkerOverlay):
        yield
        return
    before, overlay.has_own_data = overlay.has_own_data, True
    try:
        yield
    finally:
        overlay.has_own_data = before


def inputs() -> set[str]:
    """The files that this worker has read so far, and not written."""
    return set() if _calls is None else _calls.overlay.inputs - _calls.overlay.outputs


def _files_in(folder: str) -> list[str]:
    return [os.path.join(inner, name) for inner, _, names in os.walk(folder) for name in names]


def _remove_versions(folder: Path, owner: int) -> None:
    if os.getpid() == owner:  # and not a forked child
        shutil.rmtree(folder, ignore_errors=True)
