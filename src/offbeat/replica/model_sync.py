"""Keeps the parameters of the script's model in sync with its worker.

The worker writes one of two things into the model. During training, these are its *own parameters*, at which it
computes the next gradient. For an evaluation or a save, it is the *global model*: the server's model, or without a
server this worker's. In the other direction, what the script itself writes into the model (an *edit*) is passed on to
the method.

`ModelSync` decides when each of these happens, `ModelWriter` does the writing, and `weights_state` knows what the model
holds.

A large model is handled in blocks (`BlockParameters`). Where the method allows it, the script's tensors then *are* the
parameters in the worker's state. There is no copy, and a step between two exchanges costs only what the optimizer
costs.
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
from ..model.parameters import BlockParameters, Parameters
from ..runtime.protocol.accounts.jobs import HelperJob
from ..runtime.protocol.accounts.requests import AskEpoch
from ..runtime.worker.driver import Driver
from ..runtime.worker.ranks import RankGroup
from ..tensors.model_state import Values
from .buffers import BufferPolicy
from .exit import ExitGuard
from .optim.optimizer import OptimizerBinding
from .weights_state import Contents, LastValues, WeightsState, cannot_follow


class ModelWriter:
    """Writes parameters into the script's model, with as few copies of a large model as the method allows.

    The worker's state either keeps a copy of the parameters, or *moves in*: it uses the script's tensors as its own
    memory. That saves memory and time, but without a copy it is harder to see what the script changes. This class makes
    that choice for each write, and records the write in ``weights_state``.
    """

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
        """Whether the worker has joined the run again since its parameters were last written into the model."""
        return self._joins != self.worker.joins

    def load(self, keep_gradients: bool = False) -> None:
        """Write the worker's own parameters into the model, and drop the gradients unless ``keep_gradients`` is set."""
        with self.weights_state.exchanging():
            self._load(keep_gradients)

    def _load(self, keep_gradients: bool) -> None:
        """Do the work of `load`, and bring the script's optimizer up to date with the worker's state."""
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
            if is_new or self.has_rejoined:  # master weights may still have a step that the worker has given up
                self.update_master_weights()
        if self.has_rejoined:  # the state that had them is gone
            self.weights_state.record_edits(are_training=True)
        self._joins, self._stepped_at = worker.joins, None
        self.weights_state.record(Contents.TRAINING)
        self.last_values.mark()

    @property
    def _watches(self) -> bool:
        """Whether all weights are to be read after this step, in order to detect the script's edits.

        That takes time. So it is done only after the first step, while the script keeps making edits, and if this may
        be the worker's last step, whose edits would reach the run's result.
        """
        is_last = self.worker.is_clocked and self.worker.terms.has_several and self.worker.book.may_be_last
        return self.guard.steps == 1 or self.last_values.expects_edit or is_last

    @property
    def _needs_copy(self) -> bool:
        """Whether the worker needs a copy of the parameters, to see exactly which weights the script sets next.

        It does if the script edits its weights after each step, as by clipping them, and this step may be the last.
        """
        return self.last_values.is_constrained and self.worker.book.may_be_last

    def _has_only_stepped(self, flat: BlockParameters) -> bool:
        """Whether the script's optimizer has just taken a step of a timed round, and no exchange has followed.

        Then there is nothing to compute, and no other thread reads the model.
        """
        worker, rule = self.worker, self.binding.direct
        is_timed = worker.is_clocked and rule is not None and rule.in_place
        return is_timed and self._stepped_at == worker.exchanges and flat.home.is_free(worker.x)

    def _load_blocks(self, flat: BlockParameters) -> None:
        """Write a large model's parameters, and compute the rest of the worker's state, both block by block."""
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
        """Whether the worker can do without a copy of its parameters until its next step, and move in."""
        method, rule = self.worker.terms.method, self.binding.rule
        if only_sends_gradients(method):
            return True
        if not self.worker.status.adds_to_model:
            return False  # the next weight delta is added to the exact model, whatever the script does to its own
        if not self.has_stepped or isinstance(method, PushGossipMethod | PairGossipMethod):
            return False  # the script may still load other weights; other peers change the state at any time
        if rule is None:
            return flat.is_exact
        # a round begins at the last average, which a newcomer gets after the optimizer has stepped
        return rule.in_place and not (rule.direct and isinstance(method, PeriodicMethod) and self.worker.request.free)

    def update_master_weights(self) -> None:
        """Copy the model's weights to the optimizers that keep master weights of their own."""
        for masters in self.binding.masters:
            masters.follow()

    def begin_step(self, leaves_gradients: bool = False) -> None:
        """Record that the worker begins a step, so that the script's edits so far count as training.

        Args:
            leaves_gradients: Whether a library clears the gradients itself after the step.
        """
        self.last_values.forget()
        self.weights_state.record_edits(are_training=True)
        for masters in self.binding.masters if self.binding.direct is not None or self.has_stepped else ():
            masters.after_step()
        if isinstance(self.flat, BlockParameters) and self.binding.direct is not None:
            if not (leaves_gradients and (self.worker.status.owns_run or not self.worker.terms.has_several)):
                self.flat.spend_gradients()  # an exchange of whole steps needs their memory
            self._stepped_at = self.worker.exchanges
        if not self.has_stepped:
            self.has_stepped = True
            if isinstance(self.flat, BlockParameters) and self.binding.direct is None:
                self.load(keep_gradients=True)

    def watch_for_edits(self) -> None:
        """Read all weights at the end of a step, so that `WeightsState` can later be sure whether they changed."""
        if isinstance(self.flat, BlockParameters) and not self.flat.is_watched:
            self.flat.watch()

    def show(self, x: Tensor) -> None:
        """Write the global model's parameters ``x`` [d] into the script's model."""
        if isinstance(self.flat, BlockParameters):
            self._show_blocks(self.flat, x)
        else:
            self.flat.write(x)
        if self.steps_itself:
            self.update_master_weights()
        self.weights_state.record(Contents.GLOBAL_MODEL)
        self.last_values.mark()

    def _show_blocks(self, flat: BlockParameters, x: Tensor) -> None:
        """Write ``x`` into a large model.

        ``x`` then uses the script's tensors, unless a copy is needed to measure edits.
        """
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
    """Decides when the script's model gets the worker's parameters or the global model, and passes its edits on.

    The script's thread calls it around steps, passes and evaluations. The thread that makes the worker leave calls
    `may_hand_in`, with the worker's lock.
    """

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
        """Load the worker's first parameters.

        ``is_alone`` means that the run has no host, and ends with this process.
        """
        self.flat, self.worker, self.guard = flat, worker, guard
        self.binding, self.buffers, self.ranks = binding, buffers, ranks
        self.weights_state, self._is_alone = WeightsState(flat, worker, worker.is_clocked or not is_alone), is_alone
        self._was_with_script = False  # whether the last `show_own` has left the model alone
        self.writer = ModelWriter(flat, worker, guard, binding, self.weights_state)
        self.last_values = self.writer.last_values
        self.showings = 0
        """How often the script has been given the global model, as for an evaluation."""
        self.values: Values | None = None
        """The weights that the script has set after its last step, once the worker leaves as done."""
        self.fetch_global_model: Callable[[], Tensor] = worker.master
        """Returns the parameters [d] of the global model. The ranks of a script for DDP replace this function."""
        self.writer.load()
        pages.trim()
        if worker.is_clocked and worker.terms.has_several and is_large(len(worker.x)):
            # the first round needs memory for the server's model and for a snapshot, while the script waits
            background.warm(2 * len(worker.x), worker.x.dtype)

    @property
    def holds_global_model(self) -> bool:
        """Whether the script's model was last given the global model, and not the worker's own parameters."""
        return self.weights_state.written is Contents.GLOBAL_MODEL

    @contextlib.contextmanager
    def exchanging(self) -> Iterator[None]:
        """The context for code that advances the worker and then writes its parameters.

        No other thread makes the worker leave meanwhile, and an exception marks the weights as unfit to be sent.
        """
        with self.guard.driving(), self.weights_state.exchanging():
            yield

    def recover(self) -> bool:
        """Repair the model if the script has caught an exception that left a step or an exchange half done.

        Returns:
            True if the worker has joined the run again for that. Its round is then repeated, and a gradient that the
            script has computed since is of no use.

        Raises:
            RuntimeError: If the worker has several ranks, which cannot recover together.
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
        """Before a step, `recover`, and discard the step if its gradient was computed at weights that do not count.

        That is the case if the worker has joined again since the model was written, or if a latecomer's script has
        changed the model. The run then repeats the step's minibatches, and the model gets the worker's parameters.

        Args:
            is_taken: Whether the script has stepped its optimizer already. Only an edit from before the minibatch can
                then be told from that step.

        Returns:
            True if the step is discarded.
        """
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
        """Whether the worker has had a pass but no step, in a run that has begun. Its script's edits must not count."""
        return (
            self.holds_global_model
            and not self.writer.has_stepped
            and bool(self.worker.status.others.steps or self.worker.terms.step)
        )

    def before_step(self) -> None:
        """Look for edits that the script has made since the last step, before an optimizer changes the parameters."""
        if self.writer.has_stepped and not (self.holds_global_model or self.writer.steps_itself):
            self.last_values.before_step(compares=self.guard.steps == 1 or self.last_values.expects_edit)

    def _is_with_script(self) -> bool:
        """Whether the model holds weights of the script's own, perhaps only for an evaluation, and must be left alone.

        A worker with timed rounds would otherwise send them at once. Its own parameters are also the global model, so
        it has nothing to write until a step follows. Nor is it urgent to write those of a worker that has joined again.
        """
        may_wait = self._is_latecomer or (
            self.writer.has_stepped and (self.worker.is_clocked or self.writer.has_rejoined)
        )
        return may_wait and self.weights_state.contents is Contents.SCRIPT

    def show_own(self, steps: bool = False) -> None:
        """Make sure that the model holds the worker's own, current parameters.

        Gradients that no step has used yet stay, as with any optimizer, unless the worker has joined again since.

        Args:
            steps: Whether a step begins now. If not, weights that the script may only have borrowed are left alone.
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
        """Return the global model's parameters [d].

        Asking for them may end a round, whose result the model then gets.
        """
        with self.exchanging():
            request, x = self.worker.request, self.worker.master()
            is_new = self.worker.request is not request
            del request
            if is_new and not self.holds_global_model:
                self.writer.load(keep_gradients=True)
                return self.worker.x
        return x

    def change_engine(self, change: Callable[[], None]) -> None:
        """Let the main worker switch to the engine of shared steps by ``change``, and write its new parameters."""
        joins = self.worker.joins
        with self.exchanging():
            change()
            if joins == self.worker.joins:
                self.writer.load(keep_gradients=True)

    def settle(self) -> None:
        """Make the model as it is now the start of a shared step, so that helpers get the script's edits too."""
        self.before_step()
        self.show_own(steps=True)
        self.pass_edits()

    def commit_edits(self) -> None:
        """`settle`, and count the script's edits as training from now on, even if no step follows them."""
        self.settle()
        self.weights_state.record_edits(are_training=True)
        self.weights_state.record(Contents.TRAINING)

    def follow(self, ask: Callable[[], HelperJob | None]) -> HelperJob | None:
        """At a helper, get the next job by calling ``ask``, and replace the model's weights by the global model.

        For a real job, the helper's engine writes the weights while the script computes, until `end_job`. For a
        rehearsal, or if there is no job, they are written at once.
        """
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
        """After a helper's job, record that the weights are the run's, and not edits of the script."""
        self.weights_state.record(Contents.TRAINING)
        self.last_values.mark()

    def read_global_model(self, has_pass_ended: bool) -> Tensor:
        """Return the global model's parameters [d] with the script's edits, without loading them into the model.

        If ``has_pass_ended``, what compression has held back is added first: see `show_flushed`.
        """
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
        """Write the global model into the script's model, so that the script can evaluate or save it.

        Args:
            ends_pass: Whether the worker's pass ends here, so that it first sends its last steps.
            has_trained: Whether the model comes from a step, or from a pass with steps. Otherwise the script may only
                have borrowed it for other weights, which are then left alone.
            has_buffers: Whether to apply the `BufferPolicy` too, which may recompute batch norm statistics.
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
        if has_buffers and (self.worker.status.adds_to_model or not self.buffers.follow_main(self.worker.ask)):
            self.buffers.apply(self.worker.terms.worker, moved)

    def _show_master(self, ends_pass: bool) -> bool:
        """Fetch and write the global model. Returns whether it differs from the worker's own parameters."""
        if ends_pass:
            self.worker.observer.end_pass()
        own, x = self.worker.x, self.fetch_global_model()
        moved = self.ranks.any(not torch.equal(x, own))
        del own  # else it would be copied out of the model
        if ends_pass and x is self.worker.x:
            del x
            moved |= self._flush(is_read=False)
            x = self.worker.x
        self.writer.show(x)
        return moved

    def _flush(self, is_read: bool) -> bool:
        """Exchange what compression has held back, if that is due. Returns whether it was.

        The worker's parameters are loaded first, so that they take no memory besides the model's.
        """
        if not self.worker.would_flush(is_read):
            return False
        self.writer.load(keep_gradients=True)
        self.worker.flush(is_read)
        return True

    def show_flushed(self) -> None:
        """After a pass, add what compression has held back to the global model, which the script is about to read."""
        with self.guard.driving():
            if self.worker.would_flush(is_read=True) and self.weights_state.contents is Contents.GLOBAL_MODEL:
                with self.exchanging():
                    self._flush(is_read=True)
                    self.writer.show(self.worker.x)
                self.buffers.apply(self.worker.terms.worker, True)

    def keep_edits(self) -> None:
        """Call `pass_edits` at a point where no step may follow.

        If none does, the run's result gets the edited weights.
        """
        if self.writer.has_stepped or self.holds_global_model:
            self.last_values.collect(self.holds_global_model)
        self.pass_edits()
        self.last_values.mark()

    def may_hand_in(self, done: bool) -> bool:
        """Prepare the worker for leaving. Returns whether it may send its last steps: see `WeightsState.obstacle`.

        If the script is ``done``, this also collects the weights that it has set since its last step, as `values`.
        """
        if not self.worker.status.adds_to_model:  # the result is the main worker's, with its buffers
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
        """A sentence for each thing that the script's final model has, and the run's result lacks."""
        texts = [statistics.misfit for statistics in self.buffers.statistics]
        if self.last_values.resized:
            texts.append(f"model.pt has the old size of {self.last_values.resized}: resize it before the training")
        if self.buffers.frozen is not None:
            texts.append(self.buffers.frozen.omission)
        return [text for text in texts if text]

    def _take_last_values(self) -> Values | None:
        """Return the weights that the script has set since its last step, or None.

        The method itself gets them only if the script edits after every step, because they then correct that step.
        """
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
        """Wait until the main worker has begun.

        The main worker itself does not wait, nor does one that has taken a step.
        """
        if self.worker.terms.worker and not self.writer.has_stepped:
            with self.guard.driving():
                self.worker.patiently(lambda: self.worker.ask(AskEpoch()))

    def offer_initial(self) -> None:
        """Offer the run the weights that the script has loaded since it created its replica, as the starting point.

        That works only before this worker's first step, and while the run has taken none.
        """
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
