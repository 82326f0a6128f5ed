"""Keeps one learning rate for all workers if a script sets it by hand or by a metric, as ``ReduceLROnPlateau`` does.

Before each step, a worker compares the learning rates of its groups with those that it last left there. A difference is
a change by the script, and is sent to the run. Any number of workers may make the same change:

- A worker adopts a change only when it reaches the position in the run where the change was made. If its own script
  makes the change there too, the result is the same.
- Its script may make the change later, for example when its own metric stalls an epoch later. So each factor that a
  worker has adopted cancels one change of its script by the same factor.

A scheduler that counts steps sets a different learning rate at each position. If there is one, changes are shared as
factors instead of values.
"""

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ...runtime.protocol.accounts.requests import MAX_GROUPS, MAX_LR, CheckIn, Numbers, SharedLRs, ShareLRs
from .guesses import OWN_COUNT, OwnCount
from .passes import Passes

Group = dict[str, Any]
MAX_OWED = 32
"""How many changes of other workers a worker remembers, in case its script repeats them."""
MAX_MERGED = 8
"""How many equal changes may arrive as one, and still cancel as many of the script."""


class RunLRs:
    """Keeps the learning rates of one worker's parameter groups equal to those of the run.

    ``groups`` returns the present parameter groups of the script's optimizer.
    """

    def __init__(self, groups: Callable[[], list[Group]], passes: Passes) -> None:
        self.groups, self.passes = groups, passes
        self.is_by_step = False
        """Whether the script changes its learning rates only by the run's counters, and never by a metric of its own
        worker.

        It then repeats another worker's change by its next step or never, and a later one is a further change.
        """
        self._scheduled = set[int]()  # the groups of the schedulers that were given, each by its `_key`
        self._own_count = OwnCount()
        self._is_told = False  # see `note_told`
        self._seen = self._read()  # the learning rates as they were left in the groups
        self._factors: Numbers = (1.0,) * len(self._seen)  # see `SharedLRs.factors`
        self._units: dict[int, float] = {}  # by group: its last lr at the factor 1, which an lr of 0 does not show
        self._current: SharedLRs | None = None  # the last change that the groups have had
        self._owed: deque[Numbers] = deque(maxlen=MAX_OWED)  # factors taken over, and not repeated by the script
        self._is_changed = False  # whether the script has changed the learning rates since the last step
        self._has_begun = self._is_loaded = False
        self._stepped_in: int | None = None  # the number of the pass of the last step
        self._sent_in: int | None = None  # that of the last change that was sent at once
        self._minibatch_in = 0  # that of the present minibatch, which is later if the script lags behind the run

    def add_scheduler(self, groups: Sequence[Group]) -> None:
        """Record that a scheduler that counts sets the learning rates of ``groups``, inside of `scheduling`."""
        self._scheduled.update(map(_key, groups))
        self._seen = self._read()  # making a scheduler sets its first learning rates

    def note_told(self) -> None:
        """Record that the script tells a scheduler where it is, in the argument of a step."""
        self._is_told = True

    def note_loaded(self) -> None:
        """Record that the script has loaded a scheduler from a checkpoint, whose learning rates have the changes so
        far."""
        self._is_loaded = True

    @contextlib.contextmanager
    def scheduling(self) -> Iterator[None]:
        """Changes inside of ``with`` follow from the place in the run, so each worker makes them by itself."""
        self._notice()
        try:
            yield
        finally:
            self._seen = self._read()

    def before_minibatch(self, number: int) -> None:
        """Prepare for a minibatch of the pass ``number``.

        A worker that joins late begins with the run's learning rates.
        """
        self._minibatch_in = number
        if not self._has_begun:
            self._begin()

    def before_step(self) -> None:
        """Give the run a change that the script has made, or else take over that of another worker."""
        passes, worker = self.passes, self.passes.worker
        if not passes.shares_settings or worker.left:
            return
        if not self._has_begun:
            if worker.terms.step:  # a restarted script without passes has had no answer yet
                passes.host.request(CheckIn())
            self._begin()
        is_within, self._stepped_in = self._stepped_in == passes.number, passes.number
        is_told, self._is_told = self._is_told, False
        if self.of_unknown_schedulers():  # their changes cannot be told from others
            before, self._seen = self._seen, self._read()
            self._watch_count(is_within and before != self._seen)
            return
        self._notice()
        if self.is_by_step:
            self._owed.clear()
        run, is_changed, self._is_changed = worker.status.shared_lrs, self._is_changed, False
        self._watch_count(is_within and (is_told or (is_changed and not self._scheduled)))
        if is_changed and (run is None or run.number <= passes.number):
            self._offer(passes.cursor.position if is_within else 0)
        elif run is None or (run.number, run.position) > (
            max(self._minibatch_in, passes.number),
            passes.cursor.position,
        ):
            return
        elif is_changed:  # the script goes through passes that the run has left behind
            self._take(run)
        elif self._current is None or run > self._current:
            before = self._seen
            self._take(run)
            if before != self._seen and (factors := _ratios(self._seen, before)):
                self._owed.append(factors)

    def _watch_count(self, is_set: bool) -> None:
        """Refuse learning rates that follow the script's own count. ``is_set``: it has set one since its last step."""
        # the position never goes back, so it says nothing about a minibatch that lies before one of an earlier step
        is_in_order = self.passes.cursor.position > self.passes.cursor.stepped
        if self.passes.has_other_number or not (is_set and is_in_order and self._seen and self.passes.running):
            self._own_count.forget()
        elif self._own_count.add_step(self.passes.cursor.position, self._seen[0], self.passes.knows_step):
            self.passes.host.refuse_partial("rate", OWN_COUNT)

    def _begin(self) -> None:
        """Begin with the learning rates of the run, if it has any."""
        self._has_begun, run = True, self.passes.worker.status.shared_lrs
        self._notice()
        # a change so far is a checkpoint that was loaded, or a learning rate that this worker is to have for itself
        self._is_changed, self._factors = False, (1.0,) * len(self._seen)
        if run is not None and not self.of_unknown_schedulers():
            if self._is_loaded and len(run.factors) == len(self._seen):
                self._factors = run.factors
            self._take(run)

    def _notice(self) -> None:
        """Record a change that the script has made, or undo it if it repeats that of another worker."""
        before, now = self._seen, self._read()
        if now == before:
            return
        self._seen = now
        if len(now) != len(before):
            self._factors, self._units = (1.0,) * len(now), {}
        elif (factors := _ratios(now, before)) and self._cancel(factors):
            self.write(before)
        else:
            self._is_changed = True
            self._note_units(before)
            self._factors = tuple(
                min(now[k] / self._units[k], MAX_LR) if k in self._units and (before[k] or not factor) else factor
                for k, factor in enumerate(self._factors)
            )

    def _note_units(self, lrs: Numbers) -> None:
        """Record that the groups have had these ``lrs`` with the present factors."""
        pairs = enumerate(zip(lrs, self._factors, strict=False))
        self._units |= {k: lr / factor for k, (lr, factor) in pairs if lr and factor}

    def _cancel(self, factors: Numbers) -> bool:
        """Whether a change by ``factors`` is one that was taken over already. It is then no longer owed."""
        for owed in self._owed:
            rest = owed
            for count in range(MAX_MERGED):
                rest = _ratios(rest, factors)
                if rest and all(math.isclose(factor, 1.0, rel_tol=1e-6) for factor in rest):
                    self._owed.remove(owed)
                    self._owed.extend([factors] * count)
                    return True
        return False

    def _offer(self, position: int) -> None:
        """Make the present learning rates those of the run, unless it has newer ones."""
        passes, worker = self.passes, self.passes.worker
        serial = 1 if worker.status.shared_lrs is None else worker.status.shared_lrs.serial + 1
        self._current = SharedLRs(passes.number, position, serial, worker.terms.worker, self._seen, self._factors)
        worker.status.learn_lrs(self._current)
        # the next report may be a round away; but a request needs all ranks, and only one may have made the change
        if self._sent_in != passes.number and passes.ranks.size == 1:
            self._sent_in = passes.number
            passes.host.request(ShareLRs(self._current))

    def _take(self, run: SharedLRs) -> None:
        """Put the learning rates of the run into the groups."""
        self._current = run
        if not len(run.lrs) == len(run.factors) == len(self._seen) > 0:
            return
        lrs = list(run.lrs)
        self._note_units(self._seen)
        for k, group in enumerate(self.groups()):
            if _key(group) in self._scheduled and self._factors[k]:
                lrs[k] = self._seen[k] * (run.factors[k] / self._factors[k])
        self._factors = run.factors
        self.write(lrs)

    def of_unknown_schedulers(self) -> list[int]:
        """The indices of the groups that have a scheduler that was not given. A scheduler adds ``initial_lr``."""
        groups = enumerate(self.groups())
        return [k for k, group in groups if "initial_lr" in group and _key(group) not in self._scheduled]

    def _read(self) -> Numbers:
        """The learning rate of each group; none at all unless each is a valid number."""
        lrs = tuple(math.nan if group.get("lr") is None else float(group["lr"]) for group in self.groups())
        return lrs if len(lrs) <= MAX_GROUPS and all(0 <= lr <= MAX_LR for lr in lrs) else ()

    def write(self, lrs: Sequence[float]) -> None:
        """Give the groups these learning rates, which is no change by the script."""
        for group, lr in zip(self.groups(), lrs, strict=True):
            if hasattr(group["lr"], "fill_"):  # a compiled step refers to this tensor
                group["lr"].fill_(lr)
            else:
                group["lr"] = lr
        self._seen = self._read()


def _key(group: Group) -> int:
    """Identifies a group, also after ``load_state_dict`` has replaced its dictionary."""
    return id(next(iter(group["params"]), None))


def _ratios(new: Numbers, old: Numbers) -> Numbers:
    """The factors that lead from ``old`` to ``new``; none if a number has left 0."""
    if len(new) != len(old) or any(a and not b for a, b in zip(new, old, strict=True)):
        return ()
    return tuple(a / b if b else 1.0 for a, b in zip(new, old, strict=True))
