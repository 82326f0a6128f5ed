"""Makes all workers begin with the settings of worker 0's optimizer, and with the positions of its schedulers.

Learning rates, momentum and the like may come from a file or a checkpoint that only the first machine has. Worker 0
writes them into a note before its first minibatch. Each other process compares its own as soon as that note exists,
which in a script with passes is before its first minibatch.
"""

import math
from typing import Any, cast

from ...runtime.protocol.accounts.notes import START_SETTINGS, UNREGISTERED_LRS, PassLRs, Settings
from .learning_rates import Group, RunLRs
from .passes import Passes
from .schedulers import Schedulers, advance, rewind, steps_taken

SETTINGS = "weight_decay", "momentum", "betas", "eps", "dampening", "nesterov", "amsgrad", "alpha", "rho", "maximize"
"""The entries of a group that are compared besides its learning rate.

Others may differ by device, or be running values.
"""
LENGTHS = "T_max", "T_0", "total_steps", "total_iters", "step_size"
"""The attributes in which the schedulers of PyTorch have a number of steps."""
CYCLED = "momentum", "betas"
"""Entries that a scheduler sets if the group has a ``max_momentum``."""


class RunSettings:
    """Compares the settings of a replica's ``optimizer`` with the run's, and takes the run's or refuses the worker."""

    def __init__(self, optimizer: Any, passes: Passes, lrs: RunLRs, schedulers: Schedulers) -> None:
        self.optimizer = optimizer
        self.passes = passes
        self.lrs = lrs
        self.schedulers = schedulers
        self._own: Settings | None = None  # as they were before the first minibatch
        self._asked = 0  # calls so far
        self._is_agreed = not passes.shares_settings or optimizer is None
        self._number: int | None = None  # of the pass of the last call
        self._taken: int | None = None  # of the last `PassLRs` that were taken; None: its schedule is right
        self._rewound: list[tuple[Any, int]] = []  # schedulers from a checkpoint that is ahead, with their steps in it
        passes.before_minibatch.insert(0, self._at_position)  # before the schedulers
        if not passes.worker.terms.worker:  # before it asks for a minibatch, with which the others begin
            passes.before_pass.append(lambda number: self.before_minibatch(number) if self._own is None else None)

    def _at_position(self, number: int, minibatches: int) -> None:
        """Call `before_minibatch`. Then bring each schedule that was rewound to the run's place, ``minibatches``."""
        self.before_minibatch(number)
        while self._rewound and (ahead_at := self.passes.numbering.ahead_at):
            scheduler, steps = self._rewound.pop()
            advance(scheduler, steps * minibatches // ahead_at)

    def before_minibatch(self, number: int) -> None:
        """Prepare for a minibatch of the pass ``number``.

        Raises ``ValueError`` if the run's settings cannot be taken.
        """
        is_first = self._number is None
        is_new = number != self._number
        self._number = number
        for scheduler in self.schedulers.counting if is_first and self.passes.numbering.ahead_at else ():
            self._rewound.append((scheduler, steps_taken(scheduler)))
            rewind(scheduler)
        if not self._is_agreed:
            self._own = self._own or self._describe(number)
            self._asked = self._asked + 1
            if self._asked.bit_count() == 1:  # a request may have to wait for a reply, so they become rare
                is_first |= self._ask(self._own)
                is_new |= self._is_agreed
        if is_new and self._is_agreed and self._own is not None and self.lrs.of_unknown_schedulers():
            self._share_lrs(number, is_first)

    def _ask(self, own: Settings) -> bool:
        """Take the run's settings. Returns whether it has any yet."""
        if run := self.passes.notes.agree(START_SETTINGS, own):
            self._is_agreed = True
            self._agree(own, run)
        return self._is_agreed

    def _describe(self, number: int) -> Settings:
        groups = self.optimizer.param_groups
        return {
            "pass": number,
            "optimizer": type(self.optimizer).__name__,
            "rates": self._current_lrs(),
            "initial rates": [_number(group.get("initial_lr")) for group in groups],
            "groups": [_numbers_of(group) for group in groups],
            "lengths": {} if self.passes.may_differ else _lengths_of(self.schedulers.counting),
            "positions": [steps_taken(scheduler) for scheduler in self.schedulers.counting],
        }

    def _agree(self, own: Settings, run: Settings) -> None:
        """Take what differs in the ``run``'s settings."""
        if (
            own["pass"] > run["pass"]
            and own["optimizer"] == run["optimizer"]
            and len(own["groups"]) > len(run["groups"])
        ):
            return  # a callback has unfrozen parameters since
        if (own["optimizer"], len(own["groups"])) != (run["optimizer"], len(run["groups"])):
            ours, theirs = (f"{each['optimizer']} with {len(each['groups'])} groups" for each in (own, run))
            self.passes.host.refuse_difference(
                "optimizer", f"its optimizer is {ours}, and that of worker 0 is {theirs}"
            )
            return
        self._compare_lengths(own, run)
        taken = [*self._take_lrs(own, run), *self._take_numbers(own, run), *self._take_positions(own, run)]
        if taken:
            text = f"its settings differ from those that worker 0 began with, so it takes these: {', '.join(taken[:6])}"
            self.passes.host.warn_host("settings", text)
        is_behind = own["rates"] == run["rates"] if own["pass"] > run["pass"] else own["rates"] != run["rates"]
        if is_behind and self.lrs.of_unknown_schedulers():
            self._taken = -1
            self.passes.host.warn_host(
                "late scheduler",
                f"it begins in pass {own['pass']} with a scheduler that the replica does not know, and whose schedule may "
                "begin anew. It takes the run's learning rate where it can: to be sure, pass the scheduler, as in "
                "Replica(model, optimizer=optimizer, scheduler=scheduler)",
            )

    def _compare_lengths(self, own: Settings, run: Settings) -> None:
        """A guest that may differ in anything has no lengths, since other batches give its schedule other units."""
        for name, ours in own.get("lengths", {}).items():
            if (theirs := run.get("lengths", {}).get(name, ours)) != ours:
                self.passes.host.refuse_difference(
                    "length", f"its schedule has {name} = {ours}, and that of worker 0 has {theirs}"
                )

    def _take_lrs(self, own: Settings, run: Settings) -> list[str]:
        for ours, theirs in zip(own["initial rates"], run["initial rates"], strict=True):
            if None not in (ours, theirs) and not _is_same(ours, theirs):
                text = (
                    f"its learning rate schedule differs from worker 0's: it begins at lr={ours:g}, and not at "
                    f"{theirs:g}. Give all machines the same settings"
                )
                self.passes.host.report_refusal(text)
                raise ValueError(f"worker {self.passes.worker.terms.worker}: {text}")
        is_scheduled = any(lr is not None for lr in own["initial rates"] + run["initial rates"])
        is_set_since = self.passes.worker.status.shared_lrs is not None or self._current_lrs() != own["rates"]
        if is_scheduled or is_set_since or None in own["rates"] + run["rates"]:
            return []  # `RunLRs` shares what scripts set
        now = cast(list[float], own["rates"])
        due = cast(list[float], run["rates"])
        pairs = [(ours, theirs) for ours, theirs in zip(now, due, strict=True) if not _is_same(ours, theirs)]
        if pairs:
            self.lrs.write(due)
        return [f"lr={theirs:g} for lr={ours:g}" for ours, theirs in dict.fromkeys(pairs)]

    def _take_numbers(self, own: Settings, run: Settings) -> list[str]:
        """A restarted worker keeps its own, which may come from a later checkpoint."""
        taken: dict[str, None] = {}
        for group, ours, theirs in zip(self.optimizer.param_groups, own["groups"], run["groups"], strict=True):
            for key in sorted(ours.keys() & theirs.keys()):
                if not _is_same(ours[key], theirs[key]) and not self.passes.worker.terms.step:
                    group[key] = tuple(theirs[key]) if isinstance(theirs[key], list) else theirs[key]
                    taken[f"{key}={theirs[key]} for {key}={ours[key]}"] = None
        return list(taken)

    def _take_positions(self, own: Settings, run: Settings) -> list[str]:
        taken = []
        for scheduler, ours, theirs in zip(self.schedulers.counting, own["positions"], run["positions"], strict=False):
            if ours < theirs:
                advance(scheduler, theirs)
                taken.append(f"step {theirs} of its {type(scheduler).__name__} for step {ours}")
        return taken

    def _share_lrs(self, number: int, is_first: bool) -> None:
        """At the beginning of a pass, give the run the learning rates of an unregistered scheduler, or take them if it
        is behind."""
        if self._taken is None:
            self.passes.notes.write(UNREGISTERED_LRS, PassLRs(number, self._current_lrs()))
        elif noted := self.passes.notes.read(UNREGISTERED_LRS):
            is_news = is_first or noted.number > self._taken
            lrs = [lr for lr in noted.lrs if lr is not None]
            if is_news and len(lrs) == len(noted.lrs) == len(self.optimizer.param_groups):
                self._taken = noted.number
                self.lrs.write(lrs)

    def _current_lrs(self) -> list[float | None]:
        return [_number(group.get("lr")) for group in self.optimizer.param_groups]


def _number(value: Any) -> float | None:
    return None if value is None else float(value)


def _lengths_of(schedulers: list[Any]) -> dict[str, int]:
    """The `LENGTHS` of these schedulers, and of those that they consist of."""
    parts = [part for each in schedulers for part in getattr(each, "_schedulers", [each])]
    return {name: value for part in parts for name in LENGTHS if isinstance(value := getattr(part, name, None), int)}


def _numbers_of(group: Group) -> dict[str, Any]:
    """Those `SETTINGS` of a group that are numbers, or tuples of them."""
    found = {}
    for key in (key for key in SETTINGS if key in group and not (key in CYCLED and "max_momentum" in group)):
        value = group[key]
        if all(isinstance(each, int | float) for each in (value if isinstance(value, tuple | list) else [value])):
            found[key] = list(value) if isinstance(value, tuple | list) else value
    return found


def _is_same(a: Any, b: Any) -> bool:
    if isinstance(a, list) or isinstance(b, list):
        return type(a) is type(b) and len(a) == len(b) and all(map(_is_same, a, b))
    return math.isclose(a, b, rel_tol=1e-6)
