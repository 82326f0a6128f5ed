"""`WorkerProcess`: the answers to a script that asks a library who is main, waits for others, or gathers.

A worker looks like a script that runs alone, but it computes only some of the minibatches. So each such call either
means what it means alone, or says at its first use what it covers and what to write instead. All integrations come here
for that, and ``docs/recipes/processes.md`` lists the calls.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Self

from .._base.log import WORKER, show_by_default
from ..runtime.rendezvous import Rendezvous
from .data.passes import Passes
from .joining import membership
from .neighbours import Neighbours, main_process_first

NO_WAIT = (
    "{} does not wait during the training, because each worker goes at its own pace. That matters only if the others read "
    "a file which the main worker writes: let only that one read it, or read it after the training"
)
OWN_VALUE = (
    "{} gives this worker its own value, and not the main worker's: compute the value at every worker, or pass it as an "
    "argument of the script. To end the training for all, stop it at the main worker"
)
OWN_MINIBATCHES = (
    "{} covers only this worker's minibatches of the training, and not those of the others. That is right for a loss, "
    "but not for a figure of the whole run: {}"
)
OWN_INDEX = "{} is 0 at every worker, so a comparison with it does not tell which one is the main one: use {}"
USE_REDUCE = "add up sums and counts in the loop, and call `total = replica.reduce(total)` after it, at every worker"


class WorkerProcess:
    """The process of the worker with this ``rendezvous``, from before it joins until after it has left."""

    def __init__(self, rendezvous: Rendezvous) -> None:
        self.worker = rendezvous.worker or 0
        self.neighbours = Neighbours(rendezvous)
        self._passes: Callable[[], Passes | None] = lambda: None
        self._has_joined = False
        self._loops = 0
        self._is_alone = False  # see `as_if_alone`
        self._is_complete = False  # see `complete`
        self._early: dict[str, str] = {}  # warnings before it has joined, by their kind

    def join(self, passes: Passes) -> None:
        """Record that the worker has joined, and that its training begins."""
        self.worker = passes.worker.terms.worker
        self._passes = weakref.ref(passes)
        self._has_joined = True
        self.neighbours.begin_training()
        while self._early:
            passes.warn_host(*self._early.popitem())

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
        """Before the training, a script prepares its files under this condition. Machines share no disk, so until then
        it holds at one worker of each."""
        if not self._has_joined:
            return self._is_alone or not self.neighbours.number
        return self._is_alone or not self.worker

    @property
    def is_local_main_process(self) -> bool:
        number = self.neighbours.number
        return self._is_alone or not (self.worker if number is None else number)

    def index(self, call: str, cure: str) -> int:
        """The index of the process. It stays 0, because libraries choose GPUs and slices of gathered values by it."""
        if self.is_main_process:
            return 0
        return _Index(partial(self.tell, call, OWN_INDEX.format(call, cure)))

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
        """The barrier of this name. Outside of the training it waits for the first worker of the machine."""
        if self._is_alone:
            return
        if self.is_training:
            self.tell_at_main("wait", NO_WAIT.format(call))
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
        if self.worker:
            self.tell(call, OWN_VALUE.format(call))

    def note_own_minibatches(self, call: str, cure: str) -> None:
        """Record that a ``call`` was to combine values of the training, and has only this worker's."""
        if not self._is_complete:
            self.tell_at_main(call, OWN_MINIBATCHES.format(call, cure))

    @contextlib.contextmanager
    def complete(self) -> Iterator[None]:
        """A context whose values need nothing from other workers, such as an evaluation on all data."""
        before = self._is_complete
        self._is_complete = True
        try:
            yield
        finally:
            self._is_complete = before

    # warnings

    def tell(self, kind: str, text: str) -> None:
        """Warn once, also on the host's terminal, unless the run has only one worker."""
        if (passes := self._passes()) is not None:
            if passes.worker.terms.has_several:
                passes.warn_host(kind, text)
        elif self.worker and kind not in self._early:  # the script may fail before it joins
            self._early[kind] = text
            show_by_default()
            WORKER.warning(f"worker {self.worker}: {text}")

    def tell_at_main(self, kind: str, text: str) -> None:
        """`tell` what all workers would."""
        if not self.worker:
            self.tell(kind, text)


class _Index(int):
    """A 0 that calls ``warn`` when it is compared with a number."""

    _warn: Callable[[], None]

    def __new__(cls, warn: Callable[[], None]) -> Self:
        index = super().__new__(cls)
        index._warn = warn
        return index

    def __eq__(self, other: object) -> bool:
        if type(other) is int:
            self._warn()
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        if type(other) is int:
            self._warn()
        return super().__ne__(other)

    __hash__ = int.__hash__

    def __reduce__(self) -> tuple[Any, ...]:
        return int, ()


_processes = weakref.WeakValueDictionary[object, WorkerProcess]()


def process_of(rendezvous: Rendezvous, has_barriers: bool = True) -> WorkerProcess:
    """The one `WorkerProcess` of a ``rendezvous``. ``has_barriers``: the caller offers some to the script."""
    if not rendezvous.servers:
        return WorkerProcess(rendezvous)
    key = membership(rendezvous)
    process = _processes[key] = _processes.get(key) or WorkerProcess(rendezvous)
    if has_barriers:
        process.neighbours.announce()
    return process
