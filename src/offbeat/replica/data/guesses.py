"""What offbeat infers about a script that does not say it. Add no guess without removing one.

**Its own progress.** A script may keep track of its progress in a way that goes wrong with several workers:

- It may load a checkpoint of its own after a restart, and not say at which epoch it continues: see `loaded_into`.
- It may compute its learning rate from a count of its own steps, which are only some of the run's: see `OwnCount`.

**Skipped minibatches.** A script may skip a minibatch, as after an error for lack of memory, and others should then
train it. It may also just accumulate gradients by itself. A minibatch is *idle* if the script asks for the next one,
and neither a step nor a gradient has resulted from it. That need not be a skip: a script may read ahead, gather several
minibatches for one ``backward()``, or evaluate. So an idle minibatch is judged by the `Habit` that the script has shown
with these data, and in doubt it goes with the next step. Whether a pass without any step is an evaluation, only the
host knows: see `offbeat.runtime.protocol.accounts.leases`.

One more guess is in `replica.bystanders`: whether the script has metrics or a Fabric that take its worker for the only
process. The guesses about the learning rate, metrics and Fabric refuse the run, unless the script has called
`per_worker`.
"""

import math
import threading
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...runtime.protocol.accounts.minibatches import Opening
from ...runtime.protocol.accounts.notes import LoadMarks
from ...runtime.worker.driver import Driver
from ...runtime.worker.lease_book import Stage, Ticket
from ..weights_state import StepMonitor

UNNAMED_EPOCH = (
    "its script has loaded a checkpoint of its own, but does not say at which epoch it continues, so it would spend its "
    "epochs on passes that are over. Loop over replica.epochs(start, stop), or pass replica.shard(loader, epoch=epoch)"
)


def loaded_into(parameters: Iterable[Tensor], optimizers: object) -> LoadMarks:
    """Signs of what a script has loaded into its model and optimizers. Call it before a replica writes to them.

    Passes outside of `Replica.epochs` are numbered from 0 in each process. So a restarted script with ``for epoch in
    range(start, 5)`` would spend its epochs on passes that are over, and end too early. Its calls are those of a script
    that begins anew. But these signs show that it has loaded something which the run's first process did not load.

    Args:
        optimizers: The script's optimizer, or a list of them.
    """
    given = optimizers if isinstance(optimizers, list | tuple) else [optimizers]
    states = (state for one in given if isinstance(one, Optimizer) for state in list(one.state.values())[:1])
    steps = (int(state.get("step", bool(state))) for state in states if isinstance(state, dict))
    return LoadMarks(min((p._version for p in parameters), default=0), max(steps, default=0))


OWN_COUNT = (
    "its script changes the learning rate with each of its own steps, however many the run has taken in between, so the "
    "schedule would not reach its end. Compute the learning rate, or the scheduler's argument, from replica.global_step"
)
UNEVEN = 1.45
"""Two jumps are uneven from this ratio on."""
VOTES = 3
"""How many more pairs of steps must point to the worker's own count than to the run's."""


class OwnCount:
    """Finds a learning rate that a script computes from a count of its own steps, such as that of ``enumerate``.

    A script that sets a new learning rate in each step, and does not ask for the run's step, can only have such a
    count. One that asks may do so just for its log. But a worker's position in the run advances by uneven jumps. A
    learning rate that follows the run changes in proportion to each jump, and one that follows the worker's own count
    changes by the same amount each time.
    """

    def __init__(self) -> None:
        self._steps: list[tuple[int, float]] = []  # the last ones in a row: position and learning rate
        self._votes = 0

    def forget(self) -> None:
        """Record a step that tells nothing: it begins a pass, is out of order, or has no new learning rate."""
        self._steps.clear()

    def add_step(self, position: int, lr: float, knows_step: bool) -> bool:
        """Record a step, and return whether the learning rates so far follow the worker's own count.

        Args:
            knows_step: Whether the script has got the number of a step from the run.
        """
        self._steps = [*self._steps[-2:], (position, lr)]
        if len(self._steps) == 3:
            (p0, r0), (p1, r1), (p2, r2) = self._steps
            if not knows_step:
                self._votes += p2 - p0 > 2
            elif p0 < p1 < p2 and (r1 - r0) * (r2 - r1) > 0:
                jumps, changes = math.log((p2 - p1) / (p1 - p0)), math.log((r2 - r1) / (r1 - r0))
                if abs(jumps) >= math.log(UNEVEN):  # the ratio of the logarithms is near 0 or near 1
                    self._votes += (abs(changes / jumps) < 0.2) - (changes / jumps > 0.5)
        return self._votes >= VOTES


MAX_IDLE = 64
"""How many idle minibatches a script may hold, unless it has taken more for one step before."""


@dataclass
class Habit:
    """What a script has shown so far about how it uses the minibatches of passes with one series and length."""

    has_stepped: bool = False
    is_prompt: bool = False
    """Whether it has taken a step without an idle minibatch, or has accumulated a gradient before it asked for the next
    one. From then on, each idle one is a skip."""
    gathers: bool = False
    """Whether its steps have had idle minibatches for so long that a single prompt one is taken for an exception."""
    reads_ahead: bool = False
    """Whether it has taken a step for a minibatch that had seemed idle."""
    was_prompt: bool = False  # its last step
    most: int = 0  # idle minibatches before one step
    doubtful: list[Ticket] = field(default_factory=list)  # idle before earlier steps, at which the habit was unknown


class Skips:
    """Watches each minibatch from when the script gets it until its step, and reports those that were skipped."""

    def __init__(
        self, worker: Driver, modules: Iterable[nn.Module], parameters: Sequence[Tensor], monitor: StepMonitor
    ) -> None:
        self.worker = worker
        self.modules = list(modules)
        self.monitor = monitor
        self.count = 0
        """Minibatches of training passes that were skipped."""
        self.per_step = 1
        """The minibatches whose gradients the script has added up for its last step."""
        self._gradients = GradientTrace(parameters)
        self._habits = defaultdict[tuple[int, int | None], Habit](Habit)
        self._habit = Habit()  # that of the last pass
        self._pass: Opening | None = None  # of the last minibatch
        self._first_pass: Opening | None = None  # with a skip
        self._trained: Opening | None = None  # the last pass with a step
        self._trains_in_eval_mode = False
        self._thread = threading.get_ident()  # that has asked for the last minibatch
        self._current: Ticket | None = None  # in the script's hands, without a step so far
        self._accumulated: list[Ticket] = []  # since the last step, and in the gradients
        self._idle: list[Ticket] = []  # since the last step
        self._streak = 0  # idle minibatches since the last step, with those that were skipped

    def begin_pass(self) -> None:
        """Judge what is left of the last pass."""
        if not self._habit.has_stepped:
            self._skip_idle()
        elif self._habit.is_prompt:  # no step has followed the pass, as it would if the script read ahead
            self._resolve_doubts()
        self._streak = 0

    @contextmanager
    def watching(self, opening: Opening) -> Iterator[None]:
        """Inside of ``with``, the script has the minibatch that the worker has begun last, in the pass ``opening``."""
        self._pass = opening
        self._habit = self._habits[opening.series, opening.length]
        self._current = self.worker.book.last_begun
        self._thread = threading.get_ident()
        if not self._accumulated:  # a script may keep the gradients of its last step
            self._gradients.check_growth()
        try:
            yield
        finally:
            ticket = self._current
            self._current = None
        if ticket is None or ticket.stage is Stage.VOID or self._is_evaluating():
            return
        if self.monitor.seen is not None:  # the script has stepped by itself, and calls `exchange` later
            self._accumulated = []
            self._idle = []
            self._streak = 0
            return
        self._notice_dropped()
        if self._gradients.check_growth():
            self._accumulated.append(ticket)
        else:
            self._idle.append(ticket)
            self._streak += 1
        if self._habit.is_prompt or self._streak > max(MAX_IDLE, 2 * self._habit.most):
            self._skip_idle()

    @contextmanager
    def stepping(self, has_gradient: bool, is_own: bool) -> Iterator[None]:
        """`before_step`. If an exception keeps the step from using its minibatches, they are the script's again."""
        current = self._current
        accumulated = self._accumulated
        try:
            self.before_step(has_gradient, is_own)
            yield
        except BaseException:
            self._current = current if current and current.stage is Stage.BEGUN else None
            self._accumulated = _begun(accumulated)
            raise

    def before_step(self, has_gradient: bool = True, is_own: bool = False) -> None:
        """Record that the script takes a step. Without a gradient, that is no step for its minibatches.

        If the step ``is_own``, the script has taken it already, and may have cleared the gradients.
        """
        if not is_own:
            self._notice_dropped()
        self.per_step = len(self._accumulated) + (self._current is not None)
        habit = self._habit
        has_minibatch = bool(self._current or self._accumulated)
        if self._current is not None and self._pass != self._trained:
            assert self._pass is not None
            self._trained = self._pass
            self._trains_in_eval_mode = self._is_in_eval_mode()
            self.worker.book.trained.append(self._pass)
        habit.has_stepped = True
        habit.most = max(habit.most, self._streak)
        if self._thread != threading.get_ident() or (habit.doubtful and not (has_minibatch or self._idle)):
            habit.reads_ahead = True
            habit.is_prompt = False
        elif has_minibatch and (self._accumulated or not self._idle):
            habit.is_prompt |= not habit.reads_ahead and (habit.was_prompt or not habit.gathers)
        habit.was_prompt = has_minibatch and not self._idle
        if not has_gradient:
            self._idle += [*self._accumulated, *filter(None, [self._current])]
        if habit.is_prompt or not has_gradient:
            self._skip_idle()
        elif self._current is not None and not (habit.gathers or habit.reads_ahead):
            self.worker.book.move(idle := _begun(self._idle), Stage.POSTPONED)
            habit.doubtful += idle
            habit.gathers = len(habit.doubtful) > MAX_IDLE
        if habit.gathers or habit.reads_ahead:
            self._resolve_doubts()
        self._current = None
        self._accumulated = []
        self._idle = []
        self._streak = 0

    def close(self) -> None:
        """Judge all that is left, because the script is done."""
        self._idle += self._accumulated
        self._skip_idle()
        for habit in self._habits.values():
            self._habit = habit
            self._resolve_doubts()
        if self._first_pass is not None and not any(habit.has_stepped for habit in self._habits.values()):
            self.worker.book.trained.append(self._first_pass)  # a script must have trained in some pass
        if self.count:
            self.worker.log.warning(
                f"worker {self.worker.terms.worker}: minibatches that led to no step at this worker: {self.count}"
            )

    def _is_in_eval_mode(self) -> bool:
        return not all(module.training for module in self.modules)

    def _is_evaluating(self) -> bool:
        is_switched = not torch.is_grad_enabled() or (self._is_in_eval_mode() and not self._trains_in_eval_mode)
        return is_switched and self._pass != self._trained

    def _notice_dropped(self) -> None:
        self._accumulated = _begun(self._accumulated)
        self._idle = _begun(self._idle)
        if self._accumulated and self._gradients.were_dropped():
            self._streak += len(self._accumulated)
            self._idle = self._idle + self._accumulated
            self._accumulated = []

    def _resolve_doubts(self) -> None:
        doubtful = self._habit.doubtful
        self._habit.doubtful = []
        if self._habit.is_prompt:
            self._skip(doubtful)
        else:
            self.worker.book.move(doubtful, Stage.BEGUN)

    def _skip_idle(self) -> None:
        idle = self._idle
        self._idle = []
        self._skip(_begun(idle))

    def _skip(self, tickets: list[Ticket]) -> None:
        if not (leases := [ticket.lease for ticket in tickets if ticket.stage is not Stage.VOID]):
            return
        self.worker.book.move(tickets, Stage.SKIPPED)
        self._first_pass = self._first_pass or self._pass
        if self._pass is None or not self._habit.has_stepped:
            return
        if self._pass.key.is_in_epoch or self._pass == self._trained:
            if not self.count and self.worker.terms.has_several:
                others = "; other workers get it, and all further ones that it skips"
                self.worker.log.warning(f"worker {self.worker.terms.worker} has skipped {leases[0]}{others}")
            self.count += len(leases)


def _begun(tickets: list[Ticket]) -> list[Ticket]:
    return [ticket for ticket in tickets if ticket.stage is Stage.BEGUN]


class GradientTrace:
    """Shows what has happened to the gradients of ``parameters`` between two minibatches, without reading them."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters
        self._seen: dict[int, tuple[weakref.ref[Tensor], int]] = {}  # by index: the gradient and its version

    def were_dropped(self) -> bool:
        """Whether none of the gradients at the last `check_growth` is left."""
        gradients = ((self.parameters[k].grad, seen) for k, (seen, _) in self._seen.items())
        # autograd adds into new tensors if they are sparse, or have a graph
        return not any(g is not None and (g is seen() or g.is_sparse or g.requires_grad) for g, seen in gradients)

    def check_growth(self) -> bool:
        """Return whether a gradient is new or was changed since the last call, and remember the present ones."""
        gradients = {k: p.grad for k, p in enumerate(self.parameters) if p.grad is not None}
        before = self._seen
        self._seen = {k: (weakref.ref(g), g._version) for k, g in gradients.items()}
        return any(
            k not in before or before[k][0]() is not g or before[k][1] != g._version for k, g in gradients.items()
        )
