"""Learning rate schedulers that follow the progress of the run instead of this worker's own steps.

A script sizes its scheduler for all minibatches, as in ``OneCycleLR(optimizer, total_steps=epochs * len(loader))``. One
of N workers takes about one N-th of them, so counting its own steps would end the schedule far too early. A restarted
worker would also begin the schedule again.

A scheduler of torch or timm that the script has not passed on is *adopted*. Nothing says how the script uses it, so the
run is refused unless that is after each step or between passes.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from torch.optim import Optimizer
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CosineAnnealingWarmRestarts,
    CyclicLR,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
)

from ...core.values import signature_of
from ...runtime.protocol.accounts.notes import SCHEDULER_PASSES, SCHEDULER_UNIT, PassSchedule, Per
from ..script_objects import instances
from .learning_rates import Group, RunLRs
from .passes import Passes


class _Lead(NamedTuple):
    """What a scheduler that was passed to `follow` needs for its steps. Its subclass keeps this."""

    kind: type[Any]  # the scheduler's original class
    due: Callable[[], int]
    around: Callable[[], AbstractContextManager[None]]
    on_argument: Callable[[], None] = lambda: None


def can_advance(scheduler: Any) -> bool:
    """Whether ``scheduler`` counts its steps as those of torch do."""
    return hasattr(scheduler, "last_epoch") or isinstance(scheduler, ChainedScheduler)


def steps_taken(scheduler: Any) -> int:
    """How many steps a scheduler of torch has taken."""
    if isinstance(scheduler, ChainedScheduler):  # it has no count of its own, and steps all of its parts together
        return steps_taken(scheduler._schedulers[0])
    return int(scheduler.last_epoch)


def follows(scheduler: Any) -> bool:
    """Whether `follow` was called for ``scheduler``."""
    return hasattr(type(scheduler), "_offbeat_lead")


def follow(
    scheduler: Any,
    due: Callable[[], int],
    around: Callable[[], AbstractContextManager[None]],
    on_argument: Callable[[], None] = lambda: None,
) -> None:
    """Make ``scheduler.step()`` advance the scheduler to ``due()`` steps from now on, however many steps that takes.

    The object gets a subclass of its own class. An attribute ``step`` would be simpler, but the attributes of a
    scheduler are its ``state_dict()``. Copies and pickles have the original class, and follow nothing.

    Args:
        due: Returns how many steps the scheduler should have taken by now.
        around: All steps of the scheduler are taken inside of ``with around()``.
        on_argument: Is called if the script passes an argument to ``step``. The scheduler then steps just once.
    """
    _subclass(scheduler, _Lead(_lead(scheduler).kind, due, around, on_argument), step=_step)


def counts_updates(scheduler: Any) -> bool:
    """Whether ``scheduler`` is one of timm that is told the number of each update, by ``step_update``."""
    return callable(getattr(scheduler, "step_update", None)) and not getattr(scheduler, "t_in_epochs", True)


def follow_updates(
    scheduler: Any, due: Callable[[int], int], around: Callable[[], AbstractContextManager[None]]
) -> Callable[[int], None]:
    """From now on ``scheduler.step_update(n)`` goes to the update ``due(n)``, inside of ``with around()``. Returns a
    function that goes to the update that it is given."""
    kind = _lead(scheduler).kind

    def go_to(updates: int, *args: Any, **kwargs: Any) -> None:
        with around():
            kind.step_update(scheduler, updates, *args, **kwargs)

    def step_update(_: Any, num_updates: int, *args: Any, **kwargs: Any) -> None:
        go_to(due(num_updates), *args, **kwargs)

    _subclass(scheduler, _Lead(kind, int, around), step_update=step_update)
    return go_to


def _subclass(scheduler: Any, lead: _Lead, **methods: Any) -> None:
    kind = lead.kind
    members = {"__slots__": (), "__module__": kind.__module__, "__qualname__": kind.__qualname__}
    scheduler.__class__ = type(
        kind.__name__, (kind,), members | methods | {"__reduce_ex__": _reduce, "_offbeat_lead": lead}
    )


def advance(scheduler: Any, steps: int) -> None:
    """Step a scheduler of ``torch.optim.lr_scheduler`` until it has taken ``steps`` steps in all."""
    if isinstance(scheduler, OneCycleLR):  # it raises beyond its end, and accumulated steps are only estimated
        steps = min(steps, scheduler.total_steps)
    if steps_taken(scheduler) >= steps:
        return
    lead = _lead(scheduler)
    with lead.around(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Detected call of")  # this optimizer has not stepped yet, but others have
        while steps_taken(scheduler) < steps:
            lead.kind.step(scheduler)


def rewind(scheduler: Any) -> None:
    """Take a scheduler of ``torch.optim.lr_scheduler`` back to its beginning, as far as it has a formula for its
    learning rates."""
    for part in reversed(parts := getattr(scheduler, "_schedulers", ())):  # the first one sets the learning rates
        rewind(part)
    lead = _lead(scheduler)
    with lead.around(), warnings.catch_warnings(action="ignore"):
        if isinstance(scheduler, SequentialLR):
            scheduler.last_epoch = 0
        elif not parts and "epoch" in signature_of(lead.kind.step).parameters:
            lead.kind.step(scheduler, 0)


def _lead(scheduler: Any) -> _Lead:
    kind = type(scheduler)
    return getattr(kind, "_offbeat_lead", None) or _Lead(kind, int, nullcontext)


def _step(scheduler: Any, *args: Any, **kwargs: Any) -> None:
    lead = _lead(scheduler)
    if args or kwargs:
        lead.on_argument()
        with lead.around():
            lead.kind.step(scheduler, *args, **kwargs)
    else:
        advance(scheduler, lead.due())


def _reduce(scheduler: Any, protocol: int) -> Any:
    plain = object.__new__(_lead(scheduler).kind)
    plain.__dict__ = scheduler.__dict__
    return plain.__reduce_ex__(1)  # pickle checks the result of later protocols against the class of the object


LOW, RISEN, BEYOND = 0.01, 0.05, 1.1
"""A schedule has ended at `LOW` times its peak.

It is past its end if it has `RISEN` again or stays at 0, at a step that is `BEYOND` times as late.
"""
PAST_END = (
    "its {} is past the end of its schedule, at step {} of the run. A counter of the script counts only this worker's "
    "steps: use replica.global_step instead, and end the run with Replica(..., max_steps=)"
)
IRREGULAR = (
    "its script does not step its {} once after each step, so that cannot follow the steps of the run. Step it always, "
    "join phases by SequentialLR, and pass it as Replica(model, optimizer=optimizer, scheduler=scheduler), or prepare it "
    "with accelerate"
)
BASES = ("torch.optim.lr_scheduler", "LRScheduler"), ("timm.scheduler.scheduler", "Scheduler")
"""The modules and classes of the schedulers that are adopted."""
SEARCH_SHARE = 0.1
"""The most of its time that a worker spends on looking for new schedulers, if its passes are very short."""


def checked(given: Any, optimizer: Any) -> list[Any]:
    """The argument ``scheduler`` of a replica, as a list. Raises ``ValueError`` unless all are of ``optimizer``."""
    schedulers = [] if given is None else list(given) if isinstance(given, list | tuple) else [given]
    for scheduler in schedulers:
        require_scheduler(scheduler)
        name = type(scheduler).__name__
        if optimizer is None:
            raise ValueError(
                f"scheduler = {name} without an optimizer: pass optimizer= too, or create the scheduler for the "
                "replica, and call replica.schedule(scheduler)"
            )
        if not set(map(id, _groups(scheduler))) <= set(map(id, optimizer.param_groups)):
            raise ValueError(
                f"scheduler = {name}: it sets the learning rate of another {type(scheduler.optimizer).__name__} than "
                "the one in optimizer=; create it for the optimizer that you pass to the replica"
            )
        if whole := next((other for other in schedulers if scheduler in getattr(other, "_schedulers", ())), None):
            raise ValueError(f"scheduler = {name}: it is a part of the {type(whole).__name__}; pass only that one")
    return schedulers


def require_scheduler(scheduler: Any) -> None:
    """Raise ``ValueError`` unless ``scheduler`` counts its steps, or is told at each step where it is."""
    is_steppable = not isinstance(scheduler, type | Optimizer) and callable(getattr(scheduler, "step", None))
    if not (is_steppable and (can_advance(scheduler) or _takes_argument(scheduler))):
        raise ValueError(
            f"scheduler = {' '.join(repr(scheduler).split())[:60]}: must be a scheduler, with step() and last_epoch, "
            "such as torch.optim.lr_scheduler.StepLR(optimizer, 10)"
        )


def _takes_argument(scheduler: Any) -> bool:
    """Whether ``step`` needs an argument, such as a metric."""
    try:
        signature_of(scheduler.step).bind()
    except TypeError:
        return True
    return False


def _groups(scheduler: Any) -> list[Group]:
    return list(getattr(getattr(scheduler, "optimizer", None), "param_groups", ()))


def _outermost(schedulers: list[Any]) -> list[Any]:
    """Those that are no part of another one, which steps them."""
    values = (value for scheduler in schedulers for value in vars(scheduler).values())
    parts = {id(part) for value in values for part in (value if isinstance(value, list | tuple) else [value])}
    return [scheduler for scheduler in schedulers if id(scheduler) not in parts]


class Schedulers:
    """Makes the learning rate schedulers of one replica follow the steps of the run.

    With ``adopts``, it also looks for schedulers that the script has not passed on. That is off where a library's
    training loop steps them.
    """

    def __init__(self, passes: Passes, lrs: RunLRs, adopts: bool) -> None:
        self.adopts = adopts
        self.passes = passes
        self.lrs = lrs
        self.others: list[Any] = []
        """Schedulers of a library that it steps by a metric."""
        self._given: list[Any] = []  # by `add`; the index of each names its note
        self._followed: list[Any] = []
        self._unused: list[Any] = []  # those that have not stepped here yet
        self._dues: list[StepsDue] = []
        self._overflows = 0  # steps that a scaler has skipped
        self._next_search: float | None = None  # None before the first one
        if not passes.alone:
            passes.before_pass.append(lambda _: self.adopt())
            passes.before_minibatch.append(self._before_minibatch)

    @property
    def counting(self) -> list[Any]:
        """The schedulers that were given, and that count their steps."""
        return [scheduler for scheduler in self._given if not _takes_argument(scheduler)]

    @property
    def all(self) -> list[Any]:
        """The schedulers that the replica knows."""
        return list({id(each): each for each in (*self._given, *self._followed, *self.others)}.values())

    def add(self, scheduler: Any, is_adopted: bool = False) -> None:
        """Let a scheduler of the script follow the run. Alone, and if it needs an argument, it stays as it is."""
        require_scheduler(scheduler)
        if scheduler in self._given:
            return
        is_late = self._next_search is not None
        if is_late:  # a script may make a new one for each epoch
            self._drop(
                [
                    due
                    for due in self._dues
                    if due.is_late and due.scheduler.__class__.__name__ == type(scheduler).__name__
                ]
            )
        self._given.append(scheduler)
        if self.passes.alone:
            return
        name = type(scheduler).__name__ if is_late else str(len(self._given))
        if counts_updates(scheduler):
            self._follow_updates(scheduler, name)
        elif not _takes_argument(scheduler):
            due = self.steps_due(scheduler, name, is_late)
            worker, count = self.passes.worker, self._checked(due) if is_adopted else due
            self.follow(scheduler, lambda: steps_taken(scheduler) + 1 if worker.left else count())
            if due.unit is Per.CALL:
                advance(scheduler, worker.terms.step * worker.terms.workers)

    def _drop(self, dues: list[StepsDue]) -> None:
        """Leave the schedulers of these ``dues`` out of checkpoints, if the script has stepped them."""
        for due in (due for due in dues if due.unit is not None and steps_taken(due.scheduler) > 0):
            self._dues.remove(due)
            self._given.remove(due.scheduler)
            self._followed.remove(due.scheduler)

    def adopt(self) -> None:
        """`add` the schedulers that the script has made for its optimizer since the last call, and has not passed on."""
        passes, groups, began = self.passes, self.lrs.groups(), self.passes.worker.now()
        if passes.running or not (self.adopts and passes.host.is_joined) or began < (self._next_search or began):
            return
        if any("initial_lr" in group for group in groups):  # which each scheduler adds
            own, found = set(map(id, groups)), (one for base in BASES for one in instances(*base))
            ours = [one for one in found if not own.isdisjoint(map(id, _groups(one)))]
            for scheduler in sorted(_outermost(ours), key=lambda one: type(one).__name__):
                counts = counts_updates(scheduler) or (can_advance(scheduler) and not _takes_argument(scheduler))
                if counts and not follows(scheduler):
                    self.add(scheduler, is_adopted=True)
        self._next_search = began + (passes.worker.now() - began) / SEARCH_SHARE

    def note_overflow(self) -> None:
        """Record a step that a scaler skips. A script may then leave out the step of its scheduler."""
        self._overflows += 1

    def _checked(self, due: StepsDue) -> Callable[[], int]:
        """``due`` for an adopted scheduler. At a worker that takes all steps, each call is one step, as it is alone."""
        passes, worker = self.passes, self.passes.worker
        last = passes.guard.steps - self._overflows

        def count() -> int:
            nonlocal last
            steps, is_repeated = passes.guard.steps - self._overflows, due.minibatches == passes.minibatches
            has_missed, last = steps > last + 1, steps
            if not passes.running:
                return due()
            if is_repeated or (has_missed and passes.takes_whole_steps):
                passes.host.refuse_partial("rate", IRREGULAR.format(type(due.scheduler).__name__))
            return due.next_step() if passes.is_leading or not worker.terms.has_several else due()

        return count

    def _follow_updates(self, scheduler: Any, name: str) -> None:
        """Give a scheduler of timm the run's number of updates, in place of the script's."""
        passes = self.passes
        per_update = StepsDue(scheduler, self.passes, name)
        self.lrs.add_scheduler(_groups(scheduler))
        update = follow_updates(scheduler, lambda own: per_update() if passes.running else own, self.lrs.scheduling)

        def catch_up(_: int, minibatches: int) -> None:
            if isinstance(per_update.unit, int):
                update(minibatches // per_update.unit)

        passes.before_minibatch.append(catch_up)

    def steps_due(self, scheduler: Any, name: str, is_late: bool = False) -> StepsDue:
        """A `StepsDue` that is told of each minibatch."""
        self._dues.append(StepsDue(scheduler, self.passes, name, is_late))
        return self._dues[-1]

    def follow(self, scheduler: Any, due: Callable[[], int]) -> None:
        """Let ``scheduler.step()`` advance it to ``due()`` steps."""
        if scheduler not in self._followed:
            self._followed.append(scheduler)
            self._unused.append(scheduler)
            self.lrs.add_scheduler(_groups(scheduler))
        follow(scheduler, due, self._stepping, self.lrs.note_told)

    def by_epochs(self, scheduler: Any) -> Callable[[int], None]:
        """The function that advances ``scheduler`` to an epoch: see `Replica.epochs`."""
        if isinstance(scheduler, ReduceLROnPlateau):
            raise ValueError(
                "scheduler = ReduceLROnPlateau: its steps depend on a metric, so it cannot be advanced to the run's "
                "epoch: leave out scheduler=, and call scheduler.step(metric) after each epoch"
            )
        if not (self.passes.alone or scheduler in self._followed):
            self.follow(scheduler, lambda: steps_taken(scheduler) + 1)
        return partial(advance, scheduler)

    @contextmanager
    def _stepping(self) -> Iterator[None]:
        self._find_loaded()
        with self.lrs.scheduling():
            yield

    def _find_loaded(self) -> None:
        """A scheduler that has steps before its first one here comes from a checkpoint."""
        if any(steps_taken(scheduler) > 0 for scheduler in self._unused):
            self.lrs.note_loaded()
        self._unused.clear()

    def _before_minibatch(self, passes: int, minibatches: int) -> None:
        self._find_loaded()
        for due in self._dues:
            due.before_minibatch(passes, minibatches)
            may_miscount = self.passes.cursor.max_steps is None and self.passes.has_missed_steps
            if due.is_past_end(minibatches) and may_miscount:
                self.passes.host.refuse_partial("counter", PAST_END.format(type(due.scheduler).__name__, minibatches))
        self.lrs.before_minibatch(passes)


class StepsDue:
    """Works out how many steps a scheduler would have taken by now, if its script ran without other workers.

    That depends on where the script calls ``scheduler.step()``:

    - Within a pass: one step is due for each optimizer step up to the current minibatch.
    - After a pass: one is due for each call, because each worker goes through all passes.
    - In a script without passes: each call stands for as many steps as the run has workers.

    Only the calls show which of these it is. The run keeps a note of it, by which a worker that joins later advances
    its scheduler before its first step.
    """

    def __init__(self, scheduler: Any, passes: Passes, name: str, is_late: bool = False) -> None:
        """``name`` tells its notes from those of other schedulers.

        ``is_late``: the script has made it inside of its loop over the epochs, so that its schedule begins with the
        next pass.
        """
        self.is_late = is_late
        self._origin = 0  # the position at which its schedule has begun
        self.scheduler = scheduler
        self.passes = passes
        self.name = name
        self.minibatches = passes.minibatches
        self.per_step = Counter[int]()
        """How often each number of minibatches occurred between two calls. It is above 1 if the script accumulates."""
        self.unit = None if passes.alone else passes.notes.read(SCHEDULER_UNIT.of(name))
        """What a step of the scheduler stands for, such as a number of minibatches; None if unknown."""
        self._pass_schedule = PassSchedule()
        self._called_after: int | None = None  # the passes before the last call
        self._joined_after: int | None = None  # those before this worker's first minibatch
        self._peak = 0.0  # see `is_past_end`
        self._ended_at = 0
        self._is_called = False  # whether there was a call since the last minibatch began

    def __call__(self) -> int:
        passes = self.passes
        self._is_called = True
        since_last = passes.minibatches - self.minibatches
        self.minibatches = passes.minibatches
        unit: int | Per | None
        if passes.running:
            if isinstance(self.unit, int) and not self.per_step:  # one odd step must not outvote what the run knows
                self.per_step[self.unit] = 2
            # the most frequent number: that of the first call, and of the last one in a pass, may differ
            self.per_step[max(since_last, 1)] += 1
            size = max(self.per_step, key=lambda n: (self.per_step[n], n))
            unit = size
            due = (passes.cursor.position - self._origin) // size
        elif passes.completed and self.per_step:  # the next call within a pass counts its last minibatches
            unit = self.unit
            due = 0
        elif passes.completed:
            unit = Per.PASS
            due = self._after_pass()
        elif not passes.cursor.has_stepped:  # the script calls it at the beginning of each epoch
            unit = self.unit
            due = steps_taken(self.scheduler) + 1
        else:
            unit = Per.CALL
            due = steps_taken(self.scheduler) + passes.worker.terms.workers
        if passes.host.is_joined and unit is not None and unit != self.unit:
            self.unit = unit
            passes.notes.write(SCHEDULER_UNIT.of(self.name), unit)
        return due

    def next_step(self) -> int:
        """One step more than it has taken, which is due at the present minibatch from now on."""
        self()
        due = steps_taken(self.scheduler) + 1
        if isinstance(self.unit, int):
            self._origin = self.passes.cursor.position - due * self.unit
        return due

    def is_past_end(self, minibatches: int) -> bool:
        """Whether a schedule that counts steps has come down, and goes on after the run's ``minibatches``."""
        groups = _groups(self.scheduler)
        is_cyclic = isinstance(self.scheduler, CyclicLR | CosineAnnealingWarmRestarts)
        has_end = isinstance(self.unit, int) and not is_cyclic
        lr = groups[0].get("lr") if groups else None
        if not (has_end and isinstance(lr, int | float)):
            return False
        self._peak = max(self._peak, lr)
        if not self._ended_at and self._peak and lr <= LOW * self._peak:
            self._ended_at = minibatches
        return 0 < BEYOND * self._ended_at < minibatches and not 0 < lr <= RISEN * self._peak

    def _after_pass(self) -> int:
        """The steps that are due at a call after a pass. Not each pass needs to be followed by one."""
        passes = self.passes
        taken = steps_taken(self.scheduler)
        if self._joined_after is not None and passes.completed <= self._joined_after:
            return taken  # the script goes through passes that the run has left behind
        last = self._called_after
        self._called_after = passes.completed
        stride = self._pass_schedule.stride if last is None else max(1, passes.completed - last)
        schedule = PassSchedule(passes.completed - (taken + 1) * stride, stride)
        if schedule != self._pass_schedule and self._joined_after is not None and not passes.worker.left:
            self._pass_schedule = schedule
            passes.notes.write(SCHEDULER_PASSES.of(self.name), schedule)
        return taken + 1

    def before_minibatch(self, passes: int, minibatches: int) -> None:
        """Advance the scheduler by the ``passes`` and ``minibatches`` of the run that precede this worker's next one."""
        is_first = self._joined_after is None
        is_called = self._is_called
        self._is_called = False
        if is_first:
            self._joined_after = passes
            if self.is_late:
                self._origin = self.passes.cursor.next_training[1] - steps_taken(self.scheduler)
            if minibatches and not self.unit:
                self.unit = self.passes.notes.read(SCHEDULER_UNIT.of(self.name))
            if self.unit is Per.PASS:
                self._pass_schedule = self.passes.notes.read(SCHEDULER_PASSES.of(self.name)) or PassSchedule()
                advance(self.scheduler, (passes - self._pass_schedule.origin) // self._pass_schedule.stride)
        is_in_use = is_first or is_called  # without a call, the script may have ended this schedule
        if is_in_use and isinstance(self.unit, int):
            advance(self.scheduler, (minibatches - self._origin) // self.unit)
