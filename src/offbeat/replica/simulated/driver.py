"""Connects the replica of a simulated script to the simulator, in place of a connection to a host.

The script's parameters are read and written as vectors in main memory, whatever the model's device and dtype. Its
progress and its results are reported on the terminal and in its folder.
"""

import contextlib
import logging
import math
import os
import re
import time
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, SupportsFloat, cast

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.optim import Optimizer

from ..._base.files import whole_file
from ..._base.log import WORKER, announce
from ..._base.machine import memory, memory_in_use
from ..._base.porting import is_ported
from ..._base.throughput import tuning_header
from ...auto.choice import Automatic
from ...core.clocked import ClockedMethod
from ...core.descent import Tempo
from ...core.loops import Gradient
from ...core.lr import local_rule
from ...core.method import GradientServer, Method, ServerMethod
from ...core.server_optimizer import served_with
from ...core.tree import finite, version
from ...entry import NO_METHOD
from ...errors import Diverged, Failure
from ...model.layout import unwrapped_name
from ...model.parameters import Parameters, same_numbers
from ...names import read
from ...parameter_server.server import set_numbers
from ...parameter_server.standalone import Standalone
from ...run_folder.model_file import MODEL
from ...runtime.protocol.accounts.leases import Leases
from ...runtime.protocol.hosting.admission import Needs, amount, worker_copies
from ...runtime.protocol.wire.frames import Progress
from ...runtime.rendezvous import Rendezvous
from ...runtime.worker.describe import Introduction, adapts_pretrained
from ...runtime.worker.driver import Conduct, ScriptObserver, Terms
from ...runtime.worker.reports import NO_REMARKS, Farewell, Remarks
from ...simulator.driven import DrivenSimulation
from ...simulator.gradients import GradientResult
from ...simulator.population import SimulatedWorker
from ...simulator.run import Run
from ...tensors.model_state import overlaid
from ...trace import Evaluation, Trace, line
from ..optim.optimizer import OptimizerBinding
from ..script_objects import ONE_MODEL
from .folder import BEGUN, TRACE, SimulationOrder, SimulationStatus
from .rule import OptimizerStates, SimulatedRule

STATUS_EVERY, LINE_EVERY = 0.5, 30.0
"""Seconds between two writes of the status, and at most between two lines of progress.

Each tenth of a run has one too.
"""


class ScriptRecord(logging.Handler):
    """Writes the `SimulationStatus`, the trace and the model to ``folder``.

    As a log handler, it also collects warnings.
    """

    def __init__(self, folder: Path, order: SimulationOrder) -> None:
        super().__init__(logging.WARNING)
        self.folder, self.status, self._is_cell = folder, SimulationStatus(), order.is_cell
        self.trace = Trace()
        self._written = self._shown = time.perf_counter()
        self._tenths = 0  # of the run, at the last line of progress
        self._figures: dict[str, float] = {}  # of the last evaluation, or of the model that the program keeps
        self.status.write(folder)
        WORKER.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self.status.warnings.append(record.getMessage())

    def say(self, text: str) -> None:
        if not self._is_cell:
            announce(text)

    def add_step(self, loss: float, total: int | None, seconds: float) -> None:
        """Count a step of the script, which ends at these simulated ``seconds``."""
        status, now = self.status, time.perf_counter()
        if self._is_cell:
            self._mark_output()
        if not status.steps:
            (self.folder / BEGUN).touch()
        status.steps, status.total = status.steps + 1, total
        if math.isfinite(loss):
            weight = max(1 / status.steps, 0.02)
            status.loss = loss if math.isnan(status.loss) else status.loss + weight * (loss - status.loss)
        if now >= self._written + STATUS_EVERY:
            self._written = now
            status.write(self.folder)
        tenths = 10 * status.steps // total if total else 0
        if tenths > self._tenths or now >= self._shown + LINE_EVERY:
            self._tenths, self._shown = tenths, now
            self.say(f"{status}, {seconds:,.0f} simulated seconds")

    def _mark_output(self) -> None:
        """Add the present size of the standard output to the status. In a comparison, that output is a file."""
        size, marks = os.fstat(1).st_size, self.status.output
        if size > (marks[-1][0] if marks else 0):
            marks.append((size, self.status.steps))

    def add_evaluation(self, figures: Mapping[str, float], score: str, is_higher_better: bool) -> None:
        """Record an evaluation of the run's model, also one that follows the `end`."""
        trace, status = self.trace, self.status
        ends = [event.seconds for event in trace[-1:]] + [each.seconds for each in trace.evaluations[-1:]]
        trace.note(evaluation := Evaluation(max(ends, default=0.0), status.steps, dict(figures)))
        if status.has_ended:
            with (self.folder / TRACE).open("a", encoding="utf-8") as file:
                file.write(line(evaluation) + "\n")
        if status.kept is None:
            status.score, status.is_higher_better = score, is_higher_better
        self._summarise(figures)

    def keep_model(self, score: str, value: float, is_higher_better: bool) -> None:
        """Record that the program keeps the model whose evaluation had this ``value`` as its ``score``. A figure that
        is of no evaluation, such as the number of the step, says nothing about the model."""
        found = [each.figures for each in self.trace.evaluations if score in each.figures]
        if found:
            self.status.score, self.status.is_higher_better = score, is_higher_better
            self.status.kept, self.status.kept_among = value, len(self.trace.evaluations)
            self._summarise(next((figures for figures in found if figures[score] == value), {score: value}))

    def _summarise(self, figures: Mapping[str, float]) -> None:
        """Let these ``figures`` be those of the run's result."""
        self._figures, status = dict(figures), self.status
        if status.has_ended:
            status.figures = dict(figures) | {k: v for k, v in status.figures.items() if k not in figures}
            status.write(self.folder)

    def write_model(self, model: nn.Module, flat: Parameters, x: Tensor) -> None:
        """Write the ``state_dict`` of ``model`` with the parameters ``x`` [d]. That of adapters lacks their base."""
        parts = dict(zip(map(id, flat.tensors), flat.views(x), strict=True))
        state, lacks_base = {}, adapts_pretrained(model)
        for key, value in model.state_dict(keep_vars=True).items():
            if id(value) in parts:
                state[unwrapped_name(model, key)] = parts[id(value)].to(value.dtype, copy=True)
            elif isinstance(value, Tensor) and not (lacks_base and isinstance(value, nn.Parameter)):
                state[unwrapped_name(model, key)] = value.detach().cpu()
        with whole_file(self.folder / MODEL, durable=False) as file:
            torch.save(state, file)

    def fail(self, failure: Failure) -> None:
        self.status.failure, self.status.message = type(failure).__name__, str(failure)

    def end(self, run: Run | None) -> None:
        """Write the results. There is no ``run`` if it has failed, or has had no step."""
        status = self.status
        if run is not None:
            status.figures = self._figures | run.summary()
        status.has_ended = True
        WORKER.removeHandler(self)
        self.trace.write(self.folder / TRACE)
        status.write(self.folder)


WORKING_COPIES = 16
"""Vectors beside the states: the first and the best model, the sums for the trace, and the terms of a handler."""


class SimulatedNeeds(NamedTuple):
    """An estimate of the main memory that simulated workers need besides the script's own, in bytes."""

    shared: int
    per_worker: int
    workers: int

    @classmethod
    def of(cls, method: Method, binding: OptimizerBinding, workers: int) -> SimulatedNeeds:
        """An estimate for ``workers`` workers of ``method``, which the ``binding`` has given the script's optimizer."""
        size, dtype = sum(binding.flat.sizes), binding.flat.dtype
        vector = size * dtype.itemsize
        method = method.adding() if isinstance(method, Automatic) and workers > 1 else method
        if binding.rule is not None:
            slots = binding.rule.slot_count()
        else:
            slots = 0 if (rule := local_rule(method)) is None else len(rule.slots(rule.init(torch.zeros(2))))
        is_shared = method.has_one_model and binding.rule is not None  # see `SimulatedRule`
        own = worker_copies(method) + (0 if is_shared else 1 + slots)
        server = Needs.of(method, size, dtype, 0) if isinstance(method, ServerMethod) else Needs(vector, 0, 0, 0)
        return cls(server.shared + WORKING_COPIES * vector, server.per_worker + own * vector, workers)

    @property
    def total(self) -> int:
        return self.shared + self.workers * self.per_worker

    def __str__(self) -> str:
        who = f"{self.workers:,} workers need" if self.workers > 1 else "1 worker needs"
        each = f" ({amount(self.per_worker)} for each)" if self.workers > 1 else ""
        return f"{who} about {amount(self.total)} of main memory{each}, beside that of the script"

    def require(self, gigabytes: float | None) -> None:
        """Raise ``ValueError`` unless they fit into these ``gigabytes``, or for None into the machine or container."""
        limit = memory() if gigabytes is None else 1e9 * gigabytes
        if self.total <= (free := limit - memory_in_use()):
            return
        fitting = int((free - self.shared) // max(1, self.per_worker))
        cure = f"Simulate at most {fitting:,}" if fitting > 0 else "Train fewer parameters"
        raise ValueError(
            f"{self}, and {amount(max(0, free))} of {amount(limit)} are left. {cure}, or set another limit with --memory"
        )


WHOLE_STEPS = (
    "this simulates whole steps (local SGD). A launched run of this script would share its steps, and train about the "
    "model of the script alone"
)


class SimulatedWorkers(Standalone, ScriptObserver):
    """A `Driver` for all workers of a simulated run, which gives each step of the script to the one that is due.

    `node`, `request` and `x` are those of that worker. The rest of the replica sees the only worker of a run without a
    host, so the `terms` have one worker.
    """

    is_simulated = True

    def __init__(
        self,
        rendezvous: Rendezvous,
        method: Method | None,
        hello: Introduction,
        model: nn.Module,
        binding: OptimizerBinding,
        conduct: Conduct,
    ) -> None:
        """Raises ``ValueError`` where a real run would refuse the script, and if the workers do not fit into memory."""
        folder = Path(rendezvous.simulation)
        self._order = order = SimulationOrder.read(folder)
        if SimulationStatus.read(folder) is not None:
            raise RuntimeError(f"this script has trained a model in this simulation already, and {ONE_MODEL}")
        if (method := method or (read(order.fallback) if order.fallback else None)) is None:
            raise ValueError(NO_METHOD)
        if not binding.flat.whole:
            raise ValueError("a sharded model cannot be simulated: run the script in one process, with the whole model")
        super().__init__(WORKER, conduct, Leases(order.gradients))
        name, method = method.name, served_with(method, read(hello["optimizer"]) if hello.get("optimizer") else None)
        self.terms = Terms(0, method, order.seed, 1, 0, None, gain=order.gain, adapts=order.adapts)
        self._cluster, self._hello, self._model, self._binding = read(order.cluster), hello, model, binding
        self._states = OptimizerStates(binding.given)
        binding.make_rule = partial(SimulatedRule, states=self._states)
        method.check(self._cluster.workers)
        try:
            binding(method)
        except ValueError as error:  # a comparison shows the headline in the method's row
            optimizer = re.sub(r"\(.*?\)(?= \+|$)", "", hello["optimizer_name"]) or "the script's settings"
            vars(error)["headline"] = f"{name} cannot take {optimizer}: "
            raise
        needs = SimulatedNeeds.of(method, binding, len({*range(self.size), *(e.worker for e in self._cluster.events)}))
        needs.require(rendezvous.memory)
        self._record = ScriptRecord(folder, order)
        self._record.say(f"simulating {name}: {needs}")
        self._result: Tensor | None = None  # once it has left
        self._lives: dict[int, tuple[SimulatedWorker, int]] = {}  # by number: the last worker, and how many it has had
        self._round: tuple[int, Tensor | float, int] = -1, 0.0, 0  # of all-reduce: sum and count of its settings
        self._has_trained = self._has_told_of_sharing = False
        self._begin(binding.flat.held)

    def _begin(self, x: Tensor) -> None:
        """Begin the run at ``x`` [d]."""
        method, order, binding = self.terms.method, self._order, self._binding
        shapes = dict(self._hello.get("layout", ()))
        self._simulation = DrivenSimulation(method, binding, x, shapes, self._cluster, order.seed)
        self._record.trace = trace = self._simulation.trace
        trace.header |= {"script": order.script} | tuning_header(order.gain, bool(order.adapts))
        trace.header |= {} if is_ported() else {"unchanged": True}
        if binding.rule is not None or binding.served is not None:
            trace.header["optimizer"] = self._hello["optimizer_name"]
        if binding.rule is not None and (rule := local_rule(method)) is not None:
            trace.header["replaced_rule"] = repr(rule)
        self._turn_to_due()

    def _turn_to_due(self) -> None:
        due = self._simulation.due
        self.node = due.node
        self.request = Gradient(due.x, isinstance(due.waits, Gradient) and due.waits.free)
        if (life := self._lives.get(due.node.id)) is None or life[0] is not due:
            self._lives[due.node.id] = due, 0 if life is None else life[1] + 1
        if self._binding.rule is not None:
            self._binding.rule.follow(due.node.state)

    # what the replica asks

    @property
    def observer(self) -> ScriptObserver:
        return self

    @property
    def size(self) -> int:
        return int(self._cluster.workers)

    @property
    def incarnation(self) -> Hashable:
        return self.node.id, self._lives[self.node.id][1]

    @property
    def gradients(self) -> int:
        return self._record.status.steps

    @property
    def may_leave(self) -> bool:
        return True

    def tempo(self, keeps_momentum: bool) -> Tempo:
        node = self.node
        if not isinstance(node.method, ClockedMethod):
            return Tempo()
        tempo = node.method.tempo(node.state)
        node.state = node.method.unshortened(node.state) if keeps_momentum else node.state
        return tempo

    def master(self) -> Tensor:
        return self._simulation.model() if self._result is None else self._result

    # steps

    def step(self, g: Tensor, loss: SupportsFloat, remarks: Remarks = NO_REMARKS) -> None:
        simulation, rule = self._simulation, cast(SimulatedRule | None, self._binding.direct)
        is_finite, error, total = finite(g), "", self.dispatcher.leases.foreseen
        try:
            g = self._account(g, is_finite)
        except Diverged as diverged:  # whole steps go back to an earlier model, and other methods end
            error, self.faults.nonfinite = str(diverged), 0
        self._record.add_step(float(loss), total, simulation.clock.now)
        if not (is_finite or error) and isinstance(self.node.method, GradientServer):
            return  # its server refuses it
        self._has_trained = True
        simulation.expect(total)
        simulation.recorder.objective = remarks.objective
        simulation.recorder.gradient_size = math.nan if remarks.vitals is None else float(remarks.vitals[1])
        report = Progress(lrs=[remarks.lr], scheduled=remarks.scheduled, settings=[*remarks.settings])
        report.absent = [*remarks.absent]
        result = GradientResult(g if rule is None else cast(Any, rule.taken()), float(loss), error)
        with self._simulating(), self._in_lockstep(adds_settings=True):
            simulation.give(result, lambda server: set_numbers(server, report))
        self._turn_to_due()

    def end_pass(self) -> None:
        if self._has_trained and not self.left:
            with self._simulating():
                self._simulation.end_rounds()
            self._turn_to_due()

    @contextlib.contextmanager
    def _simulating(self) -> Iterator[None]:
        try:
            yield
        except Failure as failure:
            self._record.fail(failure)
            raise

    @contextlib.contextmanager
    def _in_lockstep(self, adds_settings: bool) -> Iterator[None]:
        """Inside of ``with``, all-reduce steps with the mean of the settings of its gradients, as real peers do."""
        if (lockstep := self.conduct.lockstep) is None or not self.node.method.has_one_model:
            yield
            return
        own = lockstep.settings(self.x).double()
        step, total, count = self._round if self._round[0] == self.node.step else (self.node.step, 0.0, 0)
        if adds_settings:
            total, count = own + total, count + 1
        self._round = step, total, count
        lockstep.agree(torch.as_tensor(total) / count if count else own)
        try:
            yield
        finally:
            lockstep.end_step()

    def accept_edit(self, x: Tensor, before: Tensor | None) -> bool:
        """An edit after a step is one worker's.

        An edit of the global model applies to all workers, because each one's script would make it.
        """
        if not self._has_trained:
            self._begin(x)
            return True
        if not super().accept_edit(x, before):
            return False
        due = self._simulation.due
        for worker in (due,) if before is not None else self._simulation.workers.values():
            node = worker.node
            if worker is not due:
                is_free = isinstance(worker.waits, Gradient) and worker.waits.free
                node.state = node.method.moved(node.state, x, is_free) or node.state
            if worker.in_flight:
                worker.x = node.method.params(node.state)
                worker.version = version(worker.x)
        return True

    # what the script tells

    @property
    def has_limit(self) -> bool:
        """Whether the command has said after how many gradients the script's loops end."""
        return self._order.gradients is not None

    def renew(self, optimizer: Optimizer) -> None:
        """Let all workers go on from the state that the script has given one of its optimizers."""
        self._states.renew(optimizer)

    def note_shareable(self) -> None:
        if isinstance(self.terms.method, Automatic | ClockedMethod) and self.size > 1 and not self._has_told_of_sharing:
            self._has_told_of_sharing = True
            WORKER.warning(WHOLE_STEPS)

    def note_evaluation(self, figures: Mapping[str, float], score: str, is_higher_better: bool) -> None:
        self._record.add_evaluation(figures, score, is_higher_better)

    def note_kept_model(self, score: str, value: float, is_higher_better: bool) -> None:
        self._record.keep_model(score, value, is_higher_better)

    def note_result(self) -> None:
        if self._result is not None:
            self._write_model(self._binding.flat.joined([p.detach() for p in self._binding.flat.tensors]))

    # the end

    def _leave(self, farewell: Farewell) -> None:
        flat, run = self._binding.flat, cast(Run | None, None)
        held, weights = flat.held, flat.joined([p.detach() for p in flat.tensors])
        try:
            if self._has_trained and not self._record.status.failure:
                with self._simulating(), self._in_lockstep(adds_settings=False):
                    run = self._simulation.stop()
        finally:
            if flat.held is not held:  # a worker has taken a last step in the model
                flat.write(weights)
                flat.spend_gradients()
            self._states.close()
            self._record.end(run)
        if run is not None:
            self._result = run.x
            self._write_model(run.x if farewell.values is None else overlaid(run.x, farewell.values.x))

    def _write_model(self, x: Tensor) -> None:
        """Write the run's result, which has the parameters ``x`` [d]."""
        if not self._order.is_cell:
            self._record.write_model(self._model, self._binding.flat, x)


def copied_parameters(module: nn.Module, keeps_gradients: bool) -> Parameters:
    """The trainable parameters of ``module``. No vector borrows their memory, because the workers take turns in it."""
    places = {(p.dtype, p.is_cpu) for p in module.parameters() if p.requires_grad}
    is_plain = places in ({(torch.float32, True)}, {(torch.float64, True)})
    return (SwappedParameters if is_plain else ConvertedParameters)(module, keeps_gradients)


class SwappedParameters(Parameters):
    """`Parameters` that are written without raising autograd's version counters.

    An evaluation may swap the weights between a forward and a backward pass, which autograd would otherwise refuse.
    """

    def write(self, x: Tensor) -> None:
        with _unsafe_preserve_version_counter(tuple(self.tensors)):
            self._write(x)

    def _write(self, x: Tensor) -> None:
        super().write(x)


class ConvertedParameters(SwappedParameters):
    """`Parameters` on an accelerator or in half precision. They are converted one by one, so that their device needs no
    room for a vector."""

    def read(self) -> Tensor:
        self.held = self.joined(self.tensors)
        return self.held

    @torch.no_grad()
    def _write(self, x: Tensor) -> None:
        for p, part in zip(self.tensors, self.views(x), strict=True):
            p.copy_(part)
        self.held = x

    def parts(self, x: Tensor) -> list[Tensor]:
        return [part.to(at, dtype, copy=True) for part, (dtype, at) in zip(self.views(x), self._places, strict=True)]

    def gradient(self) -> Tensor:
        pairs = zip(self._dense_gradients(), self.sizes, strict=True)
        return self.joined([torch.zeros(()).expand(size) if g is None else g for g, size in pairs])

    @torch.no_grad()
    def put_gradient(self, g: Tensor) -> None:
        for target, part in zip(self._gradient_targets(), self.views(g), strict=True):
            target.copy_(part)

    @torch.no_grad()
    def joined(self, tensors: Sequence[Tensor]) -> Tensor:
        sizes = [t.numel() for t in tensors]
        x = torch.empty(sum(sizes), dtype=self.dtype, device="cpu")
        for part, t in zip(torch.split(x, sizes), tensors, strict=True):
            part.view(t.shape).copy_(t)
        return x

    @torch.no_grad()
    def _touched(self, x: Tensor) -> list[str]:
        self._check_places()
        rows = zip(self.names, self.tensors, self.views(x), strict=True)
        return [name for name, p, part in rows if not same_numbers(p.cpu(), part.to(p.dtype))]
