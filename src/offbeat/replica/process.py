"""Answers a script that asks a library for its rank, waits at a barrier, broadcasts or gathers.

A worker looks like a script that runs alone, but it computes only some of the minibatches. So each such call either
keeps the meaning that it has in one process, or refuses the run and says what to write instead. All integrations ask a
`WorkerProcess` for that, and ``docs/recipes/processes.md`` lists the calls.

The workers of one machine can wait for each other, as scripts do while one of them downloads or prepares data. They use
lock files, which the system releases when a process ends, so neither a replica nor a host is needed.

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
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from .._base.log import WORKER, show_by_default
from ..errors import RunRefused
from ..overlay.workers import in_place
from ..runtime.rendezvous import Rendezvous
from .data.passes import Passes
from .data.reduction import await_main
from .joining import membership
from .per_worker import Kind, is_meant, with_way_out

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


NO_WAIT = (
    "its script calls {} where it cannot wait for worker 0: within a pass, or under a method whose rounds need every "
    "worker. Remove the call, and let only worker 0 read the files that it writes during the training"
)
OWN_VALUE = (
    "{} would give it its own value, and not that of worker 0. Compute the value at every worker, or pass it as an "
    "argument of the script, and stop the training for all at worker 0"
)
OWN_MINIBATCHES = "{} covers only this worker's minibatches of the training, and not those of the others: {}"
USE_REDUCE = "add up sums and counts in the loop, and call `total = replica.reduce(total)` after it, at every worker"


class WorkerProcess:
    """A worker as other libraries see it: one process among several.

    It exists before the worker joins, and after it leaves.
    """

    def __init__(self, rendezvous: Rendezvous) -> None:
        self.worker = rendezvous.worker or 0
        self.neighbours = Neighbours(rendezvous)
        self._passes: Callable[[], Passes | None] = lambda: None
        self._has_joined = False
        self._loops = 0
        self._is_alone = False  # see `as_if_alone`
        self._is_complete = False  # see `complete`

    def join(self, passes: Passes) -> None:
        """Record that the worker has joined, and that its training begins."""
        self.worker = passes.worker.terms.worker
        self._passes = weakref.ref(passes)
        self._has_joined = True
        self.neighbours.begin_training()

    @property
    def is_training(self) -> bool:
        passes = self._passes()
        is_in_run = passes is not None and not passes.worker.left
        return is_in_run or self._loops > 0

    @contextlib.contextmanager
    def looping(self) -> Iterator[None]:
        """The context of a library's loop. It counts as training even after the last step, because until its end the
        workers come to different barriers."""
        self._loops += 1
        try:
            yield
        finally:
            self._loops -= 1

    # who is main

    @property
    def is_main_process(self) -> bool:
        """Whether the script is to act as the main process. Once the worker has joined, only worker 0 is.

        Before that, a script prepares its files under this condition. Machines share no disk, so one worker of each is
        main.
        """
        if not self._has_joined:
            return self._is_alone or not self.neighbours.number
        return self._is_alone or not self.worker

    @property
    def is_local_main_process(self) -> bool:
        number = self.neighbours.number
        return self._is_alone or not (self.worker if number is None else number)

    @property
    def rank(self) -> int:
        """The rank that libraries report. Before the training, one worker of each machine has the main one's."""
        return rank_of(int(not self.is_main_process))

    @contextlib.contextmanager
    def as_if_alone(self) -> Iterator[None]:
        """A context for work that each worker needs for itself. In it the worker is main, and waits for no other."""
        before = self._is_alone
        self._is_alone = True
        try:
            with self.complete():
                yield
        finally:
            self._is_alone = before

    # waiting

    def wait(self, call: str) -> None:
        """The barrier of this name. Between passes it waits for the main worker, and outside of the training for the
        first worker of the machine. Neither of those waits for anyone."""
        if self._is_alone:
            return
        if self.is_training:
            if (passes := self._passes()) is not None and not (is_meant("barrier") or await_main(passes)):
                self.refuse("barrier", NO_WAIT.format(call))
            return
        with self.neighbours.in_turn("barrier"):
            pass

    @contextlib.contextmanager
    def main_first(self) -> Iterator[bool]:
        """`main_process_first`, but outside of the training the local main process is sure to be the first."""
        is_free = self.is_training or self._is_alone
        turn = contextlib.nullcontext() if is_free else self.neighbours.in_turn("block")
        with turn, main_process_first() as is_first:
            yield is_first

    # values of other workers

    def broadcast(self, call: str, value: Any) -> Any:
        """The local main process's ``value`` outside of the training, and otherwise this worker's own."""
        if self._is_alone:
            return value
        if not self.is_training:
            with contextlib.suppress(LookupError):
                value = self.neighbours.broadcast(value)
                if self.neighbours.number:
                    return value
        self.note_own_value(call)
        return value

    def note_own_value(self, call: str) -> None:
        """Record that a ``call`` has not brought the main worker's value."""
        is_over = self._has_joined and not self.is_training
        if self.worker and not is_over:  # afterwards, no value of this worker reaches the result
            self.refuse("broadcast", OWN_VALUE.format(call))

    def note_own_minibatches(self, call: str, cure: str, kind: Kind = "gather") -> None:
        """Record that a ``call`` was to combine values of the training, and has only this worker's."""
        if not (self._is_complete or self.worker):
            self.refuse(kind, OWN_MINIBATCHES.format(call, cure))

    @contextlib.contextmanager
    def complete(self) -> Iterator[None]:
        """A context whose values need nothing from other workers, such as an evaluation on all data."""
        before = self._is_complete
        self._is_complete = True
        try:
            yield
        finally:
            self._is_complete = before

    def refuse(self, kind: Kind, text: str) -> None:
        """Refuse the run if it has several workers. Before joining, only a worker other than 0 knows that it has."""
        if (passes := self._passes()) is not None:
            passes.host.refuse_partial(kind, text)
        elif self.worker and not is_meant(kind):
            raise RunRefused(f"worker {self.worker}: {with_way_out(kind, text)}")


class _Constant(int):
    """An integer with special behaviour, which is pickled and copied as a plain ``int``."""

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return self.__reduce__()


class _OtherRank(_Constant):
    """The rank of a worker other than the main one.

    It is 0, because each worker needs all data: ``files[rank::world_size]`` and ``i % world_size == rank`` leave out
    nothing. But ``rank == 0`` asks for the main worker, and is false.
    """

    def __eq__(self, other: object) -> bool:
        return type(other) is not int and int(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__


class _WorldSize(_Constant):
    """A world size for which ``i % world_size == rank`` holds at every worker, so that none leaves out any data."""

    def __rmod__(self, other: int) -> int:
        return _Constant(other % int(self))  # which an `_OtherRank` equals


ONE = _WorldSize(1)
"""The size of the world that a library reports to a worker's script."""


def rank_of(worker: int) -> int:
    """Return the rank that libraries report to the script of this ``worker``: see `_OtherRank`."""
    return _OtherRank() if worker else 0


_processes = weakref.WeakValueDictionary[object, WorkerProcess]()


def process_of(rendezvous: Rendezvous, has_barriers: bool = True) -> WorkerProcess:
    """Return the one `WorkerProcess` of a ``rendezvous``.

    ``has_barriers`` says that the caller offers the script barriers.
    """
    if not rendezvous.servers:
        return WorkerProcess(rendezvous)
    key = membership(rendezvous)
    process = _processes[key] = _processes.get(key) or WorkerProcess(rendezvous)
    if has_barriers:
        process.neighbours.announce()
    return process
