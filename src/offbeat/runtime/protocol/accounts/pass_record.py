"""`Pass`: what a host knows of one unfinished pass, and which of its minibatches comes next."""

import heapq
import math
from collections import deque
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field, fields
from itertools import chain
from typing import Any, NamedTuple

from .minibatches import MAIN, Opening

SET_SEED = (
    "If the program shuffles or splits its data while it prepares them, set a seed before that (in a file of settings, "
    "often `seed: 42`), and delete its cache of prepared data on every machine"
)


class Numbered(NamedTuple):
    """Where a run stands according to a snapshot of format 1, which numbered the minibatches of all passes in a row."""

    issued: int  # those before this number were leased
    returned: list[int]  # and these were not used

    def advance(self, pass_: Pass, number: int) -> None:
        """Mark as used those minibatches of a new pass, with this ``number``, that the snapshot has used."""
        if pass_.length:
            start = number * pass_.length
            pass_.next = min(max(self.issued - start, 0), pass_.length)
            pass_.returned = [k - start for k in self.returned if start <= k < start + pass_.length]


@dataclass
class SavedPass:
    """The fields of an unfinished pass that a snapshot stores."""

    length: int | None  # minibatches; None: unknown until its end
    order: str
    end: float = math.inf  # its number of minibatches; below `length` if a sampler yields fewer
    next: int = 0  # the first minibatch that was never leased
    returned: list[int] = field(default_factory=list)  # a heap of minibatches
    retries: list[int] = field(default_factory=list)  # minibatches that failed once, and are to be leased again
    failed: set[int] = field(default_factory=set)  # all minibatches that failed once
    drained: bool = False  # whether a worker has completed it: the rest is for workers at later passes, too
    first: int = 0  # minibatches of earlier passes


@dataclass
class Pass(SavedPass):
    """The record of an unfinished pass: which minibatches are new, leased, returned, failed or offered."""

    served: set[int] = field(default_factory=set)  # workers that have had minibatches of it
    leased: int = 0  # how many of its minibatches workers hold
    limit: float = math.inf  # as in `Opening`. It is not saved, because a resumed run may train for longer.
    is_whole_run: bool = False  # as in `Opening`
    is_restored: bool = False  # whether it is from a snapshot, and no worker has opened it since
    is_provisional: bool = False  # whether its length and order are only those of other workers than the main one
    has_main_limit: bool = False  # whether its `limit` is the main worker's
    is_training: bool = False  # whether its series and length are those of a pass with a step
    has_step: bool = False  # whether a worker has taken a step in this very pass
    offers: dict[frozenset[int], deque[int]] = field(default_factory=dict)  # skipped minibatches, by who did
    skippers: dict[int, frozenset[int]] = field(default_factory=dict)  # the same for offers that were taken
    keeps_last: bool = False  # whether its last minibatch is kept for worker 0
    given_up: int = 0  # minibatches that all workers have skipped

    def __post_init__(self) -> None:
        if self.length is not None:
            self.end = min(self.end, self.length)

    def state_dict(self, held: list[int]) -> dict[str, Any]:
        """The fields of `SavedPass`. Minibatches that are ``held`` by workers, or on offer, count as returned."""
        state = {saved.name: copy(getattr(self, saved.name)) for saved in fields(SavedPass)}
        for index in chain(held, *(self.offers.values() if self.is_training else ())):
            state["retries" if index in self.failed else "returned"].append(index)
        return state

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Pass:
        """Rebuild a pass from its `state_dict`."""
        pass_ = cls(**{saved.name: copy(state[saved.name]) for saved in fields(SavedPass)})
        pass_.returned.sort()
        pass_.is_restored = True
        return pass_

    @property
    def new(self) -> float:
        """How many minibatches before the `limit` were never leased."""
        return max(0, min(self.end, self.limit) - self.next)

    @property
    def waiting(self) -> float:
        """How many minibatches wait for a worker: new, returned and failed ones, but not offers."""
        return self.new + len(self.returned) + len(self.retries)

    @property
    def offered(self) -> int:
        """How many skipped minibatches wait for another worker."""
        return sum(map(len, self.offers.values()))

    @property
    def is_exhausted(self) -> bool:
        """Whether no minibatch before the `limit` is left, except offers, and none is leased."""
        return not (self.waiting or self.leased)

    @property
    def over(self) -> bool:
        """Whether the pass can be closed: no minibatch is left, not even beyond the `limit`, and none is leased."""
        awaits_takers = self.is_training and bool(self.offers)
        return self.is_exhausted and self.next >= self.end and not awaits_takers

    @property
    def upcoming(self) -> int:
        """The index of the minibatch that is next in order: the first returned one, or else the first new one."""
        return self.returned[0] if self.returned else self.next

    @property
    def has_only_last(self) -> bool:
        """Whether the only minibatch that can be leased is the one that is kept for worker 0."""
        return self.keeps_last and self.upcoming == min(self.end, self.limit) - 1

    def _has_one_for(self, worker: int, reserved: int) -> bool:
        """Whether a returned or new minibatch may go to ``worker``: see `draw`."""
        if self.keeps_last and worker == MAIN:
            return bool(self.returned or self.new)
        kept = reserved if worker in self.served else 0
        return not self.has_only_last and len(self.returned) + self.new > kept

    def _pop(self) -> int:
        """Take the first returned or new minibatch."""
        if self.returned:
            return heapq.heappop(self.returned)
        self.next += 1
        return self.next - 1

    def draw(self, worker: int, count: int, reserved: int, stride: float = 1.0, retries: bool = True) -> Iterator[int]:
        """Take up to ``count`` minibatches for a worker, and yield their indices. The caller must exhaust the iterator.

        Offers come first, then returned and new minibatches, and last those that have failed once.

        Args:
            reserved: How many of the last returned or new minibatches are left for other workers. A worker's first
                minibatch of the pass may still be one of these.
            stride: About how far apart the indices are. Those in between count as returned, and go to other workers.
            retries: Whether the worker may get minibatches that have failed.
        """
        passed = list[int]()
        target = -math.inf
        for wanted in range(count, 0, -1):
            if self.is_training and (skippers := next((s for s in self.offers if worker not in s), None)):
                index = self.offers[skippers].popleft()
                self.skippers[index] = skippers
                if not self.offers[skippers]:
                    del self.offers[skippers]
            elif self._has_one_for(worker, reserved):
                index = self._pop()
                target = target + stride if target >= 0 else index
                while index + max(1, stride - 1) <= target and len(self.returned) + self.new > reserved + wanted:
                    passed.append(index)
                    index = self._pop()
            elif self.retries and retries:  # last, so that other workers may retry them, at other parameters
                index = self.retries.pop(0)
            else:
                break
            self.leased += 1
            self.served.add(worker)
            yield index
        for index in passed:
            heapq.heappush(self.returned, index)


def mismatch(opening: Opening, pass_: Pass) -> str:
    """The message for a worker whose ``opening`` differs from the run's pass: why it is refused, and what to change."""
    name = f"pass {opening.number}" if opening.key.is_counted else f"the pass of epoch {opening.number}"
    kind = opening.order.partition(" ")[0]
    other = pass_.order.partition(" ")[0]
    if kind != other:
        return f"{name} is over a {kind} at this worker and over a {other} at others: start the same script"
    if opening.length != pass_.length:
        return (
            f"{name} has {opening.length} minibatches at this worker and {pass_.length} at others: all workers need the "
            "same data set, the same batch_size (a slower worker gets fewer minibatches anyway) and the same passes in "
            "the same order. With less memory, divide batch_size by a whole number n, without drop_last, multiply the "
            "accumulation by n (gradient_accumulation_steps in a Trainer, accumulate= in your own loop), and join with "
            "--may-differ. In a run with --invite, a plain DataLoader may have any batch_size"
        )
    if kind in ("sequence", "stream"):
        return (
            f"{name} begins with another item at this worker than at others, so some items would be used twice and "
            "others never: pass the DataLoader itself, or items in the same order everywhere, such as those of "
            f"torch.randperm(n, generator=torch.Generator().manual_seed(epoch)). {SET_SEED}"
        )
    if opening.order.split()[1:2] == pass_.order.split()[1:2]:
        return (
            f"{name} is over other examples at this worker than at others, so one would train on what another one tests "
            f"on: let random_split choose the same everywhere, with generator=torch.Generator().manual_seed(0). {SET_SEED}"
        )
    return (
        f"{name} begins with other minibatches at this worker than at others. {SET_SEED}. A sampler of your own may draw "
        "only from the global generators of torch, Python and numpy or from its attributes, and must not depend on time, "
        "process, worker or earlier passes"
    )
