"""Keeps the parameters of the user's model in step with the worker.

The model holds one of two things: the worker's own parameters, at which it takes the next gradient, or those that the
run would ship now, to evaluate or save them. What the script itself writes into the model is passed on to the method.
"""

from __future__ import annotations

import torch
from torch import Tensor

from ..core.method import GradientServer
from ..log import WORKER
from ..runtime.driver import Driver
from ..runtime.rank_group import RankGroup
from .buffer_policy import BufferPolicy
from .early_copy import VARIABLE, EarlyCopy
from .edits import cannot_follow
from .exit import ExitGuard
from .optimizer import OptimizerBinding
from .parameters import Parameters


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
        copy_early: bool,
    ) -> None:
        """``copy_early``: use an `EarlyCopy`, if it has an effect."""
        self.flat, self.worker, self.guard = flat, worker, guard
        self.binding, self.buffers, self.ranks = binding, buffers, ranks
        self.shipped = False
        """Whether the model holds the shipped parameters."""
        self.stepped = False
        """Whether the worker has taken a step."""
        self.gradient: Tensor | None = None
        """Memory for the gradient [d]; None if `step` keeps the gradient, so that each needs memory of its own."""
        self._joins = 0  # the worker's `joins` when its parameters were last written into the model
        self.early: EarlyCopy | None = None
        self._aimed = 0  # the worker's `joins` when `early` last got its memory
        if copy_early and (not _only_sends_gradients(worker) or flat.held.is_cpu or ranks.size > 1):
            WORKER.warning(
                f"{VARIABLE} has no effect: it is for a worker with one GPU that sends plain gradients to a server"
            )
        elif copy_early:
            self.early = EarlyCopy(flat)
        self.load()

    def outgoing(self, g: Tensor) -> Tensor:
        """The gradient ``g`` [d], in main memory if it was copied there during the backward pass."""
        return g if self.early is None else self.early.finish(g)

    def load(self, keep_gradients: bool = False) -> None:
        """Write the worker's parameters into the model, and drop the gradients unless told to keep them."""
        worker = self.worker
        if self._joins != worker.joins and not worker.keeps_gradients:
            buffer = worker.gradient_buffer() if worker.x.is_cpu else None
            self.gradient = torch.empty_like(worker.x) if buffer is None else buffer
        # before the first step, loaded weights may be sent from the same memory
        if self.early is not None and self.early.hooks and self.stepped and self._aimed != worker.joins:
            self.early.aim(worker.gradient_buffer())
            self._aimed = worker.joins
        if self.binding.rule is not None:
            self.binding.rule.follow(worker.node.state)
        self.flat.hold(worker.x)
        if not keep_gradients:
            self.flat.zero_grad()
        self.shipped, self._joins = False, worker.joins

    def show_own(self) -> None:
        """Make sure that the model holds the worker's current parameters.

        Gradients that no step has used yet stay, as with any optimizer, unless the worker has joined again since.
        """
        if self.shipped and self._joins == self.worker.joins:
            self.pass_edits()
        if self.shipped or self._joins != self.worker.joins:
            self.load(keep_gradients=self._joins == self.worker.joins)

    def show_shipped(self) -> None:
        """Write the parameters that would be shipped now into the model, and apply the policy for its buffers."""
        self.pass_edits()
        x = self.worker.master()
        moved = self.ranks.any(not torch.equal(x, self.worker.x))
        self.flat.write(x)
        self.shipped = True
        self.buffers.apply(self.worker.terms.worker, moved)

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
                    "run has begun, and has its own"
                )
            self.load()


def _only_sends_gradients(worker: Driver) -> bool:
    """Whether the worker computes nothing with a gradient, which may then be on another device than its state."""
    kind = type(worker.terms.method)
    unchanged = all(getattr(kind, name, None) is getattr(GradientServer, name) for name in ("local", "push", "pull"))
    return unchanged and not worker.keeps_gradients
