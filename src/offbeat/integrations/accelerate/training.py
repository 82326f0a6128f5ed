"""The training of a launched `Accelerator`: its loops over the data are passes of the run, and its steps a replica's.

The worker joins at its first loop over the training data. By then the script has prepared everything, and has loaded
its checkpoint. After each step the worker asks whether another one follows. If none does, its step count moves on to
the end of the pass, so that each script sees the run's last step, and leaves its loop as it does alone.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn

from ..._base.log import WORKER
from ...core.method import only_sends_gradients
from ...replica.data.passes import PassPlan
from ...replica.data.reduction import reduce
from ...replica.exit import failed
from ...replica.process import process_of
from ...replica.replica import Replica
from ...replica.stepper import FOR_RIVALS
from ...runtime.protocol.accounts.notes import PLACE, RHYTHM, Rhythm
from ...runtime.protocol.accounts.sums import MAX_NUMBERS
from ..trainers import LibraryWorker, Steps, exchange_own_steps, join_as_library, run_identity
from .checks import HABIT, ScriptChecks
from .count import FOR_LOSS, PassCount, StepCount
from .loop import LoopState, PreparedLoaders, StepFeed, minibatches_in, trained_models

CALLERS = "accelerator", "accelerator"
"""The script's names for the objects that record and reduce numbers, as error messages quote them."""
STATE_CURE = (
    "Use accelerator.global_step in place of the index of enumerate(loader), and accelerator.step_loss for the loss of "
    "a step"
)
IN_PASS = (
    'call accelerator.record(correct=number) in the loop, and accelerator.reduce("correct") after it, at every worker. '
    "For the loss of a step, log accelerator.step_loss"
)
NO_END = (
    "its script does not say where the training ends, so under {} a model that it saves before accelerator.end_training() "
    "would lack the last steps of other workers. Set accelerator.max_steps before the loop"
)
NO_STEP = (
    "a loop over the training data has computed no gradient, and has seen only this worker's minibatches. To evaluate "
    "on all of them, put the whole loop inside of `with torch.no_grad():`. Prepare the loader for training first"
)
USE_EPOCHS = "replace `for epoch in range(...):` by `for epoch in accelerator.epochs(...):`"
WILL_REPEAT = (
    "its script does something at the end of each epoch. After a restart or a resume, it would do that again for each "
    f"finished epoch, with a later model: {USE_EPOCHS}"
)
REPEATS = (
    "the run is at epoch {}, so its script first goes through the finished epochs again, with a later model. Meanwhile "
    "is_main_process is false, and the accelerator neither saves nor logs. Whatever else the script does at the end of an "
    f"epoch is repeated: {USE_EPOCHS}"
)
ENDS_BEHIND = (
    "the script has ended its training in epoch {}, which the run had finished, as early stopping does when it sees the "
    f"same model again and again. The run is not stopped: {USE_EPOCHS}, and resume the run"
)


class SharedLoader:
    """What the script gets in place of a ``prepared`` loader.

    A loop that trains gets this worker's minibatches, and any other loop gets all.
    """

    def __init__(self, training: AccelerateTraining, prepared: Any, skip: int = 0, rest: Any = None) -> None:
        """The first ``skip`` minibatches are left out, and ``rest`` is accelerate's loader of the others."""
        self.training, self.prepared, self.skip = training, prepared, skip
        self.rest = prepared if rest is None else rest

    def skipping(self, minibatches: int, rest: Any) -> SharedLoader:
        return SharedLoader(self.training, self.prepared, minibatches, rest)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self.prepared.__class__  # scripts check for a DataLoader

    def __iter__(self) -> Iterator[Any]:
        return self.training.begin_loop(self)

    def __len__(self) -> int:
        self.training.checks.note_length(self.prepared)
        return len(self.rest)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["prepared"], name)


class AccelerateTraining(StepCount, LibraryWorker):
    """One worker's part in the training of an ``accelerator``. ``options`` are arguments of `Replica`.

    It joins the run, turns the script's loops into passes and its optimizer steps into those of the replica, and
    finishes after the last step. Only the script's thread calls it, through the `Accelerator`.
    """

    def __init__(self, accelerator: Any, options: dict[str, Any]) -> None:
        super().__init__(accelerator)
        self.options = options
        self.process = process_of(options["rendezvous"])
        self.loop = LoopState(options["rendezvous"].worker or 0)
        self.loaders = PreparedLoaders(accelerator)
        self.pass_count = PassCount(accelerator)
        self.checks = ScriptChecks(accelerator, self.loop)
        self._saved_place: dict[str, Any] | None = None  # inside of `saving`
        self._joined_in: int | None = None  # the run's epoch at the first loop
        self._depth = 0  # of calls of ``accumulate``
        self._gradients = 0  # how often this process has called ``backward`` or stepped
        self._has_epochs = False  # whether the script calls `epochs`
        self._has_stepped = False  # for the present minibatch
        self._is_step_open = False  # whether no exit of ``accumulate`` will complete the last step
        self._is_unseen = False  # whether a step was taken since the last call of `every`
        self._is_filled = False  # whether the last loop has got a `PreparedLoaders.filler`
        self._ending = contextlib.ExitStack()  # keeps the run's result open

    @property
    def is_main_process(self) -> bool:
        """The answer of accelerate's state: see `StateOwner`."""
        return self.loop.is_main_process

    # the beginning

    def share(self, prepared: Any) -> SharedLoader:
        """Return the loader that the script gets in place of one that accelerate has ``prepared``."""
        self.loaders.all.append(prepared)
        return SharedLoader(self, prepared)

    def continue_at(self, place: dict[str, Any]) -> None:
        """Begin at the ``place`` of a checkpoint, unless it is too late for that."""
        if self.loop.is_at_start:
            self.pass_count.loaded = place
            super().continue_at(place)

    def go_without(self, folder: Path) -> None:
        """Begin where worker 0 has begun, although this machine lacks its checkpoint in ``folder``."""
        WORKER.warning(f"{folder} is only on worker 0's machine: this worker continues with the run's model")
        may_join = self.accelerator._optimizers and self.loop.is_at_start
        if may_join and (place := self._join().passes.notes.read(PLACE)):
            self.continue_at(place)

    def _join(self) -> Replica:
        """Join the run with what the accelerator has prepared, unless the worker has joined. Returns its replica."""
        if self.replica is not None:
            return self.replica
        accelerator, models = self.accelerator, trained_models(self.accelerator)
        optimizers = [one.optimizer for one in accelerator._optimizers]
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        replica = join_as_library(model, optimizers, self.options | {"max_steps": accelerator.max_steps})
        self.replica = accelerator.replica = replica
        self.checks.manager = manager = self.manager
        self.loop.worker = replica.id
        self.pass_count.identity = run_identity(manager.passes)
        manager.stepper.leaves_gradients = True
        manager.metrics.cure = IN_PASS
        manager.sharing.state.cure = STATE_CURE
        replica.share_steps(accelerator.scaler)
        manager.sharing.settings.may_deal = False  # until `StepFeed` has seen a regular micro-batch
        manager.sharing.settings.needs_notice = True
        if len(optimizers) > 1:
            manager.sharing.rule_out("the script has several optimizers", FOR_RIVALS)
        for prepared in accelerator._schedulers:
            replica.schedule(prepared.scheduler)
        manager.schedulers.adopts = True  # those that the script has not prepared, now and before each pass
        manager.schedulers.adopt()
        for number, kept in enumerate(accelerator._custom_objects):
            manager.checkpoints.keep_object(f"{type(kept).__name__} {number}", kept)
        return replica

    def _agree_on_start(self, replica: Replica, prepared: Any, is_first: bool) -> None:
        """Continue from the loaded checkpoint.

        Without one, the main worker tells the run so if this ``is_first`` loop.
        """
        count = self.pass_count
        if count.loaded is not None:
            if not count.resume(replica, super().global_step, self.loaders.steps_in(prepared)):
                self.steps = self._listed = count.first
        elif is_first and replica.main:
            replica.passes.notes.agree(PLACE, {})

    # loops

    def epochs(self, epochs: range) -> Iterator[int]:
        """Iterate over ``epochs`` from the one that the run is in."""
        loop, count, first = self.loop, self.pass_count, epochs.start
        self._has_epochs = True
        if not (self.loaders.all and self.accelerator._optimizers):
            raise ValueError("epochs: call accelerator.prepare with the model, the optimizer and the loader before it")
        if epochs and not loop.is_over:
            replica = self._join()
            if epochs := replica.passes.length.epochs(epochs):
                self._agree_on_start(replica, self.loaders.usual, is_first=True)
                first = count.go_to_run(replica.passes, epochs)
        is_noted = False  # whether the run knows how many passes and steps an epoch has
        for epoch in range(first, epochs.stop):
            number, steps = count.number, count.first
            yield epoch
            if loop.is_over:
                return
            if not is_noted and count.number > number and self.replica is not None:
                rhythm, is_noted = Rhythm(epoch, number, steps, count.number - number, count.first - steps), True
                self.replica.passes.notes.agree(RHYTHM, rhythm)

    def begin_loop(self, loader: SharedLoader) -> Iterator[Any]:
        """Return the minibatches of a loop that begins now: this worker's if it trains, and otherwise all."""
        self.end_if_due()
        may_train = torch.is_grad_enabled() and any(model.training for model in trained_models(self.accelerator))
        trains = self.loaders.is_for_training(loader.prepared, may_train, self.loop.is_over)
        if trains and self.loop.steps is None and self.accelerator._optimizers:
            return _within(self.process.looping, self._train(loader))
        self.checks.note_effect()
        self.checks.has_evaluated = True
        if may_train:
            return self.loaders.read_beside(loader.prepared, loader.rest)
        return _within(self.showing_global_model, loader.rest)

    def _train(self, loader: SharedLoader) -> Iterator[Any]:
        """Yield this worker's minibatches of one pass."""
        from accelerate.utils import send_to_device

        accelerator, loop, checks, prepared = self.accelerator, self.loop, self.checks, loader.prepared
        self._is_filled = loop.is_over
        if loop.is_over:
            yield from self.loaders.filler(prepared, loop, self.steps)
            return
        replica, size, length = self._join(), accelerator.gradient_accumulation_steps, self.loaders.steps_in(prepared)
        self._agree_on_start(replica, prepared, is_first=self._joined_in is None)
        skipped = (minibatches_in(prepared) or 0) if self.pass_count.may_skip else 0
        steps = self._open_pass(loader, length)
        gradients, count = self._gradients, 0
        try:
            for step in steps:
                loop.feed = StepFeed(accelerator, self.manager, step)
                for minibatch in loop.feed:
                    if prepared.device is not None:
                        minibatch = send_to_device(minibatch, prepared.device, accelerator.non_blocking)  # type: ignore[no-untyped-call]
                    loop.is_before_backward = True
                    self._has_stepped = checks.has_evaluated = checks.has_read_length = False
                    count += 1
                    yield minibatch
                    while self._gradients == gradients and (skipped := skipped - 1) > 0:
                        yield minibatch  # the script skips what its checkpoint has done, which the run has left out
                self.end_if_due(ends_step=True, moves_on=True)
            loop.is_broken = False
        finally:
            self._close_pass(steps, length, is_used=self._gradients > gradients or not loop.is_broken)
        if count > size * HABIT and self._gradients == gradients:
            raise ValueError(NO_STEP)
        if not loop.is_over:
            self._reach_end(steps)
            passes = replica.passes
            if loop.is_behind and not count and passes.host.run_epoch() <= self.pass_count.number:
                loop.is_behind = False  # the model is still that epoch's
            # after a long absence
            loop.is_behind |= not passes.attendance.is_near(steps.end, steps.end - steps.first, replica.global_step)
            self.end_if_due()
        if not count and not self._has_epochs:
            self._is_filled = True
            yield from self.loaders.filler(prepared, loop, self.steps)

    def _open_pass(self, loader: SharedLoader, length: int | None) -> Steps:
        """Agree with the run on the next pass, which has ``length`` steps, and return this worker's steps of it."""
        accelerator, loop, count, prepared = self.accelerator, self.loop, self.pass_count, loader.prepared
        passes, worker, size = self.manager.passes, self.manager.worker, accelerator.gradient_accumulation_steps
        start = 0 if count.may_skip else count.first + loader.skip // size
        count.may_skip = False
        count.drop_states()
        stop = accelerator.max_steps = passes.length.stop(accelerator.max_steps)
        passes.cursor.stop_at(stop)
        # otherwise the main worker cannot wait at the end of a pass until the model has all steps
        commits_steps = worker.is_clocked or only_sends_gradients(worker.terms.method)
        if stop is None and passes.is_main and not commits_steps:
            passes.host.refuse_partial("counter", NO_END.format(worker.terms.method.name))
        if self._joined_in is None:
            self._joined_in = passes.host.run_epoch(math.ceil(stop / length) if stop and length else 0)
        if not self._has_epochs and count.number < self._joined_in:
            passes.host.warn_host("repeats", REPEATS.format(self._joined_in))
        elif not self._has_epochs and self.checks.has_effects and passes.is_main:
            passes.host.warn_host("repeats", WILL_REPEAT)
        plan = PassPlan(
            None if length is None else count.first,
            start,
            stop,
            set_epoch=prepared.set_epoch,
            needs_step=True,
            may_be_last=stop is None,
        )
        loop.steps = Steps(self.manager, prepared.base_dataloader, count.number, size, plan)
        loop.loader, loop.is_behind, loop.is_broken = prepared, count.number < self._joined_in, True
        loop.own_steps = loop.all_steps = 0
        self.checks.has_summed = self.checks.has_evaluated = False
        return loop.steps

    def _close_pass(self, steps: Steps, length: int | None, is_used: bool) -> None:
        """End a pass. The garbage collector may call this, also after an error, so nothing is sent."""
        loop, passes = self.loop, self.manager.passes
        loop.steps = None
        steps.close()
        is_over = loop.is_over or loop.is_last
        self.manager.guard.note_loop_left(not is_over and passes.global_step < (passes.cursor.max_steps or 0))
        if is_used:
            self.pass_count.advance(length or 0)
        else:  # the script has only looked at a minibatch
            loop.is_broken = False
            passes.repeat_epoch()

    def _reach_end(self, steps: Steps) -> None:
        """Count the other workers' last steps of a pass that has none left for this one."""
        passes = self.manager.passes
        if not (is_stopped := passes.host.stopped()):
            passes.cursor.skip_to(steps.end)
            passes.cursor.end_pass(steps.end)
        self.loop.all_steps = steps.end - steps.first
        self.steps, self.loop.is_last = passes.global_step, is_stopped or steps.end == passes.cursor.max_steps

    # steps

    @property
    def global_step(self) -> int:
        self.checks.reads_step = True
        if self._is_step_open:  # the script may leave its loop next, and save without telling the accelerator
            self.end_if_due(ends_step=True)
        return super().global_step

    @contextlib.contextmanager
    def accumulating(self) -> Iterator[None]:
        """The context of ``accumulate``. After the worker's last step, its exit ends the training.

        A helper that runs out of memory in it, or fails on a part of a micro-batch, gives its job back and goes on.
        """
        self._depth += 1
        try:
            yield
        except Exception as error:
            if self._depth > 1 or (feed := self.loop.present_feed) is None or not feed.give_up(error):
                raise
            self.checks.micro_batches = 0
            self._losses.clear()
        finally:
            self._depth -= 1
        if self._has_stepped and not self._depth:
            self.end_if_due()

    def add_loss(self, loss: Tensor) -> None:
        loop = self.loop
        self._gradients += 1
        part = None if loop.feed is None else loop.feed.step.part
        is_extra = part is not None and (part.is_audit or part.is_part)
        self.checks.micro_batches += loop.is_before_backward and not is_extra
        loop.is_before_backward = False
        if loop.present_feed is not None and loss.numel() == 1:
            super().add_loss(loss)
            self.checks.last_loss = self._losses[-1]

    def after_backward(self) -> None:
        """Let the present step go on after the script's call of ``backward``."""
        if (feed := self.loop.present_feed) is not None:
            feed.after_backward(self._depth > 0, self.checks.has_read_length)

    def read_step_loss(self) -> float:
        self.checks.reads_step_loss = True
        return super().read_step_loss()

    def _mean_loss(self) -> Tensor | None:
        feed = self.loop.feed
        if feed is None or not (received := feed.step.part.received["loss"]):
            return super()._mean_loss()
        self.checks.is_helped = True
        return torch.tensor(feed.step.total("loss") / (len(feed.step.part.records["loss"]) + len(received)))

    def step(self, optimizer: Any, own_step: Callable[..., None], closure: Any) -> None:
        """Take the step of a prepared ``optimizer``, which accelerate would take by ``own_step``."""
        if self._is_filled:
            if optimizer.scaler is not None:  # the script may unscale again
                optimizer.scaler._per_optimizer_states.clear()
            return
        self.checks.check_step(self.loaders.beside)
        replica, optimizers = self._join(), self.accelerator._optimizers
        self._gradients += 1  # a script may call `backward` itself
        if len(optimizers) > 1:
            own_step(closure)
            self._stepped.add(id(optimizer))
            self._is_step_open = True
            if len(self._stepped) == len(optimizers):
                self._exchange()
            return
        loss = closure or self._mean_loss()
        if (scaler := optimizer.scaler) is None:
            replica.step(loss)
        else:
            scale = scaler.get_scale()
            scaler.step(replica, loss)
            scaler.update()
            optimizer._is_overflow = scaler.get_scale() < scale
        self._after_step()

    def _exchange(self) -> None:
        """Complete a step in which several optimizers have stepped the models themselves."""
        self._stepped.clear()
        exchange_own_steps(self._join(), self._losses if self.accelerator.scaler is not None else ())
        self._after_step()

    def _after_step(self) -> None:
        """Count a step, and find out whether it was this worker's last one of the pass."""
        loop = self.loop
        assert self.replica is not None
        assert loop.feed is not None
        self._close_losses()
        loop.taken += 1
        loop.own_steps += (loop.feed.step.part.taken - loop.feed.step.part.missing) / len(loop.feed.step)
        self._has_stepped = self._is_unseen = True
        self.steps, self._is_step_open = self.replica.global_step, not self._depth
        if loop.steps is not None and not loop.steps.has_more():
            self._reach_end(loop.steps)
        if self.accelerator.max_steps is None and not self._has_epochs:
            self.checks.check_count(self.first_step)

    def every(self, interval: int) -> list[int]:
        self.checks.reads_step = self.checks.has_intervals = True
        self.end_if_due(ends_step=True)
        is_unseen, self._is_unseen = self._is_unseen, False
        if self.replica is None or not (self._has_stepped or is_unseen or self.loop.steps is None):
            return []
        if self.loop.is_catching_up:  # it could not save now, so the intervals stay due
            return []
        return [step for step in self.replica.every(interval) if step and step % interval == 0]

    # sums and gathers

    def record(self, numbers: dict[str, Tensor | float]) -> None:
        if (feed := self.loop.present_feed) is not None:
            feed.step.record(**numbers)

    def total(self, name: str) -> float:
        self.end_if_due(moves_on=True)
        self.checks.has_summed = True
        return 0.0 if self.replica is None else float(reduce(self.replica.passes, name, "sum", "", None, CALLERS))

    def note_gather(self, call: str) -> None:
        """Record that the script wants to combine values of all processes by this ``call``."""
        if self.checks.has_evaluated or self.replica is None:
            return
        if self.loop.is_between_passes:
            if call != "accelerator.reduce":
                self.checks.refuse_own_share(f"calls {call}")
        elif self.loop.steps is not None and not (self.loop.is_before_backward and call == FOR_LOSS):
            self.process.note_own_minibatches(call, IN_PASS)

    def reducing(self, value: Any) -> contextlib.AbstractContextManager[None]:
        """Return the context of ``reduce``. A gradient at the end of a shared step covers all workers already."""
        part = None if self.loop.feed is None else self.loop.feed.step.part
        if self.replica is None or part is None or not (part.is_shared and part.has_ended):
            return contextlib.nullcontext()
        is_gradient = any(value is p.grad for p in self.replica.model.parameters())
        return self.process.complete() if is_gradient else contextlib.nullcontext()

    def reduced(self, value: Tensor, reduction: str) -> Tensor:
        """Return the sum of all workers' ``value`` if that is asked for right after a pass, and otherwise ``value``."""
        replica, is_after_pass = self.replica, self.loop.is_between_passes and not self.checks.has_evaluated
        if replica is None or not is_after_pass or not replica.worker.terms.has_several:
            return value
        if reduction != "sum" or value.numel() > MAX_NUMBERS:
            self.checks.refuse_own_share(f"reduces {value.numel():,} numbers by {reduction!r}")
            return value
        self.checks.has_summed = True
        self.end_if_due(moves_on=True)
        own = torch.zeros_like(value) if self._is_filled else value
        return cast(Tensor, reduce(replica.passes, own, "sum", "", None, CALLERS))

    # checkpoints, and the end

    def place(self) -> dict[str, Any] | None:
        return self._saved_place or super().place()

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Inside of ``with``, the models hold the global model, and `place` is that model's place in the data."""
        if self.replica is not None:
            own = self.pass_count.place_at(self.steps) | {"run": self.pass_count.identity}
            self._saved_place = self.replica.data_state() | own
        try:
            with self.showing_global_model():
                yield
        finally:
            self._saved_place = None

    def show_after_break(self) -> None:
        """After a loop that the script has left early, load the global model, as the end of a pass does."""
        if self.replica is not None and self.loop.is_broken and self.loop.steps is None and not self.loop.is_over:
            with self.manager.guard.driving():
                self.manager.sync.show_global_model(ends_pass=True)

    def end_if_due(self, ends_step: bool = False, moves_on: bool = False) -> None:
        """Finish, if this worker has taken its last step.

        Args:
            ends_step: Whether no further optimizer will step for the present minibatch.
            moves_on: Whether the script is past what it does after that step. A worker that leads shared steps has the
                final weights already, and its script may still write to them. So it finishes only then, or once it has
                left its loop.
        """
        loop = self.loop
        if ends_step and self._stepped:
            self._exchange()
        if loop.is_last and loop.steps is not None and not moves_on and self.manager.leads:
            self.manager.guard.note_loop_left(has_steps_left=False)
            return
        stop, loaded = self.accelerator.max_steps, self.pass_count.loaded
        was_over = loaded is not None and stop is not None and (loaded["step"] or 0) >= stop
        if (loop.is_last or was_over) and not loop.is_over:
            loop.is_last = True
            self._end()

    def _end(self) -> None:
        """Wait for the other workers, and put the run's result into the models. It stays open until `close_result`."""
        loop, count = self.loop, self.pass_count
        if loop.is_over or (self.replica is None and count.loaded is None):
            return
        replica = self._join()
        if self._stepped:
            self._exchange()
        if loop.is_catching_up and replica.passes.host.run_epoch() > count.number:
            raise ValueError(ENDS_BEHIND.format(count.number - 1))
        if replica.main and not loop.is_last and (loop.is_broken or self.accelerator.max_steps is not None):
            replica.stop()  # the script has ended the training early
        loop.is_over, count.loaded = True, None
        count.drop_states()
        if loop.steps is not None:
            loop.steps.close()
        if replica.passes.alone:
            replica.finish()
            return
        self._ending.enter_context(replica.finishing()).follow_writes()
        self.options["rendezvous"].system.at_exit(self._close_at_exit)

    def close_result(self) -> None:
        """Finish, and make the weights that the main worker's script has set since then the run's result."""
        self._end()
        self._ending.close()

    def _close_at_exit(self) -> None:
        """Close the result for a script without ``end_training``. After an error its model may hold anything."""
        if failed():  # then the run keeps the result that it has
            self._ending.__exit__(RuntimeError, RuntimeError("the script has failed"), None)
        self._ending.close()


def _within(context: Callable[[], contextlib.AbstractContextManager[None]], items: Iterable[Any]) -> Iterator[Any]:
    """Yield ``items`` inside of a ``context``, which is entered only when the first one is asked for."""
    with context():
        yield from items
