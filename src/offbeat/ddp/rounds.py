"""Keeps the collectives of a script from deadlocking with the rounds of its method.

Ranks that take the same steps are all in the same round when they come to a collective. But one may leave out a step
whose gradient is not finite, and rounds that go by the clock end after different numbers of steps. One rank then waits
in a round for another, which waits for it in a collective.

So each rank notes in the script's store which step it is exchanging, and the ranks meet there before a collective. One
that waits sees if another needs it in a round, and then takes an *empty step*, without a gradient.
"""

import contextlib
import itertools
import math
import sysconfig
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from .._base.log import WORKER
from ..core.gossip import RoundGossipMethod
from ..core.method import Method, ServerMethod
from ..core.periodic import PeriodicMethod, is_timed

NOTICEABLE = 8
"""A script that has made the ranks wait in so many steps in a row is told so."""
WAITS = (
    "the script calls {} in every step, at {}. So the ranks wait for each other there, as under DDP, and the slowest one sets "
    "the pace of each step. To let them drift apart, call it less often"
)


class ScriptProgress:
    """Counts how far one rank has come in its script, and notices the calls that the script makes in every step."""

    def __init__(self) -> None:
        self.position = 0
        """Twice the number of backward passes for which DDP would have averaged the gradients, and one more once a step
        has followed the last. Ranks agree on it even if one leaves out a step."""
        self.collectives = 0
        """How many collectives of all ranks the script has come to."""
        self.steps = 0
        self.tells = False
        """Whether `note_wait` may still say something."""
        self._streaks: dict[str, tuple[int, int]] = {}  # by call: its last step, and the steps in a row until then

    def note_backward(self) -> None:
        self.position += 2 - self.position % 2

    def note_step(self) -> None:
        self.position |= 1
        self.steps += 1

    def streak(self, call: str) -> int:
        """Record a ``call`` of the script. Returns in how many steps in a row it has made it."""
        last, count = self._streaks.get(call, (-1, 0))
        self._streaks[call] = self.steps, count if last == self.steps else count + 1 if last == self.steps - 1 else 1
        return self._streaks[call][1]

    def note_wait(self, call: str) -> None:
        """Record a ``call`` that makes the ranks wait for each other. If each step has one, say so once."""
        if self.tells and self.streak(call) >= NOTICEABLE:
            self.tells = False
            WORKER.warning(WAITS.format(call, _calling_line()))


def _calling_line() -> str:
    """The line of the script that is running, and the last one of each library through which its call has come."""
    libraries = [Path(sysconfig.get_path(name)) for name in ("purelib", "platlib", "stdlib")]
    plumbing = Path(torch.__file__).parent, Path(__file__).parents[1]
    lines = {}
    for frame in traceback.extract_stack():
        file = Path(frame.filename)
        folder = next(filter(file.is_relative_to, libraries), None)
        if file.is_absolute() and not any(map(file.is_relative_to, plumbing)) and folder is not libraries[-1]:
            name = file if folder is None else file.relative_to(folder)
            lines["" if folder is None else name.parts[0]] = f"{name}:{frame.lineno}"
    return ", by way of ".join(lines.values())


IDLE, FAILED = b"", b"failed"
"""What a rank notes outside of an exchange, and when its script has failed."""
STALL, STALL_FACTOR = 0.25, 3
"""An exchange with a server is stuck after these seconds, or after this many times the longest recent one."""
RANKS = 1 << 20
"""The counter of a meeting has the ranks that wait in its lower digits. The higher ones tell who has changed it."""


class RoundGuard:
    """Lets one ``rank`` take an ``empty_step`` whenever another rank waits for it in a round of the method."""

    def __init__(
        self, store: Any, rank: int, size: int, method: Method, progress: ScriptProgress, empty_step: Callable[[], None]
    ) -> None:
        self._store, self._rank, self._size = store, rank, size
        self._progress, self._empty_step = progress, empty_step
        self._is_gated, self._is_timed = isinstance(method, ServerMethod) and method.gated, is_timed(method)
        self._has_rounds = self._is_gated or isinstance(method, PeriodicMethod | RoundGossipMethod)
        self._thread = threading.get_ident()
        self._steps = 0  # that this rank has begun, with the empty ones
        self.is_exchanging = self._is_empty = False
        self._seconds = deque([0.0], maxlen=32)  # of the last exchanges of real steps
        self._empty_seconds = 0.0  # the longest empty step of the present wait
        self._seen: dict[int, tuple[bytes, float]] = {}  # by rank: its last note, and since when
        self._waits = itertools.count()
        self._meetings = Counter[str]()  # by group
        self._note(IDLE)

    @contextlib.contextmanager
    def exchanging(self) -> Iterator[None]:
        """The context of a step, in which this rank may wait for others."""
        began, self._steps = time.perf_counter(), self._steps + 1
        with self.waiting():
            yield
        if self._is_empty:
            self._empty_seconds = max(self._empty_seconds, time.perf_counter() - began)
        else:
            self._seconds.append(time.perf_counter() - began)
            self._empty_seconds = 0.0
            self._progress.note_step()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """A context in which this rank may wait for the end of a round, as for a reply that is overdue."""
        self.is_exchanging = True
        self._note(f"{self._steps} {self._progress.position} {next(self._waits)}".encode())
        try:
            yield
        finally:
            self.is_exchanging = False
            self._note(IDLE)

    def note_failure(self) -> None:
        """Let the ranks that wait for this one fail too, as they would in a collective."""
        with contextlib.suppress(RuntimeError):  # the store has ended with rank 0
            self._note(FAILED)

    def _note(self, state: bytes) -> None:
        if self._has_rounds:
            self._store.set(f"step/{self._rank}", state)

    def before(self, name: str, group: Any) -> None:
        """Wait until all ranks of a ``group`` have come to the script's collective of this ``name``."""
        is_scripts = group in dist.distributed_c10d._world.pg_group_ranks and threading.get_ident() == self._thread
        if is_scripts and group.size() > 1:
            self._progress.collectives += group.size() == self._size
            self._progress.note_wait(name)
            if self._has_rounds:
                self._meet(name, group)

    def _meet(self, name: str, group: Any) -> None:
        store, members = self._store, dist.get_process_group_ranks(group)
        self._meetings[group.group_name] += 1
        number, prefix = self._meetings[group.group_name], f"meeting/{group.group_name}"
        key, end, pause = f"{prefix}/{number}", time.perf_counter() + store.timeout.total_seconds(), 1e-4
        if (counter := store.add(key, 1)) % RANKS == len(members):
            store.delete_key(f"{prefix}/{number - 1}")
        while counter % RANKS < len(members):
            if time.perf_counter() > end:
                raise TimeoutError(f"the other ranks have not come to {name} within the timeout of the process group")
            time.sleep(pause := min(1.5 * pause, 0.005))
            # it may only go away while the meeting is not complete, which holds as long as the counter is the same
            away = str(counter - 1 + RANKS * (self._rank + 1)).encode()
            if self._is_needed(members, math.inf) and store.compare_set(key, str(counter), away) == away:
                self._take_empty_step()
                counter = store.add(key, 1)
            else:
                counter = store.add(key, 0)

    def help_slower_ranks(self) -> None:
        """Take an empty step if a rank that is behind in the script is stuck in a round."""
        if self._has_rounds and self._is_needed(range(self._size), self._progress.position):
            self._take_empty_step()

    def _is_needed(self, ranks: Sequence[int], position: float) -> bool:
        """Whether one of the ``ranks`` waits for this one in a round, and is before that ``position``."""
        now, is_needed = time.perf_counter(), False
        for rank, note in zip(ranks, self._store.multi_get([f"step/{rank}" for rank in ranks]), strict=True):
            if note == FAILED:
                raise RuntimeError(f"rank {rank} has failed: see its error")
            if self._seen.get(rank, (None,))[0] != note:
                self._seen[rank] = note, now
            if note != IDLE:
                step, its_position, _ = map(int, note.split())
                is_needed |= its_position < position and self._is_stuck(step, now - self._seen[rank][1])
        return is_needed and not self.is_exchanging

    def _is_stuck(self, step: int, seconds: float) -> bool:
        """Whether a rank that has been in this ``step`` for these ``seconds`` needs a further step of this one."""
        if self._is_timed:  # an empty step does no harm, and one that comes late would cost this rank its round
            return seconds > self._empty_seconds
        return seconds > max(STALL, STALL_FACTOR * max(self._seconds)) if self._is_gated else step > self._steps

    def _take_empty_step(self) -> None:
        self._is_empty = True
        try:
            self._empty_step()
        finally:
            self._is_empty = False
