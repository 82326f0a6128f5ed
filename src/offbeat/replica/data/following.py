"""Makes the ``step()`` of one scheduler object advance to a step count that a function provides.

The object gets a subclass of its own class. An attribute ``step`` would be simpler, but the attributes of a scheduler
are its ``state_dict()``. Copies and pickles have the original class, and follow nothing.
"""

import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import ChainedScheduler, OneCycleLR, SequentialLR

from ...core.signatures import signature_of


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
