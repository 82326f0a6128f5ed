"""Keeps the parameters of the user's model in step with the worker.

The worker writes one of two things into the model: its own parameters, at which it computes the next gradient, or the
*shipped* parameters. These are the run's current model (the server's, or without a server this worker's), which scripts
evaluate and save. What the script itself writes into the model is passed on to the method. `weights_state` knows which of all
these the model holds.

Where the method allows it, a model in blocks *is* the field of the worker's state that has the parameters: there is no
copy, and a step between two exchanges costs what the optimizer costs.
"""

import contextlib
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from .._base.log import WORKER
from ..core.gossip import PairGossipMethod, PushGossipMethod
from ..core.method import only_sends_gradients
from ..core.periodic import PeriodicMethod
from ..kernels import background, pages
from ..kernels.devices import await_all_streams
from ..kernels.vector import is_large, vectors
from ..model.block_parameters import BlockParameters
from ..model.parameters import Parameters
from ..runtime.protocol.accounts.jobs import HelperJob
from ..runtime.protocol.accounts.requests import AskEpoch
from ..runtime.worker.driver import Driver
from ..runtime.worker.ranks import RankGroup
from ..tensors.values import Values
from .buffers import BufferPolicy
from .edits import cannot_follow
from .exit import ExitGuard
from .last_values import LastValues
from .optim.optimizer import OptimizerBinding
from .weights_state import Contents, WeightsState


class ModelWriter:
    """X"""

    def __init__(
        self, flat: Parameters, worker: Driver, guard: ExitGuard, binding: OptimizerBinding, weights_state: WeightsState
    ) -> None:
        self.flat, self.worker, self.guard = flat, worker, guard
        self.binding, self.weights_state = binding, weights_state
        self.last_values = LastValues(flat, weights_state)
        self.has_stepped = False
        """Whether the worker has taken a step in this process."""
        self.steps_itself = binding.custom
        """Whether the script may step the model while it holds the global model, and not only through the replica."""
        self._joins = 0  # the worker's `joins` when its parameters were last written into the model
        self._stepped_at: int | None = None  # the worker's `exchanges` when the present step began

    @property
    def has_rejoined(self) -> bool:
        return self._joins != self.worker.joins

    def load(self, keep_gradients: bool = False) -> None:
        """Write the worker's parameters into the model, and drop the gradients unless told to keep them."""
        with self.weights_state.exchanging():
            self._load(keep_gradients)

    def _load(self, keep_gradients: bool) -> None:
        worker, flat = self.worker, self.flat
        is_new = (
            worker.x is not flat.held or self.weights_state.written is Contents.GLOBAL_MODEL or not self.has_stepped
        )
        if isinstance(flat, BlockParameters) and self._has_only_stepped(flat) and not self._needs_copy:
            flat.move_in(worker.x, watch=self._watches)
        elif isinstance(flat, BlockParameters):
            with worker.exclusive():
                self._load_blocks(flat)
                if not keep_gradients:
                    flat.spend_gradients()
        else:
            flat.hold(worker.x)
            if not keep_gradients:
                flat.spend_gradients()
        if self.binding.rule is not None:
            self.binding.rule.follow(worker.node.state)
            if is_new:
                self.update_master_weights()
        if self.has_rejoined:  # the state that had them is gone
            self.weights_state.record_edits(are_training=True)
        self._joins, self._stepped_at = worker.joins, None
        self.weights_state.record(Contents.TRAINING)
        self.last_values.mark()

    @property
    def _watches(self) -> bool:
        """Whether all weights are read to find edits after this step: after the first one, while the script makes them,
        and where the run's result could depend on them."""
        is_last = self.worker.is_clocked and self.worker.terms.has_several and self.worker.may_be_last
        return self.guard.steps == 1 or self.last_values.expects_edit or is_last

    @property
    def _needs_copy(self) -> bool:
        """Whether a constraint may follow for the last time, so that the run must learn which weights it sets."""
        return self.last_values.is_constrained and self.worker.may_be_last

    def _has_only_stepped(self, flat: BlockParameters) -> bool:
        """Whether the script's optimizer has just taken a step of a timed round, and no exchange has followed. Then
        nothing is to be computed, and no other thread reads the model."""
        worker, rule = self.worker, self.binding.direct
        is_timed = worker.is_clocked and rule is not None and rule.in_place
        return is_timed and self._stepped_at == worker.exchanges and flat.home.is_free(worker.x)

    def _load_blocks(self, flat: BlockParameters) -> None:
        """Write the parameters and compute the rest of the state, both block by block."""
        worker = self.worker
        is_moved = self._may_move_in(flat) and not self._needs_copy and worker.replace_point(flat.alias(worker.x))
        later = [t for t in vectors(worker.deferred()) if t.depth and not t.is_deferred and t is not worker.x]
        rest = [t for t in vectors(worker.node.state) if not any(t is other for other in later)]
        if is_moved:
            # an edit is a part of the optimizer's next step, but that step may never come
            watch = self.binding.direct is None or worker.needs_step_for_edit or self._watches
            flat.move_in(worker.x, [t for t in rest if t is not worker.x], watch)
        else:
            flat.write(worker.x, rest)
        if later:
            background.evaluate(later)

    def _may_move_in(self, flat: BlockParameters) -> bool:
        """Whether the worker needs no parameters but those in the model, until its next step."""
        method, rule = self.worker.terms.method, self.binding.rule
        if only_sends_gradients(method):
            return True
        if not self.worker.adds_to_model:
            return False  # the next move is added to the exact model, whatever the script does to its own
        if not self.has_stepped or isinstance(method, PushGossipMethod | PairGossipMethod):
            return False  # the script may still load other weights; other peers change the state at any time
        if rule is None:
            return flat.is_exact
        # a round begins at the last average, which a newcomer gets after the optimizer has stepped
        return rule.in_place and not (rule.direct and isinstance(method, PeriodicMethod) and self.worker.free)

    def update_master_weights(self) -> None:
        """Give the model's weights to the optimizers that keep master weights."""
        for masters in self.binding.masters:
            masters.follow()

    def begin_step(self, leaves_gradients: bool = False) -> None:
        """Record that the worker takes a step. The script's edits have been passed on. ``leaves_gradients``: a library
        clears them."""
        self.last_values.forget()
        self.weights_state.record_edits(are_training=True)
        for masters in self.binding.masters if self.binding.direct is not None or self.has_stepped else ():
            masters.after_step()
        if isinstance(self.flat, BlockParameters) and self.binding.direct is not None:
            if not (leaves_gradients and (self.worker.owns_run or not self.worker.terms.has_several)):
                self.flat.spend_gradients()  # an exchange of whole steps needs their memory
            self._stepped_at = self.worker.exchanges
        if not self.has_stepped:
            self.has_stepped = True
            if isinstance(self.flat, BlockParameters) and self.binding.direct is None:
                self.load(keep_gradients=True)

    def watch_for_edits(self) -> None:
        """Make sure that `weights_state` has no doubt about the model as it is now, at the end of a step."""
        if isinstance(self.flat, BlockParameters) and not self.flat.is_watched:
            self.flat.watch()

    def show(self, x: Tensor) -> None:
        """Write the run's parameters ``x`` [d] into the model."""
        if isinstance(self.flat, BlockParameters):
            self._show_blocks(self.flat, x)
        else:
            self.flat.write(x)
        if self.steps_itself:
            self.update_master_weights()
        self.weights_state.record(Contents.GLOBAL_MODEL)
        self.last_values.mark()

    def _show_blocks(self, flat: BlockParameters, x: Tensor) -> None:
        """The model takes the place of ``x``, unless a copy is needed against which the script's changes are measured."""
        is_state = x is self.worker.x and self.worker.is_clocked  # its next message is the difference from it
        if is_state or x is not flat.held:
            with self.worker.exclusive():
                write = flat.write if is_state or self.steps_itself else flat.move_in
                write(x if is_state else flat.alias(x))

    def lend_to_job(self) -> None:
        """At a helper, let the engine write the global model into the script's tensors while a job is computed."""
        assert isinstance(self.flat, BlockParameters)
        self.flat.move_in(self.flat.read(), watch=False)
        self.flat.spend_gradients()
        self._joins, self.weights_state.written = self.worker.joins, Contents.TRAINING


class ModelSync:
    """X"""

    def __init__(
        self,
        flat: Parameters,
        worker: Driver,
        guard: ExitGuard,
        binding: OptimizerBinding,
        buffers: BufferPolicy,
        ranks: RankGroup,
        is_alone: bool,
    ) -> None:
        """``is_alone``: the run has no host, and ends with this process."""
        self.flat, self.worker, self.guard = flat, worker, guard
        self.binding, self.buffers, self.ranks = binding, buffers, ranks
        self.weights_state, self._is_alone = WeightsState(flat, worker, worker.is_clocked or not is_alone), is_alone
        self._was_with_script = False  # whether the last `show_own` has left the model alone
        self.writer = ModelWriter(flat, worker, guard, binding, self.weights_state)
        self.last_values = self.writer.last_values
        self.showings = 0
        """How often the script has been given the shipped parameters, as for an evaluation."""
        self.values: Values | None = None
        """The weights that the script has set after its last step, once the worker leaves as done."""
        self.run_model: Callable[[], Tensor] = worker.master
        """Returns the parameters [d] that the script is given to evaluate."""
        self.writer.load()
        pages.trim()
        if worker.is_clocked and worker.terms.has_several and is_large(len(worker.x)):
            # the first round needs memory for the server's model and for a snapshot, while the script waits
            background.warm(2 * len(worker.x), worker.x.dtype)

    @property
    def holds_global_model(self) -> bool:
        """Whether the shipped parameters were written last."""
        return self.weights_state.written is Contents.GLOBAL_MODEL

    @contextlib.contextmanager
    def exchanging(self) -> Iterator[None]:
        """Drive the worker, and write its parameters: see `ExitGuard.driving` and `WeightsState.exchanging`."""
        with self.guard.driving(), self.weights_state.exchanging():
            yield

    def recover(self) -> bool:
        """Go on after an exception in a step or an exchange, which the script has caught.

        Returns whether the worker has joined again for that. Its round is then repeated, and a gradient that the script
        has computed since is of no use. Raises ``RuntimeError`` for a worker of several ranks.
        """
        if (unfinished := self.weights_state.unfinished) is None or self.worker.left:
            return False
        reason = f"an exception has left {unfinished.value} in the model of worker {self.worker.terms.worker}"
        if self.ranks.size > 1:
            raise RuntimeError(f"{reason}, and its ranks cannot go on: let such an exception end the script")
        joins = self.worker.joins
        with self.exchanging():
            if unfinished is Contents.REPLY or not self._is_alone:  # alone, half a step stays, as in a plain loop
                self.worker.start_again(reason)
                self.writer.load(keep_gradients=joins == self.worker.joins)
        self.weights_state.unfinished = None
        return joins != self.worker.joins

    def discard_stale_step(self, is_taken: bool = False) -> bool:
        """Before a step, `recover`. Returns True if the worker has joined again since the model was written, or if a
        latecomer's script has changed it. The run then repeats the step's minibatches, and the model gets the worker's
        parameters. If the step ``is_taken`` already, only a change before its minibatch can be told from it."""
        if self.recover():
            return True
        is_edited = self._is_latecomer and (self._was_with_script if is_taken else bool(self.flat.touched()))
        if not (self.writer.has_rejoined or is_edited):
            return False
        with self.exchanging():
            self.worker.book.void()
            self.writer.load()
        return True

    @property
    def _is_latecomer(self) -> bool:
        """Whether the worker has had a pass without a step, in a run that has begun. Its edits cannot count."""
        return (
            self.holds_global_model
            and not self.writer.has_stepped
            and bool(self.worker.others.steps or self.worker.terms.step)
        )

    def before_step(self) -> None:
        """Look for edits since the last step, before an optimizer changes the parameters."""
        if self.writer.has_stepped and not (self.holds_global_model or self.writer.steps_itself):
            self.last_values.before_step(compares=self.guard.steps == 1 or self.last_values.expects_edit)

    def _is_with_script(self) -> bool:
        """Whether the model must be left alone, because the script may only have borrowed it, as for an evaluation.

        A worker with timed rounds would send it at once. Its own parameters are also the shipped ones, so it has nothing
        to write until a step follows. Nor is it urgent to write those of a worker that has joined again.
        """
        may_wait = self._is_latecomer or (
            self.writer.has_stepped and (self.worker.is_clocked or self.writer.has_rejoined)
        )
        return may_wait and self.weights_state.contents is Contents.SCRIPT

    def show_own(self, steps: bool = False) -> None:
        """Make sure that the model holds the worker's current parameters. ``steps``: a step begins.

        Gradients that no step has used yet stay, as with any optimizer, unless the worker has joined again since.
        """
        self.recover()
        is_due = self.holds_global_model or self.writer.has_rejoined
        self._was_with_script = is_due and not steps and self._is_with_script()
        if not is_due or self._was_with_script:
            return
        if not self.writer.has_rejoined:
            self.keep_edits()
        self.writer.load(keep_gradients=not self.writer.has_rejoined)
        pages.trim()

    def master(self) -> Tensor:
        """The run's current parameters [d]. Asking for them may end a round, whose result the model gets."""
        with self.exchanging():
            request, x = self.worker.request, self.worker.master()
            is_new = self.worker.request is not request
            del request
            if is_new and not self.holds_global_model:
                self.writer.load(keep_gradients=True)
                return self.worker.x
        return x

    def change_engine(self, change: Callable[[], None]) -> None:
        """Let the main worker take its engine by ``change``, and write the parameters that it then has."""
        joins = self.worker.joins
        with self.exchanging():
            change()
            if joins == self.worker.joins:
                self.writer.load(keep_gradients=True)

    def settle(self) -> None:
        """Make the model as it is the start of a shared step, so that helpers get the script's edits too."""
        self.before_step()
        self.show_own(steps=True)
        self.pass_edits()

    def commit_edits(self) -> None:
        """`settle`, and count the model as training from now on, even if its step never comes."""
        self.settle()
        self.weights_state.record_edits(are_training=True)
        self.weights_state.record(Contents.TRAINING)

    def follow(self, ask: Callable[[], HelperJob | None]) -> HelperJob | None:
        """The job for which a helper ``ask``s. The run's model replaces whatever its own holds. For a job that is no
        rehearsal, its engine does that while the script computes, until `end_job`."""
        with self.guard.driving():
            job = ask()
            self.last_values.forget()
            self.weights_state.record_edits(are_training=True)
            if job is None or not job.number:
                self.writer.load()
            else:
                self.writer.lend_to_job()
        return job

    def end_job(self) -> None:
        """Record that the weights are the run's, and none of them an edit of the script."""
        self.weights_state.record(Contents.TRAINING)
        self.last_values.mark()

    def read_global_model(self, has_pass_ended: bool) -> Tensor:
        """`master` with the script's edits. If a pass has ended, `show_flushed` comes first."""
        self.recover()
        if self.worker.left:
            return self.flat.read()
        if self._is_with_script():
            return self.flat.joined([p.detach() for p in self.flat.tensors])
        with contextlib.suppress(RuntimeError) if self.holds_global_model else contextlib.nullcontext():
            self.keep_edits()  # after a pass, a model that belongs to the server stays as it is
        if has_pass_ended:
            self.show_flushed()
        return self.master()

    def show_global_model(self, ends_pass: bool = False, has_trained: bool = False, has_buffers: bool = True) -> None:
        """Write the run's current parameters into the model. If it ``has_buffers``, apply the policy for those.

        ``has_trained``: the model comes from a step, or from a pass with steps. Else it may only be borrowed.
        """
        self.recover()
        self.showings += 1
        if not has_trained and self._is_with_script():
            return
        self.keep_edits()
        if has_trained:
            self.weights_state.record_edits(are_training=True)
        with self.exchanging():
            moved = self._show_master(ends_pass)
        if has_buffers:
            self.buffers.apply(self.worker.terms.worker, moved)

    def _show_master(self, ends_pass: bool) -> bool:
        """Returns whether the run's parameters differ from the worker's."""
        if ends_pass:
            self.worker.end_pass()
        own, x = self.worker.x, self.run_model()
        moved = self.ranks.any(not torch.equal(x, own))
        del own  # else it would be copied out of the model
        if ends_pass and x is self.worker.x:
            del x
            moved |= self._flush(is_read=False)
            x = self.worker.x
        self.writer.show(x)
        return moved

    def _flush(self, is_read: bool) -> bool:
        """`Driver.flush`, from parameters that take no memory besides the model's."""
        if not self.worker.would_flush(is_read):
            return False
        self.writer.load(keep_gradients=True)
        self.worker.flush(is_read)
        return True

    def show_flushed(self) -> None:
        """After a pass, add what compression has held back to the shipped parameters, because the script reads them."""
        with self.guard.driving():
            if self.worker.would_flush(is_read=True) and self.weights_state.contents is Contents.GLOBAL_MODEL:
                with self.exchanging():
                    self._flush(is_read=True)
                    self.writer.show(self.worker.x)
                self.buffers.apply(self.worker.terms.worker, True)

    def keep_edits(self) -> None:
        """`pass_edits` where no step may follow. If none does, the run's result gets the edited weights as they are."""
        if self.writer.has_stepped or self.holds_global_model:
            self.last_values.collect(self.holds_global_model)
        self.pass_edits()
        self.last_values.mark()

    def may_hand_in(self, done: bool) -> bool:
        """Prepare the worker for leaving. Returns whether it may send its state: see `WeightsState.obstacle`."""
        if not self.worker.adds_to_model:  # the result is the main worker's, with its buffers
            if self.buffers.frozen is not None:
                self.buffers.frozen.disown()
            return True
        await_all_streams({p.device for p in self.flat.tensors})  # this may not be the script's thread
        if done and self.weights_state.unfinished is None:
            self.values = self._take_last_values()
        if (obstacle := self.weights_state.obstacle(done)) is not None and not self._is_alone:
            WORKER.warning(
                f"worker {self.worker.terms.worker} sends nothing more, because its model holds {obstacle.value}: the "
                "minibatches that the run has not received from it are repeated"
            )
        if obstacle is not None and self.buffers.frozen is not None:
            self.buffers.frozen.disown()
        return obstacle is None

    @property
    def omissions(self) -> list[str]:
        """What the run's result lacks of the model that the script has at its end."""
        texts = [statistics.misfit for statistics in self.buffers.statistics]
        if self.last_values.resized:
            texts.append(f"model.pt has the old size of {self.last_values.resized}: resize it before the training")
        if self.buffers.frozen is not None:
            texts.append(self.buffers.frozen.omission)
        return [text for text in texts if text]

    def _take_last_values(self) -> Values | None:
        """The weights that the script has set since its last step. The method gets only those of a constraint, which
        correct that step."""
        if self.writer.has_stepped or self.holds_global_model:
            self.last_values.collect(self.holds_global_model)
        if (values := self.last_values.take()) is not None and self.last_values.is_constrained:
            with contextlib.suppress(RuntimeError):  # the method takes no edits, or the model was moved
                self.pass_edits()
        return values

    def pass_edits(self) -> None:
        """Pass the script's changes of the model on to the method. Raises ``RuntimeError`` if it cannot use them."""
        names = self.flat.touched()
        if names:
            held = self.flat.held
            with self.guard.driving():
                accepted = self.worker.accept_edit(self.flat.read(), None if self.holds_global_model else held)
            if not accepted:
                self.flat.held = held  # so that the next step raises again
                raise RuntimeError(cannot_follow(names, self.worker.terms.method))
            self.weights_state.record_edits(are_training=False)
            if isinstance(self.flat, BlockParameters):  # the state has only borrowed the new parameters
                self.writer.load(keep_gradients=True)

    def _await_start(self) -> None:
        """Wait until the main worker has begun, unless that is this one, or this one has."""
        if self.worker.terms.worker and not self.writer.has_stepped:
            with self.guard.driving():
                self.worker.patiently(lambda: self.worker.ask(AskEpoch()))

    def offer_initial(self) -> None:
        """Let the run begin at weights that the script has loaded before the worker's first step, if no gradient was
        taken in it."""
        if self.writer.has_stepped or self._is_latecomer or not self.flat.touched():
            return
        self._await_start()
        with self.guard.driving():
            held, x = self.flat.held, self.flat.read()
            if not self.worker.offer_initial(x):
                self.flat.held = held
                self.pass_edits()
                return
            if not torch.equal(self.worker.master(), x):
                WORKER.warning(
                    f"the weights that the script of worker {self.worker.terms.worker} has loaded are not used: the "
                    "run has already started from other weights"
                )
            self.writer.load()
