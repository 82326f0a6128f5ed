"""Lets the workers of one machine wait for each other, as scripts do while one of them downloads or prepares data.

They use lock files, which the system releases when a process ends, so neither a replica nor a host is needed.

`main_process_first` holds one lock during the first worker's block. That worker also holds another until it ends, which
tells the rest that they are not the first.

`Neighbours` implements the barriers before and after the training. Scripts let their main process write a file, and
wait at a barrier before they read it. So the other workers wait for the first one, which never waits for them. That one
holds a lock for each barrier that it has passed, and one that shows that it is alive.
"""

import contextlib
import hashlib
import itertools
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from .._base.log import WORKER, show_by_default
from ..overlay.workers import in_place
from ..runtime.rendezvous import Rendezvous

if TYPE_CHECKING:
    from filelock import FileLock

LOCAL_NUMBERS = "OFFBEAT_LOCAL_WORKER", "LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK"
"""The variables in which launchers give a worker its number on its machine."""
LIVES, TRAINS = "lives", "trains"
"""The names of the locks that are no barrier's."""
ABSENCE = 120.0
"""Seconds for which a worker waits before its training, if the first one gives no sign of life."""
PATIENCE = 86_400.0
"""Seconds for which it waits for one that lives. That may prepare a large dataset."""
PAUSE = 0.05
REMINDER = 60.0
"""Seconds between two lines in the log of a worker that waits."""

_blocks = itertools.count(1)
_held: list[FileLock] = []


@contextlib.contextmanager
def main_process_first(timeout: float = 3600.0) -> Iterator[bool]:
    """A context manager whose block one worker of each machine runs first, while the others on that machine wait.

    Use it to download or prepare data. The others run the block afterwards, and find the files. It yields True at the
    first worker, which is the one that arrives first. If that one fails, the next takes its place. All workers must
    enter their blocks in the same order. It works before and after a `Replica` is created, and does nothing in a
    script that runs alone.

    Args:
        timeout: The most seconds for which a worker waits.

    Raises:
        TimeoutError: If the first worker needs longer than that.

    Examples:
        >>> with ob.main_process_first() as is_first:
        ...     print(is_first)
        True
    """
    run, number = Rendezvous.read(), next(_blocks)
    if not run.servers:
        yield True
        return
    # runs in different folders may share a cache, but each has its own files too
    busy, done = _machine_lock(run.token, number), _machine_lock(run.token, number, os.getcwd())
    _acquire(busy, number, timeout)
    try:
        done.acquire(blocking=False)
    except TimeoutError:
        busy.release()
    else:
        try:
            with in_place():
                yield True
            _held.append(done)
        except BaseException:
            done.release()
            raise
        finally:
            busy.release()
        return
    yield False


def _machine_lock(*key: object) -> FileLock:
    """The lock that all of this user's processes on this machine get for a ``key``."""
    from filelock import FileLock  # it takes long to import, and few scripts need it

    name = hashlib.sha256(repr((Path.home(), *key)).encode()).hexdigest()[:32]
    return FileLock(Path(tempfile.gettempdir(), f"offbeat-{name}.lock"), thread_local=False)


def _acquire(lock: FileLock, number: int, timeout: float) -> None:
    began, whom = time.perf_counter(), f"another worker of this machine in block {number} of main_process_first"
    while True:
        with contextlib.suppress(TimeoutError):
            lock.acquire(max(0.0, min(REMINDER, began + timeout - time.perf_counter())))
            return
        if (waited := time.perf_counter() - began) >= timeout:
            raise TimeoutError(
                f"this worker has waited {timeout:g} s for {whom}: see its log, or pass a longer timeout"
            )
        show_by_default()
        WORKER.info(f"this worker has waited {waited:.0f} s for {whom}")


class Neighbours:
    """Barriers and broadcasts among the workers of one machine, before and after the training."""

    def __init__(self, rendezvous: Rendezvous) -> None:
        names = LOCAL_NUMBERS if rendezvous.job else LOCAL_NUMBERS[:1]
        numbers = (int(os.environ[name]) for name in names if name in os.environ)
        self.number = next(numbers, None) if rendezvous.servers else None
        """This worker's among them; None if no launcher has said so, and then nobody waits."""
        self._token = rendezvous.token
        self._folder = Path(rendezvous.worker_folder).parent if rendezvous.worker_folder else None
        self._held: list[FileLock] = []
        self._has_trained = False
        self._calls = Counter[str]()

    def announce(self) -> None:
        """Show that this worker lives, and that its script may come to barriers."""
        if not self._held:
            self._signal(LIVES)

    def begin_training(self) -> None:
        """Open all barriers that precede the training, in case another worker has more of them."""
        self._has_trained = True
        self._calls.clear()
        if self._held:
            self._signal(TRAINS)

    @contextlib.contextmanager
    def in_turn(self, kind: str) -> Iterator[None]:
        """A block that the other workers enter when the first one has left it.

        Those of a ``kind`` match by their order.
        """
        self._calls[kind] += 1
        name = f"{kind} {self._calls[kind]} {'after' if self._has_trained else 'before'} the training"
        if self.number:
            self._await(name)
        with in_place() if self.number == 0 else contextlib.nullcontext():
            yield
        self._signal(name)

    def broadcast(self, value: Any) -> Any:
        """The first worker's ``value``. Raises ``LookupError`` at another one unless that has only tensors and plain
        values, because no code is loaded from a run's folder."""
        if self._folder is None or self.number is None:
            raise LookupError("the workers have no common folder")
        with self.in_turn("broadcast"):
            path = self._folder / f"broadcast-{self._has_trained:d}-{self._calls['broadcast']}.pt"
            with contextlib.suppress(Exception):  # pickle raises errors of any kind
                if self.number:
                    return torch.load(path, weights_only=True)
                path.parent.mkdir(parents=True, exist_ok=True)
                torch.save(value, path)
        if self.number:
            raise LookupError(f"{path} cannot be read")
        return value

    def _await(self, name: str) -> None:
        began = seen = time.perf_counter()
        reminder = REMINDER
        while not self._is_open(name):
            now = time.perf_counter()
            show_by_default()
            if self._is_held(LIVES):
                seen = now
            elif self._has_trained:  # its script has ended
                return
            if now - seen >= ABSENCE or now - began >= PATIENCE:
                WORKER.warning(f"the first worker of this machine has not come to {name}: this one goes on")
                return
            if now - began >= reminder:
                WORKER.info(f"this worker has waited {reminder:g} s for the first one of its machine, at {name}")
                reminder += REMINDER
            time.sleep(PAUSE)

    def _is_open(self, name: str) -> bool:
        return self._is_held(name) or (not self._has_trained and self._is_held(TRAINS))

    def _signal(self, name: str) -> None:
        if self.number == 0:
            lock = self._lock(name)
            with self._lock(""), contextlib.suppress(TimeoutError):  # a process that has started this one may have it
                lock.acquire(blocking=False)
                self._held.append(lock)

    def _is_held(self, name: str) -> bool:
        try:
            with self._lock(""), self._lock(name).acquire(blocking=False):  # so nobody takes this test for a signal
                return False
        except TimeoutError:
            return True

    def _lock(self, name: str) -> FileLock:
        return _machine_lock(self._token, self._folder, name)
