"""The training script of the ledger, with the habits of real ones. It notes each step in a file before the run can have it."""

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from inspect import CO_GENERATOR
from pathlib import Path
from random import Random
from typing import Any

import torch
from torch import Tensor

import offbeat as ob
from offbeat.kernels import pages
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.runtime.worker.lease_book import Stage
from tests.support.optimizers import widened

from .accounts import ORIGIN, SIZE, STRIDE, direction, loss_of
from .plan import Plan

PACKAGE = Path(ob.__file__).parent
EXPOSED = (__file__, *(str(PACKAGE / part) for part in ("replica", "model", "kernels", "methods")))
"""The code in which accidents happen: all that handles the weights."""
CALLS = 2000
"""The most calls of that code before an accident. A step has about 150, and an exchange 1,000."""


class Accident(torch.OutOfMemoryError):
    pass


class Accidents:
    """Interrupts a worker's script at random calls, each time in the next of the ways of its plan:

    - "caught": an exception in a step or an evaluation, after which the script goes on;
    - "error": an exception anywhere in its loop, which ends the script;
    - "stop": another thread makes the worker leave, as when a request to stop has waited in vain for a step.
    """

    def __init__(self, plan: Plan, worker: int, folder: Path, stop: Callable[[], None]) -> None:
        self.file, self.stop, self.is_caught = folder / f"accidents-{worker}", stop, False
        self.file.touch()
        self.due = list(plan.accidents[self.file.stat().st_size :])
        self.rng = Random(f"{plan.seed}, {worker}, {len(self.due)}")
        self.calls = self.rng.randint(1, CALLS)

    @contextlib.contextmanager
    def possible(self) -> Iterator[None]:
        before = sys.gettrace()
        sys.settrace(self._on_call if self.due else before)
        try:
            yield
        finally:
            sys.settrace(before)

    def tempt(self) -> None:
        """A place where many accidents happen, though it has few calls."""
        if self.rng.random() < 0.4:
            self._happen()

    def _on_call(self, frame: Any, event: str, argument: Any) -> None:
        code = frame.f_code
        if code.co_filename.startswith(EXPOSED) and not code.co_qualname.startswith("Accidents"):
            self.calls -= 1
            # an exception in the clean-up of a generator or of memory would only be printed
            if self.calls <= 0 and not (code.co_flags & CO_GENERATOR or code.co_filename == pages.__file__):
                self._happen()

    def _happen(self) -> None:
        if not self.due or (self.due[0] == "caught" and not self.is_caught):
            return
        self.kind, self.calls = self.due.pop(0), self.rng.randint(1, CALLS)
        with self.file.open("a") as file:
            file.write(".")
        if self.kind != "stop":
            raise Accident
        self.stop()

    def attempt(self, act: Callable[[], None]) -> bool:
        """Whether ``act`` has succeeded. It raises only the accidents that are not to be caught."""
        try:
            self.is_caught = True
            act()
        except Accident:
            if self.kind != "caught":
                raise
            sys.settrace(self._on_call)  # the exception has removed it
            return False
        finally:
            self.is_caught = False
        return True


class ClockedWorkerState(torch.optim.Optimizer):
    """SGD that moves one tensor after the other, by steps that are multiples of ``unit`` if there is one."""

    def __init__(self, parameters: list[Tensor], has_masters: bool, unit: float, note: Callable[[float], None]) -> None:
        super().__init__(parameters, {"lr": 1.0})
        self.unit, self.note = unit, note
        self.masters = [widened(p) for p in parameters] if has_masters else None

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        lr = self.param_groups[0]["lr"]
        self.note(length := max(1, round(lr)) if self.unit else lr)
        for k, p in enumerate(self.param_groups[0]["params"]):
            self._move(k, p, length * (self.unit or 1))

    def _move(self, k: int, p: Tensor, length: float) -> None:
        if self.masters is None:
            p.sub_(p.grad, alpha=length)
        else:
            p.copy_(self.masters[k].sub_(p.grad, alpha=length))


class Script:
    """One start of a worker's script. It joins the run at once. ``wait`` is called before each step."""

    def __init__(
        self,
        plan: Plan,
        worker: int,
        folder: Path,
        rendezvous: Rendezvous | None = None,
        wait: Callable[[], None] = lambda: None,
        stop: Callable[[ob.Replica], None] = lambda replica: None,
    ) -> None:
        self.plan, self.wait, self.notes = plan, wait, folder / f"steps-{worker}"
        self.habits = Random(f"{plan.seed}, {worker}")
        start, dtypes = torch.full((SIZE,), ORIGIN * plan.is_fine), [plan.torch_dtype, *[torch.float32] * plan.is_fine]
        halves = (half.to(plan.device, dtype, copy=True) for dtype in dtypes for half in start.split(STRIDE // 2 * 3))
        self.model = torch.nn.ParameterList(halves)
        self.first = [p.detach().clone() for p in self.model]
        unit = torch.finfo(plan.torch_dtype).eps * plan.is_fine
        optimizer = ClockedWorkerState(list(self.model), plan.masters, unit, self._note)
        self.replica = ob.Replica(self.model, optimizer=optimizer, watchdog=False, rendezvous=rendezvous)
        self.accidents = Accidents(plan, worker, folder, lambda: stop(self.replica))
        self.minibatch, self.is_edit = 0, False

    def train(self) -> None:
        replica, plan = self.replica, self.plan
        length = plan.minibatches // plan.epochs
        with replica, self.accidents.possible():
            for _ in replica.epochs(plan.epochs):
                for index in replica.steps(length):
                    self.wait()
                    leases = [ticket.lease for ticket in replica.worker.book.at(Stage.BEGUN)]
                    self.minibatch = leases[-1].number * length + index  # it may be of another epoch
                    if not self.accidents.attempt(self._step):
                        self._note(None)
                        replica.zero_grad()
                        continue
                    if self.habits.random() < plan.evaluations:
                        self.accidents.attempt(self._evaluate)
                    if plan.swaps and (self.habits.random() < plan.swaps or index == length - 1):
                        self._evaluate_others()
                if plan.swaps:
                    self._evaluate_others()

    def _note(self, length: float | None) -> None:
        """None: the step has failed, and the script goes on without its minibatch."""
        with self.notes.open("a") as file:
            print(json.dumps([self.minibatch, 1.0 if self.is_edit else length, self.is_edit]), file=file)

    def _step(self) -> None:
        plan, worker = self.plan, self.replica.worker
        self.is_edit = self.habits.random() < plan.edits and worker.node.step > worker.terms.step
        moves = direction(self.minibatch, plan.moving, torch.float32).split(len(self.model[0]))
        for p, move in zip(self.model, moves * (1 + plan.is_fine), strict=True):
            move = move.to(p)
            p.grad = 0 * move if self.is_edit else -move
            if self.is_edit:
                with torch.no_grad():
                    p += move
        time.sleep(plan.step)
        self.replica.step(loss_of(self.minibatch))

    def _evaluate(self) -> None:
        with self.replica.shipped():
            time.sleep(10 * self.plan.step)

    def _evaluate_others(self) -> None:
        """Evaluate other weights, as diffusion scripts do with their moving average. Here these are the first ones."""
        trained = [p.detach().clone() for p in self.model]
        self._load(self.first)
        self.accidents.attempt(self._use_model)
        self._load(trained)

    def _use_model(self) -> None:
        use = self.habits.choice(["forward", "model_state", "shipped"])
        with self.replica.shipped() if use == "shipped" else contextlib.nullcontext():
            if use == "model_state":
                self.replica.model_state()
            self.accidents.tempt()
            time.sleep(self.plan.step)

    @torch.no_grad()
    def _load(self, weights: list[Tensor]) -> None:
        for p, other in zip(self.model, weights, strict=True):
            (p.data if self.plan.swaps_data else p).copy_(other)
