"""`Harness`: all that an integration may do with a replica beyond what a script may.

A library owns its loop, its schedulers and its checkpoints, so it needs more than the public methods. No other class
reaches into a replica, and a test keeps the integrations away from its parts.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from numbers import Real
from typing import Any, NoReturn

import torch
from torch import Tensor

from ..core.method import only_sends_gradients
from ..core.rates import parts_of
from ..runtime.protocol.accounts.done import Done, Tally
from ..runtime.protocol.accounts.minibatches import EPOCHS, PassKey
from ..runtime.protocol.accounts.requests import AskTally, ContinueFrom
from ..runtime.worker.run_notes import RunNotes
from ..shared_steps.open_step import First
from ..shared_steps.script.evaluation import DividedEvaluation
from ..shared_steps.script.micro_batches import MicroBatches
from ..shared_steps.script.steps import FOR_WHOLE
from .data.passes import PassPlan
from .data.reduction import may_wait, reduce, reduce_steps
from .data.run_length import RunLength
from .data.schedulers import StepsDue
from .data.shard import Shard
from .per_worker import Kind
from .replica import Replica


class Harness:
    """Lets the loop of a library drive a ``replica``."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.process = replica._process
        self._worker = replica.worker
        self._passes = replica.passes
        self._cursor = replica.passes.cursor
        self._sharing = replica._sharing
        self._sharing.enable(None)
        self._passes.expect_plain_epochs()

    # the run

    @property
    def is_alone(self) -> bool:
        """Whether the script was started without a launcher."""
        return self._passes.alone

    @property
    def has_several(self) -> bool:
        """Whether the run has other workers, or may get some."""
        return self._worker.terms.has_several

    @property
    def has_left(self) -> bool:
        return self._worker.left

    @property
    def may_wait(self) -> bool:
        """Whether the other workers get through their minibatches while this one waits for them."""
        return may_wait(self._passes)

    @property
    def method_name(self) -> str:
        return self._worker.terms.method.name

    @property
    def earlier_steps(self) -> int:
        """The steps that this worker had taken when it joined: none, unless it was restarted."""
        return self._worker.terms.step

    def run_epoch(self, count: int = 0) -> int:
        """Ask for the epoch that the run is in. ``count`` is how many there will be, 0 if unknown."""
        return self._passes.run_epoch(count)

    def stopped(self) -> bool:
        """Ask whether a worker has ended the run for all workers."""
        return self._passes.stopped()

    @property
    def notes(self) -> RunNotes:
        return self._passes.notes

    def warn_once(self, kind: str, text: str) -> None:
        """Log ``text``, unless a warning of this ``kind`` was logged before."""
        self._passes.warn_once(kind, text)

    def warn_host(self, kind: str, text: str) -> None:
        """`warn_once` about this worker, which ``text`` calls "it", also on the host's terminal."""
        self._passes.warn_host(kind, text)

    def refuse(self, text: str) -> NoReturn:
        """See `Passes.refuse`."""
        self._passes.refuse(text)

    def refuse_partial(self, kind: Kind, text: str) -> None:
        """See `Passes.refuse_partial`."""
        self._passes.refuse_partial(kind, text)

    def report_lack(self, text: str) -> None:
        """Let the run end as incomplete. ``text`` says what it lacks, and calls this worker "it"."""
        self._passes.tell(text, is_lacking=self._passes.is_main)

    # sums

    def reduce(self, value: Tensor | str, caller: str) -> Any:
        """`Replica.reduce` for a script that records and reduces by the object with the name ``caller``."""
        return reduce(self._passes, value, "sum", "", None, (caller, caller))

    def reduce_steps(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """See `reduce_steps`. Only the main worker waits, and gets the sums."""
        return reduce_steps(self._passes, values, None if self._passes.is_main else 0.0)

    # the position

    @property
    def commits_steps(self) -> bool:
        """Whether the main worker can wait at the end of a pass until the model has all its steps."""
        return self._worker.is_clocked or only_sends_gradients(self._worker.terms.method)

    @property
    def position(self) -> int:
        """The number of the present step in the run, from 1 on."""
        return self._cursor.position

    @property
    def max_steps(self) -> int | None:
        return self._cursor.max_steps

    @property
    def is_checkpoint_ahead(self) -> bool:
        """Whether `Replica.load_data_state` has had no effect, because the run has not come that far."""
        return self._passes.ahead_at is not None

    def is_near(self, due: int, interval: int, step: int) -> bool:
        """See `Attendance.is_near`."""
        return self._passes.attendance.is_near(due, interval, step)

    def expect_interval(self, steps: int) -> None:
        """Let the other workers wait before the main one would miss what it does every ``steps`` steps."""
        self._passes.attendance.expect_interval(steps)

    @property
    def length(self) -> RunLength:
        return self._passes.length

    def count_from(self, origin: int) -> None:
        """Let `Replica.every` begin after the step ``origin``."""
        self._cursor.count_from(origin)

    def begin_after(self, epochs: int, steps: int) -> None:
        """Let a new run begin after this many ``epochs`` of these ``steps``, which its total then leaves out."""
        self._passes.request(ContinueFrom(Done(EPOCHS, epochs, steps, (), epochs)))

    def stop_at(self, max_steps: int | None) -> None:
        self._cursor.stop_at(max_steps)

    # passes

    def shard(self, loader: Iterable[Any], epoch: int, accumulate: int, plan: PassPlan) -> Shard[MicroBatches[Any]]:
        """As `Replica.shard`, with the library's ``plan``."""
        return Shard(self._passes, self.replica, loader, epoch, accumulate, plan=plan, sharing=self._sharing)

    def origin_of(self, epoch: int) -> str:
        """What decides the order of the present epoch, for a checkpoint: see `RunOrigins.text`."""
        return self._passes.origins.text(PassKey(EPOCHS, epoch))

    def load_origin(self, epoch: int, text: str) -> None:
        """Continue an epoch in the order that `origin_of` has returned."""
        self._passes.origins.load(PassKey(EPOCHS, epoch), text)

    @property
    def is_in_pass(self) -> bool:
        return self._passes.running > 0

    def reach_end(self, end: int) -> None:
        """Count the others' last steps of a pass, up to the position ``end``, before the loop over it has ended."""
        self._cursor.skip_to(end)
        self._cursor.end_pass(end)

    def leave_loop(self, is_over: bool) -> None:
        """Record that the script has left its loop, perhaps by ``break``. If it ends now without an error, it is done,
        provided that the training ``is_over`` or lacks no step to `max_steps`."""
        guard = self._passes.guard
        guard.unfinished = False
        guard.epochs_left = int(not is_over and self.replica.global_step < (self.max_steps or 0))

    def repeat_epoch(self) -> None:
        """Let the next pass of the present epoch be its first one again."""
        self._passes.repeat_epoch()

    @property
    def is_shipped(self) -> bool:
        """Whether the model has the parameters of the run's current model."""
        return self._passes.model.shipped

    def show_shipped(self) -> None:
        """Load the run's current model, as the end of a pass does."""
        with self._passes.guard.driving():
            self._passes.model.show_shipped(ends_pass=True)

    # steps

    def keep_whole_steps(self, obstacle: str, cure: str = FOR_WHOLE) -> None:
        """Say that the script can only take whole steps, which refuses a run that is to share them: see `SharedSteps.rule_out`."""
        self._sharing.rule_out(obstacle, cure)

    def give_out_jobs(self, gives: bool) -> None:
        """Say whether the main worker may give out micro-batches yet. Helpers wait meanwhile."""
        self._sharing.settings.may_deal = gives

    def keep_first(self, first: First) -> None:
        """Say whether the main worker is to compute the first micro-batch of the next steps."""
        self._sharing.settings.first = first

    def spare_last(self) -> None:
        """Say that the script cannot tell which worker computes the last micro-batch of a step."""
        self._sharing.spare_last()

    def announce_last(self) -> None:
        """Say that the script must know before a micro-batch whether that is its last one: see `StepPart.has_queued`."""
        self._sharing.settings.needs_notice = True

    def note_advancing(self, name: str) -> None:
        """See `StateWatch.note`."""
        self._sharing.state.note(name)

    def advise_on_state(self, cure: str) -> None:
        """Say what a script of this library writes in place of a count or a sum over micro-batches."""
        self._sharing.state.cure = cure

    def name_reader(self, reader: str) -> None:
        """See `StateWatch.reader`."""
        self._sharing.state.reader = reader

    def watch_state(self, name: str, thing: object, carried: Collection[str] = ()) -> None:
        """See `StateWatch.add`."""
        self._sharing.state.add(name, thing, carried)

    @property
    def leads(self) -> bool:
        """Whether this is the main worker of shared steps, and has not left."""
        return self._worker.owns_run and not self._worker.left

    @property
    def takes_all_steps(self) -> bool:
        """Whether no other worker takes any, as in a run with shared steps."""
        return not self.has_several or self._worker.owns_run

    def expect_waits(self, in_any_step: bool = False) -> None:
        """The script may wait for all workers in its first step of a pass, or ``in_any_step``: see `Rehearsals`."""
        self._sharing.expect_waits(in_any_step)

    def call_before_jobs(self, callback: Callable[[], None]) -> None:
        """Let a helper call this before it waits for a step, if the pass has a further one."""
        self._sharing.settings.before_job = callback

    def divide_evaluation(self) -> DividedEvaluation | None:
        """Begin a loop over an evaluation's batches. None unless this is the main worker of shared steps, and has helpers."""
        return self._sharing.divide_evaluation()

    def add_evaluator(self, name: str, function: Callable[..., Any]) -> None:
        """Let a helper call this ``function`` for each `Call` of an evaluation that has this ``name`` as its target."""
        self._sharing.settings.evaluators[name] = function

    def help_evaluate(self) -> None:
        """After the last step of a pass, let a helper stay for an evaluation that the main worker may begin."""
        self._sharing.help_evaluate()

    def await_weights(self) -> None:
        """Call this before offbeat itself reads the weights after a step. A script that does so keeps helpers in lockstep."""
        self._sharing.await_weights()

    def act_as_plain_optimizer(self) -> None:
        """Let the library unscale, clip, skip and clear gradients as it does for its own optimizer."""
        self.replica._step_supports_amp_scaling = False
        self.replica._stepper.trusts_gradients = True
        self.leave_gradients()

    def leave_gradients(self) -> None:
        """Let the model keep its gradients after a step, until ``zero_grad``."""
        self.replica._stepper.leaves_gradients = True

    @property
    def clips_mean(self) -> bool:
        """Whether the optimizer steps on the mean of all workers' gradients. One machine would clip that mean, so a library
        must then `clip_later`."""
        return self.replica._binding.rule is not None and any(
            m.has_one_model for m in parts_of(self._worker.terms.method)
        )

    def clip_later(self, parameters: Sequence[Tensor], clip: Callable[[Sequence[Tensor]], object], kind: str) -> None:
        """Call ``clip`` with the ``parameters`` before the next step, when they have the mean. It has a ``kind``."""
        rule = self.replica._binding.rule
        assert rule is not None
        rule.cache.clips[kind, *map(id, parameters)] = partial(clip, parameters)

    def report_skipped_step(self, loss: Tensor | None = None) -> None:
        """Take the step that a library's scaler has skipped, with no update. The replica then judges whether that was an
        ordinary overflow, or whether another worker must train the minibatch."""
        if not self.is_alone:
            self.replica.found_inf = torch.ones(())
            try:
                self.replica.step(loss)
            finally:
                del self.replica.found_inf

    def exchange(self, scaled: Sequence[Tensor]) -> None:
        """Pass on the steps of several optimizers. ``scaled`` are their losses if a scaler may have skipped them. These
        may be the losses of rivals, so they are reported only if no optimizer has stepped."""
        if scaled and self.replica._binding.monitor.seen is None and not self.is_alone:
            self.report_skipped_step(torch.stack(list(scaled)).sum())
        else:
            self.replica.exchange()

    def add_work(self, tokens: float = 0.0, operations: float = 0.0) -> None:
        """Add a minibatch of this worker to the run's totals, before its step."""
        if (tokens or operations) and self.has_several:
            self._worker.report.work.append((float(tokens), float(operations)))

    @property
    def others(self) -> Tally:
        """The totals of the other workers, as of the host's last reply."""
        return self._worker.others

    def tallies(self) -> tuple[Tally, Tally]:
        """Ask for the totals of this worker, and those of the others."""
        answer = self._passes.request(AskTally())
        return answer.tally, answer.bulletin.others

    # the checkpoints of shared steps

    @property
    def has_checkpoint(self) -> bool:
        """Whether this process continues from one of the run's own, which replaces what the library has loaded."""
        return self.replica._checkpoints.is_exact

    def keep_counters(self, name: str, get: Callable[[], Any]) -> Any:
        """See `CheckpointManager.keep_counters`."""
        return self.replica._checkpoints.keep_counters(name, get)

    def keep_object(self, name: str, kept: Any) -> None:
        """See `CheckpointManager.keep_object`."""
        self.replica._checkpoints.keep_object(name, kept)

    def keep_scheduler(self, scheduler: Any) -> None:
        """Let them have the state of a ``scheduler`` that does not `follow` the run."""
        self.replica._schedulers.others.append(scheduler)

    def note_loaded(self, step: int) -> None:
        """Record that the library has loaded the optimizer from a checkpoint of its own, of this ``step``."""
        self.replica._checkpoints.loaded_step = step

    def note_failure(self) -> None:
        """Record that the library's loop ends with an error."""
        self.replica._checkpoints.note_failure()

    # evaluations

    def report_evaluation(self, metrics: Mapping[str, Any], judged_by: str, is_higher_better: bool) -> None:
        """Tell the run the ``metrics`` of its current model. Its score is the one that the program is ``judged_by``, if
        that is among them, or else a loss."""
        if not self._worker.is_simulated:  # no real run keeps them
            return
        numbers = (item for item in metrics.items() if isinstance(item[1], Real) or getattr(item[1], "ndim", 1) == 0)
        if figures := {name: float(value) for name, value in numbers}:
            if judged_by not in figures:
                judged_by, is_higher_better = next((name for name in figures if "loss" in name.lower()), ""), False
            self._worker.note_evaluation(figures, judged_by, is_higher_better)

    def report_kept_model(self, metric: str, value: float, is_higher_better: bool) -> None:
        """Tell the run that the program keeps its best model, whose evaluation had this ``value`` of the ``metric``."""
        self._worker.note_kept_model(metric, value, is_higher_better)

    # metrics of torchmetrics

    def advise_on_metrics(self, cure: str) -> None:
        """Say what a script of this library writes in place of a metric that covers only one worker."""
        self.replica._metrics.cure = cure

    # optimizers and schedulers

    def rates(self) -> list[float]:
        """The learning rates that the script's groups have now."""
        return self.replica._present_rates()

    def expect_rates_by_step(self) -> None:
        """See `RunRates.is_by_step`."""
        self.replica._rates.is_by_step = True

    def act_as_wrapper(self, optimizer: Any) -> None:
        """Let a library that looks for the ``optimizer`` inside of a wrapper find it."""
        vars(self.replica)["optimizer"] = optimizer

    def restore_optimizers(self, since: int) -> None:
        """Load the states that this worker has kept on its disk again, unless they are older than the step ``since``."""
        restored = self.replica._restored
        if restored is not None and restored >= since:
            self.replica._restore_optimizers()

    def share_groups(self) -> None:
        """Follow an optimizer whose ``load_state_dict`` has replaced its groups."""
        self.replica._share_groups()

    def adopt_schedulers(self) -> None:
        """Let those follow the run that the script steps itself, now and before each pass."""
        self.replica._schedulers.adopts = True
        self.replica._schedulers.adopt()

    def follow(self, scheduler: Any, due: Callable[[], int]) -> None:
        """Let ``scheduler.step()`` advance it to ``due()`` steps."""
        self.replica._schedulers.follow(scheduler, due)

    def steps_due(self, scheduler: Any, name: str) -> StepsDue:
        """The count for `follow` if the script steps ``scheduler`` by hand. The run knows it by its ``name``."""
        return self.replica._schedulers.steps_due(scheduler, name)
