"""Answers a script that asks a library for its rank, waits at a barrier, broadcasts or gathers.

A worker looks like a script that runs alone, but it computes only some of the minibatches. So each such call either
keeps the meaning that it has in one process, or refuses the run and says what to write instead. All integrations ask a
`WorkerProcess` for that, and ``docs/recipes/processes.md`` lists the calls.
"""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from ..errors import RunRefused
from ..runtime.rendezvous import Rendezvous
from .data.passes import Passes
from .data.reduction import await_main
from .joining import membership
from .neighbours import Neighbours, main_process_first
from .per_worker import Kind, is_meant, with_way_out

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
