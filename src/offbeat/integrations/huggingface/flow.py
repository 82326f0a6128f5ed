"""Makes the callbacks and the logs of a Hugging Face Trainer cover each step of the run, also those of other workers.

`RunFlow` tells the callbacks of those steps. The program's own callbacks decide when to log, evaluate, save and stop,
and the trainer acts after its next step. `RunLogs` adds the other workers' losses and totals to what is logged.
"""

import contextlib
import copy
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from ...replica.data.passes import Passes
from ...replica.data.schedulers import advance, follows
from ...replica.manager import ReplicaManager
from ...replica.replica import Replica, manager_of
from ...runtime.protocol.accounts.notes import EARLIER_WORK, TrainerWork
from ...runtime.protocol.accounts.requests import AskTally
from ...runtime.protocol.accounts.sums import Tally
from ..trainers import Steps, report_lack, report_skipped_step
from .checkpoints import RunCheckpoints

if TYPE_CHECKING:
    from transformers.trainer_callback import CallbackHandler as HandlerBase
else:
    HandlerBase = object  # see `extend`

ACTIONS = "should_save", "should_evaluate", "should_log"
NOT_COMPUTED = (
    "the callback {} has failed with {!r} after a step that another worker has computed, whose forward pass it may need. "
    "Let it skip such a step, or launch with --ahead never"
)
Tell = Callable[[str, Any], Any]
"""Passes the event of this name to all callbacks. It gets the trainer's ``control``, and returns it."""


class RunHandler(HandlerBase):
    """A mixin for the trainer's callback handler, which passes the events of steps through a `RunFlow`."""

    __added__ = ("_offbeat",)
    _offbeat: RunFlow

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if not (event == "on_step_end" and self._offbeat.is_of_others):
            return super().call_event(event, args, state, control, **kwargs)  # type: ignore[no-untyped-call]
        single = copy.copy(self)  # the handler itself keeps its list, which a callback may read or change
        for callback in list(self.callbacks):
            single.callbacks = [callback]
            with self._offbeat.tolerating(callback):
                control = super(RunHandler, single).call_event(event, args, state, control, **kwargs)  # type: ignore[no-untyped-call]
        return control

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        self._offbeat.begin(state.global_step)
        return super().on_train_begin(args, state, control, **kwargs)

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return self._offbeat.begin_step(control, _telling(super(), args, state, kwargs))

    def on_substep_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if not self._offbeat.fillers:
            return super().on_substep_end(args, state, control, **kwargs)
        self._offbeat.fillers -= 1
        return control

    def on_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self._offbeat.trainer.accelerator.optimizer_step_was_skipped:
            self._offbeat.count_overflow()
        return super().on_optimizer_step(args, state, control, **kwargs)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return self._offbeat.end_step(control, _telling(super(), args, state, kwargs))

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return self._offbeat.end_epoch(control, _telling(super(), args, state, kwargs))


def _telling(handler: Any, args: Any, state: Any, kwargs: dict[str, Any]) -> Tell:
    return lambda event, control: getattr(handler, event)(args, state, control, **kwargs)


class RunFlow:
    """Keeps the ``global_step`` of a ``trainer`` at the run's step, and sends its callbacks the events of each step.

    ``after_step`` is called after each step that this worker has taken itself.
    """

    steps: Steps  # of the present epoch
    epoch_length: int  # its minibatches, as the trainer counts them
    lacking: int  # how many more minibatches than the present step a full one has
    computed = 0  # the last step of which this worker has computed a micro-batch
    is_of_others = False  # whether it has computed none of the step that the callbacks were last told has ended
    overflows = 0  # the steps that a scaler has skipped, and that hold the schedule as they do alone

    def __init__(
        self,
        trainer: Any,
        replica: Callable[[], Replica | None],
        checkpoints: Callable[[], RunCheckpoints | None],
        after_step: Callable[[], None],
    ) -> None:
        self.trainer = trainer
        self.after_step = after_step
        self._replica = replica  # which exists only once the trainer has joined
        self._checkpoints = checkpoints
        self.fillers = 0
        """How many minibatches of the present step only fill it up, and are still to be hidden from the callbacks."""
        self.is_rest_of_stream = False
        """Whether its minibatches are too few for a step. The trainer begins one all the same."""
        self._begun = 0  # the last steps of which the callbacks were told so
        self._ended = 0
        self._due: dict[str, list[int]] = {name: [] for name in ACTIONS}  # the steps that have asked for each
        self._logged: list[int] = []  # see `take_logged`

    @property
    def replica(self) -> Replica:
        replica = self._replica()
        assert replica is not None, "the worker has not joined"
        return replica

    @property
    def manager(self) -> ReplicaManager:
        return manager_of(self.replica)

    # events

    def begin(self, step: int) -> None:
        """Begin a training whose ``global_step`` is ``step``."""
        self._begun = step
        self._ended = step
        args = self.trainer.args
        if args.save_strategy == "steps":
            self.manager.passes.attendance.expect_interval(int(self.trainer.state.save_steps))
        if args.eval_strategy == "steps":
            self.manager.passes.attendance.expect_interval(int(self.trainer.state.eval_steps))
        if self._own_callbacks():
            self.manager.passes.attendance.expect_interval(1)

    def _own_callbacks(self) -> list[str]:
        """The names of the program's own callbacks for steps. They may write a file at any step."""
        names = []
        for callback in self.trainer.callback_handler.callbacks:
            hooks = (getattr(callback, event, None) for event in ("on_step_begin", "on_step_end"))
            if not all(str(getattr(hook, "__module__", "")).startswith("transformers.") for hook in hooks):
                names.append(type(callback).__name__)
        return names

    def begin_step(self, control: Any, tell: Tell) -> Any:
        """Go through the others' steps, and begin this worker's. One for a minibatch that is late has no number."""
        args = self.trainer.args
        if "epoch" in (args.save_strategy, args.eval_strategy):
            self.manager.passes.attendance.expect_interval(self.epoch_length // args.gradient_accumulation_steps)
        step = min(self.manager.passes.cursor.position, self.trainer.state.max_steps)
        if step - 1 > self._ended:
            control = self._go_to(step - 1, control, tell)
        return tell("on_step_begin", control) if self.is_rest_of_stream else self._tell_begin(step, control, tell)

    def begin_ahead(self) -> None:
        """At a helper, begin the next step before its job comes: a callback of the main worker may wait for that."""
        trainer = self.trainer
        if self._ended < trainer.state.max_steps:
            tell = _telling(super(RunHandler, trainer.callback_handler), trainer.args, trainer.state, {})
            trainer.control = self._tell_begin(self._ended + 1, trainer.control, tell)

    def count_overflow(self) -> None:
        """Count a step that the trainer's ``GradScaler`` has skipped, and tell the run."""
        self.overflows += self.manager.takes_all_steps
        report_skipped_step(self.replica)

    def end_step(self, control: Any, tell: Tell) -> Any:
        step = self.manager.passes.cursor.position
        last = self.trainer.state.max_steps
        self.after_step()
        if step >= last and self.steps.has_more():  # one that another worker has returned
            step = last - 1
        return self._asking(self._go_to(step, control, tell, self.lacking))

    def end_epoch(self, control: Any, tell: Tell) -> Any:
        steps = self.steps
        if self.manager.passes.host.stopped():
            control.should_training_stop = True
        elif steps.exhausted:
            control.should_epoch_stop = False  # checkpoints have it
            control = self._asking(self._go_to(steps.end, control, tell, self.lacking))
            if steps.end == steps.first < self.trainer.state.max_steps:
                control.should_training_stop = True
                text = f"epoch {steps.epoch} has too few minibatches for a step: the training ends at step {steps.end}"
                self.manager.passes.host.warn_once("empty", text)
        if self.trainer.args.save_strategy == "epoch":
            self._make_room(self.trainer.state.global_step)
        # a callback that evaluates here takes back what the others' last steps have asked for
        return self._asking(tell("on_epoch_end", control))

    def _go_to(self, step: int, control: Any, tell: Tell, lacking: int = 0) -> Any:
        """End all steps up to ``step``. That one has ``lacking`` fewer minibatches than a full step."""
        trainer = self.trainer
        state = self.trainer.state
        control.should_training_stop |= step >= state.max_steps
        counted = state.global_step
        step = max(step, self._ended)
        # both are shifted, so that the trainer's means count the steps of this worker; `RunLogs` adds the others'
        trainer._globalstep_last_logged += step - counted
        if hasattr(trainer, "_initial_global_step"):
            trainer._initial_global_step += step - counted
        if follows(trainer.lr_scheduler) and self.steps.exhausted:  # for checkpoints, after the others' last steps
            advance(trainer.lr_scheduler, step - self.overflows)
        numbers = range(self._ended + 1, step + 1)
        past = numbers[: sum(not self.manager.passes.attendance.is_near(number, 0, step) for number in numbers)]
        if past and self.manager.passes.is_main:
            self._report_past(past)
        for number in numbers:
            with self._as_other_process() if number in past else contextlib.nullcontext():
                control = self._tell_begin(number, control, tell)
                self._show(number, lacking if number == step else 0)
                self.is_of_others = number != self.computed
                control = tell("on_step_end", control)
                control = self._noting(number, control)
        self._ended = step
        self._show(step, lacking)
        return control

    @contextlib.contextmanager
    def tolerating(self, callback: Any) -> Iterator[None]:
        """For the end of a step that other workers have computed.

        A ``callback`` may miss what a forward pass leaves behind.
        """
        try:
            yield
        except (AttributeError, LookupError, TypeError, ZeroDivisionError) as error:
            # Only the main worker's callbacks write files, and audits cover what the others' do to the model.
            if self.manager.passes.is_main:
                self.manager.passes.host.refuse(NOT_COMPUTED.format(type(callback).__name__, error))

    def _tell_begin(self, number: int, control: Any, tell: Tell) -> Any:
        if number <= self._begun:
            return control
        self._begun = number
        self.trainer.state.global_step = number - 1
        state = self.trainer.state
        if self.trainer.args.save_strategy == "steps":
            is_multiple = state.save_steps > 0 and number % state.save_steps == 0
            if is_multiple or number == state.max_steps:
                self._make_room(number)
        return self._noting(number, tell("on_step_begin", control))

    def _make_room(self, step: int) -> None:
        """The trainer will save at ``step``, and its callbacks may write into that checkpoint first."""
        checkpoints = self._checkpoints()
        if checkpoints is not None and self.trainer.state.is_world_process_zero:
            checkpoints.make_room(step)

    def _show(self, step: int, lacking: int) -> None:
        """Put the trainer's state at the end of a ``step``."""
        state = self.trainer.state
        steps = self.steps
        minibatches = (step - steps.first) * self.trainer.args.gradient_accumulation_steps - lacking
        state.global_step = step
        state.epoch = max(0.0, steps.epoch + min(1.0, minibatches / self.epoch_length))

    def _report_past(self, past: range) -> None:
        if names := ", ".join(self._own_callbacks()):
            text = (
                f"it has missed the steps {past[0]} to {past[-1]}, in which is_world_process_zero is false for {names}"
            )
            report_lack(self.manager.passes, text)

    @contextlib.contextmanager
    def _as_other_process(self) -> Iterator[None]:
        """A worker 0 that has been away is not the main process for steps that are long past, so that its callbacks
        write no file about them with a later model."""
        state = self.trainer.state
        was = state.is_world_process_zero, state.is_local_process_zero
        state.is_world_process_zero = False
        state.is_local_process_zero = False
        try:
            yield
        finally:
            state.is_world_process_zero, state.is_local_process_zero = was

    def _noting(self, number: int, control: Any) -> Any:
        """Take out of ``control`` what the step ``number`` asks for."""
        for name in (name for name in ACTIONS if getattr(control, name)):
            setattr(control, name, False)
            if number not in self._due[name][-1:]:
                self._due[name].append(number)
        return control

    def _asking(self, control: Any) -> Any:
        """Put into ``control`` what the steps have asked for."""
        for name in (name for name in ACTIONS if self._due[name]):
            setattr(control, name, True)
        return control

    # acting

    def take_due(self, step: int) -> list[int]:
        """The numbers under which the trainer now acts, with the model of ``step``.

        All but the last only get checkpoints.

        They are the steps that have asked it to save, or else to evaluate or log. These may have gone to other workers,
        so checkpoints and logs have the numbers that they have alone. But a model never gets a number that is long
        past.
        """
        trainer = self.trainer
        due = self._due
        self._due = {name: [] for name in ACTIONS}
        state = trainer.state
        name = next((name for name in ACTIONS if getattr(trainer.control, name)), "should_log")
        logged = due["should_log"] if trainer.control.should_log else []
        self._logged = [
            number for number in logged if self.manager.passes.attendance.is_near(number, state.logging_steps, step)
        ]
        steps = due[name] if getattr(trainer.control, name) and due[name] else [state.global_step]
        if name == "should_log":
            return steps[-1:]
        interval = state.save_steps if name == "should_save" else state.eval_steps
        if not due[name]:  # the end of an epoch
            interval = self.steps.end - self.steps.first if self.steps.exhausted else 0
        near = [number for number in steps if self.manager.passes.attendance.is_near(number, interval, step)]
        if name == "should_evaluate":
            return near[-1:] or [step]
        if missed := steps[: len(steps) - len(near)]:
            named = f"step {missed[0]}" if len(missed) == 1 else f"the steps {missed[0]} to {missed[-1]}"
            report_lack(self.manager.passes, f"it has missed the checkpoints of {named}: the run is at step {step}")
        return near[-(trainer.args.save_total_limit or 0) :] or [step]

    def take_logged(self) -> list[int]:
        """The steps of the last `take_due` that have asked for a log. They share the mean loss since the last one."""
        logged = self._logged
        self._logged = []
        return logged

    @contextlib.contextmanager
    def at(self, step: int) -> Iterator[None]:
        """A context in which the trainer is at ``step``."""
        trainer = self.trainer
        shift = step - self.trainer.state.global_step
        trainer.state.global_step += shift
        trainer._globalstep_last_logged += shift
        try:
            yield
        finally:
            trainer.state.global_step -= shift
            trainer._globalstep_last_logged -= shift


class RunLogs:
    """Adds the other workers' steps to the losses, speeds and totals that one call of ``train`` logs.

    Each reply of the host has the others' totals. So a logged loss covers the steps that they have reported since the
    last log, and no worker waits for it. The figures at the end cover all steps. ``state`` is the trainer's
    ``TrainerState``.
    """

    def __init__(self, passes: Passes, state: Any) -> None:
        self._passes = passes
        self.state = state
        earlier, self._known = self._ask_tallies()
        self._whole = self._before = Tally.total((earlier, self._known))  # all steps but this process's own
        self._unlogged = Tally() if earlier.steps else self._known  # the others' steps since the last logged loss
        self._steps = self._unlogged_steps = 0  # of this process
        if (
            passes.is_main and passes.worker.terms.has_several
        ):  # a restarted trainer has the totals of its last checkpoint
            start = TrainerWork(state.num_input_tokens_seen, state.total_flos)
            start = passes.notes.agree(EARLIER_WORK, start) or start
            state.num_input_tokens_seen, state.total_flos = start
            self._add_totals(self._before)
        self._end: dict[str, float] = {}

    def add_step(self) -> None:
        """Count a step of this worker."""
        self._steps += 1

    def run_steps(self) -> int:
        """The steps of all workers that the run has now."""
        own, others = self._ask_tallies()
        return round(own.steps + others.steps)

    def before_log(self, steps: int) -> None:
        """Prepare to log the mean loss of this worker's last ``steps`` steps."""
        self._unlogged_steps = steps
        self._learn(self._passes.worker.status.others)

    def loss_without_own_step(self) -> float | None:
        """The others' mean loss since the last log, if this worker has taken no step. The trainer then logs none."""
        if self._unlogged_steps or self._unlogged.losses <= 0:
            return None
        others, self._unlogged = self._unlogged, Tally()
        return others.loss / others.losses

    def before_end(self, others: Tally | None, loss: float, examples: float) -> None:
        """Prepare for the last log. ``loss`` is the sum of this worker's, and ``examples`` are those of all steps."""
        self._learn(others or self._passes.worker.status.others)
        whole, steps = self._whole, self._steps + self._whole.steps - self._before.steps  # within the trainer's time
        if whole.steps > 0:
            mean = (loss + whole.loss) / max(1, self._steps + whole.losses)
            self._end = {"steps": steps, "samples": examples * steps / max(1, self.state.max_steps), "loss": mean}

    def complete(self, logs: dict[str, float]) -> None:
        """Make the figures in ``logs`` those of the run."""
        if "loss" in logs and self._unlogged_steps:
            (own, others), self._unlogged_steps, self._unlogged = (self._unlogged_steps, self._unlogged), 0, Tally()
            if others.losses > 0:
                logs["loss"] = (own * logs["loss"] + others.loss) / (own + others.losses)
        if "train_loss" in logs and self._end:
            end, self._end = self._end, {}
            logs["train_loss"] = end["loss"]
            for name in ("steps", "samples") if logs.get("train_runtime") else ():
                logs[f"train_{name}_per_second"] = round(end[name] / logs["train_runtime"], 3)

    def _ask_tallies(self) -> tuple[Tally, Tally]:
        """Ask the host for the totals of this worker, and for those of the others."""
        answer = self._passes.host.request(AskTally())
        return answer.tally, answer.bulletin.others

    def _learn(self, others: Tally) -> None:
        new, self._known = others.since(self._known), others
        self._whole, self._unlogged = Tally.total((self._whole, new)), Tally.total((self._unlogged, new))
        self._add_totals(new)

    def _add_totals(self, new: Tally) -> None:
        self.state.num_input_tokens_seen += round(new.tokens)
        self.state.total_flos += new.operations
