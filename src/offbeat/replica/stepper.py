"""The middle of `Replica.step`: hands the model's gradients to the worker, and loads its next parameters.

There are two ways. If the script's optimizer is the method's update rule, it steps directly in the model, and the
worker is told so (`Stepper._step_in_model`). Otherwise, as with DANA, the worker gets the gradient as one vector, and
the method or its server applies it (`Stepper._give_gradient`). Both ways end in `Stepper._advance`.
"""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, SupportsFloat

import torch
from torch import Tensor

from ..auto.divergence import Objective
from ..kernels.devices import Reading
from ..model.parameters import BlockParameters
from ..model.vitals import VitalsGauge
from ..runtime.worker.lease_book import Stage
from ..runtime.worker.reports import Remarks
from .adjustment import Adjustment
from .data.passes import Passes
from .model_sync import ModelSync
from .optim.mixed_precision import GradientScaling, unscaling
from .optim.user_rule import IN_MODEL, UserRule

Loss = Tensor | float
Closure = Callable[[], Loss]
NOT_FINITE = torch.tensor([math.nan])
"""Passed to the worker in place of a gradient that the optimizer has not used, because it is not finite."""
MAX_EMPTY_STEPS = 8
"""How many steps in a row may find no gradient at all."""
MAX_OVERFLOWS = 30
"""How many steps in a row a scaler may skip.

By then it has divided its scale by a billion, so the scale is not the cause.
"""
FOR_RIVALS = (
    "If they are rivals, as in a GAN, the automatic mode gives a worse generator than one "
    'machine: launch with --method "local-sgd(period=2)", as docs/recipes/gan.md explains. If they minimize one loss, launch '
    "with --method added-moves"
)
"""The advice for a script with several optimizers."""
RIVALS = "its script steps {} optimizers itself. " + FOR_RIVALS


class _NotFinite(Exception):
    """Aborts an optimizer's step before it uses a gradient with NaN or inf.

    ``loss`` is what its closure has returned.
    """

    def __init__(self, loss: Loss | None) -> None:
        self.loss = loss


class Stepper:
    """Takes the optimizer steps of one replica, in the script's thread.

    It also handles the steps that go wrong: those that a ``GradScaler`` skips, and those with no gradient or a gradient
    that is not finite.
    """

    def __init__(
        self,
        passes: Passes,
        sync: ModelSync,
        watchdog: bool,
        restored: int | None,
        shared: Callable[[], dict[str, float]],
    ) -> None:
        """Prepare the script's optimizers for the run.

        Args:
            passes: The worker's progress over the data.
            sync: Loads the parameters after each step.
            watchdog: Whether to measure the norms of weights and gradients, by which the run detects divergence.
            restored: The run's step at which the optimizer's restored state was saved; None if it has no such state.
            shared: Returns the figures of the present shared step, for the trace.
        """
        self._shared = shared
        self.passes, self.sync = passes, sync
        self.worker, self.flat, self.binding = sync.worker, sync.flat, sync.binding
        self.leaves_gradients = False
        """Whether gradients stay after a step, for a library to clear.

        With whole steps, those of a large model never do.
        """
        self.trusts_gradients = False
        """Whether each step counts, even if it finds no gradient. A Trainer decides that itself."""
        binding = self.binding
        self._has_run = has_run = self.worker.is_simulated or not passes.alone
        self._adjustments = [
            Adjustment(one, passes, lambda: binding.direct is not None, restored, lambda: binding.tempo)
            for one in (binding.optimizers if has_run or self.worker.is_clocked else ())
        ]
        self._gauge = VitalsGauge(self.flat.tensors) if watchdog and has_run else None
        self._empty_steps: int | None = None  # in a row without a gradient; None before the first one with a gradient
        self._overflows = 0  # in a row

    def step(self, loss: Loss | None, closure: Closure | None, scaling: GradientScaling) -> Loss | None:
        """Take a step with the model's gradients, or with those that ``closure`` computes.

        Args:
            loss: The loss of this step, if the script has passed it.
            closure: Computes the loss and the gradients, as for any optimizer.
            scaling: What a ``GradScaler`` has done to the gradients.

        Returns:
            The loss of ``closure``, if there is one.
        """
        binding, rule = self.binding, self.binding.direct
        if rule is not None and not binding.custom:
            self._take_edits()
        has_gradient = closure is not None or binding.custom or self.trusts_gradients or self._finds_gradients()
        with self.passes.skips.stepping(has_gradient, binding.custom):
            needs_closure = binding.rule is not None and binding.rule.needs_closure
            remarks = self._remarks(loss is None and not scaling.has_overflowed, scaling.scale, needs_closure)
            self._overflows = self._overflows + 1 if scaling.has_overflowed and self.passes.ranks.size == 1 else 0
            with self._postponing() if self._overflows and not self._has_failed(loss) else contextlib.nullcontext():
                if rule is None:
                    return self._give_gradient(loss, closure, scaling, remarks)
                return self._step_in_model(rule, loss, closure, scaling, remarks)

    def _has_failed(self, loss: Loss | None) -> bool:
        """Whether the ``GradScaler`` skips this step for a cause that no lower scale would cure."""
        is_finite = not self._overflows or loss is None or math.isfinite(_number(loss))
        return not is_finite or self._overflows > MAX_OVERFLOWS

    @contextlib.contextmanager
    def _postponing(self) -> Iterator[None]:
        """The context of a step that has overflowed. Its minibatches count with the next step, or fail with it.

        So if the GPU is faulty, and the next steps fail too, another worker trains on them.
        """
        book = self.worker.book
        book.move(tickets := book.at(Stage.BEGUN) if self.worker.terms.has_several else [], Stage.POSTPONED)
        try:
            yield
        finally:
            book.move(tickets, Stage.BEGUN)

    def follow_own_step(self, loss: Loss | None) -> None:
        """Tell the worker of a step that the script has taken itself, and load the next parameters."""
        self.passes.skips.before_step(is_own=True)
        self.sync.writer.steps_itself = True
        worker, count = self.worker, len(self.binding.optimizers)
        adds_updates = worker.terms.is_automatic and worker.terms.has_several and not worker.status.owns_run
        if count > 1 and adds_updates and self.passes.is_main and not worker.terms.step:  # a stored run goes on
            self.passes.host.refuse(RIVALS.format(count))
        for adjustment in self._adjustments:
            adjustment.order_hooks()
        remarks = self._remarks(False, None, own_steps=True)
        has_dropped = self.passes.ranks.any(self.binding.monitor.take_dropped())
        self._advance((lambda: NOT_FINITE) if has_dropped else None, _number(loss), remarks)

    def leave_out(self, closure: Closure | None) -> Loss | None:
        """Count a step without changing any weight, as a helper does.

        Returns the loss of ``closure``, if there is one.
        """
        loss = None if closure is None else torch.enable_grad()(closure)()
        self.binding.monitor.take()
        self.passes.skips.before_step(is_own=True)
        self.passes.note_step()
        if not self.leaves_gradients:
            self.flat.spend_gradients()
        return loss

    def close(self) -> None:
        """Remove offbeat's hooks from the script's optimizers."""
        self.binding.monitor.close()
        for adjustment in self._adjustments:
            adjustment.close()

    def _take_edits(self) -> None:
        """Make sure that the optimizer's step begins at the worker's parameters, with the script's edits."""
        if self.sync.holds_global_model:  # the step follows its pass
            self.sync.show_own(steps=True)
        elif self.worker.request.free:
            self.sync.pass_edits()  # between two exchanges `UserRule.step` sees the edits by itself

    def _remarks(self, with_gradient: bool, scale: float | None, own_steps: bool) -> Remarks:
        """Collect what travels with this step: the optimizer's settings, and norms that reveal divergence.

        Args:
            with_gradient: Whether to measure the gradient norm too. The run needs it if it gets no loss.
            scale: The factor by which a ``GradScaler`` has multiplied the gradients.
            own_steps: Whether the optimizers decide for themselves how they step, so that they may have different
                objectives.
        """
        gauge, numbers, vitals = self._gauge, self.binding.numbers, None
        objective: Objective = "fixed" if self.passes.has_fixed_data else "moving"
        if gauge is None or (own_steps and len(self.binding.optimizers) > 1):  # they may be rivals, as in a GAN
            objective = "unknown"
        if gauge is not None and gauge.count_step():
            vitals = gauge.weights(), gauge.gradient(scale or 1.0) if with_gradient else math.nan
        return Remarks(numbers.lr, numbers.scheduled, numbers.settings, objective, vitals, self._shared)

    def _with_present_numbers(self, remarks: Remarks) -> Remarks:
        """Return ``remarks`` with the optimizer's present settings, since a closure may have set the learning rate."""
        numbers = self.binding.numbers
        return remarks._replace(lr=numbers.lr, scheduled=numbers.scheduled, settings=numbers.settings)

    def _give_gradient(
        self, loss: Loss | None, closure: Closure | None, scaling: GradientScaling, remarks: Remarks
    ) -> Loss | None:
        """Take a step by giving the worker the gradient as one vector, for the method or its server to apply."""
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
            remarks = self._with_present_numbers(remarks)
        self.sync.pass_edits()
        is_skipped = scaling.has_overflowed and self.binding.rule is not None  # if it is at all workers, none steps
        self.binding.absent = absent = [k for k, p in enumerate(self.flat.tensors) if p.grad is None or is_skipped]
        if absent and self.binding.served is not None:
            remarks = remarks._replace(absent=self.flat.spans_of(absent))
        if self.binding.rule is not None and not self._has_run:  # in a run, the workers agree on them
            self.binding.rule.cache.absent = absent
        filling = (math.nan if self._has_failed(loss) else 0.0) if scaling.has_overflowed else None
        self._advance(partial(self._gradient, filling, scaling.scale), _number(loss), remarks)
        return loss

    def _step_in_model(
        self, rule: UserRule, loss: Loss | None, closure: Closure | None, scaling: GradientScaling, remarks: Remarks
    ) -> Loss | None:
        """Take a step by letting the script's optimizer update the model, and then tell the worker."""
        with self.sync.weights_state.stepping():
            number = _number(loss)  # the check of the gradients is the only wait for the device
            result: Loss | None = None
            gradient: Callable[[], Tensor] | None = None
            try:
                if self._has_failed(loss):
                    raise _NotFinite(None)
                if not scaling.has_overflowed:
                    result = self._step_optimizer(rule, closure, scaling.scale)
            except _NotFinite as failure:
                result, gradient = failure.loss, lambda: NOT_FINITE
            if closure is not None:
                number = _number(result)
                remarks = self._with_present_numbers(remarks)
            self._advance(gradient, number, remarks)
        return result

    def _finds_gradients(self) -> bool:
        """Whether the model has a gradient for this step, or has nothing to train.

        Raises ``RuntimeError`` if there have been gradients, and several steps in a row now have none.
        """
        if self.flat.has_gradients() or not any(p.requires_grad for p in self.flat.tensors):
            self._empty_steps = 0
            return True
        if self._empty_steps is not None:
            self._empty_steps += 1
            if self._empty_steps > MAX_EMPTY_STEPS:
                raise RuntimeError(
                    f"{self._empty_steps} steps in a row have found no gradient: call backward() before step(). If the "
                    "script writes into the same gradients at each step, as a CUDA graph does, create the Replica with "
                    "keep_gradients=True"
                )
        return False

    def _step_optimizer(self, rule: UserRule, closure: Closure | None, scale: float | None) -> Any:
        """Let the script's optimizer step, and return what it returns.

        Raises `_NotFinite` before a gradient could ruin the optimizer's state. Only the first call of a closure is
        checked: at later ones the optimizer has changed the weights, and a line search goes back by itself.
        """
        evaluations = itertools.count()

        def require_finite(loss: Loss | None = None) -> None:
            is_on_device = isinstance(self.flat, BlockParameters) and self.flat.home.device.type != "cpu"
            with (
                contextlib.nullcontext() if is_on_device else self.worker.reporter.waiting()
            ):  # a device still computes
                is_finite = self.flat.has_finite_gradients()
            if self.passes.ranks.any(not is_finite):
                raise _NotFinite(loss)

        def checked_closure() -> Loss:
            assert closure is not None
            loss = closure()
            if not next(evaluations):
                require_finite(loss)
            return loss

        if closure is None or not self.flat.keeps_gradients:  # else they are those of the step before
            require_finite()
        with contextlib.ExitStack() as stack:
            stack.enter_context(unscaling(self.binding.optimizers, scale))
            shielded: Closure = checked_closure
            for adjustment in self._adjustments:
                stack.enter_context(adjustment.applied())
                shielded = adjustment.shielded(shielded)
            return rule.take(None if closure is None else shielded)

    def _gradient(self, filling: float | None, scale: float | None) -> Tensor:
        """Return the model's gradient [d], divided by ``scale`` and multiplied by the weight of its minibatch.

        For a step that a ``GradScaler`` skips, each element is the ``filling`` instead.
        """
        if filling is not None:
            return torch.full_like(self.flat.gradient(), filling)
        if self.passes.weight != 1:
            scale = (scale or 1.0) / self.passes.weight
        return self.flat.gradient() if scale is None else self.flat.unscaled_gradient(scale)

    def _advance(self, gradient: Callable[[], Tensor] | None, loss: SupportsFloat, remarks: Remarks) -> None:
        """Let the worker take its step, which may include an exchange, and load its next parameters into the model.

        ``gradient`` returns the gradient [d]. It is None if the script's optimizer has already stepped in the model.
        """
        sync = self.sync
        with sync.exchanging():
            with self.worker.reporter.waiting():
                sync.buffers.note_step()
                sync.writer.begin_step(self.leaves_gradients and gradient is None)
            self.worker.step(IN_MODEL if gradient is None else gradient(), loss, remarks)
            self.passes.note_step()
            with self.worker.reporter.waiting():  # a script alone would not load parameters
                sync.writer.load(keep_gradients=self.leaves_gradients and gradient is None)


def _number(loss: Loss | None) -> SupportsFloat:
    """Return the value of a ``loss``, or nan for None. A loss on a GPU is not waited for until its value is needed."""
    if isinstance(loss, Tensor) and not loss.is_cpu and type(loss) is Tensor and loss.numel() == 1:
        return Reading([loss.detach()], torch.promote_types(loss.dtype, torch.float32))
    return math.nan if loss is None else float(torch.as_tensor(loss).detach())
