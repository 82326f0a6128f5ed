"""Keeps the parameters of the user's model in step with the worker.

The model holds one of two things: the worker's own parameters, at which it computes the next gradient, or the *shipped*
parameters. These are the run's current model (the server's, or without a server this worker's), which scripts evaluate
and save. What the script itself writes into the model is passed on to the method.

Where the method allows it, a model in blocks *is* the field of the worker's state that has the parameters: there is no
copy, and a step between two exchanges costs what the optimizer costs.
"""

from __future__ import annotations

import contextlib

import torch
from torch import Tensor

from .._base.log import WORKER
from ..core.clocked import ClockedMethod
from ..core.gossip import PairGossipMethod, PushGossipMethod
from ..core.method import only_sends_gradients
from ..core.periodic import PeriodicMethod
from ..kernels import background, blocks, pages
from ..kernels.vector import is_large, vectors
from ..model.block_parameters import BlockParameters
from ..model.parameters import Parameters
from ..runtime.protocol.values import Values
from ..runtime.worker.driver import Driver
from ..runtime.worker.ranks import RankGroup
from .buffers import BufferPolicy
from .edits import cannot_follow
from .exit import ExitGuard
from .last_values import LastValues
from .optim.optimizer import OptimizerBinding


class ModelSync:
    """Moves parameters between a model and its worker."""

    def __init__(
        self,
        flat: Parameters,
        worker: Driver,
        guard: ExitGuard,
        binding: OptimizerBinding,
        buffers: BufferPolicy,
        ranks: RankGroup,
    ) -> None:
        self.flat, self.worker, self.guard = flat, worker, guard
        self.binding, self.buffers, self.ranks = binding, buffers, ranks
        self.shipped = False
        """Whether the model holds the shipped parameters."""
        self.stepped = False
        """Whether the worker has taken a step."""
        self.steps_itself = binding.custom
        """Whether the script may step the model while that holds the shipped parameters."""
        self._last = LastValues(flat)
        self._joins = 0  # the worker's `joins` when its parameters were last written into the model
        self._stepped_at: int | None = None  # its `exchanges` when the present step began
        self.load()
        pages.trim()
        if isinstance(worker.terms.method, ClockedMethod) and worker.terms.has_several and is_large(len(worker.x)):
            # the first round needs memory for the server's model and for a snapshot, while the script waits
            length, count = blocks.BLOCK * worker.x.dtype.itemsize, 2 * (len(worker.x) // blocks.BLOCK)
            background.submit(background.Job(pages.warming(length, count)))

    def load(self, keep_gradients: bool = False) -> None:
        """Write the worker's parameters into the model, and drop the gradients unless told to keep them."""
        worker, flat = self.worker, self.flat
        is_new = worker.x is not flat.held or self.shipped or not self.stepped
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
                self.move_masters()
        self.shipped, self._joins, self._stepped_at = False, worker.joins, None
        self._last.mark()

    @property
    def _watches(self) -> bool:
        """Whether edits after this step are looked for: after the first one, and if the script is known to make them."""
        return self.guard.steps == 1 or self._last.is_constrained

    @property
    def _needs_copy(self) -> bool:
        """Whether a constraint may follow for the last time, so that the run must learn which weights it sets."""
        return self._last.is_constrained and self.worker.may_be_last

    def move_masters(self) -> None:
        """Give the model's weights to the optimizers that keep master weights."""
        for masters in self.binding.masters:
            masters.follow()

    def _has_only_stepped(self, flat: BlockParameters) -> bool:
        """Whether the script's optimizer has just taken a step of a timed round, and no exchange has followed. Then
        nothing is to be computed, and no other thread reads the model."""
        worker, rule = self.worker, self.binding.direct
        is_timed = isinstance(worker.terms.method, ClockedMethod) and rule is not None and rule.in_place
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
            background.settle(later)

    def _may_move_in(self, flat: BlockParameters) -> bool:
        """Whether the worker needs no parameters but those in the model, until its next step."""
        method, rule = self.worker.terms.method, self.binding.rule
        if only_sends_gradients(method):
            return True
        if not self.stepped or isinstance(method, PushGossipMethod | PairGossipMethod):
            return False  # the script may still load other weights; other peers change the state at any time
        if rule is None:
            return flat.is_exact
        # a round begins at the last average, which a newcomer gets after the optimizer has stepped
        return rule.in_place and not (rule.direct and isinstance(method, PeriodicMethod) and self.worker.free)

    def before_step(self) -> None:
        """Look for edits since the last step, before an optimizer changes the parameters."""
        if self.stepped and not (self.shipped or self.steps_itself):
            self._last.before_step(compares=self.guard.steps == 1)

    def begin_step(self) -> None:
        """Record that the worker takes a step. The script's edits have been passed on."""
        self._last.forget()
        for masters in self.binding.masters if self.binding.direct is not None or self.stepped else ():
            masters.after_step()
        if isinstance(self.flat, BlockParameters) and self.binding.direct is not None:
            self.flat.spend_gradients()  # an exchange needs their memory
            self._stepped_at = self.worker.exchanges
        if not self.stepped:
            self.stepped = True
            if isinstance(self.flat, BlockParameters) and self.binding.direct is None:
                self.load(keep_gradients=True)

    def show_own(self) -> None:
        """Make sure that the model holds the worker's current parameters.

        Gradients that no step has used yet stay, as with any optimizer, unless the worker has joined again since.
        """
        if self.shipped and self._joins == self.worker.joins:
            self.keep_edits()
        if self.shipped or self._joins != self.worker.joins:
            self.load(keep_gradients=self._joins == self.worker.joins)
            pages.trim()

    def master(self) -> Tensor:
        """The run's current parameters [d]. Asking for them may end a round, whose result the model gets."""
        request, x = self.worker.request, self.worker.master()
        is_new = self.worker.request is not request
        del request
        if is_new and not self.shipped:
            self.load(keep_gradients=True)
            return self.worker.x
        return x

    def show_shipped(self, ends_pass: bool = False) -> None:
        """Write the run's current parameters into the model, and apply the policy for its buffers."""
        self.keep_edits()
        own, x = self.worker.x, self.worker.master()
        moved = self.ranks.any(not torch.equal(x, own))
        del own  # else it would be copied out of the model
        if ends_pass and x is self.worker.x:
            del x
            moved |= self._settle(is_read=False)
            x = self.worker.x
        self._show(x, moved)

    def _settle(self, is_read: bool) -> bool:
        """`Driver.settle`, from parameters that take no memory besides the model's."""
        if not self.worker.would_settle(is_read):
            return False
        self.load(keep_gradients=True)
        self.worker.settle(is_read)
        return True

    def show_settled(self) -> None:
        """After a pass, add what compression has held back to the shipped parameters, because the script reads them."""
        with self.guard.driving():
            if not self._last.is_changed and self._settle(is_read=True):
                self._show(self.worker.x, True)

    def _show(self, x: Tensor, moved: bool) -> None:
        flat = self.flat
        if not isinstance(flat, BlockParameters):
            flat.write(x)
        elif x is self.worker.x and isinstance(self.worker.terms.method, ClockedMethod):
            with self.worker.exclusive():  # the state needs a copy anyway, against which edits are measured
                flat.write(x)
        elif x is not flat.held:
            with self.worker.exclusive():  # a step of the script's own is measured against a copy
                (flat.write if self.steps_itself else flat.move_in)(flat.alias(x))
        if self.steps_itself:
            self.move_masters()
        self.shipped = True
        self._last.mark()
        self.buffers.apply(self.worker.terms.worker, moved)

    def keep_edits(self) -> None:
        """`pass_edits` where no step may follow. If none does, the run's result gets the edited weights as they are."""
        if self.stepped or self.shipped:
            self._last.collect(self.shipped)
        self.pass_edits()
        self._last.mark()

    def last_values(self) -> Values | None:
        """The weights that the script has set since its last step. The method gets only those of a constraint, which
        correct that step."""
        if self.stepped or self.shipped:
            self._last.collect(self.shipped)
        if (values := self._last.take()) is not None and self._last.is_constrained:
            with contextlib.suppress(RuntimeError):  # the method takes no edits, or the model was moved
                self.pass_edits()
        return values

    def pass_edits(self) -> None:
        """Pass the script's changes of the model on to the method. Raises ``RuntimeError`` if it cannot use them."""
        names = self.flat.touched()
        if names:
            held = self.flat.held
            with self.guard.driving():
                accepted = self.worker.accept_edit(self.flat.read(), None if self.shipped else held)
            if not accepted:
                self.flat.held = held  # so that the next step raises again
                raise RuntimeError(cannot_follow(names, self.worker.terms.method))
            if isinstance(self.flat, BlockParameters):  # the state has only borrowed the new parameters
                self.load(keep_gradients=True)

    def offer_initial(self) -> None:
        """Let the run begin at weights that the script has loaded before the worker's first step, if no gradient was
        taken in it."""
        if self.stepped or not self.flat.touched():
            return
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
            self.load()
